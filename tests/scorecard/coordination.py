"""Scorecard rows for TTLs, watches and locks.

The trials are short simulator runs (`simulator/ttl_checker.py`, `simulator/lock_runs.py`,
`simulator/watch_runs.py`), and scripted scenarios for cases that random runs rarely reach.
"""

from collections.abc import Callable, Iterator, Mapping, Sequence
from functools import partial
from typing import Any

import pytest

from raft.ports import Reader, Rows
from shardctrler.types import ShardId
from shardkv.client.internals import ClientInternals
from shardkv.client.scope import fences_of, outside
from shardkv.client.write_plan import Shape, WriteRequest, Written
from shardkv.common.types import Answer
from shardkv.group.server.shard_clocks import ShardClocks, SteadyClock
from shardkv.group.statemachine import ttl_commands, two_phase_commit
from shardkv.group.statemachine.shard import HeldShard
from shardkv.group.statemachine.store_machine import StoreMachine
from shardkv.group.statemachine.transaction_table import PreparedWrite
from shardkv.group.statemachine.ttl import TtlEntry, TtlTable
from shardkv.protocol.commands import ExpireKeys
from shardkv.recipes import lock_queue
from simulator import lock_runs, watch_runs
from tests.scorecard.trials import Row, Trial, quietly
from tests.simulation import test_lock_runs as lock_tests
from tests.simulation import test_ttl as ttl_tests
from tests.simulation import test_ttl_scenarios as scenarios
from tests.simulation import test_watch_runs as watch_tests
from tests.support import simulated_ttl

TTL_CHECKS = ("K1", "K2", "K3", "X2", "X4", "C11", "S3", "S4", "R6", "R13")


def ttl_workload(*known: int, **options: Any) -> Callable[[], Iterator[Trial]]:
    """Return trials of TTL clients under faults. Seeds known to detect the mutation run first."""

    def trials() -> Iterator[Trial]:
        for seed in (*known, *range(12)):
            workload = partial(ttl_tests.run_ttl_workload, seed, **options)
            yield Trial(f"TTL workload, seed {seed}", lambda p=workload: quietly(p))

    return trials


def scenario(workload: Any) -> Callable[[], Iterator[Trial]]:
    def trials() -> Iterator[Trial]:
        yield Trial(
            f"script `{workload.__name__}`", lambda: quietly(simulated_ttl.run_scenario, workload)
        )

    return trials


def lock_workload(*known: int, seconds: float = 15.0) -> Callable[[], Iterator[Trial]]:
    """Return trials of clients that increment a counter under a lock."""

    def trials() -> Iterator[Trial]:
        for seed in (*known, *range(40)):
            yield Trial(
                f"lock workload, seed {seed}", lambda s=seed: quietly(lock_runs.play, s, seconds)
            )

    return trials


def watch_workload(*known: int) -> Callable[[], Iterator[Trial]]:
    """Return trials of clients that watch keys."""

    def trials() -> Iterator[Trial]:
        for seed in (*known, *range(1, 12)):
            config = watch_tests.config(seed)
            yield Trial(
                f"watch workload, seed {seed}",
                lambda s=seed, c=config: quietly(watch_runs.play_watched, s, c),
            )

    return trials


# TTLs


def count_full_clock_jump(patch: pytest.MonkeyPatch) -> None:
    """A node that was suspended for an hour deducts an hour from every key's TTL."""

    def read(self: SteadyClock) -> float:
        now = self._now()
        self._measured += max(now - self._last_reading, 0.0)
        self._last_reading = now
        return self._measured

    patch.setattr(SteadyClock, "read", read)


def reuse_old_anchor(patch: pytest.MonkeyPatch) -> None:
    """The clock of a returning shard continues from its previous stay on this group."""
    anchor_loaded = ShardClocks.anchor_loaded

    def broken(self: ShardClocks, times: Mapping[ShardId, int]) -> None:
        anchor_loaded(
            self, {shard: at for shard, at in times.items() if shard not in self._anchors}
        )

    patch.setattr(ShardClocks, "anchor_loaded", broken)


def clock_runs_late(patch: pytest.MonkeyPatch) -> None:
    """A leader's clock loses the time that it takes to apply each of its own commands."""
    anchor_recorded = ShardClocks.anchor_recorded

    def broken(self: ShardClocks, times: Mapping[ShardId, int]) -> None:
        anchor_recorded(self, times)
        if self._leader_anchors is not None:
            self._leader_anchors.update({shard: self._anchors[shard] for shard in times})

    patch.setattr(ShardClocks, "anchor_recorded", broken)


def keep_later_index_entry(patch: pytest.MonkeyPatch) -> None:
    def set_ttl(
        self: TtlTable,
        rows: Rows,
        key: bytes,
        version: int,
        ttl: int,
        due: int | None = None,
        *,
        is_lease: bool = False,
    ) -> None:
        due = self.time + ttl if due is None else due
        entry = self._read_entry(rows, key)
        check_at = due if entry is None else entry.check_at
        if entry is None:
            self._add_to_index(rows, check_at, key)
        self._write_entry(rows, key, TtlEntry(version, ttl, due, check_at, is_lease))

    patch.setattr(TtlTable, "set_ttl", set_ttl)


def participant_drops_ttl(patch: pytest.MonkeyPatch) -> None:
    """A key that a transaction writes in another group never expires."""
    apply_write = two_phase_commit._apply_prepared_write

    def broken(held: HeldShard, write: PreparedWrite, rows: Rows, level: int) -> None:
        apply_write(held, write._replace(ttl=0, due=0), rows, level)

    patch.setattr(two_phase_commit, "_apply_prepared_write", broken)


def ttl_starts_before_apply(patch: pytest.MonkeyPatch) -> None:
    """A delayed participant's key may expire before any client could read it."""
    apply_write = two_phase_commit._apply_prepared_write

    def broken(held: HeldShard, write: PreparedWrite, rows: Rows, level: int) -> None:
        apply_write(held, write, rows, 3)

    patch.setattr(two_phase_commit, "_apply_prepared_write", broken)


def expire_locked_keys(patch: pytest.MonkeyPatch) -> None:
    """A key that a transaction has checked expires before the transaction finishes."""
    expire = TtlTable.expire

    def broken(
        self: TtlTable, rows: Rows, most: int, named: Sequence[bytes], _: object, delete: Any
    ) -> int:
        return expire(self, rows, most, named, lambda key, entry: False, delete)

    patch.setattr(TtlTable, "expire", broken)


def reuse_expired_version(patch: pytest.MonkeyPatch) -> None:
    """A key that is re-created after it expired gets the same version again."""
    expire = ttl_commands.expire

    def broken(self: StoreMachine, held: HeldShard, command: ExpireKeys, rows: Rows) -> Answer:
        with pytest.MonkeyPatch.context() as inner:
            inner.setattr(HeldShard, "record_deleted_version", lambda *_: None)
            return expire(self, held, command, rows)

    patch.setattr(ttl_commands, "expire", broken)


def skip_index_scan_on_restart(patch: pytest.MonkeyPatch) -> None:
    def broken(self: TtlTable, rows: Reader) -> None:
        """Do not look up the first entry of the expiry index."""

    patch.setattr(TtlTable, "_find_next_check", broken)


# Locks


def trust_lock_for_full_ttl(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(lock_queue, "SURE_FRACTION", 1.0)
    patch.setattr(lock_queue, "LOST_FRACTION", 1.0)


def check_then_write(patch: pytest.MonkeyPatch) -> None:
    """A write under a lock takes two steps, and the second may arrive long after the check."""
    write = ClientInternals.write

    async def in_two_steps(self: Any, request: WriteRequest, timeout: float | None) -> Written:
        if fences_of(self):
            await write(self, WriteRequest(Shape.TRANSACTION, (), fences=fences_of(self)), timeout)
        with outside():
            return await write(self, request, timeout)

    patch.setattr(ClientInternals, "write", in_two_steps)


def rows() -> list[Row]:
    """Return the rows for TTLs, locks and watches, in that order."""
    no_faults = ttl_workload(0, faults=(), seconds=15.0, moves=False)
    return [
        Row("U01", "an overwritten key expires with its old TTL",
            ttl_tests.forgets_versions, TTL_CHECKS, no_faults),
        Row("U02", "a renewal does not carry the current time",
            ttl_tests.silent_renewals, TTL_CHECKS, scenario(ttl_tests.renews_late)),
        Row("U03", "the log does not set a replica's clock back", ttl_tests.careless_anchors,
            TTL_CHECKS, scenario(ttl_tests.loses_its_leader)),
        Row("U04", "a new leader proposes a time before its read barrier",
            ttl_tests.replies_before_its_barrier, TTL_CHECKS,
            scenario(ttl_tests.leads_before_it_knows)),
        Row("U05", "a clock jump is deducted from TTLs in full", count_full_clock_jump, TTL_CHECKS,
            scenario(scenarios.a_machine_sleeps_for_an_hour)),
        Row("U06", "a returning shard reuses its old clock", reuse_old_anchor, TTL_CHECKS,
            scenario(scenarios.a_shard_goes_and_comes_back)),
        Row("U07", "a leader's clock loses time on its own commands", clock_runs_late, TTL_CHECKS,
            scenario(scenarios.a_shard_hears_the_time_all_the_time)),
        Row("U08", "a shortened TTL keeps its later expiry index entry",
            keep_later_index_entry, TTL_CHECKS, scenario(scenarios.a_key_gets_a_shorter_ttl)),
        Row("U09", "a participant drops the TTL of its writes", participant_drops_ttl, TTL_CHECKS,
            scenario(scenarios.a_cross_group_transaction_sets_a_ttl)),
        Row("U10", "a key expires while a transaction has it locked", expire_locked_keys,
            TTL_CHECKS, scenario(scenarios.a_key_is_due_while_it_is_locked)),
        Row("U11", "the version of an expired key is reused", reuse_expired_version, TTL_CHECKS,
            scenario(scenarios.a_key_expires_and_is_recreated)),
        Row("U12", "due keys are not found after a restart",
            skip_index_scan_on_restart, TTL_CHECKS, scenario(scenarios.all_nodes_restart)),
        Row("U13", "an overwritten key keeps its old expiry index entry", ttl_tests.files_twice,
            TTL_CHECKS, no_faults),
        Row("U14", "a write under a lock does not check the claim", lock_tests.names_no_claim,
            ("K4", "K5"), lock_workload(1, seconds=40.0)),
        Row("U15", "a claim gets its version like a conditional put", lock_tests.overtakes,
            ("K4", "K5"), lock_workload(1, seconds=40.0)),
        Row("U16", "a lock waiter reads the queue only once", lock_tests.looks_at_the_queue_once,
            ("K4", "K5"), lock_workload(1, seconds=40.0)),
        Row("U29", "a waiter gets the lock once its direct predecessor is gone",
            lock_tests.says_first_too_early, ("K4", "K5"), lock_workload(1, seconds=40.0)),
        Row("U17", "a holder trusts its lock for the full TTL", trust_lock_for_full_ttl, ("K5",),
            lock_workload(16)),
        Row("U25", "the claim check and the write are not atomic", check_then_write,
            ("K4", "K5"), lock_workload(6, seconds=40.0)),
        Row("U27", "a delayed participant's TTL starts before its write applies",
            ttl_starts_before_apply, TTL_CHECKS, scenario(scenarios.a_part_is_written_late)),
        Row("U20", "a trimmed change buffer is treated as complete",
            watch_tests.answers_from_a_memory_that_was_trimmed, ("K6",), watch_workload(4)),
        Row("U21", "a leader does not compare epochs", watch_tests.compares_no_epochs, ("K6",),
            watch_workload(1)),
    ]  # fmt: skip
