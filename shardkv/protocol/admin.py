"""Messages of the `admin.*` RPCs between operator tools and nodes.

Each body is a msgpack array of the format number and the message. The message is an array with one
element per field, in the order of the classes below. The decoder uses these classes to check the
type and range of every field.

A message can gain trailing fields that have defaults, and a sender may omit them. The receiver of a
reply ignores the fields that it does not know (`decode_reply`), but a request with such a field is
rejected (`decode`). A part of a reply that is missing decodes as None, which means "unknown".
"""

import shlex
import types
from collections.abc import Awaitable, Callable, Mapping
from functools import cache, partial
from typing import (
    Any,
    Final,
    NamedTuple,
    get_args,
    get_origin,
    get_type_hints,
)

import msgpack

from labrpc.errors import Refused
from raft.histogram import BOUNDS_US
from shardkv.errors import BadCommand
from shardkv.protocol.fields import as_tuple, blob, integer, list_of, optional, string

FORMAT: Final = 1
STATUS: Final = "admin.status"
CLOCK: Final = "admin.clock"
CREATE_GROUP: Final = "admin.create_group"
CREATE_REPLICA: Final = "admin.create_replica"
CHANGE_MEMBERS: Final = "admin.change_members"
TRANSFER: Final = "admin.transfer"

TEXT_CHARACTERS_MAX: Final = 4096
FIELD_BYTES_MAX: Final = 4096
"""Maximum length of a bytes field, which is enough for any key or lock name."""
ITEMS_MAX: Final = 16_384


class BadAdmin(Exception):
    """The bytes are not a valid message of the expected type. The error text names the field."""


class MemberStatus(NamedTuple):
    """A member of a group, according to the responding replica."""

    replica: int
    node: str
    address: str


class ShardStatus(NamedTuple):
    """A shard that a group serves, is receiving or is sending."""

    shard: int
    phase: str
    peer: int  # the source or destination group; 0 if none
    progress: str  # "waiting", "rows" or "changes" for an incoming transfer; otherwise ""
    bytes_left: int = 0  # estimate for an incoming transfer; 0 on replicas that do not pull it
    bytes_per_second: int = 0


# This is a code, although it reads like a sentence. 0.9.0 compares it, so it must stay unchanged.
SUPERSEDED: Final = "its gid means another group by now: this one was recovered or abandoned"
"""Why an intact replica stopped: its group was recovered from another survivor, or abandoned."""

# 0.9.0 sends this text and looks for it in the error of a rejected connection, so it must stay.
NO_USER_TABLE: Final = "this node has not received the user table from the controller yet"

AGE_MS_MAX: Final = 2**31


class ReplicaStatus(NamedTuple):
    """The status of one replica on the responding node."""

    gid: int
    uuid: bytes
    replica: int
    role: str
    stopped: str  # why the replica stopped; "" while it runs
    term: int
    leader: str  # the leader's node, if known
    commit: int
    applied: int
    last: int
    log_bytes: int
    voters: tuple[MemberStatus, ...]
    outgoing: tuple[MemberStatus, ...]  # not empty during joint consensus
    learners: tuple[MemberStatus, ...]
    config_number: int  # the configuration that a store group has applied; 0 if none
    shards: tuple[ShardStatus, ...]
    lost: tuple[MemberStatus, ...] = ()
    """On a leader, the members that lost entries they had acknowledged in this term.

    They no longer count toward a quorum.
    """
    promote: tuple[int, ...] = ()  # learners that become voters once they have caught up
    leaving: tuple[int, ...] = ()  # voters that the same membership change removes
    membership_at: int = 0  # log index of this membership; it may be undone if above `commit`
    next_id: int = 0  # the replica ID for the next member that is added
    age_ms: int = 0  # upper bound on its lag behind the leader; capped at AGE_MS_MAX

    @property
    def leads(self) -> bool:
        return self.role == "leader" and not self.stopped

    @property
    def superseded(self) -> bool:
        """Whether the replica has stopped because it belongs to a replaced or abandoned group.

        The cluster does not rely on such a replica, and only an operator deletes it (`shardkv ctl
        retire`).
        """
        return self.stopped == SUPERSEDED


class NodeStatus(NamedTuple):
    """A node's report on itself, made without contacting other nodes."""

    node: str
    cluster: bytes
    version: str
    pid: int
    boot: int  # random ID that changes whenever the process starts
    uptime_ms: int
    client: str
    peer: str
    http: str
    nshards: int
    state: str  # "starting", "running" or "stopping"
    config_number: int  # the newest configuration that the node knows
    known: tuple[tuple[str, str], ...]  # the name and client address of each registered node
    replicas: tuple[ReplicaStatus, ...]

    def replica(self, gid: int) -> ReplicaStatus | None:
        """Return the node's replica of a group, if it has one."""
        return next((replica for replica in self.replicas if replica.gid == gid), None)


class NodeLocation(NamedTuple):
    """A node's name, client address and data directory.

    When a node is down, the others are queried for its directory, which gives the command that
    restarts it. `shardkv/datadir/peer_directories.py` explains how they learn it.
    """

    node: str
    client: str
    directory: str

    @property
    def command(self) -> str:
        """The shell command that starts the node."""
        return shlex.join(["shardkv", "node", "--data", self.directory])


class CreateGroup(NamedTuple):
    """Request to bootstrap a group with a new random UUID and this node as its only voter."""

    gid: int
    boot: int  # the intended incarnation; the node rejects the request if it has restarted since


class GroupCreated(NamedTuple):
    """Reply with the new group's permanent UUID."""

    uuid: bytes


class CreateReplica(NamedTuple):
    """Request to create an empty replica with the ID that the group's log has assigned to it."""

    gid: int
    uuid: bytes
    replica: int
    boot: int


class ChangeMembers(NamedTuple):
    """Request to a group's leader to change the membership.

    The added nodes join as learners and are promoted to voters, after which the listed replicas are
    removed. The leader rejects a change that would leave too few live voters.
    """

    gid: int
    uuid: bytes
    add: tuple[tuple[str, str], ...]  # node, peer address
    remove: tuple[int, ...] = ()
    learners: int = 0  # 1 if `remove` lists learners; rejected if one has become a voter


class MemberChangeStarted(NamedTuple):
    """Reply that the change has started, with the replica IDs of the added nodes in order."""

    replicas: tuple[int, ...]


class TransferLeadership(NamedTuple):
    """Request to a group's leader to transfer leadership to another voter."""

    gid: int
    uuid: bytes
    replica: int


class Ack(NamedTuple):
    """Reply that the request has been applied durably."""


class NodeClock(NamedTuple):
    """A reading of a node's wall clock, in reply to `CLOCK`."""

    microseconds: int  # since 1970


class Empty(NamedTuple):
    """An empty message."""


def encode(message: tuple[Any, ...]) -> bytes:
    """Encode an instance of one of the message classes."""
    packed: bytes = msgpack.packb((FORMAT, message), use_bin_type=True)
    return packed


def decode[T: tuple[Any, ...]](kind: type[T], data: bytes) -> T:
    """Decode a request, which must not have more fields than `kind`.

    A node must not execute a request after ignoring a field that restricts it.

    Raises:
        BadAdmin: The data is not msgpack, has another format or number of fields, or has a field
            of the wrong type or out of range.
    """
    return _decode(kind, data, is_reply=False)


def decode_reply[T: tuple[Any, ...]](kind: type[T], data: bytes) -> T:
    """Decode a reply, and ignore the trailing fields that this release does not know.

    This also applies to nested messages, but not to plain tuples.

    Raises:
        BadAdmin: The data is not msgpack, has another format, lacks a field that has no default,
            or has a known field of the wrong type or out of range.
    """
    return _decode(kind, data, is_reply=True)


def _decode[T: tuple[Any, ...]](kind: type[T], data: bytes, *, is_reply: bool) -> T:
    try:
        outer = msgpack.unpackb(data, use_list=True)
    except (ValueError, msgpack.UnpackException) as error:
        raise BadAdmin(f"{kind.__name__}: invalid msgpack: {type(error).__name__}") from error
    if not isinstance(outer, list) or len(outer) != 2 or outer[0] != FORMAT:
        raise BadAdmin(f"{kind.__name__}: expected a message of format {FORMAT}")
    try:
        value: T = _reader(kind, kind.__name__, is_reply)(outer[1])
    except BadCommand as error:
        raise BadAdmin(str(error)) from None
    return value


type Reader = Callable[[Any], Any]
"""A function that converts a decoded msgpack value to the right type, like those of `fields.py`."""


@cache
def _reader(kind: Any, path: str, is_reply: bool) -> Reader:
    """Return the reader for a field of type `kind`; its errors name `path`.

    Readers are cached by type and path. The self-healing node decodes every node's report on all
    its groups once per second, and inspecting the types and building the names each time would cost
    more than the rest of the decoding.
    """
    if kind is int:
        return partial(integer, path)
    if kind is str:
        return string(path, TEXT_CHARACTERS_MAX)
    if kind is bytes:
        return blob(path, FIELD_BYTES_MAX)
    if isinstance(kind, types.UnionType):  # `X | None`
        return optional(_reader(get_args(kind)[0], path, is_reply))
    if isinstance(kind, types.GenericAlias) and get_origin(kind) is tuple:
        inner = get_args(kind)
        if len(inner) == 2 and inner[1] is Ellipsis:
            return list_of(
                f"items in {path}", _reader(inner[0], f"{path}[]", is_reply), 0, ITEMS_MAX
            )
        readers = [_reader(one, path, is_reply) for one in inner]
        return partial(_read_fields, path, as_tuple, readers, len(inner), len(inner))
    hints = get_type_hints(kind).items()
    readers = [_reader(type_, f"{path}.{name}", is_reply) for name, type_ in hints]
    fewest = len(readers) - len(kind._field_defaults)
    most = ITEMS_MAX if is_reply else len(readers)
    return partial(_read_fields, path, kind, readers, fewest, most)


def _read_fields(
    path: str, make: Callable[..., Any], readers: list[Reader], fewest: int, most: int, value: Any
) -> Any:
    if type(value) is not list:
        raise BadAdmin(f"{path} must be an array")
    if not fewest <= len(value) <= most:
        limit = f"at least {fewest}" if len(value) < fewest else f"at most {most}"
        raise BadAdmin(f"{path} must have {limit} fields")
    return make(*[read(item) for read, item in zip(readers, value, strict=False)])


Statuses = Mapping[str, NodeStatus | None]
"""The status of each node by name, or None for a node that did not respond."""


def leader_of(gid: int, statuses: Statuses) -> tuple[str, ReplicaStatus] | None:
    """Return the node and replica that lead a group. If several claim to, the latest term wins."""
    leaders = [
        (node, replica)
        for node, status in statuses.items()
        if status is not None
        for replica in status.replicas
        if replica.gid == gid and replica.leads
    ]
    return max(leaders, key=lambda found: found[1].term, default=None)


def leaders_of(statuses: Statuses) -> list[tuple[str, ReplicaStatus]]:
    """Return `leader_of` for each group that has a leader, in the order of the group IDs."""
    gids = {replica.gid for status in statuses.values() if status for replica in status.replicas}
    return [found for gid in sorted(gids) if (found := leader_of(gid, statuses))]


def rpc_handler[RequestT: tuple[object, ...]](
    kind: type[RequestT], handle: Callable[[RequestT], Awaitable[tuple[object, ...] | bytes]]
) -> Callable[[bytes], Awaitable[bytes]]:
    """Return a transport handler that decodes requests of type `kind` and rejects all others.

    Args:
        handle: Returns a message, or bytes that are sent unchanged.
    """

    async def handler(body: bytes) -> bytes:
        try:
            request = decode(kind, body)
        except BadAdmin as error:
            raise Refused("INVALID_ARGUMENT", str(error)) from None
        reply = await handle(request)
        return reply if isinstance(reply, bytes) else encode(reply)

    return handler


class NodeLoad(NamedTuple):
    """A node's load counters.

    All counters except `waiting` increase monotonically during the lifetime of the process.
    """

    boot: int  # identifies the process; the counters reset when it changes
    reads: int
    writes: int
    rejected: int
    read_buckets: tuple[int, ...]
    write_buckets: tuple[int, ...]
    waiting: int  # client operations that are in flight on this node
    http_requests: int
    http_errors: int  # responses with status 500 or above
    read_us: int = 0  # total latency of all reads, in microseconds
    write_us: int = 0
    sync_buckets: tuple[int, ...] = ()  # latency histogram of fsynced WAL batches


class NodeStorage(NamedTuple):
    """A node's disk usage, and where its state machines' reads are served from."""

    memory_reads: int  # single-row reads served from the in-memory buffer of recent writes
    table_reads: int  # single-row reads served by LevelDB
    data_bytes: int  # size of the database files; up to 1 minute old
    log_bytes: int

    @property
    def stored_bytes(self) -> int:
        return self.data_bytes + self.log_bytes

    @property
    def hit_percent(self) -> float | None:
        """The percentage of row reads served from memory, or None if there were no reads."""
        reads = self.memory_reads + self.table_reads
        return round(100 * self.memory_reads / reads, 1) if reads else None


def percentile_ms(before: tuple[int, ...], now: tuple[int, ...], share: float) -> float | None:
    """Return the `share` quantile, in milliseconds, of the samples added between two histograms.

    The result is the upper bound of a bucket, or None if no samples were added. Samples above the
    last bound count as the last bound.
    """
    added = [b - a for a, b in zip(before, now, strict=True)]
    total = sum(added)
    if total <= 0:
        return None
    rank, seen = share * total, 0
    for bound, count in zip((*BOUNDS_US, BOUNDS_US[-1]), added, strict=True):
        seen += count
        if seen >= rank:
            return bound / 1000
    return BOUNDS_US[-1] / 1000


HEALTH: Final = "admin.health"
"""The RPC that returns a `HealthReport`."""


class NodeHealth(NamedTuple):
    """A node's health, as seen by the controller's leader."""

    node: str
    health: str  # "alive", "suspect" or "dead"
    silent_ms: int  # time since the first failed check; 0 if it responds
    has_disk_space: int
    is_disk_fast: int
    leads: int  # number of groups that it leads
    replicas: int  # number of groups whose leaders list it as a member


class Peak(NamedTuple):
    """The node with the largest share of the shards, the load or the data."""

    kind: str  # "shards", "load" or "data"
    node: str
    ratio: int  # its share divided by an equal share, in thousandths


class BalanceReport(NamedTuple):
    """How even the cluster is, and what rebalancing does about it."""

    state: str  # one of `shardkv.cluster.healing.summaries.STATES`
    peaks: tuple[Peak, ...]  # "load" and "data" are present only while they are being measured
    notes: tuple[str, ...]  # the next step and its reason, or why no step can help


class Remark(NamedTuple):
    """A reason or step of the healer, and the groups and nodes that it concerns."""

    text: str
    gids: tuple[int, ...] = ()
    nodes: tuple[str, ...] = ()


class PlanSummary(NamedTuple):
    """The healer's reasons and steps, sorted by what they mean, so that no reader parses them."""

    announced: tuple[str, ...] = ()  # the steps that will follow unless the situation changes
    at_risk: tuple[str, ...] = ()  # the groups that the loss of a failure domain needlessly stops
    blocked: tuple[tuple[int, str], ...] = ()  # (gid, why the group cannot get a replica or shard)
    repairs: tuple[str, ...] = ()  # the repairs that are in progress or due
    rebalancing: tuple[str, ...] = ()  # the other steps that are in progress, due or announced
    problems: tuple[Remark, ...] = ()  # the reasons that `ctl explain` lists under a group or node
    step: Remark | None = None  # the next step


class HealthReport(NamedTuple):
    """The cluster's health and the self-healing plan, as reported by the controller's leader."""

    leads: int  # 0 if this node is not the controller's leader; ignore the other fields then
    heal: int  # 0 if self-healing is disabled
    grace_ms: int
    watched_ms: int  # how long this leader has been monitoring; earlier downtime is not counted
    nodes: tuple[NodeHealth, ...]
    step: str  # a description of the next step; "" if there is none
    why: tuple[str, ...]  # the current problems, and what the healer is waiting for
    done: tuple[str, ...]  # the most recent steps, oldest first
    summary: PlanSummary | None = None
    balance: BalanceReport | None = None

    @property
    def planned_steps(self) -> tuple[str, ...]:
        """The next step, and the steps that will follow unless the situation changes."""
        return (*filter(None, [self.step]), *(self.summary.announced if self.summary else ()))


COMPACT: Final = "admin.compact"
"""The RPC that makes a node free the disk space of deleted data now.

The request is `Empty`. The node replies with `Compacted` when it has finished, and it finishes even
if the caller stops waiting.
"""
COMPACT_SECONDS: Final = 600.0
"""How long a caller waits for one node by default."""


class Compacted(NamedTuple):
    """The disk usage of a node's databases before and after a compaction, in bytes."""

    before: int
    after: int
    incomplete: str = ""
    """Why some data was not compacted, or "" if all of it was."""

    @property
    def freed(self) -> int:
        """The bytes freed, or 0 if concurrent writes added more than that."""
        return max(0, self.before - self.after)
