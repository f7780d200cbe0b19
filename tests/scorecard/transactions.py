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
from shardkv.client.txn.coordinator import Driver
from shardkv.client.txn.snapshots import IncompleteReason
from shardkv.common.transactions import TxnResult
from shardkv.common.types import Answer, Code
from shardkv.common.types import Row as Row_
from shardkv.errors import ShardKVError
from shardkv.group.statemachine import transactions, two_phase_commit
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
    Mutation,
    Participant,
    Prepare,
    ResolveOutcome,
    TransactionId,
)
from tests.scorecard.trials import Row, Trial, quietly
from tests.support import cross_group_model
from tests.support.coordinator_steps import StepDriver
from tests.support.simulated_transactions import transferred

SEEDS = 60
TXN_CHECKS = ("C3", "X1", "X2", "X3", "X4", "X5", "X8", "R13")


def txn_model(*known: int) -> Callable[[], Iterator[Trial]]:
    """Return trials of the transaction model. Seeds known to detect the mutation run first."""

    def trials() -> Iterator[Trial]:
        for seed in (*known, *range(SEEDS)):
            yield Trial(
                f"transaction model, seed {seed}", lambda s=seed: quietly(cross_group_model.run, s)
            )

    return trials


# Home shard (coordinator)


def settle_records_nothing(patch: pytest.MonkeyPatch) -> None:
    """The home shard reports an abort without recording it, so a late commit still applies."""
    settle = two_phase_commit.settle

    def broken(self: StoreMachine, home: HeldShard, command: ResolveOutcome, rows: Rows) -> Answer:
        with pytest.MonkeyPatch.context() as inner:
            inner.setattr(SessionTable, "record", lambda *_: None)
            return settle(self, home, command, rows)

    patch.setattr(two_phase_commit, "settle", broken)


def settle_ignores_commit_records(patch: pytest.MonkeyPatch) -> None:
    """The home shard looks up an outcome only in the session, not in the commit records.

    Once the client has its response, no participant can learn the outcome.
    """
    settle = two_phase_commit.settle

    def broken(self: StoreMachine, home: HeldShard, command: ResolveOutcome, rows: Rows) -> Answer:
        records = home.txns.commit_records
        home.txns.commit_records = {}
        answer = settle(self, home, command, rows)
        home.txns.commit_records = records
        return answer

    patch.setattr(two_phase_commit, "settle", broken)


def commits_ignore_locks(patch: pytest.MonkeyPatch) -> None:
    """A commit evaluates only its own checks."""
    commit = two_phase_commit.commit

    def broken(self: StoreMachine, home: HeldShard, command: Commit, rows: Rows) -> Answer:
        with pytest.MonkeyPatch.context() as inner:
            inner.setattr(TransactionTable, "has_conflict", lambda *_: False)
            return commit(self, home, command, rows)

    patch.setattr(two_phase_commit, "commit", broken)


def expire_with_session(patch: pytest.MonkeyPatch, *, parts: bool) -> None:
    """Session expiry also drops unfinished state: prepared participants, or else commit records."""
    expire = StoreMachine._expire_sessions

    def broken(self: StoreMachine, held: HeldShard, command: ExpireSessions, rows: Rows) -> Answer:
        answer = expire(self, held, command, rows)
        if answer.code is Code.OK and answer.details[0]:
            tracked = self.track_changes(held, rows)
            expired = [session for session, _ in command.idle]
            for id_ in [id_ for id_ in held.txns.commit_records if id_.session in expired]:
                if not parts:
                    held.txns.forget_commit(tracked, id_)
            for id_ in list(held.txns.parts) if parts else ():
                held.txns.pop_part(tracked, id_)
            held.update_fast_paths()
        return answer

    patch.setattr(StoreMachine, "_expire_sessions", broken)


# Participants


def prepare_without_dedup(patch: pytest.MonkeyPatch) -> None:
    """A late duplicate of a `Prepare` locks the keys again."""
    prepare = two_phase_commit.prepare

    def broken(self: StoreMachine, held: HeldShard, command: Prepare, rows: Rows) -> Answer:
        with pytest.MonkeyPatch.context() as inner:
            inner.setattr(SessionTable, "check", lambda *_: SequenceCheck.FRESH)
            inner.setattr(SessionTable, "record", lambda *_: None)
            return prepare(self, held, command, rows)

    patch.setattr(two_phase_commit, "prepare", broken)


def checks_lock_nothing(patch: pytest.MonkeyPatch) -> None:
    add_part = TransactionTable.add_part

    def broken(self: TransactionTable, rows: Rows, part: PreparedPart) -> None:
        add_part(self, rows, part._replace(checked=()))

    patch.setattr(TransactionTable, "add_part", broken)


def plain_writes_ignore_locks(patch: pytest.MonkeyPatch) -> None:
    mutate = StoreMachine._mutate

    def broken(self: StoreMachine, command: Mutation, rows: Rows) -> Answer:
        with pytest.MonkeyPatch.context() as inner:
            inner.setattr(TransactionTable, "has_conflict", lambda *_: False)
            return mutate(self, command, rows)

    patch.setattr(StoreMachine, "_mutate", broken)


def versions_are_reserved_in_memory(patch: pytest.MonkeyPatch) -> None:
    """A restarted replica assigns the reserved versions again."""
    prepare_part = two_phase_commit._add_part

    def broken(self: StoreMachine, held: HeldShard, command: Prepare, rows: Rows) -> Answer:
        with pytest.MonkeyPatch.context() as inner:
            inner.setattr(HeldShard, "store_versions", lambda *_: None)
            return prepare_part(self, held, command, rows)

    patch.setattr(two_phase_commit, "_add_part", broken)


def rejection_leaks_versions(patch: pytest.MonkeyPatch) -> None:
    """A rejected transaction rolls back only the home shard's highest version in memory."""
    transact = transactions.transact

    def broken(self: StoreMachine, parts: tuple[Participant, ...], rows: Rows) -> Answer:
        answer = transact(self, parts, rows)
        if answer.code is Code.VERSION_MISMATCH and len(parts) > 1:
            self.shards[parts[-1].shard].highest += 1
        return answer

    patch.setattr(transactions, "transact", broken)


def prepare_is_not_tracked(patch: pytest.MonkeyPatch) -> None:
    """A participant that is prepared during a shard transfer is missing from the transfer."""
    add_part = TransactionTable.add_part

    def broken(self: TransactionTable, rows: Rows, part: PreparedPart) -> None:
        add_part(self, rows._rows if isinstance(rows, ChangeTrackingRows) else rows, part)

    patch.setattr(TransactionTable, "add_part", broken)


def reads_ignore_write_locks(patch: pytest.MonkeyPatch) -> None:
    update_fast_paths = HeldShard.update_fast_paths

    def broken(self: HeldShard) -> None:
        update_fast_paths(self)
        self.can_fast_read = self.serves and self.is_named

    patch.setattr(HeldShard, "update_fast_paths", broken)


def assign_versions_at_finish(patch: pytest.MonkeyPatch) -> None:
    apply_write = two_phase_commit._apply_prepared_write

    def broken(held: HeldShard, write: PreparedWrite, rows: Rows, level: int) -> None:
        apply_write(held, write._replace(version=held.highest + 1), rows, level)

    patch.setattr(two_phase_commit, "_apply_prepared_write", broken)


def locks_do_not_migrate(patch: pytest.MonkeyPatch) -> None:
    """The transaction rows migrate with the shard, but the new owner does not load them."""
    patch.setattr(TransactionTable, "load", lambda self, rows: self._clear())


# Client


def forget_before_finish(patch: pytest.MonkeyPatch) -> None:
    finish = coordinator._finish

    async def broken(
        driver: Driver, transaction: TransactionId, waves: Any, committed: bool
    ) -> None:
        if committed:
            driver.forget(transaction)
        await finish(driver, transaction, waves, committed)

    patch.setattr(coordinator, "_finish", broken)


def treat_timeout_as_rejection(patch: pytest.MonkeyPatch) -> None:
    """W1: the client aborts the participants because the response to its commit did not arrive."""
    ask_home = StepDriver.ask_home

    async def broken(self: StepDriver, *arguments: Any) -> Any:
        reply = await ask_home(self, *arguments)
        return Answer(Code.LOCK_CONFLICT) if isinstance(reply, ShardKVError) else reply

    patch.setattr(StepDriver, "ask_home", broken)


def abort_if_home_is_silent(patch: pytest.MonkeyPatch) -> None:
    """The resolver aborts an old prepared participant if its home shard does not respond."""

    def broken(
        self: cross_group_model.CrossGroupWorld, shard: ShardId, id_: TransactionId, home_floor: int
    ) -> cross_group_model.Exchange:
        (reply,) = yield from cross_group_model.send_with_retries(
            [ResolveOutcome(*id_, home_floor)], 1
        )
        yield from cross_group_model.send_with_retries(
            [Finish(shard, id_, reply == Answer(Code.OK, (1,)))], 4
        )

    patch.setattr(cross_group_model.CrossGroupWorld, "resolve", broken)


def treat_forgotten_as_committed(patch: pytest.MonkeyPatch) -> None:
    """The resolver commits a participant whose home shard has forgotten the transaction."""

    def broken(
        self: cross_group_model.CrossGroupWorld, shard: ShardId, id_: TransactionId, home_floor: int
    ) -> cross_group_model.Exchange:
        (reply,) = yield from cross_group_model.send_with_retries(
            [ResolveOutcome(*id_, home_floor)], 4
        )
        if reply.code in (Code.OK, Code.TRANSACTION_NOT_FOUND):
            yield from cross_group_model.send_with_retries(
                [Finish(shard, id_, reply != Answer(Code.OK, (0,)))], 4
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


# Snapshots on the simulated cluster


def rows_are_read_one_by_one(patch: pytest.MonkeyPatch) -> None:
    """A snapshot within one group sends a separate frame for each key."""
    read_in_one_frame = snapshots.read_in_one_frame

    async def broken(
        network: Any, groups: Any, keys: Sequence[bytes], until: float
    ) -> list[Row_] | IncompleteReason:
        found: list[Row_] = []
        for key in keys:
            rows = await read_in_one_frame(network, groups, [key], until)
            if isinstance(rows, IncompleteReason):
                return rows
            found += rows
        return found

    patch.setattr(snapshots, "read_in_one_frame", broken)


def transfers() -> Iterator[Trial]:
    for seed in range(1, 8):
        yield Trial(f"transfers, seed {seed}", lambda s=seed: quietly(transferred, s))


def rows() -> list[Row]:
    return [
        Row("T01", "resolving a transaction records no outcome", settle_records_nothing, TXN_CHECKS,
            txn_model()),
        Row("T02", "a transaction's outcome is looked up only in its session",
            settle_ignores_commit_records, TXN_CHECKS, txn_model()),
        Row("T04", "a commit ignores the locks of other transactions",
            commits_ignore_locks, TXN_CHECKS, txn_model()),
        Row("T05", "an outcome expires with its session",
            lambda p: expire_with_session(p, parts=False), TXN_CHECKS, txn_model(27)),
        Row("T06", "a prepared participant expires with its session",
            lambda p: expire_with_session(p, parts=True), TXN_CHECKS, txn_model()),
        Row("T07", "a prepare is not deduplicated", prepare_without_dedup, TXN_CHECKS,
            txn_model()),
        Row("T08", "checks do not lock their keys", checks_lock_nothing, TXN_CHECKS, txn_model()),
        Row("T09", "plain writes ignore locks", plain_writes_ignore_locks, TXN_CHECKS, txn_model()),
        Row("T10", "reads ignore write locks", reads_ignore_write_locks, TXN_CHECKS, txn_model()),
        Row("T11", "versions are not assigned until the finish",
            assign_versions_at_finish, TXN_CHECKS, txn_model()),
        Row("T12", "locks do not migrate with their shard", locks_do_not_migrate,
            TXN_CHECKS, txn_model()),
        Row("T13", "the home shard forgets before all participants finish",
            forget_before_finish, TXN_CHECKS, txn_model()),
        Row("T14", "a missing response is treated as a rejection",
            treat_timeout_as_rejection, TXN_CHECKS, txn_model(63)),
        Row("T16", "a participant aborts if its home shard is unresponsive",
            abort_if_home_is_silent, TXN_CHECKS, txn_model()),
        Row("T17", "a snapshot read is not validated", snapshots_are_not_checked, TXN_CHECKS,
            txn_model()),
        Row("T22", "a participant's reserved versions are not persisted",
            versions_are_reserved_in_memory, TXN_CHECKS, txn_model()),
        Row("T23", "a participant prepared during a transfer does not migrate",
            prepare_is_not_tracked, (*TXN_CHECKS, "S3", "S4"), txn_model(33)),
        Row("T24", "a forgotten outcome is treated as a commit", treat_forgotten_as_committed,
            TXN_CHECKS, txn_model(11)),
        Row("T27", "a rejection rolls back only the home shard's versions",
            rejection_leaks_versions, TXN_CHECKS, txn_model()),
        Row("T25", "a snapshot reads the keys of a group one by one",
            rows_are_read_one_by_one, TXN_CHECKS, transfers),
    ]  # fmt: skip
