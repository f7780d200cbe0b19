"""Two-phase commit across groups: the commands of the home shard and of the participants.

Suppose that a client transfers 5 from key `a` to key `b`, and the keys belong to different groups.
One of the shards, the *home shard* (coordinator), records the decision:

1. The client sends `Prepare` to the shard of `a` (a participant). The shard evaluates the checks,
   locks the key and stores the pending write as a **prepared part**.
2. The client sends `Commit` to the home shard, here that of `b`. It applies its own writes and
   stores a **commit record**. This log entry is the commit point.
3. The client sends `Finish` to the shard of `a`, which applies the write and unlocks the key. It
   then sends `ForgetOutcomes` to the home shard, which deletes the commit record.

If the client crashes, the participant's leader sends `ResolveOutcome` to the home shard to obtain
the decision, and then sends `Finish` itself. The protocol has the following properties:

1. *There is exactly one decision.* The decision is the first result that the client's session in
   the home shard records under the sequence number of the `Commit`. A session records one result
   per sequence number, even across migrations. `ResolveOutcome` uses the same sequence number: if
   no `Commit` was applied, it records an abort, which a late `Commit` then receives as its result.
   If the session has discarded the sequence number, no `Commit` can be applied under it any more.
   If one was applied earlier, the commit record proves it, because that record outlives the session
   and is kept until every part is finished (`ForgetOutcomes`).
2. *The transaction is atomic.* The client sends `Commit` only after every `Prepare` has returned
   OK. A part is removed only by a `Finish` that carries the home shard's decision. All parts
   therefore exist at the commit point, and each is applied once. A duplicate `Finish` finds no part
   and has no effect.
3. *It takes effect at a single instant*, the commit point. From `Prepare` until `Finish`, no other
   command changes a key that the part checked or writes, and no read returns a key that it writes.
   All checks therefore still hold at the commit point, and no client can observe that some writes
   were applied later.
4. *There are no deadlocks.* A command whose client holds no locks gets `LOCKED` on a conflict. That
   result is not recorded, and the client retries. A command whose client may hold locks (a
   `Prepare`, or a `Commit` with parts in other groups) never waits. It is rejected permanently with
   `LOCK_CONFLICT`, and the client releases all of its locks.
5. *Versions increase.* A part's versions are assigned at `Prepare`. Its keys are locked, so they
   get no other version in the meantime. The shard's highest versions are persisted together with
   the part.
6. *A recovery does not let a late command reverse a decision.* A home shard that lost its newest
   entries may have lost a `ResolveOutcome`, and would then accept a late `Commit` whose parts were
   already aborted. A recovery advances the session counter by 2^32, so sessions from before it are
   recognizable. A command that would make a decision in such a session is rejected, unless its
   result is already recorded.
7. *A large transaction is atomic although no command holds all of it*
   (`shardkv/client/txn/large.py`). Each of its *pieces* is a prepared part of its own, and a shard
   may hold several, even the home shard. A `Finish` removes one piece, so it takes no longer than
   any other `Finish`. Its result is OK only when the shard has no piece left, so the commit record
   outlives every piece. Each piece keeps its locks until it is applied, which preserves property 3.
   Every replica finishes the pieces in the order of their smallest keys, which depends only on the
   rows.

Lock compatibility:

=========================  =========  =============  ===================  ===================
lock held by a part        get, list  write, expiry  other txn's check    other txn's write
=========================  =========  =============  ===================  ===================
READ (key was checked)     allowed    waits          allowed              rejected
WRITE (write is pending)   waits      waits          rejected             rejected
=========================  =========  =============  ===================  ===================

A checked range has a READ lock on all of its keys, present or not (`range_checks.py`), and a
part can hold it for all shards of its group (`wide_locks.py`). A write also locks the entries of
its key (`indexes.py`).

A transaction within one group is a `Commit` without participants (`transactions.py`).
`transaction_table.py` stores the prepared parts, locks and commit records.
"""

from collections.abc import Sequence
from typing import Final, cast

from raft.disk.overlay import Overlay
from raft.host.sessions import RecordedResult, SequenceCheck
from raft.ports import Rows
from shardctrler.machine import SESSIONS_SKIPPED
from shardkv.common.types import DONE, LOCKED, Answer, Code, SessionId
from shardkv.group.statemachine import execution, index_builds, transactions, wide_locks
from shardkv.group.statemachine.old_rules import TTL_AT_FINISH_LEVEL
from shardkv.group.statemachine.ownership import OwnedShards
from shardkv.group.statemachine.rows import (
    ROW_OVERHEAD_BYTES,
    encode_row,
)
from shardkv.group.statemachine.shard import HeldShard
from shardkv.group.statemachine.transaction_table import KEEP_TTL, PreparedPart, PreparedWrite
from shardkv.group.statemachine.ttl import is_claim
from shardkv.protocol.command_codec import decode_answer
from shardkv.protocol.commands import (
    KEEP_TTL_MS,
    Addition,
    Batch,
    BatchWrite,
    CheckKind,
    Commit,
    Finish,
    ForgetOutcomes,
    Mutation,
    Op,
    Participant,
    Prepare,
    PreparedId,
    ResolveOutcome,
)
from shardkv.protocol.files import GUARD
from shardkv.protocol.range_checks import checked_spans
from shardkv.protocol.wide_checks import wide_shards

_LOCK_CONFLICT: Final = Answer(Code.LOCK_CONFLICT)
_OK: Final = Code.OK  # looking up an enum member takes 60 ns
_PUT: Final = Op.PUT
_RANGE: Final = CheckKind.RANGE
_WRITE_REJECTIONS: Final = (Code.VERSION_MISMATCH, Code.VALUE_TOO_LONG)


# The home shard (coordinator)


def commit(machine: OwnedShards, home: HeldShard, command: Commit, rows: Rows) -> Answer:
    """Apply a transaction atomically and at most once, and record the decision."""
    if not home.serves:
        return machine.not_served(home)
    tracked = machine.track_changes(home, rows)
    identity, participants = command.id, command.participants
    if participants and participants[-1] >= machine.nshards:
        return Answer(Code.BAD_COMMAND)  # it could never be finished or forgotten
    if (earlier := execution.earlier_result(machine, home, command, identity, tracked)) is not None:
        return earlier
    if participants and _predates_recovery(home, command.session, tracked):
        return Answer(Code.SESSION_EXPIRED)
    for part in command.parts:
        if part.shard >= machine.nshards or not machine.shards[part.shard].serves:
            return Answer(Code.SHARD_NOT_LOCAL, (part.shard,))
        if command.ticket and (elsewhere := wide_locks.check_local(machine.shards, part.checks)):
            return elsewhere
    if _has_lock_conflict(machine, command, rows):
        if not participants:
            return LOCKED
        answer = _LOCK_CONFLICT
    elif participants and not home.txns.can_record_commit:
        answer = _LOCK_CONFLICT
    elif command.ticket and command.idempotency_key is None:
        answer = _transact_with_indexes(machine, command, rows)
    elif command.ticket:
        answer = _transact_request(machine, home, command, rows)
    elif command.idempotency_key is None:
        answer = transactions.transact(machine, command.parts, rows)
    else:
        answer = transactions.transact_idempotent(machine, home, command, rows)
        if answer.code is Code.TOO_MANY_IDEMPOTENCY_KEYS:
            return answer
    if participants and answer.code is _OK:
        home.txns.record_commit(tracked, identity, participants)
    execution.record_result(home, command, identity, answer, tracked)
    return answer


def _has_lock_conflict(machine: OwnedShards, command: Commit, rows: Rows) -> bool:
    shards = machine.shards
    for shard, checks, writes in command.parts:
        held = shards[shard]
        if not held.can_fast_write and held.has_conflict(rows, checks, writes):
            return True
        if command.ticket and wide_locks.meets_write_lock(shards, checks, None):
            return True
    return False


def _transact_with_indexes(machine: OwnedShards, command: Commit, rows: Rows) -> Answer:
    """Apply the parts of a transaction with a ticket, which may write the rows of indexes."""
    writing = [(machine.shards[shard], writes) for shard, _, writes in command.parts if writes]
    for held, writes in writing:
        if (rejection := index_builds.check_index_writes(machine, held, writes, rows)) is not None:
            # A client whose catalog is merely outdated expects its check to fail.
            return transactions.failed_check(machine, command.parts, rows) or rejection
    answer = transactions.transact(machine, command.parts, rows, command.verified)
    if answer.code is _OK:
        for held, writes in writing:
            index_builds.after_writes(machine, held, writes, machine.track_changes(held, rows))
    return answer


def _transact_request(machine: OwnedShards, home: HeldShard, command: Commit, rows: Rows) -> Answer:
    """Apply a `Commit` of format 9, unless its request has a result.

    The request is applied at most once, whichever forms its retries take (C3):

    - Every form has the digest of the plain command and records its result in that command's shape,
      so each finds and understands the record of any other.
    - Only this entry applies the request's writes, and it records OK if it does. Participants hold
      only checks and guards. They also commit after a replayed OK, which is harmless, because an
      extra fingerprint in a guard only causes a lookup.
    - The only record that is ever overwritten is a demand to verify unique values, after which
      nothing was written. A failed check or a missing index says nothing final about the request,
      so it is not recorded, and a retry with other checks may still apply it.

    The session records every result, even that of a full table. The client can therefore abort its
    participants without a delayed duplicate committing later.
    """
    assert command.idempotency_key is not None
    plain = _plain_command(command)
    count = len(command.request_writes)

    def to_record(answer: Answer) -> Answer | None:
        if answer.code is _OK:
            return Answer(_OK, answer.details[:count])
        if answer.code not in _WRITE_REJECTIONS or answer.details[-1] >= count:
            return None
        return Answer(answer.code, answer.details[:-1]) if isinstance(plain, Mutation) else answer

    code, details = execution.run_idempotent(
        machine,
        home,
        command.idempotency_key,
        plain.content_digest if isinstance(plain, Commit) else plain.digest,
        machine.track_changes(home, rows),
        lambda: _transact_with_indexes(machine, command, rows),
        to_record,
    )
    # A replayed result lacks the versions of the guards, or the position of a single write.
    if code is _OK:
        details += (0,) * (sum([len(part.writes) for part in command.parts]) - len(details))
    elif code in _WRITE_REJECTIONS and len(details) == 1:
        details += (0,)
    return Answer(code, details)


def _plain_command(command: Commit) -> Mutation | Batch | Commit:
    """Return the request as a command without checks, guards and an idempotency key."""
    shard, session, seq, floor = command.shard, command.session, command.seq, command.floor
    writes = command.request_writes
    if not all(write.has_implied_ttl for write in writes):
        return Commit(shard, session, seq, floor, (Participant(shard, (), writes),))
    if command.is_batch:
        return Batch(shard, session, seq, floor, writes)
    op, key, value, if_version, _ = writes[0]
    return Mutation(op, shard, session, seq, floor, key, value, if_version)


def _predates_recovery(held: HeldShard, session: SessionId, rows: Rows) -> bool:
    """Return whether a recovery may have lost results recorded for this session.

    See property 6 in the module docstring.
    """
    return held.sessions.opened_since(rows, session) >= SESSIONS_SKIPPED


def settle(machine: OwnedShards, home: HeldShard, command: ResolveOutcome, rows: Rows) -> Answer:
    """Return a transaction's outcome, and abort the transaction if it is still undecided.

    OK with 1 means committed. OK with 0 means aborted, and no later `Commit` can change that.
    TRANSACTION_NOT_FOUND means that the session no longer knows the sequence number: the
    transaction cannot commit now, and if a part is still prepared, it never did.
    """
    if command.id in home.txns.commit_records:
        return Answer(_OK, (1,))
    _, session, seq, floor = command
    identity = command.id
    outcome = home.sessions.check(rows, session, seq, floor, identity)
    if isinstance(outcome, RecordedResult):
        return Answer(_OK, (int(decode_answer(outcome.result).code is _OK),))
    if outcome is SequenceCheck.OVER_WINDOW:  # unreachable for a prepared part; see `prepare`
        return execution.session_rejection(machine, outcome)
    if outcome is not SequenceCheck.FRESH or _predates_recovery(home, session, rows):
        return Answer(Code.TRANSACTION_NOT_FOUND)
    home.sessions.record(rows, session, seq, floor, identity, Answer(Code.ABORTED))
    return Answer(_OK, (0,))


def forget(home: HeldShard, command: ForgetOutcomes, rows: Rows) -> Answer:
    for id_ in command.ids:
        home.txns.forget_commit(rows, id_)
    return DONE


# The participants


def prepare(machine: OwnedShards, held: HeldShard, command: Prepare, rows: Rows) -> Answer:
    """Check and lock the keys and store the pending writes, or reject the part permanently."""
    id_ = command.id
    if id_.home >= machine.nshards or id_.seq >= command.home_floor + machine.window:
        return Answer(Code.BAD_COMMAND)  # the home shard could never resolve it
    identity, tracked = PreparedId(command.id), machine.track_changes(held, rows)
    if (earlier := execution.earlier_result(machine, held, command, identity, tracked)) is not None:
        return earlier
    if _predates_recovery(held, command.session, rows):
        return Answer(Code.SESSION_EXPIRED)
    answer = _reject_part(machine, held, command, rows) or _add_part(
        machine, held, command, tracked
    )
    execution.record_result(held, command, identity, answer, tracked)
    return answer


def _reject_part(
    machine: OwnedShards, held: HeldShard, command: Prepare, rows: Rows
) -> Answer | None:
    """Return why a part cannot be prepared, whatever its writes would do. This writes nothing."""
    id_, checks, writes = command.id, command.checks, command.writes
    if (elsewhere := wide_locks.check_local(machine.shards, checks)) is not None:
        return elsewhere
    if (
        not held.txns.can_add_part(id_, command.is_piece)
        or held.has_conflict(rows, checks, writes, id_)
        or wide_locks.meets_write_lock(machine.shards, checks, id_)
    ):
        return _LOCK_CONFLICT
    rejection = transactions.failed_check(machine, (command.part,), rows)
    if rejection is None and command.ticket:
        return index_builds.check_index_writes(machine, held, writes, rows)
    return rejection


def _add_part(machine: OwnedShards, held: HeldShard, command: Prepare, rows: Rows) -> Answer:
    """Try the writes and store a prepared part. The result's details are as for a `Commit`."""
    txns, writes = held.txns, command.writes
    highest = held.highest, held.highest_deleted
    details: list[int] = []
    prepared: list[PreparedWrite] = []
    blind = cast(transactions.Blind, writes)
    cannot_fail = transactions.cannot_fail(held, writes, command.verified)
    if cannot_fail and _are_puts(blind):  # so no trial run is needed
        for put in blind:
            held.highest += 1
            details.append(held.highest)
            prepared.append(PreparedWrite(_PUT, put.key, put.value, held.highest))
    else:
        overlay = Overlay(rows)
        for at, write in enumerate(writes):
            code, new = transactions.try_write(machine, held, write, overlay, command.verified)
            if code is not _OK:
                held.highest, held.highest_deleted = highest
                return Answer(code, (*new, at))
            details += new
            prepared.append(_to_prepared_write(write, new, held.ttls.time))
    if highest != (held.highest, held.highest_deleted):
        held.store_versions(rows)
    checked = tuple(sorted({key for kind, key, _ in command.checks if kind is not _RANGE}))
    ranges = tuple(checked_spans(command.checks)) if command.ticket else ()
    locked = command.is_piece, ranges, wide_shards(command.checks) if ranges else b""
    part = PreparedPart(command.id, command.home_floor, checked, tuple(prepared), *locked)
    txns.add_part(rows, part)
    if part.shards:
        wide_locks.lock(machine.shards, held, part)
    if held.indexes.prefixes:
        txns.lock_entries(part, held.indexes.affected_entries(rows, part.writes))  # I2
    held.update_fast_paths()
    machine.parts_prepared += 1
    return Answer(Code.OK, tuple(details))


def _are_puts(writes: transactions.Blind) -> bool:
    return all(write.op is _PUT and write.ttl_ms is None for write in writes)


def _to_prepared_write(
    write: BatchWrite | Addition, details: Sequence[int], now: int
) -> PreparedWrite:
    """Convert a write that passed its trial run to a `PreparedWrite`. `now` is the shard's time."""
    ttl = KEEP_TTL if write.ttl_ms == KEEP_TTL_MS else write.ttl_ms or 0
    due = now + ttl if ttl > 0 else 0
    if isinstance(write, Addition):
        total = -details[1] if details[2] else details[1]
        return PreparedWrite(Op.PUT, write.key, b"%d" % total, details[0], ttl, due)
    version = 0 if write.op is Op.DELETE else details[0]
    return PreparedWrite(write.op, write.key, write.value, version, ttl, due)


def finish(machine: OwnedShards, held: HeldShard, command: Finish, rows: Rows) -> Answer:
    """Commit or abort a prepared part, or one piece. Do nothing if there is none."""
    part = held.txns.pop_part(rows, command.id)
    if part is not None:
        held.update_fast_paths()
        if command.committed:
            for write in part.writes:
                _apply_prepared_write(held, write, rows, machine.level)
            index_builds.after_writes(machine, held, part.writes, rows)
        elif command.keeps_guards:
            for write in part.writes:
                if write.key.startswith(GUARD):
                    _apply_prepared_write(held, write, rows, machine.level)
        if part.is_piece and command.id in held.txns.parts:
            return LOCKED  # the sender repeats the command for the next piece
        if part.shards:
            wide_locks.unlock(machine.shards, held, part)
            return wide_locks.RELEASED
    return DONE


def _apply_prepared_write(held: HeldShard, write: PreparedWrite, rows: Rows, level: int) -> None:
    """Apply a prepared write. The lock guarantees that the key is unchanged since the trial run."""
    key = held.data_prefix + write.key
    row = None if write.op is Op.PUT else rows.get(key)
    if write.op is Op.DELETE:
        if row is not None:
            rows.delete(key)
        held.add_tombstone(write.key, rows)
        return
    ttls = held.ttls
    old_version = ttls.key_version(rows, write.key) if write.ttl == KEEP_TTL else 0
    before = b"" if row is None else row[ROW_OVERHEAD_BYTES:]
    rows.put(key, encode_row(write.version, before + write.value))
    if write.ttl == KEEP_TTL:
        ttls.keep_ttl(rows, write.key, old_version, write.version)
    elif write.ttl:
        # Even if the `Finish` carried no time, the deadline is at least the one set at `Prepare`.
        due = max(write.due, ttls.time + write.ttl) if level >= TTL_AT_FINISH_LEVEL else write.due
        ttls.set_ttl(
            rows, write.key, write.version, write.ttl, due, is_lease=is_claim(write.key, level)
        )
