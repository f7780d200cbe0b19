"""Scorecard rows for cross-group transactions.

The trials are seeds of `tests/shardkv/client/txn/test_cross_group_model.py`, which runs the real
state machines and coordinator without a network or Raft.
"""

from collections.abc import Callable, Generator, Iterator, Sequence
from typing import Any

import pytest

from raft.host.sessions import SequenceCheck, SessionTable
from raft.ports import Rows
from shardctrler.types import ShardId
from shardkv.client.txn import coordinator, snapshots
from shardkv.client.txn.coordinator import (
    AllocatedId,
    Coordinator,
    Decide,
    FinishAll,
    PrepareAll,
    QueryOutcome,
    ScheduleForget,
)
from shardkv.client.txn.snapshots import IncompleteReason
from shardkv.client.txn.transaction import ShardPart, TransactionPending, WriteResults
from shardkv.client.txn.transaction_runner import ControlOperations
from shardkv.client.txn.transactions import Transactions, _Replan
from shardkv.group.server.abandoned_transactions import TransactionResolver
from shardkv.group.statemachine import execution, transactions, two_phase_commit
from shardkv.group.statemachine.change_log import ChangeTrackingRows
from shardkv.group.statemachine.shard import HeldShard
from shardkv.group.statemachine.store_machine import StoreMachine
from shardkv.group.statemachine.transaction_table import (
    PreparedPart,
    PreparedWrite,
    TransactionTable,
)
from shardkv.protocol.commands import (
    Commit,
    ExpireSessions,
    Finish,
    ForgetOutcomes,
    Mutation,
    Participant,
    Prepare,
    ResolveOutcome,
    TransactionId,
)
from shardkv.transactions import TxnResult
from shardkv.types import Answer, Code
from shardkv.types import Row as Row_
from tests.scorecard.trials import Row, Trial, _quietly, tests
from tests.simulation import test_backup_transactions as whole
from tests.support import cross_group_model, simulated_backups
from tests.support.simulated_transactions import transferred

SEEDS = 60
ORDER = ("C3", "X1", "X2", "X3", "X4", "X5", "X8", "R13")


def groups(*known: int) -> Callable[[], Iterator[Trial]]:
    """The seeds that are known to find it, and then others."""

    def trials() -> Iterator[Trial]:
        for seed in (*known, *range(SEEDS)):
            yield Trial(
                f"transaction model, seed {seed}", lambda s=seed: _quietly(cross_group_model.run, s)
            )

    return trials


# The home


def settle_records_nothing(patch: pytest.MonkeyPatch) -> None:
    """It says that nothing was done, and a late commit does it."""
    settle = two_phase_commit.settle

    def broken(self: StoreMachine, home: HeldShard, command: ResolveOutcome, rows: Rows) -> Answer:
        with pytest.MonkeyPatch.context() as inner:
            inner.setattr(SessionTable, "record", lambda *_: None)
            return settle(self, home, command, rows)

    patch.setattr(two_phase_commit, "settle", broken)


def settle_knows_sessions_alone(patch: pytest.MonkeyPatch) -> None:
    """Not the outcomes: once the client has its answer nobody else hears of it."""
    settle = two_phase_commit.settle

    def broken(self: StoreMachine, home: HeldShard, command: ResolveOutcome, rows: Rows) -> Answer:
        known = home.txns.commit_records
        home.txns.commit_records = {}
        answer = settle(self, home, command, rows)
        home.txns.commit_records = known
        return answer

    patch.setattr(two_phase_commit, "settle", broken)


def taken_is_not_recorded(patch: pytest.MonkeyPatch) -> None:
    record = execution.record_result

    def broken(held: HeldShard, command: Any, digest: bytes, answer: Answer, rows: Rows) -> None:
        if not (isinstance(command, Commit) and answer.code is Code.LOCK_CONFLICT):
            record(held, command, digest, answer, rows)

    patch.setattr(execution, "record_result", broken)


def commits_pass_locks(patch: pytest.MonkeyPatch) -> None:
    """A commit looks only at its own checks."""
    commit = two_phase_commit.commit

    def broken(self: StoreMachine, home: HeldShard, command: Commit, rows: Rows) -> Answer:
        with pytest.MonkeyPatch.context() as inner:
            inner.setattr(TransactionTable, "has_conflict", lambda self, checks, writes: False)
            return commit(self, home, command, rows)

    patch.setattr(two_phase_commit, "commit", broken)


def unfinished_goes_with_its_session(patch: pytest.MonkeyPatch, *, parts: bool) -> None:
    """Whoever expires a session drops what it has left."""
    expire = StoreMachine._expire_sessions

    def broken(self: StoreMachine, held: HeldShard, command: ExpireSessions, rows: Rows) -> Answer:
        answer = expire(self, held, command, rows)
        if answer.code is Code.OK and answer.details[0]:
            noting = self.track_changes(held, rows)
            gone = [session for session, _ in command.idle]
            for id_ in [id_ for id_ in held.txns.commit_records if id_.session in gone]:
                if not parts:
                    held.txns.forget_commit(noting, id_)
            for id_ in list(held.txns.parts) if parts else ():
                held.txns.pop_part(noting, id_)
            held.update_fast_paths()
        return answer

    patch.setattr(StoreMachine, "_expire_sessions", broken)


# The other shards


def prepared_without_a_number(patch: pytest.MonkeyPatch) -> None:
    """One that comes again, late, locks the keys once more."""
    prepare = two_phase_commit.prepare

    def broken(self: StoreMachine, held: HeldShard, command: Prepare, rows: Rows) -> Answer:
        with pytest.MonkeyPatch.context() as inner:
            inner.setattr(SessionTable, "check", lambda *_: SequenceCheck.FRESH)
            inner.setattr(SessionTable, "record", lambda *_: None)
            return prepare(self, held, command, rows)

    patch.setattr(two_phase_commit, "prepare", broken)


def checks_lock_nothing(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(TransactionTable, "is_locked", lambda self, key: key in self.write_locks)


def plain_writes_pass_locks(patch: pytest.MonkeyPatch) -> None:
    mutate = StoreMachine._mutate

    def broken(self: StoreMachine, command: Mutation, rows: Rows) -> Answer:
        with pytest.MonkeyPatch.context() as inner:
            inner.setattr(TransactionTable, "is_locked", lambda self, key: False)
            return mutate(self, command, rows)

    patch.setattr(StoreMachine, "_mutate", broken)


def the_first_of_two_unlocks(patch: pytest.MonkeyPatch) -> None:
    """Two transactions have checked a key, and one of them is finished."""
    take = TransactionTable.pop_part

    def broken(self: TransactionTable, rows: Rows, id_: TransactionId) -> PreparedPart | None:
        part = take(self, rows, id_)
        for key in () if part is None else part.checked:
            if key in self._read_locks:
                self._read_locks[key] = 0
                self._read_locks = _Free(self._read_locks)
        return part

    patch.setattr(TransactionTable, "pop_part", broken)


class _Free(dict[bytes, int]):
    """Keys that nobody counts any more are free."""

    def __contains__(self, key: object) -> bool:
        return bool(self.get(key))  # type: ignore[call-overload]


def versions_are_reserved_in_memory(patch: pytest.MonkeyPatch) -> None:
    """A replica that starts anew gives them once more."""
    keep = two_phase_commit._prepare_part

    def broken(self: StoreMachine, held: HeldShard, command: Prepare, rows: Rows) -> Answer:
        with pytest.MonkeyPatch.context() as inner:
            inner.setattr(HeldShard, "store_versions", lambda *_: None)
            return keep(self, held, command, rows)

    patch.setattr(two_phase_commit, "_prepare_part", broken)


def refusals_leave_versions(patch: pytest.MonkeyPatch) -> None:
    """Of a refused transaction only the home's highest version is put back in memory."""
    transact = transactions.transact

    def broken(self: StoreMachine, parts: tuple[Participant, ...], rows: Rows) -> Answer:
        answer = transact(self, parts, rows)
        if answer.code is Code.VERSION_MISMATCH and len(parts) > 1:
            self.shards[parts[-1].shard].highest += 1
        return answer

    patch.setattr(transactions, "transact", broken)


def parts_miss_the_copy(patch: pytest.MonkeyPatch) -> None:
    """A shard is copied while a part is kept: the copy does not hear of it."""
    keep = TransactionTable.add_part

    def broken(self: TransactionTable, rows: Rows, part: PreparedPart) -> None:
        keep(self, rows._rows if isinstance(rows, ChangeTrackingRows) else rows, part)

    patch.setattr(TransactionTable, "add_part", broken)


def gets_pass_write_locks(patch: pytest.MonkeyPatch) -> None:
    note = HeldShard.update_fast_paths

    def broken(self: HeldShard) -> None:
        note(self)
        self.can_fast_read = self.serves and self.is_named

    patch.setattr(HeldShard, "update_fast_paths", broken)


def versions_are_given_at_the_finish(patch: pytest.MonkeyPatch) -> None:
    do = two_phase_commit._apply_prepared_write

    def broken(held: HeldShard, write: PreparedWrite, rows: Rows, *, ttl_starts_now: bool) -> None:
        do(held, write._replace(version=held.highest + 1), rows, ttl_starts_now=ttl_starts_now)

    patch.setattr(two_phase_commit, "_apply_prepared_write", broken)


def locks_stay_behind_when_a_shard_moves(patch: pytest.MonkeyPatch) -> None:
    """The rows come along, and nobody reads them."""
    patch.setattr(TransactionTable, "load", lambda self, rows: self._clear())


# The client


def forgotten_before_the_finish(patch: pytest.MonkeyPatch) -> None:
    def broken(
        transaction: TransactionId, away: Sequence[ShardPart], *, committed: bool
    ) -> Generator[Any, Any, None]:
        if away and committed:
            yield ScheduleForget(transaction)
        if away:
            yield FinishAll(transaction, tuple([one.part.shard for one in away]), committed, 10.0)

    patch.setattr(coordinator, "_finish_participants", broken)


def silence_is_taken_for_no(patch: pytest.MonkeyPatch) -> None:
    """W1: the shards are told that a commit was not done, because its answer did not come."""
    decide = Coordinator._decide

    def broken(
        self: Coordinator, number: AllocatedId, here: Any, away: Any, tally: WriteResults
    ) -> Generator[Any, Any, Any]:
        steps = decide(self, number, here, away, tally)
        reply = None
        while True:
            try:
                step = steps.send(reply)
            except StopIteration as end:
                return end.value
            reply = yield step
            if isinstance(step, Decide) and reply is None:
                reply = Answer(Code.LOCK_CONFLICT)
            elif isinstance(step, QueryOutcome):
                reply = Answer(Code.OK, (0,))

    patch.setattr(Coordinator, "_decide", broken)


def a_new_plan_under_the_same_number(patch: pytest.MonkeyPatch) -> None:
    """W3: its shards are apart by now, so the same commit goes out with less in it."""
    decide = Coordinator._decide

    def broken(
        self: Coordinator, number: AllocatedId, here: Any, away: Any, tally: WriteResults
    ) -> Generator[Any, Any, TxnResult | Any]:
        if len(here) > 1:
            parts = tuple([share.part for share in here])
            others = tuple(sorted([share.part.shard for share in away]))
            reply = yield Decide(number, parts, others, 3.0)
            if isinstance(reply, Answer) and reply.code is Code.SHARD_NOT_LOCAL:
                more = here[1:]
                told = yield PrepareAll(number, tuple([share.part for share in more]), 3.0)
                if all(isinstance(one, Answer) and one.code is Code.OK for one in told):
                    here, away = here[:1], [*away, *more]
        return (yield from decide(self, number, here, away, tally))

    patch.setattr(Coordinator, "_decide", broken)


def a_resolver_guesses(patch: pytest.MonkeyPatch) -> None:
    """Who finds an old part drops it where its home does not answer."""

    def broken(
        self: cross_group_model.CrossGroupWorld, shard: ShardId, id_: TransactionId, home_floor: int
    ) -> cross_group_model.Exchange:
        (said,) = yield from cross_group_model.send_with_retries(
            [ResolveOutcome(*id_, home_floor)], 1
        )
        yield from cross_group_model.send_with_retries(
            [Finish(shard, id_, said == Answer(Code.OK, (1,)))], 4
        )

    patch.setattr(cross_group_model.CrossGroupWorld, "resolve", broken)


def gone_is_taken_for_done(patch: pytest.MonkeyPatch) -> None:
    """Who settles a part takes a home that has forgotten it for one that did it."""

    def broken(
        self: cross_group_model.CrossGroupWorld, shard: ShardId, id_: TransactionId, home_floor: int
    ) -> cross_group_model.Exchange:
        (said,) = yield from cross_group_model.send_with_retries(
            [ResolveOutcome(*id_, home_floor)], 4
        )
        if said.code in (Code.OK, Code.TRANSACTION_NOT_FOUND):
            yield from cross_group_model.send_with_retries(
                [Finish(shard, id_, said != Answer(Code.OK, (0,)))], 4
            )

    patch.setattr(cross_group_model.CrossGroupWorld, "resolve", broken)


def snapshots_are_not_checked(patch: pytest.MonkeyPatch) -> None:
    coordinate = cross_group_model.Client.coordinate

    def broken(
        self: cross_group_model.Client, checks: Any, writes: Any
    ) -> Generator[Any, Any, Any]:
        if not writes:
            return TxnResult((), ())
        return (yield from coordinate(self, checks, writes))

    patch.setattr(cross_group_model.Client, "coordinate", broken)


# Around them


def old_sessions_decide(patch: pytest.MonkeyPatch) -> None:
    """A home that has lost what it refused does it, when it is asked again."""
    patch.setattr(two_phase_commit, "_predates_recovery", lambda held, session, rows: False)


def rows_are_read_one_by_one(patch: pytest.MonkeyPatch) -> None:
    """A snapshot within one group is no longer one frame of reads."""
    together = snapshots.read_in_one_frame

    async def broken(
        network: Any, routing: Any, keys: Sequence[bytes], until: float
    ) -> list[Row_] | IncompleteReason:
        found: list[Row_] = []
        for key in keys:
            rows = await together(network, routing, [key], until)
            if isinstance(rows, IncompleteReason):
                return rows
            found += rows
        return found

    patch.setattr(snapshots, "read_in_one_frame", broken)


def transfers() -> Iterator[Trial]:
    for seed in range(1, 8):
        yield Trial(f"transfers, seed {seed}", lambda s=seed: _quietly(transferred, s))


def backups() -> Iterator[Trial]:
    for seed in range(6):
        yield Trial(
            f"backups, seed {seed}", lambda s=seed: _quietly(simulated_backups.take_backups, s, 20)
        )


def nobody_settles(patch: pytest.MonkeyPatch) -> None:
    """Leaders see old parts, and do nothing."""
    patch.setattr(TransactionResolver, "_start_resolving", lambda self, left, work: work.close())


def leader_forgets_what_nobody_has_heard(patch: pytest.MonkeyPatch) -> None:
    """The home's leader asks the others to finish, and does not wait for their answers."""

    async def broken(
        self: TransactionResolver, id_: TransactionId, others: tuple[ShardId, ...]
    ) -> None:
        for shard in others:
            await self._send(Finish(shard, id_, True))
        await self._send(ForgetOutcomes(id_.home, (id_,)))

    patch.setattr(TransactionResolver, "_finish_participants", broken)


def begins_anew_where_it_may_be_done(patch: pytest.MonkeyPatch) -> None:
    """The shards of a transaction that was sent to one group are with two by now."""

    def broken(self: Transactions, pending: Any) -> None:
        if (
            isinstance(pending, TransactionPending)
            and pending.parts
            and self._is_cross_group(pending)
        ):
            self._loop.call_soon(self._fail, pending, _Replan())
        else:
            route(self, pending)

    route = Transactions._route
    patch.setattr(Transactions, "_route", broken)


def expired_is_taken_for_refused(patch: pytest.MonkeyPatch) -> None:
    """A home that has forgotten a client's session may have done what the client has sent."""
    not_done = ControlOperations._on_rejected

    def broken(self: ControlOperations, gid: Any, pending: Any, result: Any) -> None:
        if isinstance(result, Answer) and result.code is Code.SESSION_EXPIRED:
            pending.maybe_sent = False
        not_done(self, gid, pending, result)

    patch.setattr(ControlOperations, "_on_rejected", broken)


def rows() -> list[Row]:
    return [
        Row("T01", "resolving a transaction records no outcome", settle_records_nothing, ORDER,
            groups()),
        Row("T02", "a transaction's outcome is looked up only in its session",
            settle_knows_sessions_alone, ORDER, groups()),
        Row("T03", "a commit that was rejected by a lock may apply later",
            taken_is_not_recorded, ("test",),
            tests("tests/shardkv/client/txn/test_cross_group_model.py::"
                  "test_commit_rejected_by_a_lock_never_applies_on_retry")),
        Row("T04", "a commit ignores the locks of other transactions",
            commits_pass_locks, ORDER, groups()),
        Row("T05", "an outcome expires with its session",
            lambda p: unfinished_goes_with_its_session(p, parts=False), ORDER, groups(27)),
        Row("T06", "a prepared participant expires with its session",
            lambda p: unfinished_goes_with_its_session(p, parts=True), ORDER, groups()),
        Row("T07", "a prepare is not deduplicated", prepared_without_a_number, ORDER,
            groups()),
        Row("T08", "checks do not lock their keys", checks_lock_nothing, ORDER, groups()),
        Row("T09", "plain writes ignore locks", plain_writes_pass_locks, ORDER, groups()),
        Row("T10", "reads ignore write locks", gets_pass_write_locks, ORDER, groups()),
        Row("T11", "versions are not assigned until the finish",
            versions_are_given_at_the_finish, ORDER, groups()),
        Row("T12", "locks do not migrate with their shard", locks_stay_behind_when_a_shard_moves,
            ORDER, groups()),
        Row("T13", "the home shard forgets before all participants finish",
            forgotten_before_the_finish, ORDER, groups()),
        Row("T14", "a missing response is treated as a rejection",
            silence_is_taken_for_no, ORDER, groups()),
        Row("T15", "a replanned transaction reuses its sequence number",
            a_new_plan_under_the_same_number,
            ("test",), tests("tests/shardkv/client/txn/test_cross_group_model.py::"
                             "test_replanning_settles_previous_transaction_id_first")),
        Row("T16", "a participant aborts if its home shard is unresponsive",
            a_resolver_guesses, ORDER, groups()),
        Row("T17", "a snapshot read is not validated", snapshots_are_not_checked, ORDER, groups()),
        Row("T18", "old sessions decide outcomes after data loss", old_sessions_decide, ("test",),
            tests("tests/shardkv/group/statemachine/test_two_phase_commit.py::"
                  "test_recovered_home_rejects_a_late_commit_from_an_old_session")),
        Row("T19", "a backup does not pause new transactions", whole.skip_transaction_pause,
            ("X7",), backups),
        Row("T20", "transactions of dead clients are never resolved", nobody_settles, ("test",),
            tests("tests/simulation/test_transaction_scenarios.py")),
        Row("T21", "the first of two checks on a key releases the shared lock",
            the_first_of_two_unlocks, ORDER, groups(8)),
        Row("T22", "a participant's reserved versions are not persisted",
            versions_are_reserved_in_memory, ORDER, groups()),
        Row("T23", "a participant prepared during a transfer does not migrate",
            parts_miss_the_copy, (*ORDER, "S3", "S4"), groups(33)),
        Row("T24", "a forgotten outcome is treated as a commit", gone_is_taken_for_done,
            ORDER, groups(11)),
        Row("T28", "the home leader forgets before all participants finish",
            leader_forgets_what_nobody_has_heard, ("test",),
            tests("tests/simulation/test_transaction_scenarios.py::"
                  "test_coordinator_keeps_outcome_until_participant_finishes")),
        Row("T29", "a single-group transaction restarts if its shards separate",
            begins_anew_where_it_may_be_done, ("test",),
            tests("tests/simulation/test_transaction_scenarios.py::"
                  "test_single_group_transaction_applies_once_as_shards_split")),
        Row("T30", "an expired session is treated as a rejection", expired_is_taken_for_refused,
            ("test",), tests("tests/simulation/test_transaction_scenarios.py::"
                             "test_transaction_is_not_repeated_after_session_expiry")),
        Row("T27", "a rejection rolls back only the home shard's versions", refusals_leave_versions,
            ORDER, groups()),
        Row("T25", "a snapshot reads the keys of a group one by one",
            rows_are_read_one_by_one, ORDER, transfers),
    ]  # fmt: skip
