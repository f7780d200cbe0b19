"""The fields of the commands that carry writes, for the table in `command_codec.py`.

    Mutation   shard, session, seq, floor, key, value, if_version, and optionally an idempotency key
    Batch      shard, session, seq, floor, [[op, key, value, if_version], ...], idempotency key
    Commit     home, session, seq, floor, [part, ...], [other shard, ...], idempotency key,
               from format 8: ticket, verified; in format 9: whether it is a batch
    Prepare    shard, session, seq, floor, [home, session, seq, floor], checks, writes,
               in format 8: whether it is a piece, ticket, verified

    part       [shard, checks, writes]
    check      [kind, key, operand]; with a ticket also [4, prefix, [start, end, keys, digest]],
               to which a wide check adds its shards
    write      [1 put | 2 append | 3 delete | 5 add | 6 remove, key, value, if_version, TTL in ms]
    verified   [the head of a unique index, ...]

A command with a removal has format 9, and neither a ticket nor the fields after it. One with a wide
check has format 9, and the fields of format 8.

Every replica decodes every write, so these decoders accept the common case in one expression, and
only then look for the specific error. An unknown kind of check or write means that a newer version
wrote the command and other replicas may have applied it, so it raises `StopReplica`.
"""

from collections.abc import Sequence
from typing import Any, Final

from raft.errors import StopReplica
from shardctrler.types import ShardId
from shardkv.common.limits import (
    BATCH_OPERATIONS_MAX,
    IDEMPOTENT_BYTES_MAX,
    INTEGER_MAX,
    KEY_BYTES_MAX,
    KEY_BYTES_MIN,
    RANGE_KEYS_MAX,
    SHARDS_MAX,
    SLOTS,
    TRANSACTION_BYTES_MAX,
    TRANSACTION_KEY_BYTES_MAX,
    TRANSACTION_OPERATIONS_MAX,
    TTL_SECONDS_MAX,
    VALUE_BYTES_MAX,
    VERIFIED_INDEXES_MAX,
)
from shardkv.common.types import KeyVersion
from shardkv.errors import BadCommand, BatchCount, TransactionCount, TransactionTooLong
from shardkv.protocol.commands import (
    FINE_TTL_FORMAT,
    IDEMPOTENT_FORMAT,
    LARGE_FORMAT,
    OVERSIZE_FORMAT,
    REMOVAL_FORMAT,
    TICKET_FORMAT,
    TRANSACTION_FORMAT,
    TWO_PHASE_FORMAT,
    WHOLE_SECOND_MS,
    WIDE_FORMAT,
    Addition,
    Batch,
    BatchWrite,
    Check,
    CheckKind,
    Commit,
    Mutation,
    Op,
    Participant,
    Prepare,
    RangeState,
    Removal,
    TransactionId,
    check_batch,
    check_if_version,
    check_transaction,
    check_ttl,
    check_value,
    operand_bytes,
)
from shardkv.protocol.fields import (
    array,
    blob,
    command_fields,
    decode_idempotency_key,
    decode_key,
    flag,
    integer,
    list_of,
    octets,
    optional,
    session_id,
    shard_id,
    uint,
)
from shardkv.protocol.files import GUARD
from shardkv.protocol.wide_checks import WIDE_SEEKS_MAX, shards_in, wide_shards

_new: Final = tuple.__new__  # twice as fast as a NamedTuple's constructor
_OPS: Final = {int(op): op for op in Op}
_CHECKS: Final = {int(kind): kind for kind in CheckKind}
# Looking up an enum member takes 60 ns.
_OP_PUT: Final = Op.PUT
_OP_DELETE: Final = Op.DELETE
_CHECK_VERSION: Final = CheckKind.VERSION
_PUT: Final = int(Op.PUT)
_DELETE: Final = int(Op.DELETE)
_ADD: Final = 5
_REMOVE: Final = 6
_VERSION: Final = int(CheckKind.VERSION)
_TTL_MS_MAX: Final = int(TTL_SECONDS_MAX * 1000)

range_bound: Final = blob("bound", KEY_BYTES_MAX + 1)
_RANGE_FIELDS: Final = (
    range_bound, optional(range_bound), uint("number of keys", 0, RANGE_KEYS_MAX),
    blob("digest", 16),
)  # fmt: skip
_range_state: Final = array(RangeState, *_RANGE_FIELDS)
_wide_state: Final = array(RangeState, *_RANGE_FIELDS, blob("shards", SLOTS // 8))
_verified: Final = list_of("indexes", blob("index", KEY_BYTES_MAX), 0, VERIFIED_INDEXES_MAX)
_batch_flag: Final = flag("batch flag")
_piece_flag: Final = flag("piece flag")


def _check_sequence(session: Any, seq: Any, floor: Any) -> None:
    if not (
        type(session) is type(seq) is type(floor) is int
        and 0 < session <= INTEGER_MAX
        and 0 <= floor <= seq <= INTEGER_MAX
        and seq
    ):
        session_id(session)
        integer("floor", floor, 0, integer("seq", seq, 1))


# Plain writes


def decode_mutation(fields: list[Any]) -> Mutation:
    digest = None
    if len(fields) != 9:
        if len(fields) != 10:
            raise BadCommand(f"a write must have 9 or 10 fields, got {len(fields)}")
        digest = decode_idempotency_key(fields.pop())
    _, op, shard, session, seq, floor, key, value, if_version = fields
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
        return _new(
            Mutation, (_OPS[op], shard, session, seq, floor, key, value, if_version, digest)
        )
    decode_key(key)
    check_value(octets("value", value))
    if if_version is not None and type(if_version) is not int:
        raise BadCommand(f"if_version must be an integer, got {type(if_version).__name__}")
    check_if_version(if_version)
    shard_id(shard)
    _check_sequence(session, seq, floor)
    raise BadCommand("a delete must not have a value")


def batch_fields(command: Batch) -> tuple[Any, ...]:
    shard, session, seq, floor, writes, digest = command
    assert not [write for write in writes if write.ttl_ms], "a Batch cannot encode a TTL"
    return shard, session, seq, floor, [write[:4] for write in writes], digest


def decode_batch(fields: list[Any]) -> Batch:
    shard, session, seq, floor, rows, digest = command_fields(fields, "Batch", 6)
    if type(rows) is not list:
        raise BadCommand(f"writes must be an array, got {type(rows).__name__}")
    if len(rows) > BATCH_OPERATIONS_MAX:
        raise BatchCount(len(rows))
    writes = tuple([_decode_batch_write(row) for row in rows])
    check_batch(writes)
    _check_sequence(session, seq, floor)
    idempotency_key = None if digest is None else decode_idempotency_key(digest)
    return Batch(shard_id(shard), session, seq, floor, writes, idempotency_key)


def _decode_batch_write(row: Any) -> BatchWrite:
    if type(row) is not list or len(row) != 4:
        raise BadCommand("a batch write must be an array of operation, key, value and version")
    op, key, value, if_version = row
    if type(op) is not int or op not in _OPS:
        raise BadCommand(f"invalid batch operation {op!r:.20}")
    if op == _DELETE and value != b"":
        raise BadCommand("a delete must not have a value")
    if if_version is not None:
        if_version = KeyVersion(integer("if_version", if_version))
    return BatchWrite(_OPS[op], octets("key", key), octets("value", value), if_version)


# Transactions


def commit_format(command: Commit) -> int:
    """Return the oldest format that can represent the command."""
    home, _, _, _, parts, participants, digest, ticket, _, _ = command
    if ticket:
        return _ticket_format(parts) if digest is None else IDEMPOTENT_FORMAT
    if not parts:
        return LARGE_FORMAT
    oldest = TWO_PHASE_FORMAT if participants or digest is not None else TRANSACTION_FORMAT
    for shard, _, writes in parts:
        if shard > home:
            oldest = max(oldest, TWO_PHASE_FORMAT)
        oldest = _writes_format(writes, oldest)
    return oldest


def _ticket_format(parts: Sequence[Participant]) -> int:
    is_wide = any(wide_shards(part.checks) for part in parts)
    return WIDE_FORMAT if is_wide else TICKET_FORMAT


def _writes_format(writes: Sequence[BatchWrite | Addition], oldest: int) -> int:
    """Return the oldest format, from `oldest` on, that has these writes."""
    for write in writes:
        if type(write) is Removal:
            return REMOVAL_FORMAT
        if (ttl := write.ttl_ms) is not None and oldest < FINE_TTL_FORMAT:
            oldest = FINE_TTL_FORMAT if ttl < WHOLE_SECOND_MS else TWO_PHASE_FORMAT
    return oldest


def commit_fields(command: Commit) -> tuple[Any, ...]:
    shard, session, seq, floor, parts, participants, digest, ticket, verified, is_batch = command
    rows = [
        (at, checks and _check_rows(checks) if ticket else checks, writes and _write_rows(writes))
        for at, checks, writes in parts
    ]
    fields = (shard, session, seq, floor, rows, participants, digest)
    if not ticket:
        return fields
    return (*fields, ticket, verified) if digest is None else (*fields, ticket, verified, is_batch)


def decode_commit(fields: list[Any]) -> Commit:
    version = fields[0]
    if version == TICKET_FORMAT or (version == IDEMPOTENT_FORMAT and len(fields) != 9):
        return _decode_commit_with_ticket(fields)
    home, session, seq, floor, rows, others, key = command_fields(fields, "Commit", 7)
    _check_sequence(session, seq, floor)
    if version == LARGE_FORMAT:
        shards = _decode_participants(others, (), SHARDS_MAX)
        if rows != [] or key is not None or shard_id(home) not in shards:
            raise BadCommand("a large Commit must have only participants, including its home shard")
        return Commit(home, session, seq, floor, (), shards)
    parts = _decode_parts(rows, home, False, TRANSACTION_BYTES_MAX, version == REMOVAL_FORMAT)
    participants = () if others == [] else _decode_participants(others, parts)
    if key is not None:
        if version == REMOVAL_FORMAT:
            raise BadCommand("a transaction with an idempotency key must not have a removal")
        if len(parts) > 1 or participants:
            raise BadCommand("a transaction with an idempotency key must stay within one shard")
        key = decode_idempotency_key(key)
    command = _new(
        Commit, (parts[0][0], session, seq, floor, parts, participants, key, 0, (), False)
    )
    if version != commit_format(command):
        raise BadCommand(f"this transaction must be encoded in format {commit_format(command)}")
    return command


def _decode_commit_with_ticket(fields: list[Any]) -> Commit:
    version = fields[0]
    is_idempotent = version == IDEMPOTENT_FORMAT and len(fields) != 11
    home, session, seq, floor, rows, others, key, ticket, verified, *more = command_fields(
        fields, "Commit", 10 if is_idempotent else 9
    )
    _check_sequence(session, seq, floor)
    if key is not None and not is_idempotent:
        raise BadCommand("a transaction of format 8 must not have an idempotency key")
    length_max = IDEMPOTENT_BYTES_MAX if is_idempotent else TRANSACTION_BYTES_MAX
    parts = _decode_parts(rows, shard_id(home), True, length_max, False)
    command = Commit(
        home,
        session,
        seq,
        floor,
        parts,
        _decode_participants(others, parts),
        decode_idempotency_key(key) if is_idempotent else None,
        integer("ticket", ticket, 1),
        _verified(verified),
        is_idempotent and _batch_flag(more[0]),
    )
    if is_idempotent:
        _check_request(command)
    else:
        _check_wide(parts, version)
    return command


def _check_wide(parts: Sequence[Participant], version: int) -> None:
    """Raise `BadCommand` unless the wide checks of a command with a ticket are valid."""
    seeks = 0
    for shard, checks, _ in parts:
        if bitmap := wide_shards(checks):
            states = [state for _, _, state in checks if type(state) is RangeState and state.shards]
            if shard not in shards_in(bitmap) or any(each.shards != bitmap for each in states):
                raise BadCommand("a part's wide checks must cover the same shards, and its own")
            seeks += len(states) * len(shards_in(bitmap))
    if seeks > WIDE_SEEKS_MAX:
        raise BadCommand(f"the wide checks of a command may cover {WIDE_SEEKS_MAX} shards in total")
    if version != (expected := WIDE_FORMAT if seeks else TICKET_FORMAT):
        raise BadCommand(f"this transaction must be encoded in format {expected}")


def _check_request(command: Commit) -> None:
    """Raise `BadCommand` unless the command consists of a request, checks of keys and guards."""
    count = len(command.request_writes)
    if count == 0 or (count > 1 and not command.is_batch):
        raise BadCommand("an idempotent request must be one put, append or delete, or a batch")
    others = [write for part in command.parts for write in part.writes][count:]
    if not all(isinstance(write, BatchWrite) and write.key.startswith(GUARD) for write in others):
        raise BadCommand("only writes of guards may follow an idempotent request")
    if any(check.kind is CheckKind.RANGE for part in command.parts for check in part.checks):
        raise BadCommand("a transaction with an idempotency key must not check a range")


def _decode_participants(
    row: Any, parts: Sequence[Participant], count_max: int = TRANSACTION_OPERATIONS_MAX
) -> tuple[ShardId, ...]:
    if type(row) is not list or len(row) > count_max:
        raise BadCommand(f"the participants must be a list of at most {count_max} shards")
    found = [shard_id(other) for other in row]
    if len(found) > 1 and found != sorted(set(found)):
        raise BadCommand("the participant shards must be in ascending order")
    for part in parts if found else ():
        if part[0] in found:
            raise BadCommand("a participant shard must not have a part in the Commit")
    return tuple(found)


def prepare_format(command: Prepare) -> int:
    """Return the oldest format that can represent the command."""
    if command.ticket:
        return _ticket_format((command.part,))
    oldest = _writes_format(command.writes, TWO_PHASE_FORMAT)
    if command.is_piece and oldest != REMOVAL_FORMAT:
        length = check_transaction((command.part,), length_max=TRANSACTION_KEY_BYTES_MAX)
        return OVERSIZE_FORMAT if length > TRANSACTION_BYTES_MAX else LARGE_FORMAT
    return oldest


def prepare_fields(command: Prepare) -> tuple[Any, ...]:
    shard, session, seq, floor, id_, home_floor, checks, writes, is_piece, ticket, verified = (
        command
    )
    fields = (
        shard,
        session,
        seq,
        floor,
        (*id_, home_floor),
        _check_rows(checks),
        _write_rows(writes),
    )
    if ticket:
        return (*fields, is_piece, ticket, verified)
    return (*fields, is_piece) if Removal in map(type, writes) else fields


def decode_prepare(fields: list[Any]) -> Prepare:
    version = fields[0]
    has_ticket = version == TICKET_FORMAT or (version == WIDE_FORMAT and len(fields) != 10)
    may_remove = version == REMOVAL_FORMAT and not has_ticket
    found = command_fields(fields, "Prepare", 10 if has_ticket else 8 if may_remove else 7)
    is_piece, ticket = version in (LARGE_FORMAT, OVERSIZE_FORMAT), 0
    verified: tuple[bytes, ...] = ()
    if has_ticket:
        verified = _verified(found.pop())
        ticket = integer("ticket", found.pop(), 1)
    if has_ticket or may_remove:
        is_piece = _piece_flag(found.pop())
    shard, session, seq, floor, txn, checks, writes = found
    if type(txn) is not list or len(txn) != 4:
        raise BadCommand("a transaction must be an array of home, session, seq and floor")
    home, home_session, home_seq, home_floor = txn
    _check_sequence(session, seq, floor)
    _check_sequence(home_session, home_seq, home_floor)
    if type(home) is not int or not 0 <= home < SLOTS or (home == shard and not is_piece):
        raise BadCommand("the home must be a shard, and its part belongs in the Commit")
    may_be_oversize = is_piece and version != LARGE_FORMAT
    length_max = TRANSACTION_KEY_BYTES_MAX if may_be_oversize else TRANSACTION_BYTES_MAX
    ((_, checks, writes),) = _decode_parts(
        [[shard, checks, writes]], shard, has_ticket, length_max, may_remove
    )
    id_ = _new(TransactionId, (home, home_session, home_seq))
    command = _new(
        Prepare,
        (shard, session, seq, floor, id_, home_floor, checks, writes, is_piece, ticket, verified),
    )
    if ticket:
        _check_wide((command.part,), version)
        if is_piece and version == WIDE_FORMAT:
            raise BadCommand("a piece must not have a wide check")
    elif version != LARGE_FORMAT and version != prepare_format(command):  # That size is checked.
        raise BadCommand(f"this Prepare must be encoded in format {prepare_format(command)}")
    return command


def _check_rows(checks: Sequence[Check]) -> list[tuple[Any, ...]]:
    """Return the checks, without the field that only a wide one has."""
    return [
        (kind, key, state[:4] if type(state) is RangeState and not state.shards else state)
        for kind, key, state in checks
    ]


def _write_rows(writes: Sequence[BatchWrite | Addition]) -> list[tuple[Any, ...]]:
    return [write if type(write) is BatchWrite else _numbered(write) for write in writes]


def _numbered(write: BatchWrite | Addition) -> tuple[Any, ...]:
    return (_ADD, *write) if isinstance(write, Addition) else (_REMOVE, write.key, b"", None, None)


def _decode_parts(
    rows: Any, home: Any, has_ticket: bool, length_max: int, may_remove: bool
) -> tuple[Participant, ...]:
    """Decode the parts of a transaction, and enforce the limits of `check_transaction`."""
    if type(rows) is not list:
        raise BadCommand(f"parts must be an array, got {type(rows).__name__}")
    parts: list[Participant] = []
    count = length = 0
    before = SLOTS
    # Most shards have no key in a checked range, and therefore share their checks.
    shared_rows: object = None
    shared: tuple[Check, ...] = ()
    shared_length = 0
    for row in rows:
        if type(row) is not list or len(row) != 3:
            raise BadCommand("a part must be an array of a shard, checks and writes")
        shard, check_rows, write_rows = row
        if type(shard) is not int or not 0 <= shard < before or (shard != home) == (not parts):
            raise BadCommand("the parts must be the home shard, then other shards that descend")
        if parts:
            before = shard
        if type(check_rows) is not list or type(write_rows) is not list:
            raise BadCommand("the checks and writes of a part must be arrays")
        if not check_rows and not write_rows:
            raise BadCommand("a part must have at least one check or write")
        count += len(check_rows) + len(write_rows)
        if count > TRANSACTION_OPERATIONS_MAX:
            raise TransactionCount(count)

        checks: tuple[Check, ...] = ()
        if has_ticket and check_rows == shared_rows:
            checks = shared
            length += shared_length
        elif check_rows or has_ticket:
            found: list[Check] = []
            start, is_shared = length, has_ticket
            for each in check_rows:
                if type(each) is not list or len(each) != 3:
                    raise BadCommand("a check must be an array of kind, key and operand")
                kind, key, operand = each
                if (
                    type(kind) is int
                    and kind == _VERSION
                    and type(key) is bytes
                    and KEY_BYTES_MIN <= len(key) <= KEY_BYTES_MAX
                    and (operand is None or (type(operand) is int and 0 <= operand <= INTEGER_MAX))
                ):
                    found.append(_new(Check, (_CHECK_VERSION, key, operand)))
                    is_shared = False
                else:
                    found.append(check := _decode_check(kind, key, operand, has_ticket))
                    state = check.operand
                    length += operand_bytes(state)
                    is_shared = is_shared and isinstance(state, RangeState) and not state.keys
                length += len(key)
            checks = tuple(found)
            if is_shared:
                shared_rows, shared, shared_length = check_rows, checks, length - start

        writes, size = _decode_writes(write_rows, may_remove) if write_rows else ((), 0)
        length += size
        parts.append(_new(Participant, (shard, checks, writes)))
    if not parts:
        raise TransactionCount(0)
    if length > length_max:
        raise TransactionTooLong(length, limit=length_max)
    return tuple(parts)


def _decode_writes(
    rows: list[Any], may_remove: bool
) -> tuple[tuple[BatchWrite | Addition, ...], int]:
    """Return the writes of one part, and the size of their keys and values."""
    writes: list[BatchWrite | Addition] = []
    length = 0
    for each in rows:
        if type(each) is not list or len(each) != 5:
            raise BadCommand("a write must be an array of op, key, value, version and TTL")
        op, key, value, version, ttl = each
        if (
            type(op) is int
            and op == _PUT
            and type(key) is type(value) is bytes
            and KEY_BYTES_MIN <= len(key) <= KEY_BYTES_MAX
            and len(value) <= VALUE_BYTES_MAX
            and (version is None or (type(version) is int and 0 <= version <= INTEGER_MAX))
            and (ttl is None or (type(ttl) is int and 0 <= ttl <= _TTL_MS_MAX))
        ):
            writes.append(_new(BatchWrite, (_OP_PUT, key, value, version, ttl)))
            length += len(key) + len(value)
        elif may_remove and type(op) is int and op == _REMOVE:
            if value != b"" or version is not None or ttl is not None:
                raise BadCommand("a removal must not have a value, a version or a TTL")
            writes.append(_new(Removal, (_OP_DELETE, decode_key(key), b"", None, None)))
            length += len(key)
        else:
            writes.append(_decode_write(op, key, value, version, ttl))
            length += len(key) + (0 if op == _ADD else len(value))
    return tuple(writes), length


def _decode_check(number: Any, key: Any, operand: Any, has_ticket: bool) -> Check:
    kind = _CHECKS.get(integer("check", number, 1))
    if kind is None or (kind is CheckKind.RANGE and not has_ticket):
        raise StopReplica(f"unsupported check kind {number}; a newer version wrote this command")
    match kind:
        case CheckKind.RANGE:
            is_wide = type(operand) is list and len(operand) == 5 and operand[4]
            state = _wide_state(operand) if is_wide else _range_state(operand)
            return Check(kind, octets("prefix", key, KEY_BYTES_MAX), state)
        case CheckKind.VERSION if operand is not None:
            integer("version", operand)
        case CheckKind.VALUE:
            check_value(octets("value", operand))
        case CheckKind.AT_LEAST:
            integer("number", operand, -INTEGER_MAX)
    return Check(kind, decode_key(key), operand)


def _decode_write(
    number: Any, key: Any, value: Any, version: Any, ttl: Any
) -> BatchWrite | Addition:
    decode_key(key)
    if version is not None:
        integer("if_version", version)
    if ttl is not None:
        check_ttl(integer("ttl", ttl) or None)
    if number == _ADD:
        return Addition(key, integer("number", value, -INTEGER_MAX), version, ttl)
    op = _OPS.get(integer("operation", number, 1))
    if op is None:
        raise StopReplica(f"unsupported operation {number}; a newer version wrote this command")
    if number == _DELETE and (value != b"" or ttl is not None):
        raise BadCommand("a delete must not have a value or a TTL")
    check_value(octets("value", value))
    return BatchWrite(op, key, value, version, ttl)
