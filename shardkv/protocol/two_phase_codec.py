"""Encoding of the two-phase commit commands of format 3, for cross-group transactions.

    [3, 13]                                                              RaiseFeatureLevel to 3
    [3, 30, shard, session, seq, floor, [home, session, seq, floor], checks, writes]     Prepare
    [3, 31, home, session, seq, floor, [part, ...], [other shard, ...],
            idempotency key or nil]                                      Commit
    [3, 32, shard, [home, session, seq], whether it committed]           Finish
    [3, 33, home, session, seq, floor]                                   ResolveOutcome
    [3, 34, home, [[home, session, seq], ...]]                           ForgetOutcomes
    [3, 24, ...]                               Chunk, as in format 1, with rows that need level 3

Prepare, Commit, RaiseFeatureLevel and Chunk use format 4 if one of their TTLs requires it or their
rows need feature level 4.

Format 6 adds large transactions, whose pieces each obey the limits of any other `Prepare`:

    [6, 30, ...]                               Prepare of one piece, with the fields of format 3
    [6, 31, home, session, seq, floor, [], [shard with pieces, ...], nil]                Commit

Format 7 adds a piece of more than 960 KiB, which a transaction with a full-size value needs:

    [7, 30, ...]                               Prepare of such a piece, with the same fields

Checks, writes and parts are encoded as in format 2 (`transaction_codec.py`). The last field of a
write is the key's TTL in milliseconds, or nil.
"""

from collections.abc import Callable
from typing import Any, Final

from shardkv.common.limits import (
    OUTCOMES_MAX,
    SHARDS_MAX,
    SLOTS,
    TRANSACTION_BYTES_MAX,
    TRANSACTION_KEY_BYTES_MAX,
)
from shardkv.errors import BadCommand
from shardkv.protocol.commands import (
    Command,
    Commit,
    Finish,
    ForgetOutcomes,
    Participant,
    Prepare,
    ResolveOutcome,
    TransactionId,
    check_transaction,
    needs_fine_grained_ttl,
)
from shardkv.protocol.fields import (
    Codec,
    array,
    codec,
    command_fields,
    flag,
    integer,
    list_of,
    session_id,
    shard_id,
    uint,
)
from shardkv.protocol.transaction_codec import (
    COMMIT,
    FINE_TTL_FORMAT,
    IDEMPOTENT_FORMAT,
    LARGE_FORMAT,
    TICKET_FORMAT,
    checks_and_writes,
    decode_simple_parts,
    expect_fields,
    has_valid_sequence,
    write_rows,
)

FORMAT: Final = 3
OVERSIZE_FORMAT: Final = 7
PREPARE: Final = 30
_FINISH: Final = 32
_new: Final = tuple.__new__  # twice as fast as a NamedTuple's constructor


def prepare_format(command: Prepare) -> int:
    """Return the oldest format that can represent the command."""
    if command.ticket:
        return TICKET_FORMAT
    if command.is_piece:
        length = check_transaction((command.part,), length_max=TRANSACTION_KEY_BYTES_MAX)
        return OVERSIZE_FORMAT if length > TRANSACTION_BYTES_MAX else LARGE_FORMAT
    return FINE_TTL_FORMAT if needs_fine_grained_ttl(command.writes) else FORMAT


def _prepare_fields(command: Prepare) -> tuple[Any, ...]:
    shard, session, seq, floor, id_, home_floor, checks, writes, is_piece, ticket, verified = (
        command
    )
    txn = (*id_, home_floor)
    fields = (
        prepare_format(command),
        PREPARE, shard, session, seq, floor, txn, checks, write_rows(writes),
    )  # fmt: skip
    return (*fields, is_piece, ticket, verified) if ticket else fields


def _decode_prepare(fields: list[Any]) -> Prepare:
    shard, session, seq, floor, txn, checks, writes = command_fields(fields, "Prepare", 7)
    home, home_session, home_seq, home_floor = expect_fields(txn, "transaction", 4)
    plain = decode_simple_parts([[shard, checks, writes]])
    is_oversize = fields[0] == OVERSIZE_FORMAT
    is_piece = is_oversize or fields[0] == LARGE_FORMAT
    if (
        plain is not None
        and fields[0] != FINE_TTL_FORMAT
        and not is_oversize
        and has_valid_sequence(session, seq, floor)
        and has_valid_sequence(home_session, home_seq, home_floor)
        and type(home) is int
        and 0 <= home < SLOTS
        and (home != shard or is_piece)
    ):  # the common case
        id_ = _new(TransactionId, (home, home_session, home_seq))
        numbers = shard, session, seq, floor, id_, home_floor
        return _new(Prepare, (*numbers, *plain[0][1:], is_piece, 0, ()))
    part = Participant(shard_id(shard), *checks_and_writes(checks, writes, FORMAT))
    length_max = TRANSACTION_KEY_BYTES_MAX if is_oversize else TRANSACTION_BYTES_MAX
    length = check_transaction((part,), length_max=length_max)
    if is_oversize and length <= TRANSACTION_BYTES_MAX:
        raise BadCommand(f"a Prepare of {length} bytes must not be encoded in format {fields[0]}")
    oldest = FINE_TTL_FORMAT if needs_fine_grained_ttl(part.writes) else FORMAT
    if fields[0] != oldest and not is_piece:
        raise BadCommand(f"a Prepare with these TTLs must not be encoded in format {fields[0]}")
    if home == shard and not is_piece:
        raise BadCommand(
            "a Prepare must not target the home shard, whose part belongs in the Commit"
        )
    return Prepare(
        part.shard,
        session_id(session),
        integer("seq", seq, 1),
        integer("floor", floor, 0, seq),
        _transaction_id([home, home_session, home_seq]),
        integer("home floor", home_floor, 0, home_seq),
        part.checks,
        part.writes,
        is_piece,
    )


def _decode_large_commit(fields: list[Any]) -> Commit:
    home, session, seq, floor, parts, participants, digest = command_fields(fields, "Commit", 7)
    if parts != [] or digest is not None:
        raise BadCommand("the Commit of a large transaction must have no parts or idempotency key")
    shards = _participants(participants)
    if list(shards) != sorted(set(shards)) or shard_id(home) not in shards:
        raise BadCommand("the participant shards must ascend and include the home shard")
    return Commit(
        home,
        session_id(session),
        integer("seq", seq, 1),
        integer("floor", floor, 0, seq),
        (),
        shards,
    )


def finish_format(command: Finish) -> int:
    return IDEMPOTENT_FORMAT if command.keeps_guards else FORMAT


def _finish_fields(command: Finish) -> tuple[Any, ...]:
    return finish_format(command), _FINISH, command.shard, command.id, command.committed


def _decode_finish(fields: list[Any]) -> Finish:
    shard, id_, committed = command_fields(fields, "Finish", 3)
    return Finish(
        shard_id(shard), _transaction_id(id_), _commit_flag(committed), fields[0] != FORMAT
    )


def _check_floor(settle: ResolveOutcome) -> None:
    integer("floor", settle.floor, 0, settle.seq)


def _check_home_shard(forget: ForgetOutcomes) -> None:
    if any(each.home != forget.shard for each in forget.ids):
        raise BadCommand("ForgetOutcomes must list only transactions whose home is this shard")


_transaction_id: Final = array(TransactionId, shard_id, session_id, uint("seq", 1))
_commit_flag: Final = flag("commit flag")
_participants: Final = list_of("participant shards", shard_id, 1, SHARDS_MAX)
PLAIN: Final[tuple[Codec, ...]] = (
    codec(
        ResolveOutcome, FORMAT, 33, shard_id, session_id, uint("seq", 1), uint("floor"),
        rule=_check_floor,
    ),
    codec(
        ForgetOutcomes, FORMAT, 34, shard_id,
        list_of("transactions", _transaction_id, 0, OUTCOMES_MAX),
        rule=_check_home_shard,
    ),
)  # fmt: skip
FIELDS: Final[dict[type, Callable[[Any], tuple[Any, ...]]]] = {
    Prepare: _prepare_fields,
    Finish: _finish_fields,
}
DECODERS: Final[dict[tuple[int, int], Callable[[list[Any]], Command]]] = {
    (FORMAT, PREPARE): _decode_prepare,
    (FINE_TTL_FORMAT, PREPARE): _decode_prepare,
    (LARGE_FORMAT, PREPARE): _decode_prepare,
    (OVERSIZE_FORMAT, PREPARE): _decode_prepare,
    (LARGE_FORMAT, COMMIT): _decode_large_commit,
    (FORMAT, _FINISH): _decode_finish,
    (IDEMPOTENT_FORMAT, _FINISH): _decode_finish,
}
