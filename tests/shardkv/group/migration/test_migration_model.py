"""Randomized tests of shard migration against a model and the shard invariants.

There are three groups of two replicas each. The first replica applies each entry immediately, so it
holds the committed state to which the invariants apply. The second lags behind but also serves
requests and acts as leader, which models a deposed leader or a stale transfer source. Proposals are
delayed, duplicated and reordered. Replicas crash and reload their cached state. A single transfer
combines chunks from both source replicas at different times, while clients write.
"""

from collections.abc import Callable
from typing import Any

import pytest

from raft.ports import Reader, Rows
from raft.types import Index
from shardctrler.types import ConfigNumber
from shardkv.group.statemachine import chunks, transitions
from shardkv.group.statemachine.change_log import ChangeLog, ChangeTrackingRows
from shardkv.group.statemachine.phases import Phase
from shardkv.group.statemachine.rows import (
    SESSIONS,
    VERSIONS,
    ShardRecord,
    encode_record,
    record_key,
)
from shardkv.group.statemachine.shard import HeldShard
from shardkv.group.statemachine.store_machine import StoreMachine
from shardkv.protocol.commands import (
    Chunk,
    Install,
    RestartTransfer,
    changes_cursor,
)
from tests.support.migration_model import (
    half_a_batch,
    run,
    seen_in,
)

pytestmark = pytest.mark.long


@pytest.mark.parametrize("seed", range(40))
def test_shards_move_under_random_schedules(seed: int) -> None:
    """Checks S1 to S5, S7 to S9, S12, C3 and C5, and that cached state matches the rows after a
    crash."""
    run(f"hand-over {seed}")


# Injected bugs, each of which the model must detect with the expected invariant


def no_change_row(patch: pytest.MonkeyPatch, skipped: Callable[[bytes, int], bool]) -> None:
    note = ChangeLog.record_change

    def broken(self: ChangeLog, key: bytes, rows: Rows) -> None:
        if not skipped(key, self._row_prefix_len):
            note(self, key, rows)

    patch.setattr(ChangeLog, "record_change", broken)


def no_change_row_for_a_delete(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(ChangeTrackingRows, "delete", lambda self, key: self._rows.delete(key))


def no_change_row_for_a_session(patch: pytest.MonkeyPatch) -> None:
    no_change_row(patch, lambda key, skip: key[skip : skip + 1] == SESSIONS)


def no_change_row_for_the_versions_of_batches(patch: pytest.MonkeyPatch) -> None:
    no_change_row(patch, lambda key, skip: key[skip : skip + 1] == b"b")


def no_change_row_for_the_versions(patch: pytest.MonkeyPatch) -> None:
    no_change_row(patch, lambda key, skip: key[skip:] == VERSIONS)


def noted_once_for_ever(patch: pytest.MonkeyPatch) -> None:
    """Log a row's change only once in total, instead of once per entry."""

    def broken(self: ChangeLog, rows: Rows, index: Index) -> ChangeTrackingRows:
        return ChangeTrackingRows(rows, self)

    patch.setattr(ChangeLog, "track", broken)


def an_install_at_any_cursor(patch: pytest.MonkeyPatch) -> None:
    whole = transitions.install

    def broken(record: ShardRecord, step: Install) -> transitions.Outcome:
        return whole(record._replace(cursor=changes_cursor(step.end)), step)

    patch.setattr(transitions, "install", broken)


def an_install_before_the_freeze(patch: pytest.MonkeyPatch) -> None:
    """Report the end of the transfer for a shard that is not frozen."""
    pull = chunks.pull

    def broken(rows: Reader, source: chunks.OutgoingShard, *args: Any) -> chunks.PullResult:
        return pull(rows, source._replace(frozen=True), *args)

    patch.setattr(chunks, "pull", broken)


def a_freeze_in_memory(patch: pytest.MonkeyPatch) -> None:
    become = StoreMachine._set_record

    def broken(self: StoreMachine, held: Any, after: ShardRecord, rows: Rows) -> Any:
        before = held.record
        held = become(self, held, after, rows)
        if after.phase is Phase.LEAVING:
            rows.put(record_key(held.id), encode_record(before))
        return held

    patch.setattr(StoreMachine, "_set_record", broken)


def a_chunk_of_any_copy(patch: pytest.MonkeyPatch) -> None:
    stage = transitions.stage

    def broken(record: ShardRecord, chunk: Chunk, index: Index) -> transitions.Outcome:
        return stage(
            record, chunk._replace(transfer_id=record.transfer_id or chunk.transfer_id), index
        )

    patch.setattr(transitions, "stage", broken)


def a_chunk_at_any_cursor(patch: pytest.MonkeyPatch) -> None:
    stage = transitions.stage

    def broken(record: ShardRecord, chunk: Chunk, index: Index) -> transitions.Outcome:
        return stage(record, chunk._replace(cursor=record.cursor), index)

    patch.setattr(transitions, "stage", broken)


def a_restart_into_the_same_generation(patch: pytest.MonkeyPatch) -> None:
    stage = transitions.stage

    def broken(record: ShardRecord, chunk: Chunk, index: Index) -> transitions.Outcome:
        after = stage(record, chunk, index)
        if isinstance(after, ShardRecord):
            return after._replace(generation=record.generation)
        return after

    patch.setattr(transitions, "stage", broken)


def a_restart_under_the_same_transfer_id(patch: pytest.MonkeyPatch) -> None:
    restart = transitions.restart

    def broken(record: ShardRecord, step: RestartTransfer, index: Index) -> transitions.Outcome:
        after = restart(record, step, index)
        return (
            after._replace(transfer_id=record.transfer_id)
            if isinstance(after, ShardRecord)
            else after
        )

    patch.setattr(transitions, "restart", broken)


def change_rows_lost_by_a_restart(patch: pytest.MonkeyPatch) -> None:
    """Discard the old change records on a restart, but keep the transfer ID."""
    a_restart_under_the_same_transfer_id(patch)
    refresh = HeldShard.refresh

    def broken(self: HeldShard, rows: Reader, number: ConfigNumber) -> None:
        if self.changes is not None:
            self.changes.count = 0
        refresh(self, rows, number)

    patch.setattr(HeldShard, "refresh", broken)


def writes_after_the_freeze(patch: pytest.MonkeyPatch) -> None:
    come_to = HeldShard.update_serving

    def broken(self: HeldShard, number: ConfigNumber) -> None:
        come_to(self, number)
        self.serves = self.serves or self.record.phase is Phase.LEAVING

    patch.setattr(HeldShard, "update_serving", broken)


def a_copy_without_end(patch: pytest.MonkeyPatch) -> None:
    """Never grant a freeze request."""
    patch.setattr(transitions, "freeze", lambda record, step: transitions.TRANSFER_MISMATCH)


SHORTCUTS = [
    (no_change_row_for_a_delete, "S3"),
    (no_change_row_for_a_session, "S3"),
    (no_change_row_for_the_versions_of_batches, "S3"),
    (half_a_batch, ""),
    (no_change_row_for_the_versions, "S3"),
    (noted_once_for_ever, "S3"),
    (an_install_at_any_cursor, "S3"),
    (an_install_before_the_freeze, "S3"),
    (a_freeze_in_memory, ""),
    (a_chunk_of_any_copy, "do not end"),
    (a_chunk_at_any_cursor, ""),
    (a_restart_into_the_same_generation, ""),
    (change_rows_lost_by_a_restart, ""),
    (writes_after_the_freeze, "S9"),
    (a_copy_without_end, "do not end"),
]


def _name(one: object) -> str:
    return getattr(one, "__name__", "").replace("_", " ")


@pytest.mark.parametrize(("shortcut", "invariant"), SHORTCUTS, ids=_name)
def test_model_detects_injected_bugs(
    shortcut: Callable[[pytest.MonkeyPatch], None],
    invariant: str,
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    shortcut(monkeypatch)

    with pytest.raises(AssertionError) as caught:
        for seed in range(40):
            run(f"shortcut {seed}")
    assert invariant in str(caught.value)


def test_random_schedules_cover_the_hard_states() -> None:
    """A model that never sees the hard states proves nothing."""
    seen = seen_in(run(f"probes {seed}") for seed in range(72))

    for what in (
        "refused elsewhere",
        "answered from the table",
        "answered from the table of a former owner",
        "PUT OK",
        "PUT VERSION_MISMATCH",
        "APPEND OK",
        "DELETE OK",
        "BATCH OK",
        "BATCH VERSION_MISMATCH",
        "BATCH SEQUENCE_STALE",
        "PUT SESSION_EXPIRED",
        "PUT SEQUENCE_STALE",
        "ABSENT to SERVING",
        "ARRIVING to SERVING",
        "PARKED to SERVING",
        "Configure OK True",
        "Configure OK False",
        "Configure STALE_CONFIG False",
        "Configure MIGRATION_IN_PROGRESS False",
        "Configure CONFIG_OUT_OF_ORDER False",
        "written while it moved",
        "installed with changes",
        "staged row deleted",
        "staging begun again",
        "Freeze OK True",
        "Freeze OK False",
        "Freeze STALE_CONFIG False",
        "Freeze TRANSFER_MISMATCH False",
        "RestartTransfer OK True",
        "RestartTransfer STALE_CONFIG False",
        "RestartTransfer TRANSFER_MISMATCH False",
        "Chunk OK True",
        "Chunk OK False",
        "Chunk STALE_CONFIG False",
        "Chunk TRANSFER_MISMATCH False",
        "Install OK True",
        "Install OK False",
        "Install STALE_CONFIG False",
        "Install TRANSFER_MISMATCH False",
        "Drop OK True",
        "Drop OK False",
        "Drop STALE_CONFIG False",
    ):
        assert seen.get(what, 0) >= 3, (what, seen)
