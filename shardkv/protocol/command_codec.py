"""The table of commands, and their encoding in Raft logs and RPC frames.

A command is a msgpack array `[format, tag, field, ...]`. It is encoded in the oldest format that
can represent it, and a group accepts it once its feature level has reached that format. To add a
command, define its class in `commands.py`, give it a row in `COMMANDS` with a format that no
release has yet, and apply it in `statemachine/store_machine.py`.

Every field is validated on decoding, first by the leader that admits the command and again by each
replica that applies it. **Invariant: all versions that read a format accept the same commands in
it**, or their replicas would diverge. For the same reason, a newer format or tag raises
`StopReplica` instead of being skipped.

Results (`types.Answer`) are also encoded, because sessions and idempotency records store them.
"""

from collections.abc import Callable, Iterable, Iterator, Sequence
from operator import lt
from typing import Any, Final, NamedTuple

import msgpack

from raft.errors import StopReplica
from shardctrler.types import ShardId
from shardkv.common import limits
from shardkv.common.limits import CHUNK_BYTES_MAX, KEY_BYTES_MAX, VALUE_BYTES_MAX
from shardkv.common.types import Answer, Code, KeyVersion, SessionId, stored_answer
from shardkv.errors import BadCommand
from shardkv.protocol import commands as c
from shardkv.protocol import write_codec
from shardkv.protocol.commands import Command, IdempotencyKey, Mutation, Op
from shardkv.protocol.fields import (
    array,
    as_tuple,
    blob,
    command_fields,
    config_number,
    decode_key,
    flag,
    integer,
    list_of,
    member_of,
    octets,
    optional,
    session_id,
    shard_id,
    string,
    transfer_id,
    uint,
)
from shardkv.protocol.write_codec import range_bound

NEWEST_FORMAT: Final = 9
"""The newest command format that this version can read, and so its highest feature level."""


class Encoding(NamedTuple):
    """One row of the table of commands.

    Attributes:
        formats: The formats in which the command exists.
        read: Returns the command that a whole array encodes, or raises `InvalidArgument`.
        write: Returns the fields that follow the format and the tag.
        oldest: Returns the oldest format that can represent a command, if it has several.
    """

    kind: type
    tag: int
    formats: tuple[int, ...]
    read: Callable[[list[Any]], Any]
    write: Callable[[Any], Sequence[Any]] = tuple
    oldest: Callable[[Any], int] | None = None


def _plain(
    kind: type,
    tag: int,
    version: int,
    *readers: Callable[[Any], Any],
    rule: Callable[[Any], None] | None = None,
) -> Encoding:
    """Return the row of a command that has one format, and the fields of its class in order."""
    read = array(kind, *readers, rule=rule)
    return Encoding(kind, tag, (version,), lambda fields: read(fields[2:]))


def _flagged(
    kind: type,
    tag: int,
    formats: tuple[int, int],
    *readers: Callable[[Any], Any],
    rule: Callable[[Any], None] | None = None,
) -> Encoding:
    """Like `_plain`, for a class whose last field is a flag, which the second format stands for."""
    read = array(kind, *readers, bool, rule=rule)
    return Encoding(
        kind,
        tag,
        formats,
        lambda fields: read([*fields[2:], fields[0] == formats[1]]),
        lambda command: command[:-1],
        lambda command: formats[1] if command[-1] else formats[0],
    )


# Fields and rules that the table refers to

_seq: Final = uint("seq", 1)
_SEQUENCE: Final = (shard_id, session_id, _seq, uint("floor"))
_TRANSFER: Final = (shard_id, config_number, transfer_id)
_config: Final = blob("config", 1 << 20)  # enough for thousands of members
_prefix: Final = blob("prefix", KEY_BYTES_MAX)
_transaction: Final = array(c.TransactionId, shard_id, session_id, _seq)
_reserved_range: Final = array(c.ReservedRange, _prefix, range_bound, optional(range_bound))
_shard_time: Final = array(as_tuple, shard_id, uint("time"))
_session_position: Final = array(as_tuple, session_id, uint("last seq"))
_idle_note: Final = array(as_tuple, session_id, uint("last seq"), uint("age", -limits.INTEGER_MAX))
read_base: Final = array(c.BaseVersion, uint("version"), uint("horizon"))
read_stamp: Final = array(c.WriteStamp, uint("writer"), uint("counter"))


def _check_floor(command: c.HintedWrite | c.DeleteRange | c.ResolveOutcome) -> None:
    integer("floor", command.floor, 0, command.seq)


def _check_home_shard(command: c.ForgetOutcomes) -> None:
    if any(each.home != command.shard for each in command.ids):
        raise BadCommand("ForgetOutcomes must list only transactions whose home is this shard")


def _decode_raise(fields: list[Any]) -> c.RaiseFeatureLevel:
    command_fields(fields, "RaiseFeatureLevel", 0)
    return c.RaiseFeatureLevel(fields[0])


_EXPIRY: Final = (
    shard_id, uint("time"), uint("wall clock"), uint("key limit", 0, limits.EXPIRE_KEYS_MAX),
    list_of("keys", decode_key, 0, limits.RENEW_KEYS_MAX),
)  # fmt: skip
_expiry: Final = array(c.ExpireKeys, *_EXPIRY)
_expiry_with_downtime: Final = array(c.ExpireKeys, *_EXPIRY, uint("downtime"), flag("grace flag"))


def _decode_expiry(fields: list[Any]) -> c.ExpireKeys:
    return _expiry(fields[2:]) if fields[0] == 3 else _expiry_with_downtime(fields[2:])


def _expiry_format(command: c.ExpireKeys) -> int:
    return 9 if command.downtime or command.spares_leases else 3


def _key_versions(lowest: int) -> Callable[[Any], tuple[Any, ...]]:
    pair = array(as_tuple, decode_key, uint("version", lowest))
    return list_of("keys", pair, 1, limits.RENEW_KEYS_MAX)


_renewal: Final = array(c.RenewTtls, shard_id, _key_versions(1))
_new_ttls: Final = array(
    c.RenewTtls, shard_id, _key_versions(0),  # Version 0 matches any version of the key.
    list_of("TTLs", optional(uint("ttl")), 1, limits.RENEW_KEYS_MAX),
    session_id, _seq, uint("floor", 1),
)  # fmt: skip


def _decode_renewal(fields: list[Any]) -> c.RenewTtls:
    command = _renewal(fields[2:]) if len(fields) == 4 else _new_ttls(fields[2:])
    if command.ttls and len(command.ttls) != len(command.keys):
        raise BadCommand("RenewTtls must have either one TTL per key or none")
    for ttl in command.ttls:
        c.check_ttl(ttl or None)
    if fields[0] != _renewal_format(command):
        raise BadCommand(f"these TTLs must be encoded in format {_renewal_format(command)}")
    return command


def _renewal_format(command: c.RenewTtls) -> int:
    return 4 if [ttl for ttl in command.ttls if ttl and ttl < c.WHOLE_SECOND_MS] else 3


_ROW_KEY_BYTES_MAX: Final = KEY_BYTES_MAX + 16  # a row key within a shard: a kind and a key
_ROW_BYTES_MAX: Final = VALUE_BYTES_MAX + 64  # a value and its header (`statemachine/rows.py`)
_PIECE_ROW_BYTES_MAX: Final = limits.TRANSACTION_KEY_BYTES_MAX + 32 * limits.KIB  # from format 7


def _decode_chunk(fields: list[Any]) -> c.Chunk:
    """Decode a chunk. Every chunk that a state machine applies has passed these checks."""
    shard, number, transfer, cursor, next_cursor, pairs = command_fields(fields, "Chunk", 6)
    counter, _ = decode_cursor(cursor), decode_cursor(next_cursor)
    if next_cursor <= cursor:
        raise BadCommand("the next cursor of a chunk must be greater than its cursor")
    limit = _ROW_BYTES_MAX if fields[0] < c.OVERSIZE_FORMAT else _PIECE_ROW_BYTES_MAX
    if counter is None:
        rows = _decode_chunk_rows(
            pairs, cursor, min(next_cursor, c.ROW_KEYS_END), limit, allow_absent=False
        )
    else:  # a change can name any key, including a deleted one
        rows = _decode_chunk_rows(pairs, b"", c.ROW_KEYS_END, limit, allow_absent=True)
    return c.Chunk(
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
    if not (
        keys[0] and lo <= keys[0] and keys[-1] < hi and all(map(lt, keys, keys[1:], strict=False))
    ):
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
        return c.cursor_counter(octets("cursor", value, _ROW_KEY_BYTES_MAX))
    except ValueError as error:
        raise BadCommand(str(error)) from None


# The table

COMMANDS: Final[tuple[Encoding, ...]] = (
    # Writes
    *[Encoding(Mutation, int(op), (1,), write_codec.decode_mutation) for op in Op],
    Encoding(c.Batch, 4, (1,), write_codec.decode_batch, write_codec.batch_fields),
    _plain(
        c.HintedWrite, 40, 5, *_SEQUENCE, decode_key, optional(blob("value", VALUE_BYTES_MAX)),
        optional(read_base), read_stamp, rule=_check_floor,
    ),
    _plain(c.TrackKeys, 41, 5, shard_id, list_of("prefixes", _prefix, 1, c.TRACKED_PREFIXES_MAX)),
    _flagged(
        c.DeleteRange, 42, (6, 7), *_SEQUENCE, _prefix, blob("start", KEY_BYTES_MAX),
        optional(blob("end", KEY_BYTES_MAX)), uint("keys_max", 1, limits.DELETE_KEYS_MAX),
        rule=_check_floor,
    ),
    # Transactions and indexes
    Encoding(
        c.Prepare, 30, (3, 4, 6, 7, 8, 9),
        write_codec.decode_prepare, write_codec.prepare_fields, write_codec.prepare_format,
    ),
    Encoding(
        c.Commit, 31, (2, 3, 4, 6, 8, 9),
        write_codec.decode_commit, write_codec.commit_fields, write_codec.commit_format,
    ),
    _flagged(c.Finish, 32, (3, 9), shard_id, _transaction, flag("commit flag")),
    _plain(c.ResolveOutcome, 33, 3, *_SEQUENCE, rule=_check_floor),
    _plain(
        c.ForgetOutcomes, 34, 3, shard_id,
        list_of("transactions", _transaction, 0, limits.OUTCOMES_MAX), rule=_check_home_shard,
    ),
    _plain(
        c.Reserve, 39, 8, shard_id, uint("ticket", 1), uint("lease"), flag("exclusive flag"),
        list_of("ranges", _reserved_range, 0, limits.RESERVED_RANGES_MAX),
    ),
    _plain(
        c.IndexStep, 40, 8, shard_id, blob("prefix", limits.INDEX_PREFIX_BYTES_MAX),
        blob("index ID", 16), uint("keys", 1, limits.INDEX_STEP_KEYS_MAX),
    ),
    # Time
    _plain(
        c.WithShardTimes, 35, 3, list_of("times", _shard_time, 0, limits.SLOTS), uint("wall clock"),
        blob("command", limits.FRAME_BYTES_MAX),
    ),
    Encoding(
        c.ExpireKeys, 36, (3, 9), _decode_expiry,
        lambda command: command[:-2] if _expiry_format(command) == 3 else command, _expiry_format,
    ),
    Encoding(
        c.RenewTtls, 37, (3, 4), _decode_renewal,
        lambda command: command if command.ttls else command[:2], _renewal_format,
    ),
    _plain(c.AdvanceShardAge, 12, 1, shard_id, uint("ms", 0, c.AGE_STEP_MS_MAX)),
    _plain(c.RaiseVersions, 43, 9, shard_id, uint("time", 0, 2**62)),
    # Sessions
    _plain(c.OpenSession, 10, 1, shard_id),
    _plain(c.OpenSessionFor, 38, 4, shard_id, string("user")),
    _plain(
        c.ExpireSessions, 11, 1, shard_id,
        list_of("sessions", _session_position, 1, limits.EXPIRE_SESSIONS_MAX),
    ),
    _plain(
        c.NoteIdleSessions, 44, c.IDLE_NOTE_FORMAT, shard_id,
        list_of("sessions", _idle_note, 1, limits.EXPIRE_SESSIONS_MAX),
    ),
    # The group and its migrations. Tags 21 and 22 belonged to an unreleased migration protocol.
    Encoding(
        c.RaiseFeatureLevel, 13, tuple(range(2, NEWEST_FORMAT + 1)), _decode_raise,
        lambda command: (), lambda command: command.level,
    ),
    _plain(c.Configure, 20, 1, _config),
    _plain(c.Drop, 23, 1, shard_id, config_number),
    Encoding(
        c.Chunk, 24, (1, *range(3, NEWEST_FORMAT + 1)), _decode_chunk,
        lambda command: command[:-1], lambda command: command.level,
    ),
    _plain(c.Install, 25, 1, *_TRANSFER, uint("end")),
    _plain(c.Freeze, 26, 1, *_TRANSFER),
    _plain(c.RestartTransfer, 27, 1, *_TRANSFER),
    _plain(c.AbandonTransfer, 28, 1, _config, flag("arriving flag")),
    _plain(
        c.RecoverMigration, 29, 1, shard_id, config_number, config_number, flag("arriving flag")
    ),
)  # fmt: skip
"""Every command, with its tag and formats. A `Mutation` has its operation as its tag."""
_BY_CLASS: Final = {row.kind: row for row in COMMANDS}
_READERS: Final[dict[tuple[int, int], Callable[[list[Any]], Command]]] = {
    (version, row.tag): row.read for row in COMMANDS for version in row.formats
}
assert len(_READERS) == sum([len(row.formats) for row in COMMANDS]), "two commands share a tag"
_LAST_TAG_OF_FORMAT_1: Final = max([tag for version, tag in _READERS if version == 1])


# Encoding and decoding

_idle_packers: Final[list[msgpack.Packer]] = []


def pack(value: object) -> bytes:
    """Encode a value like `msgpack.packb`, but without allocating a packer for each message.

    A packer must not be shared, even with the GIL. The pure-Python packer can be interrupted
    anywhere, so each call takes a packer for itself.
    """
    try:
        packer = _idle_packers.pop()
    except IndexError:
        packer = msgpack.Packer()
    data: bytes = packer.pack(value)
    _idle_packers.append(packer)
    return data


def oldest_format(command: Command) -> int:
    """Return the oldest format that can represent a command, in which it is always encoded."""
    row = _BY_CLASS[type(command)]
    return row.formats[0] if row.oldest is None else row.oldest(command)


def encode(command: Command) -> bytes:
    """Encode a command. The caller must check its limits (`check_key` and related functions)."""
    if type(command) is Mutation:
        return encode_mutation(*command)
    row = _BY_CLASS[type(command)]
    version = row.formats[0] if row.oldest is None else row.oldest(command)
    return pack((version, row.tag, *row.write(command)))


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
        return pack((1, op, shard, session, seq, floor, key, value, if_version))
    return pack((1, op, shard, session, seq, floor, key, value, if_version, idempotency_key))


def decode(data: bytes) -> Command:
    """Decode a command and validate every field.

    Raises:
        BadCommand: The data is not a command, or a field has the wrong type or is out of range.
        InvalidArgument: The command exceeds a client limit (for example, `KeyTooLong`).
        StopReplica: The format or tag is newer than this version supports.
    """
    try:
        fields = msgpack.unpackb(data)
    except (ValueError, msgpack.UnpackException) as error:
        raise BadCommand(f"command is not valid msgpack: {error}") from error
    if type(fields) is not list or len(fields) < 2:
        raise BadCommand("command must be an array of format, tag and fields")
    version, tag = fields[0], fields[1]
    if type(tag) is int and (version == 1 or type(version) is int):
        read = _READERS.get((version, tag))
        if read is not None:
            return read(fields)
    if type(version) is int and version > NEWEST_FORMAT:
        raise StopReplica(
            f"command has format {version}, but this version supports formats up to {NEWEST_FORMAT}"
        )
    if type(tag) is int and (
        tag > _LAST_TAG_OF_FORMAT_1 if version == 1 else type(version) is int and version > 1
    ):
        # A leader never admits a tag that it does not know. If one is in the log, the leader ran a
        # newer version, and other replicas have applied the command.
        raise StopReplica(
            f"command has format {version} and kind {tag}, which this version does not support"
        )
    raise BadCommand(f"invalid command format {version!r:.20} or kind {tag!r:.20}")


_TIMED_HEAD: Final = encode(c.WithShardTimes((), 0, b""))[:3]  # the length, the format and the tag


def without_time(command: bytes) -> bytes:
    """Return a logged command as the client sent it, without a `WithShardTimes` wrapper."""
    if not command.startswith(_TIMED_HEAD):
        return command
    unwrapped: bytes = msgpack.unpackb(command)[-1]
    return unwrapped


def find_range_deletes(commands: Iterable[bytes]) -> Iterator[c.DeleteRange]:
    """Yield the range deletes among commands from a log, without decoding the others."""
    tag = _BY_CLASS[c.DeleteRange].tag
    for command in commands:
        step = decode(command) if command[2] == tag else None
        # Clients probe with an empty range.
        if isinstance(step, c.DeleteRange) and (step.end is None or step.start < step.end):
            yield step


# Results

decode_code: Final = member_of(Code, "result code")


def decode_answer(data: bytes) -> Answer:
    """Decode a result. Raise `BadCommand` if the data is not one."""
    try:
        fields = msgpack.unpackb(data, strict_map_key=True)
    except (ValueError, msgpack.UnpackException) as error:
        raise BadCommand(f"result is not valid msgpack: {error}") from error
    if type(fields) is not list or not 1 <= len(fields) <= 1 + limits.DETAILS_MAX:
        raise BadCommand("result must be an array of a code and its fields")
    details = tuple(integer("detail", detail) for detail in fields[1:])
    return stored_answer(decode_code(fields[0]), details)


_WORD_BYTES: Final = 7
assert 3 + KEY_BYTES_MAX // _WORD_BYTES <= limits.DETAILS_MAX, "the longest key must fit a result"


class StepResult(NamedTuple):
    """The result of one `DeleteRange` command."""

    deleted: int
    resume: bytes | None
    """The `start` of the next step, or None if the shard has no more keys in the range."""


def encode_step(result: StepResult, is_deferred: bool = False) -> tuple[int, ...]:
    """Encode a step's result as integers, so that a session can record it.

    The first is the number of keys deleted. Any others hold `resume`, 7 bytes each after a leading
    1 byte. A final 0 means that this key is deferred: the client must handle it, and then continue
    after it.
    """
    key = result.resume or b""
    words = [b"\1" + key[at : at + _WORD_BYTES] for at in range(0, len(key), _WORD_BYTES)]
    details = (result.deleted, *[int.from_bytes(word, "big") for word in words])
    return (*details, 0) if is_deferred else details


def is_deferred_step(details: Sequence[int]) -> bool:
    """Return whether the client must handle the key at which a step ended."""
    return len(details) > 1 and details[-1] == 0


def decode_step(details: Sequence[int]) -> StepResult:
    words = [word.to_bytes((word.bit_length() + 7) // 8, "big")[1:] for word in details[1:]]
    return StepResult(details[0], b"".join(words) or None)
