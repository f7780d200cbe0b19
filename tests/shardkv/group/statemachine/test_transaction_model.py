"""Randomized tests of transactions on migrating shards, against a model that is atomic.

The schedules, groups and invariants come from `test_migration_model.py`. Additional clients send
commands that check and write keys in several shards. The model has one map per shard, regardless of
its owner, and applies a transaction in one step or not at all.
"""

from collections.abc import Callable, Sequence
from itertools import product

import pytest

from raft.disk.overlay import Overlay
from raft.ports import Rows
from shardkv.common.limits import INTEGER_MAX
from shardkv.common.types import Answer, Code, KeyVersion, Row
from shardkv.group.statemachine import execution, transactions, two_phase_commit
from shardkv.group.statemachine.change_log import ChangeTrackingRows
from shardkv.group.statemachine.rows import encode_row
from shardkv.group.statemachine.store_machine import StoreMachine
from shardkv.group.statemachine.transactions import _failing_version
from shardkv.protocol.commands import (
    Check,
    CheckKind,
    Commit,
    Participant,
)
from tests.support.memory_rows import MemoryRows
from tests.support.migration_model import (
    seen_in,
)
from tests.support.transaction_model import is_true, run

SEEN = (
    "commit OK", "commit CHECK_FAILED", "commit VERSION_MISMATCH", "commit NOT_A_NUMBER",
    "commit SHARD_NOT_LOCAL", "commit answered from the table", "written while a part moved",
)  # fmt: skip


@pytest.mark.long
@pytest.mark.parametrize("seeds", [range(6), range(6, 60)])
def test_transactions_are_atomic_and_exactly_once_during_migration(seeds: Sequence[int]) -> None:
    seen = seen_in(run(seed) for seed in seeds)

    assert [what for what in SEEN if not seen.get(what)] == [], seen


# Injected bugs, each of which the model must detect


def elsewhere_is_final(patch: pytest.MonkeyPatch) -> None:
    """Record a final result for a transaction that involves a shard of another group."""
    commit = two_phase_commit.commit

    def broken(self: StoreMachine, home: object, command: Commit, rows: Rows) -> Answer:
        answer = commit(self, home, command, rows)  # type: ignore[arg-type]
        if answer.code is Code.SHARD_NOT_LOCAL:
            held = self.shards[command.shard]
            execution.record_result(
                held, command, command.digest, answer, self.track_changes(held, rows)
            )
        return answer

    patch.setattr(two_phase_commit, "commit", broken)


def only_the_home_is_asked_whether_it_serves(patch: pytest.MonkeyPatch) -> None:
    commit = two_phase_commit.commit

    def broken(self: StoreMachine, home: object, command: Commit, rows: Rows) -> Answer:
        before = [held.serves for held in self.shards]
        if self.shards[command.shard].serves:
            for held in self.shards:
                held.serves = True
        try:
            return commit(self, home, command, rows)  # type: ignore[arg-type]
        finally:
            for held, serves in zip(self.shards, before, strict=True):
                held.serves = serves

    patch.setattr(two_phase_commit, "commit", broken)


def what_another_shard_gets_is_not_copied(patch: pytest.MonkeyPatch) -> None:
    """Write rows to another shard without a change record."""
    apply_buffered_writes = execution.apply_buffered_writes

    def broken(unseen: Overlay, rows: Rows) -> None:
        apply_buffered_writes(unseen, rows._rows if isinstance(rows, ChangeTrackingRows) else rows)

    patch.setattr(execution, "apply_buffered_writes", broken)


def checks_are_taken_for_true(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(transactions, "failed_check", lambda machine, parts, rows: None)


def refusals_keep_the_versions_in_memory(patch: pytest.MonkeyPatch) -> None:
    """Keep the highest versions that the writes of a rejected transaction left in memory."""
    transact = transactions.transact

    def broken(self: StoreMachine, parts: tuple[Participant, ...], rows: Rows) -> Answer:
        before = [held.highest for held in self.shards]
        answer = transact(self, parts, rows)
        if answer.code is Code.VERSION_MISMATCH:
            for part in parts[1:]:
                self.shards[part.shard].highest = before[part.shard] + 1
        return answer

    patch.setattr(transactions, "transact", broken)


@pytest.mark.long
@pytest.mark.parametrize(
    "shortcut",
    [
        elsewhere_is_final,
        only_the_home_is_asked_whether_it_serves,
        what_another_shard_gets_is_not_copied,
        checks_are_taken_for_true,
        refusals_keep_the_versions_in_memory,
    ],
)
def test_model_detects_injected_bugs(
    shortcut: Callable[[pytest.MonkeyPatch], None], monkeypatch: pytest.MonkeyPatch
) -> None:
    shortcut(monkeypatch)

    with pytest.raises(AssertionError):
        for seed in range(25):
            run(seed)


def test_at_least_check_holds_only_for_numbers() -> None:
    values = (None, b"", b"0", b"-1", b"1", b"+1", b"none", b"%d" % (INTEGER_MAX + 1))
    for value, least in product(values, (-1, 0, 1)):
        rows = MemoryRows({} if value is None else {b"k": encode_row(1, value)})
        check = Check(CheckKind.AT_LEAST, b"k", least)

        holds = _failing_version(rows, b"k", check.kind, least) is None
        assert holds == is_true(check, Row(value, KeyVersion(1))), (value, least)
