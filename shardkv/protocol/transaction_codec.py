"""Encoding of command format 2: transactions within one group, and feature level changes.

    [2, 13]                                                              RaiseFeatureLevel to 2
    [2, 31, home, session, seq, floor, [part, ...], [], nil]             Commit
    part    [shard, [[kind, key, operand], ...], [write, ...]]
    write   [1 put | 2 append | 3 delete, key, value, if_version or nil, nil]
            [5 add, key, integer, if_version or nil, nil]

The fields that are empty or nil here are used by format 3 (`two_phase_codec.py`). A command is
encoded in the oldest format that can represent it, so that a group can accept it as early as
possible. An unknown value means that a newer version wrote the command and other replicas may have
applied it, so it raises `StopReplica`, as a newer format does.
"""

from collections.abc import Callable, Sequence
from typing import Any, Final

from raft.errors import StopReplica
from shardctrler.types import ShardId
from shardkv.common.limits import (
    INTEGER_MAX,
    KEY_BYTES_MAX,
    KEY_BYTES_MIN,
    SLOTS,
    TRANSACTION_BYTES_MAX,
    TRANSACTION_OPERATIONS_MAX,
    TTL_SECONDS_MAX,
    VALUE_BYTES_MAX,
)
from shardkv.common.types import KeyVersion
from shardkv.errors import BadCommand, TransactionCount
from shardkv.protocol.commands import (
    WHOLE_SECOND_MS,
    Addition,
    BatchWrite,
    Check,
    CheckKind,
    Command,
    Commit,
    IdempotencyKey,
    Op,
    Participant,
    RaiseFeatureLevel,
    check_transaction,
)
from shardkv.protocol.fields import (
    command_fields,
    decode_idempotency_key,
    integer,
    octets,
    session_id,
    shard_id,
)

FORMAT: Final = 2
TWO_PHASE_FORMAT: Final = 3
FINE_TTL_FORMAT: Final = 4
"""Format 3 extended with TTLs below 1 s and with 0, which keeps the key's expiration time.

See `needs_fine_grained_ttl`.
"""
LARGE_FORMAT: Final = 6
"""The format of the `Prepare` and `Commit` of a large transaction (`two_phase_codec.py`)."""
TICKET_FORMAT: Final = 8
"""The format of a `Prepare` or `Commit` that has a ticket (`range_codec.py`)."""
IDEMPOTENT_FORMAT: Final = 9
"""The format of a `Commit` that has both a ticket and an idempotency key (`range_codec.py`)."""
RAISE: Final = 13
COMMIT: Final = 31
_ADD: Final = 5
_TTL_MS_MAX: Final = int(TTL_SECONDS_MAX * 1000)
_OP_PUT: Final = Op.PUT  # an enum lookup takes 60 ns
_PUT: Final = int(Op.PUT)
_CHECK_VERSION: Final = CheckKind.VERSION
_VERSION: Final = int(CheckKind.VERSION)
_new: Final = tuple.__new__  # twice as fast as a NamedTuple's constructor
_OPS: Final = {int(op): op for op in Op}
_CHECKS: Final = {int(kind): kind for kind in CheckKind if kind is not CheckKind.RANGE}


def raise_fields(command: RaiseFeatureLevel) -> tuple[Any, ...]:
    return (command.level, RAISE)


def commit_format(command: Commit) -> int:
    """Return the oldest format that can represent the command.

    The command is always encoded in this format, so a group can use it to decide whether every node
    can read the command.
    """
    home, _, _, _, parts, participants, digest, ticket, _, _ = command
    if ticket:
        return TICKET_FORMAT if digest is None else IDEMPOTENT_FORMAT
    if not parts:
        return LARGE_FORMAT
    oldest = TWO_PHASE_FORMAT if participants or digest is not None else FORMAT
    for shard, _, writes in parts:
        if shard > home:
            oldest = TWO_PHASE_FORMAT
        for write in writes:
            if write.ttl_ms is not None:
                if write.ttl_ms < WHOLE_SECOND_MS:
                    return FINE_TTL_FORMAT
                oldest = TWO_PHASE_FORMAT
    return oldest


def commit_fields(command: Commit) -> tuple[Any, ...]:
    """Return the fields to pack for a `Commit`."""
    shard, session, seq, floor, parts, participants, digest, ticket, verified, is_batch = command
    rows = [(part.shard, part.checks, part.writes and write_rows(part.writes)) for part in parts]
    fields = (
        commit_format(command),
        COMMIT,
        shard,
        session,
        seq,
        floor,
        rows,
        participants,
        digest,
    )
    if not ticket:
        return fields
    return (*fields, ticket, verified) if digest is None else (*fields, ticket, verified, is_batch)


def write_rows(writes: Sequence[BatchWrite | Addition]) -> list[tuple[Any, ...]]:
    return [(_ADD, *write) if isinstance(write, Addition) else write for write in writes]


def decode_raise(fields: list[Any]) -> RaiseFeatureLevel:
    command_fields(fields, "RaiseFeatureLevel", 0)
    return RaiseFeatureLevel(fields[0])


def _decode_commit(fields: list[Any]) -> Commit:
    home, session, seq, floor, rows, participants, digest = command_fields(fields, "Commit", 7)
    # This is the fast path. The code below handles the other cases and all errors.
    plain = decode_simple_parts(rows, allows_ttl=fields[0] == TWO_PHASE_FORMAT)
    if plain is not None and has_valid_sequence(session, seq, floor) and plain[0].shard == home:
        home = plain[0].shard  # a true int, whereas 9.0 and True only compare equal to one
        if fields[0] == FORMAT and participants == [] and digest is None:
            return _new(Commit, (home, session, seq, floor, plain, (), None, 0, (), False))
        if fields[0] == TWO_PHASE_FORMAT and participants and digest is None:
            others = decode_participants(participants, [part.shard for part in plain])
            return _new(Commit, (home, session, seq, floor, plain, others, None, 0, (), False))
        if fields[0] == TWO_PHASE_FORMAT and participants == [] and digest is None:
            command = _new(Commit, (home, session, seq, floor, plain, (), None, 0, (), False))
            if commit_format(command) == TWO_PHASE_FORMAT:
                return command
    if type(rows) is not list:
        raise BadCommand(f"parts must be an array, got {type(rows).__name__}")
    if len(rows) > TRANSACTION_OPERATIONS_MAX:
        raise TransactionCount(len(rows))
    parts = tuple([_decode_part(row, fields[0]) for row in rows])
    check_transaction(parts)
    shards = [part.shard for part in parts]
    check_part_order(home, shards)
    if fields[0] == FORMAT:
        if participants != [] or digest is not None:
            raise _unsupported("cross-group transaction or idempotency key in format 2")
        if len(shards) > 1 and shards[1] > home:
            raise BadCommand("in format 2, the home shard must be the highest shard")
    command = Commit(
        shards[0],
        session_id(session),
        integer("seq", seq, 1),
        integer("floor", floor, 0, seq),
        parts,
        decode_participants(participants, shards) if participants != [] else (),
        None if digest is None else _decode_commit_key(digest, shards, participants),
    )
    if fields[0] != FORMAT and commit_format(command) != fields[0]:  # format 2 was checked above
        raise BadCommand(f"this transaction must be encoded in format {commit_format(command)}")
    return command


def check_part_order(home: Any, shards: Sequence[ShardId]) -> None:
    """Raise `BadCommand` unless the parts of a `Commit` are in the required order."""
    rest = [*shards[1:]]
    if shards[0] != home or (rest and rest != sorted(set(rest) - {home}, reverse=True)):
        raise BadCommand(
            "parts must have distinct shards: the home shard first, then the others in "
            "descending order"
        )


def has_valid_sequence(session: Any, seq: Any, floor: Any) -> bool:
    """Return whether the session, sequence number and floor are all integers in range."""
    return (
        type(session) is type(seq) is type(floor) is int
        and 0 < session <= INTEGER_MAX
        and 0 <= floor <= seq <= INTEGER_MAX
        and seq > 0
    )


def decode_simple_parts(rows: Any, allows_ttl: bool = False) -> tuple[Participant, ...] | None:
    """Decode the parts of a simple transaction, or return None if it is not simple or not valid.

    A simple transaction has only version checks and puts, and lists its shards in descending order.

    Args:
        allows_ttl: Whether a put may have a TTL of at least a second.
    """
    if type(rows) is not list:
        return None
    parts: list[Participant] = []
    before = SLOTS
    length = TRANSACTION_BYTES_MAX
    left = TRANSACTION_OPERATIONS_MAX
    for row in rows:
        if type(row) is not list or len(row) != 3:
            return None
        shard, checks, writes = row
        if type(shard) is not int or not 0 <= shard < before:
            return None
        if type(checks) is not list or type(writes) is not list or not (checks or writes):
            return None
        before = shard
        left -= len(checks) + len(writes)
        compared: list[Check] = []
        for check in checks:
            if type(check) is not list or len(check) != 3:
                return None
            kind, key, version = check
            if type(kind) is not int or kind != _VERSION or type(key) is not bytes:
                return None
            if version is not None and not (type(version) is int and 0 <= version <= INTEGER_MAX):
                return None
            if not KEY_BYTES_MIN <= len(key) <= KEY_BYTES_MAX:
                return None
            length -= len(key)
            compared.append(_new(Check, (_CHECK_VERSION, key, version)))
        puts: list[BatchWrite] = []
        for write in writes:
            if type(write) is not list or len(write) != 5:
                return None
            op, key, value, if_version, ttl = write
            if type(op) is not int or op != _PUT:
                return None
            if if_version is not None and not (
                type(if_version) is int and 0 <= if_version <= INTEGER_MAX
            ):
                return None
            if ttl is not None and not (
                allows_ttl and type(ttl) is int and WHOLE_SECOND_MS <= ttl <= _TTL_MS_MAX
            ):
                return None
            if type(key) is not bytes or type(value) is not bytes:
                return None
            if not KEY_BYTES_MIN <= len(key) <= KEY_BYTES_MAX or len(value) > VALUE_BYTES_MAX:
                return None
            length -= len(key) + len(value)
            puts.append(_new(BatchWrite, (_OP_PUT, key, value, if_version, ttl)))
        parts.append(_new(Participant, (shard, tuple(compared), tuple(puts))))
    return tuple(parts) if parts and left >= 0 and length >= 0 else None


def decode_participants(participants: Any, shards: Sequence[ShardId]) -> tuple[ShardId, ...]:
    if type(participants) is not list or len(participants) > TRANSACTION_OPERATIONS_MAX:
        raise BadCommand("the participant shards must be a list")
    found = [shard_id(other) for other in participants]
    if len(found) == 1 and found[0] not in shards:  # the common case
        return (found[0],)
    if found != sorted(set(found) - set(shards)):
        raise BadCommand(
            "the participant shards must be in ascending order and must not have a part in "
            "the Commit"
        )
    return tuple(found)


def _decode_commit_key(digest: Any, shards: Sequence[ShardId], participants: Any) -> IdempotencyKey:
    if len(shards) > 1 or participants:
        raise BadCommand("a transaction with an idempotency key must stay within one shard")
    return decode_idempotency_key(digest)


def _decode_part(row: Any, version: int) -> Participant:
    shard, checks, writes = expect_fields(row, "part", 3)
    return Participant(shard_id(shard), *checks_and_writes(checks, writes, version))


def checks_and_writes(
    checks: Any, writes: Any, version: int
) -> tuple[tuple[Check, ...], tuple[BatchWrite | Addition, ...]]:
    """Decode one shard's checks and writes from a command of format `version`."""
    if type(checks) is not list or type(writes) is not list or not (checks or writes):
        raise BadCommand("a part must have at least one check or write")
    if len(checks) + len(writes) > TRANSACTION_OPERATIONS_MAX:
        raise TransactionCount(len(checks) + len(writes))
    return (
        tuple([decode_check(each) for each in checks]),
        tuple([decode_write(each, version) for each in writes]),
    )


def decode_check(row: Any) -> Check:
    number, key, operand = expect_fields(row, "check", 3)
    kind = _CHECKS.get(integer("check", number, 1))
    if kind is None:
        raise _unsupported(f"check kind {number}")
    octets("key", key, INTEGER_MAX)
    match kind:
        case CheckKind.VERSION:
            if operand is not None:
                integer("version", operand, 0)
        case CheckKind.VALUE:
            octets("value", operand, INTEGER_MAX)
        case CheckKind.AT_LEAST:
            integer("number", operand, -INTEGER_MAX)
    return Check(kind, key, operand)


def decode_write(row: Any, version: int) -> BatchWrite | Addition:
    # Fast path for unconditional puts, which are most writes. Every replica decodes every write.
    if type(row) is list and len(row) == 5 and type(row[0]) is int and row[0] == _PUT:
        _, key, value, if_version, ttl = row
        if type(key) is type(value) is bytes and if_version is ttl is None:
            return _new(BatchWrite, (Op.PUT, key, value, None, None))
    number, key, value, if_version, ttl = expect_fields(row, "write", 5)
    ttl_ms = None if ttl is None else _decode_ttl(ttl, version)
    octets("key", key, INTEGER_MAX)
    if if_version is not None:
        if_version = KeyVersion(integer("if_version", if_version, 0))
    if number == _ADD:
        return Addition(key, integer("number", value, -INTEGER_MAX), if_version, ttl_ms)
    op = _OPS.get(integer("operation", number, 1))
    if op is None:
        raise _unsupported(f"operation {number}")
    if op is Op.DELETE and (value != b"" or ttl_ms is not None):
        raise BadCommand("a delete must not have a value or a TTL")
    return BatchWrite(op, key, octets("value", value, INTEGER_MAX), if_version, ttl_ms)


def _decode_ttl(ttl: object, version: int) -> int:
    """Validate and return the TTL of a write in a command of format `version`."""
    if version == FORMAT:
        raise _unsupported("TTL in format 2")
    return integer("ttl", ttl, 0)


def expect_fields(row: Any, what: str, count: int) -> list[Any]:
    if type(row) is not list or len(row) != count:
        raise BadCommand(f"a {what} must have {count} fields")
    return row


def _unsupported(what: str) -> StopReplica:
    return StopReplica(f"unsupported {what}; a newer version wrote this command")


FIELDS: Final[dict[type, Callable[[Any], tuple[Any, ...]]]] = {
    RaiseFeatureLevel: raise_fields,
    Commit: commit_fields,
}
DECODERS: Final[dict[tuple[int, int], Callable[[list[Any]], Command]]] = {
    (FORMAT, COMMIT): _decode_commit,
    (TWO_PHASE_FORMAT, COMMIT): _decode_commit,
    (FINE_TTL_FORMAT, COMMIT): _decode_commit,
}
