"""Messages of the `admin.*` RPCs between operator tools and nodes.

Each body is a msgpack array of the format number and the message. The message is an array with one
element per field, in the order of the classes below. The decoder uses these classes to check the
type and range of every field.

A request must have exactly the fields of its class (`decode`). A reply may have more or fewer
(`decode_reply`), so a reply class can gain trailing fields that have defaults. Versions up to 0.4.0
reject such replies; while they are supported, a new field still needs a new RPC.

**Liveness checks** (`NodeHeartbeat`) are polled instead of pushed. The controller's leader calls
every registered node once per second, so no other node needs to know the leader, and a single clock
measures how long a node has been unresponsive. The reply also carries everything that self-healing
needs for its decisions, about 100 bytes for each group that the node leads, so an idle cluster
needs no other queries. The cost is 0.5 ms of CPU time per node per second, half of it on the
leader.

The alternatives are inadequate. Configuration watches arrive every 2 seconds anyway, but they carry
no group state and clients send them too. Raft heartbeats reach only nodes that share a group.
`admin.status` lists every shard, which takes 1 ms to decode.
"""

import re
import types
from collections.abc import Awaitable, Callable, Iterable, Mapping
from enum import Enum
from functools import cache, partial
from typing import (
    Any,
    Final,
    NamedTuple,
    TypeAlias,
    TypeVar,
    get_args,
    get_origin,
    get_type_hints,
)

import msgpack

from labrpc.errors import Refused
from raft.histogram import BOUNDS_US

FORMAT: Final = 1
STATUS: Final = "admin.status"
CLOCK: Final = "admin.clock"
CREATE_GROUP: Final = "admin.create_group"
CREATE_REPLICA: Final = "admin.create_replica"
CHANGE_MEMBERS: Final = "admin.change_members"
TRANSFER: Final = "admin.transfer"
MEMBERSHIP_STATUS: Final = "admin.standing"

INTEGER_MAX: Final = 2**63 - 1
TEXT_CHARACTERS_MAX: Final = 4096
FIELD_BYTES_MAX: Final = 4096
"""Maximum length of a bytes field, which is enough for any key or lock name."""
ITEMS_MAX: Final = 16_384

T = TypeVar("T", bound=tuple[Any, ...])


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


# Wire format: other nodes and the CLI compare `ReplicaStatus.stopped` with this text.
SUPERSEDED: Final = "its gid means another group by now: this one was recovered or abandoned"
"""Why an intact replica stopped: its group was recovered from another survivor, or abandoned."""

# Wire format: the CLI and clients look for this text in the error of a rejected connection.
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


class MembershipQuery(NamedTuple):
    """Query whether a replica is still a member, according to the receiver's committed state."""

    gid: int
    uuid: bytes
    replica: int


class MembershipStatus(NamedTuple):
    """A replica's committed membership status: "member", "removed" (permanently) or "unknown"."""

    status: str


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


def decode(kind: type[T], data: bytes) -> T:
    """Decode a request, which must have exactly the fields of `kind`.

    A node must not execute a request after ignoring a field that restricts it.

    Raises:
        BadAdmin: The data is not msgpack, has another format or number of fields, or has a field
            of the wrong type or out of range.
    """
    return _decode(kind, data, is_reply=False)


def decode_reply(kind: type[T], data: bytes) -> T:
    """Decode a reply, which may come from an older or a newer version.

    Unknown trailing fields are ignored, and missing trailing fields take their defaults. This also
    applies to nested messages, but not to plain tuples.

    Raises:
        BadAdmin: The data is not msgpack, has another format, lacks a field that has no default,
            or has a known field of the wrong type or out of range.
    """
    return _decode(kind, data, is_reply=True)


def _decode(kind: type[T], data: bytes, *, is_reply: bool) -> T:
    try:
        outer = msgpack.unpackb(data, use_list=True)
    except (ValueError, msgpack.UnpackException) as error:
        raise BadAdmin(f"{kind.__name__}: invalid msgpack: {type(error).__name__}") from error
    if not isinstance(outer, list) or len(outer) != 2 or outer[0] != FORMAT:
        raise BadAdmin(f"{kind.__name__}: expected a message of format {FORMAT}")
    value: T = _reader(kind, kind.__name__, is_reply)(outer[1])
    return value


Reader: TypeAlias = Callable[[Any], Any]
"""A function that converts a decoded msgpack value to the right type, or raises `BadAdmin`."""


@cache
def _reader(kind: Any, path: str, is_reply: bool) -> Reader:
    """Return the reader for an int, str, bytes, NamedTuple or tuple; its errors name `path`.

    Readers are cached by type and path. The self-healing node decodes every node's report on all
    its groups once per second, and inspecting the types and building the names each time would cost
    more than the rest of the decoding.
    """
    if kind is int:
        return partial(_read_integer, path)
    if kind is str:
        return partial(_read_text, path)
    if kind is bytes:
        return partial(_read_bytes, path)
    if isinstance(kind, types.GenericAlias) and get_origin(kind) is tuple:
        inner = get_args(kind)
        if len(inner) == 2 and inner[1] is Ellipsis:
            return partial(_read_items, path, _reader(inner[0], f"{path}[]", is_reply))
        readers = [_reader(one, path, is_reply) for one in inner]
        return partial(_read_fields, path, tuple, "items", readers)
    hints = get_type_hints(kind).items()
    readers = [_reader(type_, f"{path}.{name}", is_reply) for name, type_ in hints]
    if is_reply:
        required = len(readers) - len(kind._field_defaults)
        return partial(_read_reply_fields, path, kind, required, readers)
    return partial(_read_fields, path, kind._make, "fields", readers)


def _read_integer(path: str, value: Any) -> int:
    if type(value) is not int or not 0 <= value <= INTEGER_MAX:
        raise BadAdmin(f"{path} must be an integer from 0 to 2^63 - 1")
    return value


def _read_text(path: str, value: Any) -> str:
    if type(value) is not str or len(value) > TEXT_CHARACTERS_MAX:
        raise BadAdmin(f"{path} must be a string of at most {TEXT_CHARACTERS_MAX} characters")
    return value


def _read_bytes(path: str, value: Any) -> bytes:
    if type(value) is not bytes or len(value) > FIELD_BYTES_MAX:
        raise BadAdmin(f"{path} must be at most {FIELD_BYTES_MAX} bytes")
    return value


def _read_items(path: str, read: Reader, value: Any) -> tuple[Any, ...]:
    if type(value) is not list or len(value) > ITEMS_MAX:
        raise BadAdmin(f"{path} must be an array")
    return tuple([read(item) for item in value])


def _read_fields(
    path: str, make: Callable[[list[Any]], Any], what: str, readers: list[Reader], value: Any
) -> Any:
    if type(value) is not list or len(value) > ITEMS_MAX:
        raise BadAdmin(f"{path} must be an array")
    if len(value) != len(readers):
        raise BadAdmin(f"{path} must have {len(readers)} {what}")
    return make([read(item) for read, item in zip(readers, value, strict=True)])


def _read_reply_fields(
    path: str, kind: Callable[..., Any], required: int, readers: list[Reader], value: Any
) -> Any:
    if type(value) is not list or len(value) > ITEMS_MAX:
        raise BadAdmin(f"{path} must be an array")
    if len(value) < required:
        raise BadAdmin(f"{path} must have at least {required} fields")
    return kind(*[read(item) for read, item in zip(readers, value, strict=False)])


Statuses: TypeAlias = Mapping[str, NodeStatus | None]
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


RequestT = TypeVar("RequestT", bound=tuple[object, ...])


def rpc_handler(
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


LOAD: Final = "admin.load"


class NodeLoad(NamedTuple):
    """A node's load counters, as returned by `admin.load`.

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

    @property
    def operations(self) -> int:
        return self.reads + self.writes


STORAGE: Final = "admin.storage"
"""A separate RPC because `NodeLoad` cannot gain fields. Older nodes do not implement it."""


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


BEAT: Final = "admin.beat"
BEAT_2: Final = "admin.beat2"
"""Like `BEAT`, plus the node's load and location. Older nodes lack it and are sent `BEAT`."""
HEALTH: Final = "admin.health"
# Wire format: clients search the controller leader's report for them (`blocked_repairs`).
BLOCKED_MARKERS: Final = (
    " cannot replace ",
    " cannot get more ",
    " cannot be repaired ",
    " cannot receive ",
)
SILENT_NODES: Final = "admin.silent"
"""The RPC that reports unresponsive nodes to a node that may take over the monitoring."""


class Follower(NamedTuple):
    """A member of a group, as seen by its leader."""

    node: str
    lag: int  # entries that it has not acknowledged
    silent_ms: int  # time since its last response


class LedGroup(NamedTuple):
    """The state of a group, reported by the replica that believes it is the leader."""

    gid: int
    uuid: bytes
    term: int
    voters: tuple[MemberStatus, ...]
    outgoing: tuple[MemberStatus, ...]
    learners: tuple[MemberStatus, ...]
    promote: tuple[int, ...]
    leaving: tuple[int, ...]
    next_id: int
    settled: int  # 1 if the membership is committed and no leadership transfer is in progress
    moving: int  # 1 if shards are migrating to or from the group
    followers: tuple[Follower, ...]


class NodeHeartbeat(NamedTuple):
    """A node's reply to a liveness check."""

    node: str
    boot: int  # random ID that changes whenever the process starts
    running: int  # 0 if it is stopping; 2 if it has just restarted and should not lead yet
    has_disk_space: int  # 0 if its free disk space is below the watermark
    is_disk_fast: int  # 0 if its disk was recently much slower than a peer's
    replicas: tuple[tuple[int, int], ...]  # (gid, replica ID) of each running replica
    led: tuple[LedGroup, ...]


class GroupUtilization(NamedTuple):
    """The load that a group puts on the node that leads it."""

    gid: int
    busy: int  # the group's share of `Utilization.busy`, in proportion to its operations


class Utilization(NamedTuple):
    """A node's utilization over the last few seconds, in thousandths.

    A node's capacity is that of one event loop, however many cores its machine has.
    """

    busy: int  # time in which the event loop had work
    waited: int  # the part of `busy` that was spent waiting for a CPU core
    machine: str  # an ID shared by exactly the nodes on one machine; "" if unknown
    groups: tuple[GroupUtilization, ...]


class FullHeartbeat(NamedTuple):
    """The reply to `BEAT_2`."""

    beat: NodeHeartbeat
    work: Utilization
    new: int  # 1 if the node has never held a replica
    location: str  # failure domains from largest to smallest, separated by "/"; "" if not set
    disk_used: int  # disk usage in thousandths


class UnresponsiveNode(NamedTuple):
    """A node that does not respond."""

    node: str
    silent_ms: int


class UnresponsiveNodes(NamedTuple):
    """The request of `SILENT_NODES`. The reply is `Empty`."""

    nodes: tuple[UnresponsiveNode, ...]


class NodeHealth(NamedTuple):
    """A node's health, as seen by the controller's leader."""

    node: str
    health: str  # "alive", "suspect" or "dead"
    silent_ms: int  # time since the first failed check; 0 if it responds
    has_disk_space: int
    is_disk_fast: int
    leads: int  # number of groups that it leads
    replicas: int  # number of groups whose leaders list it as a member


BALANCE: Final = "admin.balance"
"""The RPC that returns a `BalanceReport`. Versions up to 0.4.0 lack it."""


class Peak(NamedTuple):
    """The node with the largest share of the shards, the load or the data."""

    kind: str  # "shards", "load" or "data"
    node: str
    ratio: int  # its share divided by an equal share, in thousandths


class BalanceReport(NamedTuple):
    """The reply to `BALANCE`."""

    leads: int  # 0 if this node is not the controller's leader; ignore the other fields then
    enabled: int  # 0 if automatic scale-out or self-healing is disabled
    peaks: tuple[Peak, ...]  # "load" and "data" are present only while they are being measured
    notes: tuple[str, ...]  # the next step and its reason, or why no step can help


class ReasonKind(Enum):
    """The kinds of the planner's reasons that programs act on, each with its sentence.

    Wire format: reports carry only sentences, because versions up to 0.4.0 reject further fields.
    Older readers search them for " s it will " and " stops if ", so these fragments must stay. In
    the other direction, `fields_of` reads the sentences of every release. Nothing else parses them.
    """

    PLANNED_STEP = "in {seconds} s it will {step}"
    AT_RISK = "{group} stops if {domain} is lost: {cause}"  # although it could be spread out

    def fields_of(self, reason: "Reason | str") -> Mapping[str, str]:
        """Return the fields of a reason or received sentence, or none if it has another kind."""
        if isinstance(reason, Reason):
            return reason.fields if reason.kind is self else {}
        found = re.fullmatch(self.value.replace("{", "(?P<").replace("}", ">.*?)"), reason, re.S)
        return found.groupdict() if found else {}

    def among(self, reasons: Iterable["Reason | str"]) -> tuple[str, ...]:
        """Return the sentences of the reasons that have this kind."""
        return tuple([str(reason) for reason in reasons if self.fields_of(reason)])


class Reason(NamedTuple):
    """A finding of the planner, which `str` renders. One that only people read is a plain `str`."""

    kind: ReasonKind
    fields: Mapping[str, str]

    def __str__(self) -> str:
        return self.kind.value.format_map(self.fields)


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

    @property
    def planned_steps(self) -> tuple[str, ...]:
        """The next step, and the steps that will follow unless the situation changes."""
        return (*filter(None, [self.step]), *ReasonKind.PLANNED_STEP.among(self.why))

    @property
    def at_risk(self) -> tuple[str, ...]:
        """One sentence for each group that the loss of one failure domain would needlessly stop."""
        return ReasonKind.AT_RISK.among(self.why)

    def blocked_repairs(self, group: str) -> list[str]:
        """Return the reasons why the group with this `group_name` cannot get a replica or shard."""
        starts = tuple([group + marker for marker in BLOCKED_MARKERS])
        return [line for line in self.why if line.startswith(starts)]
