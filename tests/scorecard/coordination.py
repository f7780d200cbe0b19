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
from shardkv.client.recipes import leases, lock_queue, locks, self_deadlock
from shardkv.client.recipes.locks import Claim
from shardkv.client.txn import ttl_client
from shardkv.client.watch_state import Stage, WatchState
from shardkv.group.server import key_expiry
from shardkv.group.server.change_feed import ChangeFeed
from shardkv.group.server.key_expiry import ShardClocks, SteadyClock
from shardkv.group.statemachine import ttl_commands, two_phase_commit
from shardkv.group.statemachine.phases import Phase
from shardkv.group.statemachine.shard import HeldShard
from shardkv.group.statemachine.store_machine import StoreMachine
from shardkv.group.statemachine.transaction_table import PreparedWrite
from shardkv.group.statemachine.ttl import TtlEntry, TtlTable
from shardkv.protocol.commands import ExpireKeys
from shardkv.transactions import TxnResult
from shardkv.types import Answer
from simulator import lock_runs, watch_runs
from tests.scorecard.trials import Row, Trial, _quietly, tests
from tests.simulation import test_lock_runs as turns
from tests.simulation import test_ttl as lives
from tests.simulation import test_ttl_scenarios as scenarios
from tests.simulation import test_watch_runs as watches
from tests.support import simulated_ttl
from tests.support.clerks import plain_txn

ENDS = ("K1", "K2", "K3", "X2", "X4", "C11", "S3", "S4", "R6", "R13")


def guests(*known: int, **more: Any) -> Callable[[], Iterator[Trial]]:
    """Clients whose keys end, under faults: the seeds that are known to find it, then others."""

    def trials() -> Iterator[Trial]:
        for seed in (*known, *range(12)):
            workload = partial(lives.run_ttl_workload, seed, **more)
            yield Trial(f"TTL workload, seed {seed}", lambda p=workload: _quietly(p))

    return trials


def scenario(workload: Any) -> Callable[[], Iterator[Trial]]:
    def trials() -> Iterator[Trial]:
        yield Trial(
            f"script `{workload.__name__}`", lambda: _quietly(simulated_ttl.run_scenario, workload)
        )

    return trials


def held(*known: int, seconds: float = 15.0) -> Callable[[], Iterator[Trial]]:
    """Clients that count under a lock."""

    def trials() -> Iterator[Trial]:
        for seed in (*known, *range(40)):
            yield Trial(
                f"lock workload, seed {seed}", lambda s=seed: _quietly(lock_runs.play, s, seconds)
            )

    return trials


def told(*known: int) -> Callable[[], Iterator[Trial]]:
    """Programs that watch."""

    def trials() -> Iterator[Trial]:
        for seed in (*known, *range(1, 12)):
            config = watches.config(seed)
            yield Trial(
                f"watch workload, seed {seed}",
                lambda s=seed, c=config: _quietly(watch_runs.play_watched, s, c),
            )

    return trials


# Keys that end


def a_jump_counts_whole(patch: pytest.MonkeyPatch) -> None:
    """Who slept for an hour takes an hour off every key's life."""

    def read(self: SteadyClock) -> float:
        now = self._now()
        self._measured += max(now - self._last_reading, 0.0)
        self._last_reading = now
        return self._measured

    patch.setattr(SteadyClock, "read", read)


def comes_with_its_old_anchor(patch: pytest.MonkeyPatch) -> None:
    """The clock of a shard that was here before goes on from then."""
    came = ShardClocks.anchor_loaded

    def broken(self: ShardClocks, times: Mapping[ShardId, int]) -> None:
        came(self, {shard: at for shard, at in times.items() if shard not in self._anchors})

    patch.setattr(ShardClocks, "anchor_loaded", broken)


def clock_runs_late(patch: pytest.MonkeyPatch) -> None:
    """A leader loses what it took to apply each of its own commands."""
    said = ShardClocks.anchor_recorded

    def broken(self: ShardClocks, times: Mapping[ShardId, int]) -> None:
        said(self, times)
        if self._leader_anchors is not None:
            self._leader_anchors.update({shard: self._anchors[shard] for shard in times})

    patch.setattr(ShardClocks, "anchor_recorded", broken)


def shorter_ttl_keeps_the_later_place(patch: pytest.MonkeyPatch) -> None:
    def begin(
        self: TtlTable, rows: Rows, key: bytes, version: int, ttl: int, due: int | None = None
    ) -> None:
        due = self.time + ttl if due is None else due
        known = self._read_entry(rows, key)
        filed = due if known is None else known.check_at
        if known is None:
            self._add_to_index(rows, filed, key)
        self._write_entry(rows, key, TtlEntry(version, ttl, due, filed))

    patch.setattr(TtlTable, "set_ttl", begin)


def part_forgets_the_ttl(patch: pytest.MonkeyPatch) -> None:
    """What a transaction writes in another group stays for good."""
    do = two_phase_commit._apply_prepared_write

    def broken(held: HeldShard, write: PreparedWrite, rows: Rows, *, ttl_starts_now: bool) -> None:
        do(held, write._replace(ttl=0, due=0), rows, ttl_starts_now=ttl_starts_now)

    patch.setattr(two_phase_commit, "_apply_prepared_write", broken)


def late_part_has_lived_meanwhile(patch: pytest.MonkeyPatch) -> None:
    """A key may then end before anybody could see it."""
    do = two_phase_commit._apply_prepared_write

    def broken(held: HeldShard, write: PreparedWrite, rows: Rows, *, ttl_starts_now: bool) -> None:
        do(held, write, rows, ttl_starts_now=False)

    patch.setattr(two_phase_commit, "_apply_prepared_write", broken)


def ends_what_is_locked(patch: pytest.MonkeyPatch) -> None:
    """A key that a transaction has checked is gone before it is done."""
    expire = TtlTable.expire

    def broken(
        self: TtlTable, rows: Rows, most: int, named: Sequence[bytes], _: object, delete: Any
    ) -> int:
        return expire(self, rows, most, named, lambda key: False, delete)

    patch.setattr(TtlTable, "expire", broken)


def leaves_the_version_free(patch: pytest.MonkeyPatch) -> None:
    """A key that ended gets the same version again."""
    expire = ttl_commands.expire

    def broken(self: StoreMachine, held: HeldShard, command: ExpireKeys, rows: Rows) -> Answer:
        with pytest.MonkeyPatch.context() as inner:
            inner.setattr(HeldShard, "record_deleted_version", lambda *_: None)
            return expire(self, held, command, rows)

    patch.setattr(ttl_commands, "expire", broken)


def looks_for_nothing_after_a_restart(patch: pytest.MonkeyPatch) -> None:
    def broken(self: TtlTable, rows: Reader) -> None:
        """The first place is not looked for."""

    patch.setattr(TtlTable, "_find_next_check", broken)


def no_grace(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(key_expiry, "GRACE_SECONDS", 0.0)


# Watches


def remembers_over_elections(patch: pytest.MonkeyPatch) -> None:
    def look(self: ChangeFeed) -> None:
        if self._recent is not None and not self.server.rsm.is_leader:
            self._replies.clear()
            self._waiters.wake_all()

    patch.setattr(ChangeFeed, "_check_leadership", look)


def passes_over_what_leaves(patch: pytest.MonkeyPatch) -> None:
    """What is written to a shard while it is copied is told by its next owner alone."""
    changed = ChangeFeed._changed_keys

    def broken(self: ChangeFeed, rows: Rows) -> Iterator[tuple[ShardId, bytes]]:
        for shard, key in changed(self, rows):
            if self.server.machine.record(shard).phase is Phase.SERVING:
                yield shard, key

    patch.setattr(ChangeFeed, "_changed_keys", broken)


def follows_right_after_a_list(patch: pytest.MonkeyPatch) -> None:
    """Or after a read: the next answer may be older than what that has shown."""
    move = WatchState._move

    def broken(self: WatchState, place: Any) -> None:
        if place.stage is Stage.CHECK:
            place.stage = Stage.FOLLOW
        move(self, place)

    patch.setattr(WatchState, "_move", broken)
    patch.setattr(WatchState, "record_read", lambda self, key: None)


# Locks


def is_sure_for_the_whole_ttl(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(lock_queue, "_SURE", 1.0)
    patch.setattr(lock_queue, "_LOST", 1.0)


def is_sure_from_the_answer_on(patch: pytest.MonkeyPatch) -> None:
    """A put whose first answer was lost is a second old by then."""
    make = Claim.__init__

    def broken(self: Claim, clerk: Any, key: bytes, token: Any, ttl: float, _: float) -> None:
        make(self, clerk, key, token, ttl, clerk._internals.clock())

    patch.setattr(Claim, "__init__", broken)


def renews_what_is_gone(patch: pytest.MonkeyPatch) -> None:
    """A renewal that is answered counts, whatever the answer is."""

    async def broken(self: Claim, seconds: float) -> None:
        clock, sent = self._clerk._internals.clock, self._clerk._internals.clock()
        await self._clerk._internals.renew_ttls({self.key: self.token}, seconds)
        self._validity.record_renewal(sent, clock())

    patch.setattr(Claim, "_renew_claim", broken)


def tells_after_a_ttl(patch: pytest.MonkeyPatch) -> None:
    """Its holder hears that a lock is lost when somebody else may have it already."""
    patch.setattr(lock_queue, "_LOST", 1.5)


def hears_no_late_answer(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(ttl_client.TtlLink, "_on_late_reply", lambda *_: None)


def leaves_all_at_once(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(leases, "CONCURRENT_DELETES_MAX", 1_000_000)


def fails_as_its_claim_does(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(locks, "_UNKNOWN", ())


def takes_who_entered_for_who_is_inside(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(self_deadlock.LockBlock, "_encloses", lambda *_: True)


def looks_and_then_writes(patch: pytest.MonkeyPatch) -> None:
    """A write through a lock takes two steps; what was sent may come much later."""

    async def txn_with_home(
        self: Any, _: bytes, checks: Sequence[Any], writes: Sequence[Any], timeout: float | None
    ) -> TxnResult:
        await plain_txn(self, checks[:1], (), timeout)
        return await plain_txn(self, checks[1:], writes, timeout)

    patch.setattr(ClientInternals, "txn_with_home", txn_with_home)


def rows() -> list[Row]:
    """Those of K1 to K7, in this order."""
    quiet = guests(0, faults=(), seconds=15.0, moves=False)
    return [
        Row("U01", "an overwritten key expires with its old TTL",
            lives.forgets_versions, ENDS, quiet),
        Row("U02", "a renewal does not carry the current time",
            lives.silent_renewals, ENDS, scenario(lives.renews_late)),
        Row("U03", "the log does not set a replica's clock back", lives.careless_anchors, ENDS,
            scenario(lives.loses_its_leader)),
        Row("U04", "a new leader proposes a time before its read barrier",
            lives.tells_before_its_barrier, ENDS, scenario(lives.leads_before_it_knows)),
        Row("U05", "a clock jump is deducted from TTLs in full", a_jump_counts_whole, ENDS,
            scenario(scenarios.a_machine_sleeps_for_an_hour)),
        Row("U06", "a returning shard reuses its old clock", comes_with_its_old_anchor, ENDS,
            scenario(scenarios.a_shard_goes_and_comes_back)),
        Row("U07", "a leader's clock loses time on its own commands", clock_runs_late, ENDS,
            scenario(scenarios.a_shard_hears_the_time_all_the_time)),
        Row("U08", "a shortened TTL keeps its later expiry index entry",
            shorter_ttl_keeps_the_later_place, ENDS, scenario(scenarios.a_key_gets_a_shorter_life)),
        Row("U09", "a participant drops the TTL of its writes", part_forgets_the_ttl, ENDS,
            scenario(scenarios.a_transaction_over_groups_gives_a_life)),
        Row("U10", "a key expires while a transaction has it locked", ends_what_is_locked, ENDS,
            scenario(scenarios.a_key_is_due_while_it_is_locked)),
        Row("U11", "the version of an expired key is reused", leaves_the_version_free, ENDS,
            scenario(scenarios.a_key_ends_and_is_made_anew)),
        Row("U12", "due keys are not found after a restart",
            looks_for_nothing_after_a_restart, ENDS, scenario(scenarios.all_start_anew)),
        Row("U13", "an overwritten key keeps its old expiry index entry", lives.files_twice, ENDS,
            quiet),
        Row("U14", "a write under a lock does not check the claim", turns.names_no_claim,
            ("K4", "K5"), held(1, seconds=40.0)),
        Row("U15", "a claim gets its version like a conditional put", turns.overtakes,
            ("K4", "K5"), held(1, seconds=40.0)),
        Row("U16", "a lock waiter reads the queue only once", turns.looks_at_the_queue_once,
            ("K4", "K5"), held(1, seconds=40.0)),
        Row("U29", "a waiter gets the lock once its direct predecessor is gone",
            turns.says_first_too_early, ("K4", "K5"), held(1, seconds=40.0)),
        Row("U17", "a holder trusts its lock for the full TTL", is_sure_for_the_whole_ttl, ("K5",),
            held(16)),
        Row("U18", "a holder counts its TTL from the response",
            is_sure_from_the_answer_on, ("test",), tests("tests/simulation/test_locks.py::"
                  "test_late_claim_reply_does_not_extend_lock_validity")),
        Row("U25", "the claim check and the write are not atomic", looks_and_then_writes,
            ("K4", "K5"), held(8, seconds=40.0)),
        Row("U26", "a renewal of a missing claim counts as a success",
            renews_what_is_gone, ("test",),
            tests("tests/simulation/test_locks.py::test_lock_loss_interrupts_the_with_block")),
        Row("U41", "a holder learns of its loss only after the TTL", tells_after_a_ttl, ("test",),
            tests("tests/simulation/test_lock_outages.py::"
                  "test_holder_sees_lock_loss_before_next_holder_acquires")),
        Row("U42", "a late response to a renewal is ignored", hears_no_late_answer, ("test",),
            tests("tests/simulation/test_lock_outages.py::"
                  "test_lock_survives_short_outages[0-answers_are_slow-10.0]")),
        Row("U43", "closing a lease sends all its deletes concurrently",
            leaves_all_at_once, ("test",), tests("tests/simulation/test_lock_outages.py::"
                  "test_the_end_of_a_lease_deletes_all_its_keys")),
        Row("U44", "a lock waiter sees the errors of its claim requests", fails_as_its_claim_does,
            ("test",), tests("tests/simulation/test_lock_outages.py::"
                  "test_waiter_does_not_see_errors_of_internal_requests")),
        Row("U45", "entering a lock's block is mistaken for still being in it",
            takes_who_entered_for_who_is_inside, ("test",),
            tests("tests/shardkv/client/recipes/test_blocking_locks.py::"
                  "test_lock_released_by_another_thread_is_not_a_self_deadlock")),
        Row("U27", "a delayed participant's TTL starts before its write applies",
            late_part_has_lived_meanwhile, ENDS, scenario(scenarios.a_part_is_written_late)),
        Row("U19", "a watch lists keys before it gets its cursor",
            watches.lists_before_it_asks, ("K6",), told(26)),
        Row("U20", "a trimmed change buffer is treated as complete",
            watches.answers_from_a_memory_that_was_trimmed, ("K6",), told(4)),
        Row("U21", "a leader does not compare epochs", watches.compares_no_epochs, ("K6",),
            told(1)),
        Row("U22", "a reelected leader reuses its old change buffer",
            remembers_over_elections, ("test",),
            tests("tests/simulation/test_watches.py::"
                  "test_reelected_leader_resets_change_history_after_snapshot")),
        Row("U23", "a watch skips its check after a listing", follows_right_after_a_list, ("test",),
            tests("tests/shardkv/client/test_watch_model.py::test_watch_converges_to_store_contents")),
        Row("U28", "a leader reports no changes of outgoing shards",
            passes_over_what_leaves, ("test",),
            tests("tests/simulation/test_watches.py::"
                  "test_migrating_shard_is_watched_at_its_source")),
        Row("U24", "a new leader expires keys without a grace period", no_grace, ("test",),
            tests("tests/simulation/test_ttl.py::"
                  "test_a_lease_outlives_ten_minutes_without_a_majority")),
    ]  # fmt: skip
