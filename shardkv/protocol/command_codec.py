"""Encoding of commands in Raft logs and RPC frames.

A command is a msgpack array `[format, kind, field, ...]`. The type and range of every field are
checked on decoding, first by the server that admits the command and again by each replica that
applies it. Keys and rows in a command are bytes, and are preserved exactly.

This module implements format 1. Format 2 is in `transaction_codec.py`, formats 3 and 4 are in
`two_phase_codec.py` and `ttl_codec.py`, format 5 is in `hinted_codec.py`, formats 6 and 7 are in
`range_delete_codec.py` and `two_phase_codec.py`, and formats 8 and 9 are in `range_codec.py`. A
group accepts a format only after all nodes support it. A command of a newer format or kind raises
`StopReplica`, because a replica that guessed its meaning or skipped it would diverge from the
others.

Results (`types.Answer`) are also encoded, because sessions and idempotency records store them.
`decode_answer` decodes them.
"""

from collections.abc import Callable
from operator import lt
from typing import Any, Final

import msgpack

from raft.errors import StopReplica
from shardctrler.types import ShardId
from shardkv.common.limits import (
    BATCH_OPERATIONS_MAX,
    CHUNK_BYTES_MAX,
    DETAILS_MAX,
    EXPIRE_SESSIONS_MAX,
    INTEGER_MAX,
    KEY_BYTES_MAX,
    KEY_BYTES_MIN,
    KIB,
    SLOTS,
    TRANSACTION_KEY_BYTES_MAX,
    VALUE_BYTES_MAX,
)
from shardkv.common.types import Answer, Code, KeyVersion, SessionId
from shardkv.errors import (
    BadCommand,
    BatchCount,
)
from shardkv.protocol import (
    hinted_codec,
    range_codec,
    range_delete_codec,
    transaction_codec,
    ttl_codec,
    two_phase_codec,
)
from shardkv.protocol.commands import (
    AGE_STEP_MS_MAX,
    ROW_KEYS_END,
    AbandonTransfer,
    AdvanceShardAge,
    Batch,
    BatchWrite,
    Chunk,
    Command,
    Configure,
    Drop,
    ExpireSessions,
    Freeze,
    IdempotencyKey,
    Install,
    Mutation,
    Op,
    OpenSession,
    OpenSessionFor,
    RecoverMigration,
    RestartTransfer,
    check_batch,
    check_if_version,
    check_value,
    cursor_counter,
)
from shardkv.protocol.fields import (
    Codec,
    array,
    as_tuple,
    blob,
    codec,
    command_fields,
    config_number,
    decode_idempotency_key,
    decode_key,
    flag,
    integer,
    list_of,
    octets,
    session_id,
    shard_id,
    string,
    transfer_id,
    uint,
)

FORMAT: Final = 1
NEWEST_FORMAT: Final = transaction_codec.IDEMPOTENT_FORMAT
"""The newest command format that this version can read, and so its highest feature level."""
_ROW_KEY_BYTES_MAX: Final = KEY_BYTES_MAX + 16  # a row key within a shard: a kind and a key
_ROW_BYTES_MAX: Final = VALUE_BYTES_MAX + 64  # a value and its header (`statemachine/rows.py`)
_PIECE_ROW_BYTES_MAX: Final = TRANSACTION_KEY_BYTES_MAX + 32 * KIB  # a prepared piece of format 7

_idle_packers: Final[list[msgpack.Packer]] = []


def pack(value: object) -> bytes:
    """Encode a value like `msgpack.packb`, but without allocating a packer for each message.

    A packer must not be shared, even with the GIL. On Python 3.11, iterating over a named tuple can
    start the garbage collector, whose finalizers let another thread run in the middle of a message.
    The pure-Python packer can be interrupted anywhere. Each call therefore takes a packer for
    itself.
    """
    try:
        packer = _idle_packers.pop()
    except IndexError:
        packer = msgpack.Packer()
    data: bytes = packer.pack(value)
    _idle_packers.append(packer)
    return data


_BATCH: Final = 4  # follows the kinds in `Op`
_CHUNK: Final = 24  # 21 and 22 belonged to an older migration protocol that froze the shard first
_configuration: Final = blob("config", 1 << 20)  # enough for thousands of members

_PLAIN: Final[tuple[Codec, ...]] = (
    codec(OpenSession, FORMAT, 10, shard_id),
    codec(
        ExpireSessions, FORMAT, 11, shard_id,
        list_of("sessions", array(as_tuple, session_id, uint("last seq")), 1, EXPIRE_SESSIONS_MAX),
    ),
    codec(AdvanceShardAge, FORMAT, 12, shard_id, uint("ms", 0, AGE_STEP_MS_MAX)),
    codec(Configure, FORMAT, 20, _configuration),
    codec(Drop, FORMAT, 23, shard_id, config_number),
    codec(Install, FORMAT, 25, shard_id, config_number, transfer_id, uint("end")),
    codec(Freeze, FORMAT, 26, shard_id, config_number, transfer_id),
    codec(RestartTransfer, FORMAT, 27, shard_id, config_number, transfer_id),
    codec(AbandonTransfer, FORMAT, 28, _configuration, flag("arriving flag")),
    codec(
        RecoverMigration, FORMAT, 29, shard_id, config_number, config_number, flag("arriving flag")
    ),
    codec(OpenSessionFor, transaction_codec.FINE_TTL_FORMAT, 38, shard_id, string("user")),
    *two_phase_codec.PLAIN,
    *ttl_codec.PLAIN,
    *hinted_codec.PLAIN,
    *range_codec.PLAIN,
)  # fmt: skip
_HEADS: Final = {each.kind: each.head for each in _PLAIN}
_FIELDS: Final[dict[type, Callable[[Any], tuple[Any, ...]]]] = {
    **transaction_codec.FIELDS,
    **two_phase_codec.FIELDS,
    **ttl_codec.FIELDS,
    **range_delete_codec.FIELDS,
}
"""Functions that return the fields to pack, for commands whose format depends on the content."""


def encode(command: Command) -> bytes:
    """Encode a command. The caller must check its limits (`check_key` and related functions)."""
    if type(command) is Mutation:
        return encode_mutation(*command)
    if type(command) is Batch:
        shard, session, seq, floor, writes, digest = command
        assert not any(write.ttl_ms for write in writes), "a Batch cannot encode a TTL"
        rows = [write[:4] for write in writes]
        return pack((FORMAT, _BATCH, shard, session, seq, floor, rows, digest))
    if type(command) is Chunk:
        return pack((command.level, _CHUNK, *command[:-1]))
    fields = _FIELDS.get(type(command))
    if fields is not None:
        return pack(fields(command))
    return pack((*_HEADS[type(command)], *command))


def encode_mutation(
    op: Op,
    shard: ShardId,
    session: SessionId,
    seq: int,
    floor: int,
    key: bytes,
    value: bytes,
    if_version: KeyVersion | None,
    idempotency_key: IdempotencyKey | None,
) -> bytes:
    """Encode a `Mutation` with these fields, as `encode` does."""
    if idempotency_key is None:
        return pack((FORMAT, op, shard, session, seq, floor, key, value, if_version))
    return pack((FORMAT, op, shard, session, seq, floor, key, value, if_version, idempotency_key))


def decode(data: bytes) -> Command:
    """Decode a command and validate every field.

    Raises:
        BadCommand: The data is not a command, or a field has the wrong type or is out of range.
        InvalidArgument: The command exceeds a client limit (for example, `KeyTooLong`).
        StopReplica: The format or kind is newer than this version supports.
    """
    try:
        fields = msgpack.unpackb(data, strict_map_key=True)
    except (ValueError, msgpack.UnpackException) as error:
        raise BadCommand(f"command is not valid msgpack: {error}") from error
    if type(fields) is not list or len(fields) < 2:
        raise BadCommand("command must be an array of format, kind and fields")
    version, kind = fields[0], fields[1]
    if version is not FORMAT and version != FORMAT:
        if type(version) is not int or version < FORMAT:
            raise BadCommand(f"invalid command format {version!r}")
        if version > NEWEST_FORMAT:
            raise StopReplica(
                f"command has format {version}, but this version supports formats up to "
                f"{NEWEST_FORMAT}"
            )
        if type(kind) is not int:
            raise BadCommand(f"invalid command kind {kind!r:.20}")
        newer = _NEWER_DECODERS.get((version, kind))
        if newer is None:
            raise StopReplica(
                f"command has format {version} and kind {kind}, which this version does not support"
            )
        return newer(fields)
    decoder = _DECODERS.get(kind) if type(kind) is int else None
    if decoder is None:
        if type(kind) is int and kind > _NEWEST_KIND:
            # A leader never admits a kind that it does not know. If one is in the log, the leader
            # ran a newer version, and other replicas have applied the command.
            raise StopReplica(
                f"command has kind {kind}, but this version supports kinds up to {_NEWEST_KIND}"
            )
        raise BadCommand(f"invalid command kind {kind!r}")
    return decoder(fields)


_OPS: Final = {int(op): op for op in Op}
_DELETE: Final = int(Op.DELETE)
_new: Final = tuple.__new__


def _decode_mutation(fields: list[Any]) -> Mutation:
    digest = None
    if len(fields) != 9:
        if len(fields) != 10:
            raise BadCommand(f"a write must have 9 or 10 fields, got {len(fields)}")
        digest = decode_idempotency_key(fields.pop())
    _, op, shard, session, seq, floor, key, value, if_version = fields
    # The hot path validates everything in one expression. The code below finds the specific error.
    if (
        type(shard) is type(session) is type(seq) is type(floor) is int
        and type(key) is type(value) is bytes
        and 0 <= shard < SLOTS
        and 0 < session <= INTEGER_MAX
        and 0 <= floor <= seq <= INTEGER_MAX
        and seq
        and KEY_BYTES_MIN <= len(key) <= KEY_BYTES_MAX
        and len(value) <= VALUE_BYTES_MAX
        and (if_version is None or (type(if_version) is int and 0 <= if_version <= INTEGER_MAX))
        and (op != _DELETE or not value)
    ):
        # Bypass the NamedTuple constructor to save a call. All fields were validated above.
        return _new(
            Mutation, (_OPS[op], shard, session, seq, floor, key, value, if_version, digest)
        )
    decode_key(key)
    octets("value", value)
    check_value(value)
    if if_version is not None:
        if type(if_version) is not int:
            raise BadCommand(f"if_version must be an integer, got {type(if_version).__name__}")
        check_if_version(if_version)
    shard_id(shard)
    integer("session", session, 1)
    integer("seq", seq, 1)
    integer("floor", floor, 0, seq)
    raise BadCommand("a delete must not have a value")


def _decode_batch(fields: list[Any]) -> Batch:
    shard, session, seq, floor, rows, digest = command_fields(fields, "Batch", 6)
    if type(rows) is not list:
        raise BadCommand(f"writes must be an array, got {type(rows).__name__}")
    if len(rows) > BATCH_OPERATIONS_MAX:
        raise BatchCount(len(rows))
    writes = tuple([_decode_batch_write(row) for row in rows])
    check_batch(writes)
    return Batch(
        shard_id(shard),
        session_id(session),
        integer("seq", seq, 1),
        integer("floor", floor, 0, seq),
        writes,
        None if digest is None else decode_idempotency_key(digest),
    )


def _decode_batch_write(row: Any) -> BatchWrite:
    if type(row) is not list or len(row) != 4:
        raise BadCommand("a batch write must be an array of operation, key, value and version")
    op, key, value, if_version = row
    if type(op) is not int or op not in _OPS:
        raise BadCommand(f"invalid batch operation {op!r:.20}")
    if op == Op.DELETE and value != b"":
        raise BadCommand("a delete must not have a value")
    if if_version is not None:
        if_version = KeyVersion(integer("if_version", if_version))
    key, value = octets("key", key), octets("value", value)
    return BatchWrite(_OPS[op], key, value, if_version)


def _decode_chunk(fields: list[Any]) -> Chunk:
    """Decode and validate a chunk.

    Invariant: a malformed chunk never reaches the state, and all replicas make the same decision.
    Every `Chunk` that a state machine applies was returned by this function for exactly the bytes
    in the log. Replicas of all versions must therefore accept the same set of chunks.
    """
    shard, number, transfer, cursor, next_cursor, pairs = command_fields(fields, "Chunk", 6)
    counter, _ = decode_cursor(cursor), decode_cursor(next_cursor)
    if next_cursor <= cursor:
        raise BadCommand("the next cursor of a chunk must be greater than its cursor")
    limit = _ROW_BYTES_MAX if fields[0] < two_phase_codec.OVERSIZE_FORMAT else _PIECE_ROW_BYTES_MAX
    if counter is None:
        rows = _decode_chunk_rows(
            pairs, cursor, min(next_cursor, ROW_KEYS_END), limit, allow_absent=False
        )
    else:  # a change can name any key, including a deleted one
        rows = _decode_chunk_rows(pairs, b"", ROW_KEYS_END, limit, allow_absent=True)
    return Chunk(
        shard_id(shard),
        config_number(number),
        transfer_id(transfer),
        cursor,
        next_cursor,
        rows,
        fields[0],
    )


def _decode_chunk_rows(
    pairs: Any, lo: bytes, hi: bytes, row_bytes_max: int, *, allow_absent: bool
) -> tuple[tuple[bytes, bytes | None], ...]:
    """Validate the rows of a chunk, whose keys must ascend within `[lo, hi)`.

    A chunk can hold thousands of rows, so each rule is checked for a whole column at once. That
    keeps the loops inside built-in functions.
    """
    if type(pairs) is not list:
        raise BadCommand(f"rows must be an array, got {type(pairs).__name__}")
    if not pairs:
        return ()
    if set(map(type, pairs)) != {list} or set(map(len, pairs)) != {2}:
        raise BadCommand("each row of a chunk must be an array of a key and a value")
    keys = [pair[0] for pair in pairs]
    values = [pair[1] for pair in pairs if pair[1] is not None]
    if len(values) < len(pairs) and not allow_absent:
        raise BadCommand("only a chunk of change rows may contain a deleted row")
    size = _column_bytes("row key", keys, _ROW_KEY_BYTES_MAX)
    size += _column_bytes("row value", values, row_bytes_max)
    if not (keys[0] and lo <= keys[0] and keys[-1] < hi and all(map(lt, keys, keys[1:]))):
        raise BadCommand("the keys of a chunk must ascend from its cursor to the next cursor")
    if size > CHUNK_BYTES_MAX and len(pairs) > 1:
        raise BadCommand(
            f"chunk has {size} bytes in {len(pairs)} rows; the limit is {CHUNK_BYTES_MAX} bytes"
        )
    return tuple(map(tuple, pairs))


def _column_bytes(what: str, column: list[Any], length_max: int) -> int:
    """Return the total length of `column`, whose items must be bytes of at most `length_max`."""
    if not set(map(type, column)) <= {bytes}:
        raise BadCommand(f"each {what} of a chunk must be bytes")
    lengths = list(map(len, column))
    longest = max(lengths, default=0)
    if longest > length_max:
        raise BadCommand(f"{what} is {longest} bytes; the limit is {length_max}")
    return sum(lengths)


def decode_cursor(value: Any) -> int | None:
    """Return a cursor's position in the change rows, or None if it is still in the data rows."""
    try:
        return cursor_counter(octets("cursor", value, _ROW_KEY_BYTES_MAX))
    except ValueError as error:
        raise BadCommand(str(error)) from None


_DECODERS: Final[dict[int, Callable[[list[Any]], Command]]] = {
    int(Op.PUT): _decode_mutation,
    int(Op.APPEND): _decode_mutation,
    int(Op.DELETE): _decode_mutation,
    _BATCH: _decode_batch,
    _CHUNK: _decode_chunk,
    **{head[1]: read for _, head, read in _PLAIN if head[0] == FORMAT},
}
_NEWEST_KIND: Final = max(_DECODERS)
_LEVELS: Final = range(FORMAT + 1, NEWEST_FORMAT + 1)
_NEWER_DECODERS: Final[dict[tuple[int, int], Callable[[list[Any]], Command]]] = {
    **{(level, _CHUNK): _decode_chunk for level in _LEVELS if level >= two_phase_codec.FORMAT},
    **{(level, transaction_codec.RAISE): transaction_codec.decode_raise for level in _LEVELS},
    **{head: read for _, head, read in _PLAIN if head[0] != FORMAT},
    **transaction_codec.DECODERS,
    **two_phase_codec.DECODERS,
    **ttl_codec.DECODERS,
    **range_delete_codec.DECODERS,
    **range_codec.DECODERS,
}
"""Decoders by format and kind."""


# Decoding results

_CODES: Final = {int(code): code for code in Code}


def decode_answer(data: bytes) -> Answer:
    """Decode a result. Raise `BadCommand` if the data is not one."""
    try:
        fields = msgpack.unpackb(data, strict_map_key=True)
    except (ValueError, msgpack.UnpackException) as error:
        raise BadCommand(f"result is not valid msgpack: {error}") from error
    if type(fields) is not list or not 1 <= len(fields) <= 1 + DETAILS_MAX:
        raise BadCommand("result must be an array of a code and its fields")
    code = _CODES.get(fields[0]) if type(fields[0]) is int else None
    if code is None:
        raise BadCommand(f"unknown result code {fields[0]!r}")
    return Answer(code, tuple(integer("detail", detail) for detail in fields[1:]))
