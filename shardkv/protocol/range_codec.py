"""Encoding of formats 8 and 9: transactions that have a ticket, reservations and index steps.

    [8, 13]                                                              RaiseFeatureLevel to 8
    [8, 30, shard, session, seq, floor, [home, session, seq, floor], checks, writes,
            whether it is a piece, ticket, verified]                     Prepare
    [8, 31, home, session, seq, floor, [part, ...], [other shard, ...], nil, ticket,
            verified]                                                    Commit
    [8, 39, shard, ticket, lease in ms, whether it is exclusive,
            [[prefix, start, end or nil], ...]]                          Reserve
    [8, 40, shard, prefix, index ID, keys]                               IndexStep
    [9, 13]                                                              RaiseFeatureLevel to 9
    [9, 31, home, session, seq, floor, [part, ...], [other shard, ...], idempotency key,
            ticket, verified, whether it is a batch]                     Commit
    [9, 32, shard, [home, session, seq], whether it committed]           Finish that keeps guards
    verified   [the head of a unique index, ...]
    check      as in format 2, or [4, prefix, [start, end or nil, number of keys, digest]]

A `Prepare` or `Commit` has one of these formats exactly if it has a ticket, and only then may it
check a range or write the rows of an index. The other fields are those of format 3
(`two_phase_codec.py`), with any TTL of format 4 and the pieces of formats 6 and 7.

Format 9 adds an idempotency key, which identifies the *request*: the leading writes of the home
shard, which the application asked for. The checks and the writes of guards only serve the request,
and may differ between its retries. It can also be sent as a *plain command*, which has neither.
"""

from collections.abc import Callable, Sequence
from typing import Any, Final

from shardkv.common.limits import (
    IDEMPOTENT_BYTES_MAX,
    INDEX_PREFIX_BYTES_MAX,
    INDEX_STEP_KEYS_MAX,
    KEY_BYTES_MAX,
    RANGE_KEYS_MAX,
    RESERVED_RANGES_MAX,
    SLOTS,
    TRANSACTION_BYTES_MAX,
    TRANSACTION_KEY_BYTES_MAX,
    TRANSACTION_OPERATIONS_MAX,
    VERIFIED_INDEXES_MAX,
)
from shardkv.errors import BadCommand, TransactionCount
from shardkv.protocol.commands import (
    Batch,
    BatchWrite,
    Check,
    CheckKind,
    Command,
    Commit,
    IndexStep,
    Mutation,
    Participant,
    Prepare,
    RangeState,
    Reserve,
    ReservedRange,
    TransactionId,
    check_transaction,
)
from shardkv.protocol.fields import (
    Codec,
    array,
    blob,
    codec,
    command_fields,
    decode_idempotency_key,
    flag,
    integer,
    list_of,
    octets,
    session_id,
    shard_id,
    uint,
)
from shardkv.protocol.files import GUARD, INDEX_ROWS
from shardkv.protocol.transaction_codec import (
    COMMIT,
    IDEMPOTENT_FORMAT,
    TICKET_FORMAT,
    check_part_order,
    decode_check,
    decode_participants,
    decode_simple_parts,
    decode_write,
    expect_fields,
)
from shardkv.protocol.two_phase_codec import PREPARE

FORMAT: Final[int] = TICKET_FORMAT  # mypyc cannot infer the type.
_RESERVE: Final = 39
_INDEX_STEP: Final = 40
_BOUND_BYTES_MAX: Final = KEY_BYTES_MAX + 1
_DIGEST_BYTES: Final = 16
_INDEX_ID_BYTES: Final = 16
_new: Final = tuple.__new__  # twice as fast as a NamedTuple's constructor


def _decode_end(end: object) -> bytes | None:
    return None if end is None else octets("end", end, _BOUND_BYTES_MAX)


def _decode_check(row: Any) -> Check:
    kind, prefix, operand = expect_fields(row, "check", 3)
    if type(kind) is not int or kind != CheckKind.RANGE:
        return decode_check(row)
    start, end, keys, digest = expect_fields(operand, "range", 4)
    state = RangeState(
        octets("start", start, _BOUND_BYTES_MAX),
        _decode_end(end),
        integer("number of keys", keys, 0, RANGE_KEYS_MAX),
        octets("digest", digest, _DIGEST_BYTES),
    )
    return Check(CheckKind.RANGE, octets("prefix", prefix, KEY_BYTES_MAX), state)


def _decode_parts(rows: Any, length_max: int = TRANSACTION_BYTES_MAX) -> tuple[Participant, ...]:
    if type(rows) is not list:
        raise BadCommand(f"parts must be an array, got {type(rows).__name__}")
    if (simple := decode_simple_parts(rows)) is not None:
        return simple
    parts: list[Participant] = []
    count = 0
    # Most shards have no key in a checked range, and therefore have identical checks.
    empty_rows: object = None
    empty_checks: tuple[Check, ...] = ()
    for row in rows:
        shard, check_rows, write_rows = expect_fields(row, "part", 3)
        if type(shard) is not int or not 0 <= shard < SLOTS:
            shard_id(shard)  # raises
        if type(check_rows) is not list or type(write_rows) is not list:
            raise BadCommand("the checks and writes of a part must be arrays")
        if not check_rows and not write_rows:
            raise BadCommand("a part must have at least one check or write")
        count += len(check_rows) + len(write_rows)
        if count > TRANSACTION_OPERATIONS_MAX:
            raise TransactionCount(count)
        if check_rows == empty_rows:
            checks = empty_checks
        else:
            checks = tuple([_decode_check(each) for each in check_rows])
            if _are_empty_ranges(checks):
                empty_rows, empty_checks = check_rows, checks
        writes = tuple([decode_write(each, FORMAT) for each in write_rows]) if write_rows else ()
        parts.append(_new(Participant, (shard, checks, writes)))
    check_transaction(parts, length_max=length_max)
    return tuple(parts)


def _are_empty_ranges(checks: Sequence[Check]) -> bool:
    return all(isinstance(state, RangeState) and not state.keys for _, _, state in checks)


def _decode_commit(fields: list[Any]) -> Commit:
    is_idempotent = fields[0] == IDEMPOTENT_FORMAT
    home, session, seq, floor, rows, participants, idempotency_key, ticket, verified, *more = (
        command_fields(fields, "Commit", 10 if is_idempotent else 9)
    )
    if idempotency_key is not None and not is_idempotent:
        raise BadCommand("a transaction of format 8 must not have an idempotency key")
    parts = _decode_parts(rows, IDEMPOTENT_BYTES_MAX if is_idempotent else TRANSACTION_BYTES_MAX)
    shards = [part.shard for part in parts]
    check_part_order(shard_id(home), shards)
    command = Commit(
        shards[0],
        session_id(session),
        integer("seq", seq, 1),
        integer("floor", floor, 0, seq),
        parts,
        decode_participants(participants, shards),
        decode_idempotency_key(idempotency_key) if is_idempotent else None,
        integer("ticket", ticket, 1),
        _decode_verified(verified),
        is_idempotent and _batch_flag(more[0]),
    )
    if is_idempotent:
        _check_request(command)
    return command


def request_writes(parts: Sequence[Participant]) -> tuple[BatchWrite, ...]:
    """Return the writes of the request."""
    writes: list[BatchWrite] = []
    for write in parts[0].writes:
        if not isinstance(write, BatchWrite) or write.key.startswith(INDEX_ROWS):
            break
        writes.append(write)
    return tuple(writes)


def _check_request(command: Commit) -> None:
    """Raise `BadCommand` unless the command consists of a request, checks of keys and guards."""
    count = len(request_writes(command.parts))
    if count == 0 or (count > 1 and not command.is_batch):
        raise BadCommand("an idempotent request must be one put, append or delete, or a batch")
    others = [write for part in command.parts for write in part.writes][count:]
    if not all(isinstance(write, BatchWrite) and write.key.startswith(GUARD) for write in others):
        raise BadCommand("only writes of guards may follow an idempotent request")
    if any(check.kind is CheckKind.RANGE for part in command.parts for check in part.checks):
        raise BadCommand("a transaction with an idempotency key must not check a range")


def plain_command(command: Commit) -> Mutation | Batch | Commit:
    """Return the plain command of the request, without its idempotency key."""
    shard, session, seq, floor = command.shard, command.session, command.seq, command.floor
    writes = request_writes(command.parts)
    if not all(write.has_implied_ttl for write in writes):
        return Commit(shard, session, seq, floor, (Participant(shard, (), writes),))
    if command.is_batch:
        return Batch(shard, session, seq, floor, writes)
    op, key, value, if_version, _ = writes[0]
    return Mutation(op, shard, session, seq, floor, key, value, if_version)


def _decode_prepare(fields: list[Any]) -> Prepare:
    shard, session, seq, floor, txn, checks, writes, piece_flag, ticket, verified = command_fields(
        fields, "Prepare", 10
    )
    home, home_session, home_seq, home_floor = expect_fields(txn, "transaction", 4)
    is_piece = _piece_flag(piece_flag)
    length_max = TRANSACTION_KEY_BYTES_MAX if is_piece else TRANSACTION_BYTES_MAX
    (part,) = _decode_parts([[shard, checks, writes]], length_max)
    if home == shard and not is_piece:
        raise BadCommand(
            "a Prepare must not target the home shard, whose part belongs in the Commit"
        )
    return Prepare(
        part.shard,
        session_id(session),
        integer("seq", seq, 1),
        integer("floor", floor, 0, seq),
        TransactionId(shard_id(home), session_id(home_session), integer("seq", home_seq, 1)),
        integer("home floor", home_floor, 0, home_seq),
        part.checks,
        part.writes,
        is_piece,
        integer("ticket", ticket, 1),
        _decode_verified(verified),
    )


_decode_verified: Final = list_of(
    "verified indexes", blob("index", KEY_BYTES_MAX), 0, VERIFIED_INDEXES_MAX
)
_batch_flag: Final = flag("batch flag")
_piece_flag: Final = flag("piece flag")
_reserved_range: Final = array(
    ReservedRange, blob("prefix", KEY_BYTES_MAX), blob("start", _BOUND_BYTES_MAX), _decode_end
)
PLAIN: Final[tuple[Codec, ...]] = (
    codec(
        Reserve, FORMAT, _RESERVE, shard_id, uint("ticket", 1), uint("lease"),
        flag("exclusive flag"), list_of("ranges", _reserved_range, 0, RESERVED_RANGES_MAX),
    ),
    codec(
        IndexStep, FORMAT, _INDEX_STEP, shard_id, blob("prefix", INDEX_PREFIX_BYTES_MAX),
        blob("index ID", _INDEX_ID_BYTES), uint("keys", 1, INDEX_STEP_KEYS_MAX),
    ),
)  # fmt: skip
DECODERS: Final[dict[tuple[int, int], Callable[[list[Any]], Command]]] = {
    (FORMAT, PREPARE): _decode_prepare,
    (FORMAT, COMMIT): _decode_commit,
    (IDEMPOTENT_FORMAT, COMMIT): _decode_commit,
}
