"""What an operator's tools and a node say to each other: the bodies of the `admin.*` calls.

Each is a msgpack array of the format's number and the message, which is an array with one element
for each field, in the order of the classes below. By these classes the type and range of every
field are checked when a message is read.

A request must have exactly the fields of its class (`decode`). A reply may have more or fewer
(`decode_reply`), so a reply class can gain trailing fields that have defaults. Versions up to 0.4.0
reject such replies; while they are supported, a new field still needs a new RPC.

**Signs of life** (`Beat`) are asked for, once a second. Why so: the node that leads the
controller's group asks every registered node, so nobody else needs to know who that is, and silence
is measured by one clock. One small call a node a second carries the sign of life *and* all that a
decision needs (a node tells of the groups that it leads, a hundred bytes each), so nothing else is
ever asked in an idle cluster. Cheaper ways were looked at: the watches of configurations come every
two seconds anyway, but say nothing of groups, and clients send them too; peers' heartbeats reach
only nodes that share a group; `admin.status` carries every shard, which takes a millisecond to
read. The cost: 0.5 ms of processor a node and second, half of it at the leader.
"""

import types
from collections.abc import Awaitable, Callable, Mapping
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
from shardkv.protocol import admin

FORMAT: Final = 1
STATUS: Final = "admin.status"
CREATE_GROUP: Final = "admin.create_group"
CREATE_REPLICA: Final = "admin.create_replica"
CHANGE_MEMBERS: Final = "admin.change_members"
TRANSFER: Final = "admin.transfer"
STANDING: Final = "admin.standing"

INTEGER_MAX: Final = 2**63 - 1
TEXT_CHARACTERS_MAX: Final = 4096
OCTETS_MAX: Final = 4096
"""As many as a key, or the name of a lock, may have."""
ITEMS_MAX: Final = 16_384

T = TypeVar("T", bound=tuple[Any, ...])


class BadAdmin(Exception):
    """Bytes that are not the message they should be; the text names the field."""


class MemberStatus(NamedTuple):
    """A member of a group, as the replica that is asked knows the membership."""

    replica: int
    node: str
    address: str


class ShardStatus(NamedTuple):
    """A shard that a group holds, awaits or gives away."""

    shard: int
    phase: str
    other: int  # the group it comes from or goes to; 0 if none
    progress: str  # of a copy that arrives: "waiting", "rows" or "changes"; else ""
    bytes_left: int = 0  # about, of a copy that arrives; 0 where it is not pulled from
    bytes_per_second: int = 0


# Wire format: other nodes and the CLI compare `ReplicaStatus.stopped` with this text.
SUPERSEDED: Final = "its gid means another group by now: this one was recovered or abandoned"
"""Why a replica fell silent although it has lost nothing: the group goes on from another
survivor, or was given up."""


AGE_MS_MAX: Final = 2**31


class ReplicaStatus(NamedTuple):
    """One replica of the node that answers."""

    gid: int
    uuid: bytes
    replica: int
    role: str
    stopped: str  # why it fell silent; "" while it lives
    term: int
    leader: str  # the node that leads, as far as known
    commit: int
    applied: int
    last: int
    log_bytes: int
    voters: tuple[MemberStatus, ...]
    outgoing: tuple[MemberStatus, ...]  # not empty: a change of voters is under way
    learners: tuple[MemberStatus, ...]
    config_number: int  # of the configuration that a store group has applied; 0 if none
    shards: tuple[ShardStatus, ...]
    lost: tuple[MemberStatus, ...] = ()
    """What a leader knows of members that lost what they had acknowledged in this term,
    and count no more."""
    promote: tuple[int, ...] = ()  # learners that become voters once they have caught up
    leaving: tuple[int, ...] = ()  # voters that leave in the same change
    membership_at: int = 0  # the index of the membership shown; past `commit` it may be undone
    next_id: int = 0  # the replica id that the next added member gets
    age_ms: int = 0  # how far it is behind its leader at most; AGE_MS_MAX: or more

    @property
    def leads(self) -> bool:
        return self.role == "leader" and not self.stopped

    @property
    def superseded(self) -> bool:
        """Whether the replica is of a former group, and silent. Nobody counts on it, and only an
        operator deletes it (`shardkv ctl retire`)."""
        return self.stopped == SUPERSEDED


class NodeStatus(NamedTuple):
    """What a node says of itself, without asking anybody else."""

    node: str
    cluster: bytes
    version: str
    pid: int
    boot: int  # drawn anew at each start of the process
    uptime_ms: int
    client: str
    peer: str
    http: str
    nshards: int
    state: str  # "starting", "running" or "stopping"
    config_number: int  # of the newest configuration that it has heard of
    known: tuple[tuple[str, str], ...]  # registered nodes: name, where each takes clients' calls
    replicas: tuple[ReplicaStatus, ...]

    def replica(self, gid: int) -> ReplicaStatus | None:
        """Its replica of a group, if it has one."""
        return next((replica for replica in self.replicas if replica.gid == gid), None)


class CreateGroup(NamedTuple):
    """Give birth to a group here, with one voter, which is this node, and a uuid
    that is drawn now."""

    gid: int
    boot: int  # of the process that is meant: the node refuses if it was started again since


class GroupCreated(NamedTuple):
    """The uuid that the group has for ever."""

    uuid: bytes


class CreateReplica(NamedTuple):
    """Create a blank replica here, under the id that the group's log has given it."""

    gid: int
    uuid: bytes
    replica: int
    boot: int


class ChangeMembers(NamedTuple):
    """For a group's leader: take nodes into the group, as learners that become voters, and take
    replicas out of it once they have. The leader refuses what would leave too few voters alive."""

    gid: int
    uuid: bytes
    add: tuple[tuple[str, str], ...]  # node, peer address
    remove: tuple[int, ...] = ()
    learners: int = 0  # 1: `remove` are learners; refused if one of them votes by now


class MembersChanging(NamedTuple):
    """The change has begun. The replica ids of the added nodes, in their order."""

    replicas: tuple[int, ...]


class Transfer(NamedTuple):
    """For a group's leader: hand the leadership to another voter."""

    gid: int
    uuid: bytes
    replica: int


class AskStanding(NamedTuple):
    """Is this replica still a member of its group, by what you know to be committed?"""

    gid: int
    uuid: bytes
    replica: int


class MembershipStatus(NamedTuple):
    """What is committed of a replica here: "member", "removed" (for ever), or "unknown"."""

    standing: str


class Done(NamedTuple):
    """It is done, and durable."""


class Nothing(NamedTuple):
    """A question without fields."""


def encode(message: tuple[Any, ...]) -> bytes:
    """One of the classes above, as bytes."""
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
"""Turns what msgpack read into a value of the right type, or raises `BadAdmin`."""


@cache
def _reader(kind: Any, place: str, is_reply: bool) -> Reader:
    """The reader for an int, str, bytes, NamedTuple, or a tuple of those; its errors name `place`.

    It is made once for each type and place. Every second a node that heals reads what every other
    node says of all its groups; to look at the types and put the names together each time took
    longer than all the rest.
    """
    if kind is int:
        return partial(_integer, place)
    if kind is str:
        return partial(_text, place)
    if kind is bytes:
        return partial(_octets, place)
    if isinstance(kind, types.GenericAlias) and get_origin(kind) is tuple:
        inner = get_args(kind)
        if len(inner) == 2 and inner[1] is Ellipsis:
            return partial(_items, place, _reader(inner[0], f"{place}[]", is_reply))
        readers = [_reader(one, place, is_reply) for one in inner]
        return partial(_fields, place, tuple, "items", readers)
    hints = get_type_hints(kind).items()
    readers = [_reader(type_, f"{place}.{name}", is_reply) for name, type_ in hints]
    if is_reply:
        required = len(readers) - len(kind._field_defaults)
        return partial(_reply_fields, place, kind, required, readers)
    return partial(_fields, place, kind._make, "fields", readers)


def _integer(place: str, value: Any) -> int:
    if type(value) is not int or not 0 <= value <= INTEGER_MAX:
        raise BadAdmin(f"{place} must be an integer from 0 to 2^63 - 1")
    return value


def _text(place: str, value: Any) -> str:
    if type(value) is not str or len(value) > TEXT_CHARACTERS_MAX:
        raise BadAdmin(f"{place} must be a string of at most {TEXT_CHARACTERS_MAX} characters")
    return value


def _octets(place: str, value: Any) -> bytes:
    if type(value) is not bytes or len(value) > OCTETS_MAX:
        raise BadAdmin(f"{place} must be at most {OCTETS_MAX} bytes")
    return value


def _items(place: str, read: Reader, value: Any) -> tuple[Any, ...]:
    if type(value) is not list or len(value) > ITEMS_MAX:
        raise BadAdmin(f"{place} must be an array")
    return tuple([read(item) for item in value])


def _fields(
    place: str, make: Callable[[list[Any]], Any], what: str, readers: list[Reader], value: Any
) -> Any:
    if type(value) is not list or len(value) > ITEMS_MAX:
        raise BadAdmin(f"{place} must be an array")
    if len(value) != len(readers):
        raise BadAdmin(f"{place} must have {len(readers)} {what}")
    return make([read(item) for read, item in zip(readers, value, strict=True)])


def _reply_fields(
    place: str, kind: Callable[..., Any], required: int, readers: list[Reader], value: Any
) -> Any:
    if type(value) is not list or len(value) > ITEMS_MAX:
        raise BadAdmin(f"{place} must be an array")
    if len(value) < required:
        raise BadAdmin(f"{place} must have at least {required} fields")
    return kind(*[read(item) for read, item in zip(readers, value, strict=False)])


Seen: TypeAlias = Mapping[str, NodeStatus | None]
"""What each node said of itself; None: it did not answer."""


def leader_of(gid: int, seen: Seen) -> tuple[str, ReplicaStatus] | None:
    """The node that leads a group, and its replica; of several that think so, the latest term."""
    leaders = [
        (node, replica)
        for node, status in seen.items()
        if status is not None
        for replica in status.replicas
        if replica.gid == gid and replica.leads
    ]
    return max(leaders, key=lambda found: found[1].term, default=None)


Question = TypeVar("Question", bound=tuple[object, ...])


def rpc_handler(
    kind: type[Question], answer: Callable[[Question], Awaitable[tuple[object, ...] | bytes]]
) -> Callable[[bytes], Awaitable[bytes]]:
    """A handler for a transport. It refuses what is no question of this kind.

    Args:
        answer: Returns a message, or bytes that go out as they are.
    """

    async def handler(body: bytes) -> bytes:
        try:
            question = admin.decode(kind, body)
        except admin.BadAdmin as error:
            raise Refused("INVALID_ARGUMENT", str(error)) from None
        answered = await answer(question)
        return answered if isinstance(answered, bytes) else admin.encode(answered)

    return handler


LOAD: Final = "admin.load"


class NodeLoad(NamedTuple):
    """A node's numbers, as `admin.load` answers. All but `waiting` only grow while it lives."""

    boot: int  # of the process; the numbers begin anew with each
    reads: int
    writes: int
    rejected: int
    read_buckets: tuple[int, ...]
    write_buckets: tuple[int, ...]
    waiting: int  # operations of clients in flight on this node now
    http_requests: int
    http_errors: int  # answered with 500 or more
    read_us: int = 0  # that all reads took together, in microseconds
    write_us: int = 0
    sync_buckets: tuple[int, ...] = ()  # synced batches of the log database

    @property
    def operations(self) -> int:
        return self.reads + self.writes


STORAGE: Final = "admin.storage"
"""Nodes of older versions do not know it: `NodeLoad` can have no further fields."""


class NodeStorage(NamedTuple):
    """What a node keeps, and from where its state machines read it."""

    memory_reads: int  # single rows, from where the latest writes gather
    table_reads: int  # single rows, by LevelDB
    data_bytes: int  # of the database's files, up to a minute ago
    log_bytes: int

    @property
    def stored_bytes(self) -> int:
        return self.data_bytes + self.log_bytes

    @property
    def hit_percent(self) -> float | None:
        """The share of the rows that were in memory; None if none was read."""
        reads = self.memory_reads + self.table_reads
        return round(100 * self.memory_reads / reads, 1) if reads else None


def percentile_ms(before: tuple[int, ...], now: tuple[int, ...], share: float) -> float | None:
    """The bound below which `share` of what was added between two looks lies, in milliseconds.

    None when nothing was added. What is past the last bound counts as the last bound.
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
"""The same, how busy the node is, and where. Nodes of older versions do not know it, and are asked
for `BEAT`."""
HEALTH: Final = "admin.health"
# Wire format: clients search the controller leader's report for it (`HealthReport.coming`).
IT_WILL: Final = " s it will "
"""Stands in a sentence of `HealthReport.why` that tells a step beforehand."""
# Wire format: clients search the controller leader's report for it (`HealthReport.at_risk`).
STOPS_IF: Final = " stops if "
"""Stands in a sentence of `HealthReport.why` that tells of a group which the loss of one place
would stop, and need not."""
SILENT: Final = "admin.silent"
"""Tells a node who is silent: it may be the next that looks."""


class Follower(NamedTuple):
    """A member of a group, as its leader sees it."""

    node: str
    lag: int  # entries that it has not acknowledged
    silent_ms: int  # since it answered last


class LedGroup(NamedTuple):
    """A group, by the replica that leads it as far as it knows."""

    gid: int
    uuid: bytes
    term: int
    voters: tuple[MemberStatus, ...]
    outgoing: tuple[MemberStatus, ...]
    learners: tuple[MemberStatus, ...]
    promote: tuple[int, ...]
    leaving: tuple[int, ...]
    next_id: int
    settled: int  # 1: its membership is committed, and no leadership is being handed over
    moving: int  # 1: shards come or go
    followers: tuple[Follower, ...]


class Beat(NamedTuple):
    """A node's sign of life."""

    node: str
    boot: int  # drawn anew at each start of the process
    running: int  # 0: it is stopping; 2: it has just started again, and shall not lead yet
    roomy: int  # 0: its disk is below the watermark
    quick: int  # 0: its disk held up a group lately
    replicas: tuple[tuple[int, int], ...]  # (gid, replica id) of those it runs
    led: tuple[LedGroup, ...]


class GroupWork(NamedTuple):
    """What a node does for a group that it leads."""

    gid: int
    busy: int  # its part of `Work.busy`, by the operations that it asked for


class Work(NamedTuple):
    """How busy a node is, in thousandths of the last seconds. What one loop can do is the limit of
    a node, however many cores its machine has."""

    busy: int  # its loop had something to do
    waited: int  # part of that: it had to wait for a core
    machine: str  # alike for all nodes of one machine, and for no others; "" if it cannot tell
    groups: tuple[GroupWork, ...]


class FullBeat(NamedTuple):
    """The answer to `BEAT_2`."""

    beat: Beat
    work: Work
    new: int  # 1: it never held a replica
    location: str  # from general to particular, parted by "/"; "" if nobody has said
    filled: int  # thousandths of its disk


class SilentNode(NamedTuple):
    """Somebody who answers nobody."""

    node: str
    silent_ms: int


class SilentNodes(NamedTuple):
    """The question of `SILENT`; the answer is `Nothing`."""

    nodes: tuple[SilentNode, ...]


class NodeHealth(NamedTuple):
    """A node as the controller's leader sees it."""

    node: str
    health: str  # "alive", "suspect" or "dead"
    silent_ms: int  # since it was first asked in vain; 0: it answers
    roomy: int
    quick: int
    leads: int  # groups
    replicas: int  # memberships, by the groups' leaders


class HealthReport(NamedTuple):
    """What the controller's leader sees and would do."""

    leads: int  # 0: this node does not lead the controller's group, and the rest means nothing
    heal: int  # 0: switched off
    grace_ms: int
    watched_ms: int  # for how long it has been watching: silence is counted from then on
    nodes: tuple[NodeHealth, ...]
    step: str  # what it does next, in words; "" for nothing
    why: tuple[str, ...]  # what is not as it should be, and what is waited for
    done: tuple[str, ...]  # the last steps that it took, the newest last

    @property
    def coming(self) -> tuple[str, ...]:
        """What it does next, and what it will do unless something changes."""
        return (*filter(None, [self.step]), *(line for line in self.why if IT_WILL in line))

    @property
    def at_risk(self) -> tuple[str, ...]:
        """The groups that the loss of one place would stop, and need not, a sentence each."""
        return tuple([line for line in self.why if STOPS_IF in line])
