"""Steps that all client commands share: executing one write, and recording a result for retries.

The caller has already checked that the shard is served here, and passes the view of the rows that
`OwnedShards.track_changes` returns, or an overlay that it later applies to that view.
"""

from collections.abc import Callable
from typing import Final

from raft.disk.overlay import Overlay
from raft.host.sessions import Command as SessionCommand
from raft.host.sessions import SequenceCheck
from raft.ports import Rows
from shardkv.common.limits import INTEGER_MAX, VALUE_BYTES_MAX
from shardkv.common.types import DONE, Answer, Code, KeyVersion
from shardkv.group.statemachine.idempotency import (
    IdempotencyTable,
)
from shardkv.group.statemachine.old_rules import FILES_LEVEL, SAFE_APPEND_LEVEL
from shardkv.group.statemachine.ownership import OwnedShards
from shardkv.group.statemachine.rows import (
    ROW_OVERHEAD_BYTES,
    encode_row,
    row_version,
)
from shardkv.group.statemachine.shard import HeldShard
from shardkv.protocol.command_codec import decode_answer
from shardkv.protocol.commands import (
    NO_STAMP,
    Batch,
    Commit,
    DeleteRange,
    IdempotencyKey,
    Op,
    Prepare,
    RenewTtls,
    WriteStamp,
)
from shardkv.protocol.files import HEAD
from shardkv.protocol.redis_segments import MARK, starts_like_an_effect

_new: Final = tuple.__new__  # half the cost of a NamedTuple's constructor
# Every write needs these, and looking up an enum member takes 60 ns.
_OK: Final = Code.OK
_DELETE: Final = Op.DELETE
_APPEND: Final = Op.APPEND
_PUT: Final = Op.PUT
_FRESH: Final = SequenceCheck.FRESH
_DELETED: Final = Answer(Code.OK, (0,))
_NOT_APPENDABLE: Final = Answer(Code.VALUE_TOO_LONG, (INTEGER_MAX,))
type _MultiResultCommand = Batch | DeleteRange | Commit | Prepare | RenewTtls


def write(
    machine: OwnedShards,
    held: HeldShard,
    op: Op,
    key: bytes,
    value: bytes,
    if_version: KeyVersion | None,
    rows: Rows,
    stamp: WriteStamp = NO_STAMP,
    verified: tuple[bytes, ...] | None = None,
) -> Answer:
    """Execute one write or reject it permanently. The caller records either result.

    A version that a client has read is never reused for another value; see `shard.py`.

    Args:
        verified: `Commit.verified` for a write of a transaction, whose caller applies its TTL, and
            None for any other write.
    """
    user_key, key = key, held.data_prefix + key
    indexes = held.indexes
    if op is _PUT and if_version is None:  # a blind write, which needs no lookup
        if indexes.prefixes and (
            rejection := indexes.check(rows, user_key, value, verified or (), machine.level)
        ):
            return rejection
        version = held.highest + 1
        held.record_version(version, rows)
        rows.put(key, encode_row(version, value))
        return _new(Answer, (_OK, (version,)))
    row = rows.get(key)
    version = 0 if row is None else row_version(key, row)
    if if_version is not None and if_version != version:
        return Answer(Code.VERSION_MISMATCH, (version,))
    if op is _DELETE:
        delete(held, user_key, None if row is None else version, rows, stamp)
        return _DELETED
    keeps_ttl = False
    if op is _APPEND and row is not None:
        if row.startswith(HEAD, ROW_OVERHEAD_BYTES) and machine.level >= FILES_LEVEL:
            return _NOT_APPENDABLE
        if machine.level >= SAFE_APPEND_LEVEL:
            if row.startswith(MARK, ROW_OVERHEAD_BYTES) and (
                verified is None or not _fits_collection(value, if_version)
            ):
                return _NOT_APPENDABLE
            keeps_ttl = verified is None and held.ttls.has_clock
        length = len(row) - ROW_OVERHEAD_BYTES + len(value)
        if length > VALUE_BYTES_MAX:
            return Answer(Code.VALUE_TOO_LONG, (length,))
        value = row[ROW_OVERHEAD_BYTES:] + value
    if indexes.prefixes and (
        rejection := indexes.check(rows, user_key, value, verified or (), machine.level)
    ):
        return rejection
    before, version = version, version or held.highest_deleted
    if version < held.floor:
        version = held.floor
    version += 1
    held.record_version(version, rows)
    rows.put(key, encode_row(version, value))
    if keeps_ttl:
        held.ttls.keep_ttl(rows, user_key, before, version)
    return _new(Answer, (_OK, (version,)))


def delete(
    held: HeldShard, key: bytes, version: int | None, rows: Rows, stamp: WriteStamp = NO_STAMP
) -> None:
    """Delete a key that has this version, or None if it is absent. In a rescue, it may be 0."""
    if version is not None:
        held.record_deleted_version(version, rows)
        rows.delete(held.data_prefix + key)
    if held.history.tracks_any:
        held.add_tombstone(key, rows, stamp)


def remove(held: HeldShard, key: bytes, rows: Rows) -> tuple[int, int]:
    """Execute a `Removal`, and return the details of its result."""
    row_key, issued = held.data_prefix + key, held.highest
    row = rows.get(row_key)
    delete(held, key, None if row is None else row_version(row_key, row), rows)
    return 0 if held.highest == issued else held.highest, int(row is not None)


def _fits_collection(appended: bytes, if_version: KeyVersion | None) -> bool:
    return not appended or (if_version is not None and starts_like_an_effect(appended))


def apply_buffered_writes(overlay: Overlay, rows: Rows) -> None:
    """Apply an overlay's writes to `rows`."""
    for key, row in overlay.writes():
        if row is None:
            rows.delete(key)
        else:
            rows.put(key, row)


def run_idempotent(
    machine: OwnedShards,
    held: HeldShard,
    idempotency_key: IdempotencyKey,
    digest: bytes,
    rows: Rows,
    execute: Callable[[], Answer],
    to_record: Callable[[Answer], Answer | None] | None = None,
) -> Answer:
    """Call `execute` unless the idempotency key already has a result (`idempotency.py`).

    Args:
        digest: The digest that identifies the request.
        to_record: For a `Commit` of format 9, returns what to record of a result, if anything. Such
            a command can verify unique values, so it ignores a recorded demand for that.
    """
    table = IdempotencyTable(rows, held.prefix, machine.idempotency_keys_max, held.expiry_cursor)
    recorded = table.lookup(idempotency_key, digest)
    if type(recorded) is bytes:
        answer = decode_answer(recorded)
        if to_record is None or not answer.needs_unique_check:
            return answer
    elif recorded is not None:
        return Answer(Code.IDEMPOTENCY_KEY_REUSED)
    elif not table.ensure_capacity():
        return Answer(Code.TOO_MANY_IDEMPOTENCY_KEYS, (machine.idempotency_keys_max,))
    answer = execute()
    if (result := answer if to_record is None else to_record(answer)) is not None:
        table.record(idempotency_key, digest, result.encode())
    return answer


def record_result(
    held: HeldShard,
    command: _MultiResultCommand,
    identity: SessionCommand,
    answer: Answer,
    rows: Rows,
) -> None:
    """Record a result that may have more details than fit into the session's row.

    Args:
        identity: The command's digest, or an object that computes it on demand.
    """
    session, seq, floor = command.session, command.seq, command.floor
    if answer.code is Code.OK:
        held.batches.record(rows, session, seq, floor, answer.details)
        answer = DONE
    held.sessions.record(rows, session, seq, floor, identity, answer)


def earlier_result(
    machine: OwnedShards,
    held: HeldShard,
    command: _MultiResultCommand,
    identity: SessionCommand,
    rows: Rows,
) -> Answer | None:
    """Return what `record_result` stored or the session's rejection, or None for a new command."""
    outcome = held.sessions.check(rows, command.session, command.seq, command.floor, identity)
    if outcome is _FRESH:
        return None
    if isinstance(outcome, SequenceCheck):
        return session_rejection(machine, outcome)
    held.sessions.acknowledge(rows, command.session, command.floor)
    answer = decode_answer(outcome.result)
    if answer.code is Code.OK:
        details = held.batches.lookup(rows, command.session, command.seq)
        answer = Answer(Code.OK, details)
    return answer


def session_rejection(machine: OwnedShards, verdict: SequenceCheck) -> Answer:
    match verdict:
        case SequenceCheck.STALE:
            return Answer(Code.SEQUENCE_STALE)
        case SequenceCheck.EXPIRED:
            return Answer(Code.SESSION_EXPIRED)
        case SequenceCheck.OVER_WINDOW:
            return Answer(Code.SEQUENCE_OVER_WINDOW, (machine.window,))
        case SequenceCheck.REUSED:
            return Answer(Code.SEQUENCE_REUSED)
        case SequenceCheck.FRESH:
            raise AssertionError("a fresh command must be applied, not rejected")
