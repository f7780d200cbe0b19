"""What clerks and groups say to each other: the bodies of calls, as versioned msgpack arrays.

Method `kv` carries a frame of operations for one group, answered by one result each, in order. A
message costs a hundred microseconds, an operation in it a few: so everything that a clerk has for a
group travels together. A write travels as the encoded command that the group will log
(`commands.py`): the server checks it at the door, and proposes the very same bytes.

=========  ===================================================================
frame      [format, gid, config number, [operation, ...]], and if wanted whether the reply shall
           have marks, and [[position, W3C traceparent], ...] of operations that are traced
operation  key of a Get, as an array [key] | bytes of an encoded client command
           | by `kv.3` also [key, true]: how long the key still lives
           | by `kv.4` also [key, true, true]: the same, with its value
reply      [format, status, config number, leader or nil, [result, ...]], and if the frame wanted
           marks: applied index, [epoch of the operation's shard, ...]
leader     [node id, address for clients, or ""]
result     [code, fact, ...] | [200, version, value or nil] | [101 to 105]
           | [110, why]: not allowed, and nothing was done
           | [201, version, ms that the key still lives, or nil, whether any key of its shard ends]
           | [202, version, value or nil, ms that the key still lives, or nil]
=========  ===================================================================

The type and range of every field are checked when it is read. What does not fit raises `BadFrame`,
which names the rule. If only some operations are invalid, the node answers those with `BAD_COMMAND`
and runs the others (`server/invalid_operations.py`). Otherwise nothing of the frame is done.
"""

from collections.abc import Callable, Iterable, Sequence
from enum import IntEnum
from typing import Any, Final, NamedTuple, TypeAlias, get_args

import msgpack

from raft.errors import StopReplica
from raft.host.tracing import CONTEXT_CHARACTERS_MAX, TRACES_MAX
from raft.types import GroupId, NodeId
from shardkv.errors import InvalidArgument
from shardkv.limits import (
    BATCH_BYTES_MAX,
    BATCH_OPERATIONS_MAX,
    FACTS_MAX,
    FRAME_BYTES_MAX,
    FRAME_OPERATIONS_MAX,
    INTEGER_MAX,
    KEY_BYTES_MAX,
    VALUE_BYTES_MAX,
)
from shardkv.protocol import commands
from shardkv.protocol.command_codec import decode
from shardkv.protocol.commands import (
    Asked,
    Batch,
    Commit,
    HintedWrite,
    Mutation,
    OpenSession,
    Prepare,
    Prolong,
)
from shardkv.protocol.fields import GID_MAX, T, array, integer, key_of, octets, text
from shardkv.protocol.transaction_codec import commit_format
from shardkv.protocol.ttl_codec import FORMAT as LIFE_FORMAT
from shardkv.protocol.ttl_codec import oldest_format, timed_shards
from shardkv.types import Answer, Code, Row, Version

KV: Final = "kv"
"""The method of clients' frames."""
TOO_EARLY: Final = "FAILED_PRECONDITION"
"""How a whole frame of `KV_2` or `KV_3` is refused while the group does not take such commands; the
text says why."""
KV_2: Final = "kv.2"
"""The method of frames that hold transactions within one group. A node that does not know these
refuses the whole frame, so they travel in frames of their own."""
KV_3: Final = "kv.3"
"""As `KV_2`, for commands of format 3 as well. The group is at level 3 before it looks at any."""
KV_4: Final = "kv.4"
"""As `KV_3`, for commands of format 4 as well."""

FORMAT: Final = 1
OPERATION_OVERHEAD_BYTES: Final = 64
"""How much an operation adds to a frame besides its key and value: seven
numbers, lengths, kinds."""
DENIED: Final = 110
_ROW: Final = 200
_TTL_RESULT: Final = 201
_ROW_WITH_TTL: Final = 202
_ONE_OPERATION_BYTES_MAX: Final = KEY_BYTES_MAX + VALUE_BYTES_MAX + 1024
_ONE_BATCH_BYTES_MAX: Final = BATCH_BYTES_MAX + 32 * BATCH_OPERATIONS_MAX + 1024
assert max(_ONE_OPERATION_BYTES_MAX, _ONE_BATCH_BYTES_MAX) <= FRAME_BYTES_MAX, (
    "the largest operation must fit in a frame"
)


class BadFrame(Exception):
    """The bytes are no message of this method; the text says which rule they break."""


class Get(NamedTuple):
    """A linearizable read of one key."""

    key: bytes


class GetTtl(NamedTuple):
    """How long a key still lives. Whoever asks sees no key whose time is over."""

    key: bytes
    life: bool = True


class GetWithTtl(NamedTuple):
    """A key's value, and how long it still lives. As `GetTtl`."""

    key: bytes
    life: bool = True
    value: bool = True


class Proposal(NamedTuple):
    """A client's command, as the bytes that came and as they read."""

    data: bytes
    command: Asked


Operation: TypeAlias = Get | GetTtl | GetWithTtl | Proposal


class FailureReason(IntEnum):
    """Why an operation got no answer from the group's state."""

    NOT_LEADER = 101  # certainly not done through this replica: ask the leader
    UNKNOWN = 102  # proposed, and whether it will be applied cannot be known here
    BUSY = 103  # nothing was done: too much waits to be committed
    NO_ROOM = 105  # nothing was done: the leader's disk, or most voters', are below the watermark
    REPLY_FULL = 104  # a Get whose value has no room in this reply: ask again at once


class TtlResult(NamedTuple):
    """The key's version, 0 if it is absent, and how long it still lives; None: it stays."""

    version: Version
    left_ms: int | None
    any_ends: bool = True
    """Whether any key of its shard may end: else nobody need ask for the others."""


class RowWithTtl(NamedTuple):
    """A key's value and version, None and 0 if it is absent, and how long it still lives; None: it
    stays."""

    value: bytes | None
    version: Version
    left_ms: int | None


class Denied(NamedTuple):
    """The user has no right to an operation; nothing was done. Clients of protocol version 1 do not
    know this result."""

    why: str


Result: TypeAlias = Answer | Row | TtlResult | RowWithTtl | FailureReason | Denied
"""A Get that was served is answered by a `Row`, a `GetTtl` by a `TtlResult`, a `GetWithTtl` by a
`RowWithTtl`. If it was not, it is answered like any other operation."""


class Status(IntEnum):
    """What became of a whole frame. Unless it is ANSWERED, nothing of the frame was done."""

    ANSWERED = 0  # one result an operation
    NOT_LEADER = 1  # `leader` says who to ask, where known
    NO_SUCH_GROUP = 2  # this node hosts no replica of the group
    BUSY = 3  # the node has its fill of operations in flight


class Leader(NamedTuple):
    """The node to ask, and its address for clients ("" if the replica does not know it)."""

    node: NodeId
    address: str


class Frame(NamedTuple):
    """Operations for one group. If `config_number` is news to the group, it looks for
    that configuration."""

    gid: GroupId
    config_number: int
    operations: tuple[Operation, ...]
    marks: bool = False
    """Whether the reply shall say which states were shown, for a session (`causal_tokens.py`)."""
    traces: tuple[tuple[int, str], ...] = ()
    """The operations that are traced: the position of each in the frame, and its
    W3C `traceparent`."""
    is_urgent: bool = False
    """Whether others may be waiting for what it does: something in it frees keys."""
    timed: bool = False
    """Whether the leader has to know what time it is, since keys get a ttl, or are asked for it."""


class Reply(NamedTuple):
    """`config_number` is the newest configuration that the replica has
    applied; 0 if it has none."""

    status: Status
    config_number: int = 0
    leader: Leader | None = None
    results: tuple[Result, ...] = ()
    applied: int = 0
    epochs: tuple[int, ...] = ()
    """One for each operation if the frame wanted marks, else none; for each part of a
    transaction."""


def encode_frame(
    gid: GroupId,
    config_number: int,
    operations: Iterable[Get | GetTtl | GetWithTtl | bytes],
    *,
    marks: bool = False,
    traces: Sequence[tuple[int, str]] = (),
) -> bytes:
    """Args:
    operations: Gets, and client commands already encoded.
    marks: Whether the reply is to say which states were shown.
    traces: Of at most `TRACES_MAX` operations: position, and `traceparent`.
    """
    fields = (FORMAT, gid, config_number, list(operations))
    if traces:
        return _pack_frame((*fields, marks, traces))
    return _pack_frame((*fields, True) if marks else fields)


def decode_frame(body: bytes, method: str = KV) -> Frame:
    """Raises:
    BadFrame: not a frame of this method, or one past a limit, which the message names.
    """
    if len(body) > FRAME_BYTES_MAX:
        raise BadFrame(f"a frame must be at most {FRAME_BYTES_MAX} bytes, got {len(body)}")
    try:
        fields = unpack(body, 3, most=5)
        gid, config_number, rows = fields[0], fields[1], fields[2]
        marks = len(fields) > 3 and fields[3]
        if type(marks) is not bool:
            raise BadFrame("the marks flag must be a boolean")
        if type(rows) is not list or not 1 <= len(rows) <= FRAME_OPERATIONS_MAX:
            raise BadFrame(f"a frame must contain 1 to {FRAME_OPERATIONS_MAX} operations")
        operations = tuple(map(_operation, rows)) if method == KV else _transactions(rows, method)
        frame = (
            integer("gid", gid, 0, GID_MAX),
            integer("config number", config_number),
            operations,
            marks,
            _traces(fields[4], len(rows)) if len(fields) > 4 else (),
            method in _TIMED and any(map(_frees_keys, operations)),
            method in _TIMED and any(map(_is_timed, operations)),
        )
        return _new(Frame, frame)
    except (InvalidArgument, StopReplica) as error:
        # A command that only a newer client knows is, at the door, no reason to stop anything.
        raise BadFrame(str(error)) from None


def _frees_keys(operation: Operation) -> bool:
    return isinstance(operation, Proposal) and commands.frees_keys(operation.command)


def _is_timed(operation: Operation) -> bool:
    return not isinstance(operation, Proposal) or bool(timed_shards(operation.command))


def _traces(rows: Any, operations: int) -> tuple[tuple[int, str], ...]:
    if type(rows) is not list or len(rows) > TRACES_MAX:
        raise BadFrame(f"a frame must contain at most {TRACES_MAX} traces")
    found = []
    for row in rows:
        if type(row) is not list or len(row) != 2 or type(row[1]) is not str:
            raise BadFrame("a trace must be an array of a position and a traceparent")
        if len(row[1]) > CONTEXT_CHARACTERS_MAX:
            raise BadFrame(f"a traceparent must be at most {CONTEXT_CHARACTERS_MAX} characters")
        found.append((integer("position", row[0], 0, operations - 1), row[1]))
    return tuple(found)


def encode_reply(reply: Reply) -> bytes:
    status, config_number, leader, results, applied, epochs = reply
    fields = (FORMAT, status, config_number, leader, tuple(map(_wire_result, results)))
    return pack((*fields, applied, epochs) if epochs else fields)


def decode_reply(body: bytes, marks: int | None = None) -> Reply:
    """Args:
    marks: How many epochs there are, if any; None: one an operation.

    Raises:
    BadFrame: not a reply of this version.
    """
    try:
        status, config_number, leader, rows, *more = unpack(body, 4, most=6)
        if type(rows) is not list or len(rows) > FRAME_OPERATIONS_MAX:
            raise BadFrame("a reply must contain a list of results")
        is_plain = type(status) is type(config_number) is int and leader is None and not more
        if is_plain and status == 0 and 0 <= config_number <= INTEGER_MAX:  # the hot path
            results = tuple(map(_result, rows))
            return _new(Reply, (_STATUSES[0], config_number, None, results, 0, ()))
        if len(more) not in (0, 2):
            raise BadFrame("a reply must contain both the applied index and the epochs, or neither")
        applied, epochs = more or (0, [])
        if type(epochs) is not list or len(epochs) not in (
            0,
            len(rows) if marks is None else marks,
        ):
            raise BadFrame("a reply must contain one epoch for each shard of each operation")
        return Reply(
            _STATUSES[integer("status", status, 0, len(_STATUSES) - 1)],
            integer("config number", config_number),
            None if leader is None else _leader(leader),
            tuple([_result(row) for row in rows]),
            integer("index", applied),
            tuple([integer("epoch", epoch) for epoch in epochs]),
        )
    except InvalidArgument as error:
        raise BadFrame(str(error)) from None


def _transactions(rows: list[Any], method: str) -> tuple[Operation, ...]:
    return tuple([_transaction(row, method) for row in rows])


def _transaction(row: object, method: str) -> Operation:
    """What travels by `KV_2` and later: of a transaction, or what opens a session for one."""
    if type(row) is list and method != KV_2:
        if len(row) == 2 and row[1] is True:
            return GetTtl(key_of(row[0]))
        if method == KV_4 and len(row) == 3 and row[1] is row[2] is True:
            return GetWithTtl(key_of(row[0]))
    if type(row) is not bytes:
        raise BadFrame("a transaction operation must be an encoded command")
    command = decode(row)
    if isinstance(command, OpenSession):
        return Proposal(row, command)
    if isinstance(command, _OF_TRANSACTIONS):
        if method == KV_2 and not (isinstance(command, Commit) and commit_format(command) == 2):
            raise BadFrame(f"this {type(command).__name__} must be sent with method {KV_3}")
        is_newer = isinstance(command, Commit | Prepare | Prolong) and (
            oldest_format(command) > LIFE_FORMAT
        )
        if method == KV_3 and is_newer:
            raise BadFrame(f"this {type(command).__name__} must be sent with method {KV_4}")
        return Proposal(row, command)
    raise BadFrame(f"{type(command).__name__} is not a transaction command")


def _operation(row: object) -> Operation:
    if type(row) is bytes:
        command = decode(row)
        if isinstance(command, _ASKED):
            return _new(Proposal, (row, command))
        raise BadFrame(f"{type(command).__name__} is not a client command")
    if type(row) is list and len(row) == 1 and type(row[0]) is bytes:
        commands.check_key(row[0])
        return _new(Get, row)
    raise BadFrame("an operation must be an array with one key, or an encoded command")


def _wire_result(result: Result) -> tuple[object, ...]:
    if isinstance(result, Answer):
        return (result.code, *result.facts)
    if isinstance(result, Row):
        return (_ROW, result.version, result.value)
    if isinstance(result, TtlResult):
        return (_TTL_RESULT, *result)
    if isinstance(result, RowWithTtl):
        return (_ROW_WITH_TTL, result.version, result.value, result.left_ms)
    if isinstance(result, Denied):
        return (DENIED, result.why)
    return (result,)


_TIMED: Final = (KV_3, KV_4)
_ASKED: Final = (Mutation, Batch, OpenSession, HintedWrite)
_OF_TRANSACTIONS: Final = (*get_args(commands.Transaction), Prolong)
_STATUSES: Final = tuple(Status)
_OK: Final = Code.OK
_pack_frame: Final[Callable[[Any], bytes]] = msgpack.Packer().pack  # `packb` makes one each time
_new: Final = tuple.__new__  # half of what a NamedTuple's own constructor takes
_CODES: Final = {int(code): code for code in Code}
_TROUBLES: Final = {int(trouble): trouble for trouble in FailureReason}


def _result(row: Any) -> Result:
    if type(row) is not list or not row or type(row[0]) is not int:
        raise BadFrame("a result must be an array that starts with its code")
    number = row[0]
    # The good case of a write first, which is the hot path.
    if number == 0 and len(row) == 2:
        fact = row[1]
        if type(fact) is int and 0 <= fact <= INTEGER_MAX:
            return _new(Answer, (_OK, (fact,)))
    if number == _ROW and len(row) == 3:
        value = row[2]
        if value is not None and (type(value) is not bytes or len(value) > VALUE_BYTES_MAX):
            raise BadFrame(f"a value must be at most {VALUE_BYTES_MAX} bytes")
        version = row[1]
        if type(version) is not int or not 0 <= version <= INTEGER_MAX:
            integer("version", version)  # raises
        return _new(Row, (value, version))
    if number == _TTL_RESULT and len(row) == 4 and type(row[3]) is bool:
        left = None if row[2] is None else integer("remaining TTL", row[2])
        return TtlResult(Version(integer("version", row[1])), left, row[3])
    if number == _ROW_WITH_TTL and len(row) == 4:
        version, value, left = row[1:]
        return RowWithTtl(
            None if value is None else octets("value", value, VALUE_BYTES_MAX),
            Version(integer("version", version)),
            None if left is None else integer("remaining TTL", left),
        )
    if number == DENIED:
        return denied_of(row)
    code = _CODES.get(number)
    if code is not None and len(row) <= 1 + FACTS_MAX:
        return Answer(code, tuple([integer("fact", fact) for fact in row[1:]]))
    trouble = _TROUBLES.get(number)
    if trouble is None or len(row) != 1:
        raise BadFrame(f"invalid result: code {number} with {len(row) - 1} fields")
    return trouble


def denied_of(row: list[Any]) -> Denied:
    if len(row) != 2 or type(row[1]) is not str:
        raise BadFrame("a permission-denied result must contain a reason")
    return Denied(row[1])


def _leader(row: Any) -> Leader:
    if type(row) is not list or len(row) != 2:
        raise BadFrame("a leader must be an array of a node and an address")
    return Leader(NodeId(text("node", row[0])), text("address", row[1]))


def status_of(value: object) -> Status:
    return _STATUSES[integer("status", value, 0, len(_STATUSES) - 1)]


# Messages


def message(
    make: Callable[..., T],
    *readers: Callable[[Any], Any],
    bytes_max: int = INTEGER_MAX,
    rule: Callable[[T], None] | None = None,
) -> Callable[[bytes], T]:
    """Reads a message of these fields, as `fields.array` does; raises BadFrame."""
    read = array(make, *readers, rule=rule)

    def decode(body: bytes) -> T:
        if len(body) > bytes_max:
            raise BadFrame(f"this message must be at most {bytes_max} bytes, got {len(body)}")
        try:
            return read(unpack(body, len(readers)))
        except InvalidArgument as error:
            raise BadFrame(str(error)) from None

    return decode


pack: Final[Callable[[object], bytes]] = msgpack.Packer().pack
"""`msgpack.packb` would create a packer for each message. Threads may share this one, because it
holds the GIL throughout a call."""


def unpack(body: bytes, count: int, *, most: int = 0) -> list[Any]:
    """The `count` fields after the format number, or up to `most`; raises BadFrame."""
    try:
        fields = msgpack.unpackb(body)
    except (ValueError, msgpack.UnpackException) as error:
        raise BadFrame(f"invalid msgpack: {type(error).__name__}") from None
    if type(fields) is not list or not fields or type(fields[0]) is not int:
        raise BadFrame("a message must be an array that starts with a format number")
    if fields[0] != FORMAT:
        raise BadFrame(
            f"unsupported message format {fields[0]}; this version supports format {FORMAT}"
        )
    del fields[0]
    if not count <= len(fields) <= (most or count):
        raise BadFrame(f"expected {count} fields, got {len(fields)}")
    return fields
