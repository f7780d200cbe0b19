"""Tests for the exact points at which the source of a transfer paces, throttles and freezes."""

import asyncio
from itertools import product

import pytest

from labrpc.sim.loop import run
from shardkv.common.limits import (
    PACED_CHANGES_MAX,
    ROUNDS_UNTIL_SLOWER,
    SLOWED_BYTES_PER_SECOND,
    STALLED_ROUNDS_MAX,
    WRITE_OVERHEAD_BYTES,
)
from shardkv.common.types import Code
from shardkv.group.server import transfer_source
from shardkv.group.server.transfer_source import TransferProgress, TransferSource, may_pause
from shardkv.protocol.commands import ROWS_DONE, OpenSession, RestartTransfer
from shardkv.protocol.migration import PullReply, PullRequest
from tests.support.memory_rows import MemoryRows
from tests.support.recovered_machines import NEW
from tests.support.shard_states import apply_all, freeze, sole_owner
from tests.support.stores import S0, S1, S2, A, B, configure

TICK = 1 / 64
TICK_BYTES = int(TICK * SLOWED_BYTES_PER_SECOND) - WRITE_OVERHEAD_BYTES
"""The size of a write that is delayed by `TICK` seconds at the first level of throttling."""


class SizedRows(MemoryRows):
    def size(self, lo, hi):
        return sum(len(value) for _, value in self.range(lo, hi))


class Host:
    """Runs the source of shards 1 and 2 without Raft, and records what it requests."""

    is_leader = True
    stop_reason = leader = None

    def __init__(self):
        self.group, history = sole_owner()
        apply_all(self.group, configure(history.then(A, B, B, A)))
        self.reader = self.group.rows = SizedRows(self.group.rows.map)
        self.store, self.calls = self, []
        self.source = TransferSource(self, self, self.group.machine, self, self.wake, self.set_time)

    def refresh(self):
        self.calls.append("refresh")

    def wake(self):
        self.calls.append("wake")

    async def set_time(self, shard):
        self.calls.append(f"time of {shard}")

    async def submit(self, command):
        self.calls.append("submit")
        return self.group.apply(command)

    def restart_transfer(self, shard):
        transfer_id = self.group.machine.record(shard).transfer_id
        apply_all(self.group, RestartTransfer(shard, 2, transfer_id))

    async def request_freeze(self):
        transfer_id = self.group.machine.record(S1).transfer_id
        return await self.source.pull(PullRequest(A, S1, 2, transfer_id, ROWS_DONE, freeze=True))


def run_with_host(scenario):
    async def main():
        await scenario(Host())

    run(main())


def test_only_the_initial_scan_of_a_served_shard_is_paced():
    async def scenario(host):
        freeze(host.group, S2)
        for shard, cursor in product((S0, S1, S2, 4), (b"", b"dk", ROWS_DONE)):
            is_paced = host.source.is_paced(PullRequest(A, shard, 2, cursor=cursor))
            assert is_paced == (shard == S1 and cursor != ROWS_DONE), (shard, cursor)

    run_with_host(scenario)
    assert may_pause(b"", is_frozen=False, changes=PACED_CHANGES_MAX)
    assert not may_pause(b"", is_frozen=False, changes=PACED_CHANGES_MAX + 1)


def test_only_a_pull_for_an_unknown_configuration_makes_the_source_look_for_it():
    async def scenario(host):
        for shard, number, code, calls in (
            (4, 3, Code.BAD_COMMAND, []),
            (S1, 1, Code.STALE_CONFIG, []),
            (S0, 2, Code.TRANSFER_MISMATCH, []),
            (S1, 3, Code.TRANSFER_MISMATCH, ["refresh"]),
        ):
            assert await host.source.pull(PullRequest(A, shard, number)) == PullReply(code=code)
            assert host.calls == calls

    run_with_host(scenario)


def test_a_reply_estimates_the_size_of_its_own_shard():
    async def scenario(host):
        apply_all(host.group, OpenSession(S1))

        reply = await host.source.pull(PullRequest(A, S1, 2))

        assert reply.shard_bytes == sum(map(len, host.group.copy(S1).values()))

    run_with_host(scenario)


def test_a_reply_reports_no_size_if_the_storage_cannot_estimate_it():
    async def scenario(host):
        host.reader = MemoryRows(host.reader.map)

        reply = await host.source.pull(PullRequest(A, S1, 2))

        assert (reply.code, reply.shard_bytes) == (Code.OK, 0)

    run_with_host(scenario)


def test_the_driver_is_woken_only_above_the_limit_of_change_rows(monkeypatch):
    async def scenario(host):
        apply_all(host.group, OpenSession(S1))
        changes = host.group.machine.change_count(S1)
        for limit, calls in ((changes, []), (changes - 1, ["wake"])):
            monkeypatch.setattr(transfer_source, "CHANGE_ROWS_MAX", limit)
            await host.source.pull(PullRequest(A, S1, 2))
            assert host.calls == calls

    run_with_host(scenario)


def test_the_source_records_the_time_and_then_freezes_once():
    async def scenario(host):
        for _ in range(2):
            assert (await host.request_freeze()).end == 0

        assert host.calls == ["time of 1", "submit", "wake"]

    run_with_host(scenario)


def test_a_recovered_source_never_freezes_a_transfer_that_it_has_not_renewed():
    async def scenario(host):
        host.group.machine.set_uuid(NEW)

        for _ in range(STALLED_ROUNDS_MAX + 2):
            assert (await host.request_freeze()).code is Code.TRANSFER_MISMATCH
            apply_all(host.group, OpenSession(S1))

        assert host.calls == []

    run_with_host(scenario)


def test_a_frame_waits_for_the_slowest_of_its_shards():
    async def scenario(host):
        loop = asyncio.get_running_loop()
        writes = [(shard, TICK_BYTES) for shard in (S0, S1, S1, S2)]
        await host.source.throttle(writes)
        assert (loop.time(), host.source.throttled) == (0, 0)
        host.restart_transfer(S1)
        host.restart_transfer(S2)

        await host.source.throttle(writes)

        assert (loop.time(), host.source.throttled) == (pytest.approx(2 * TICK), 1)

    run_with_host(scenario)


def test_each_current_transfer_has_a_rate_limit_of_its_own():
    async def scenario(host):
        def ticks(*shards):
            return [host.source.delay([(shard, TICK_BYTES)]) / TICK for shard in shards]

        host.restart_transfer(S1)
        host.restart_transfer(S2)
        assert ticks(S1, S2, S1, S2) == [1, 1, 2, 2]
        host.restart_transfer(S1)
        assert ticks(S1, S2, S1) == [2, 3, 4]
        assert len(host.source._progress) == 2, "the earlier transfer's state must be freed"
        freeze(host.group, S1)
        assert ticks(S1, S2) == [0, 4]

    run_with_host(scenario)


def test_only_consecutive_stalled_rounds_throttle_the_writers():
    rounds = {"progress": (10, 5), "slow": (10, 6), "idle": (0, 0)}
    for names in product(rounds, repeat=2 * ROUNDS_UNTIL_SLOWER):
        progress, counter, total = TransferProgress(), 100, 10_000
        progress.record_round(counter, total)
        for name in names:
            transferred, written = rounds[name]
            counter, total = counter + transferred, total + written
            progress.record_round(counter, total)

        stalls = "".join(" " if name == "progress" else "x" for name in names)
        assert progress.throttle_level == stalls.count("x" * ROUNDS_UNTIL_SLOWER), names


def test_one_row_per_round_is_progress_if_nothing_is_written():
    progress = TransferProgress()

    for counter in range(STALLED_ROUNDS_MAX + 1):
        progress.record_round(counter, 10_000)

    assert (progress.throttle_level, progress.has_failed) == (0, False)


@pytest.mark.parametrize(("backlog", "rounds_left"), [(500, STALLED_ROUNDS_MAX), (501, 1)])
def test_halving_the_backlog_resets_the_count_of_stalled_rounds(backlog, rounds_left):
    progress = TransferProgress()
    for _ in range(STALLED_ROUNDS_MAX):
        progress.record_round(200, 1200)
    progress.record_round(1200 - backlog, 1200)

    for _ in range(rounds_left):
        assert not progress.has_failed
        progress.record_round(1200 - backlog, 1200)

    assert progress.has_failed


@pytest.mark.parametrize(("burst", "fails"), [(319, False), (320, True)])
def test_bursts_of_writes_do_not_freeze_a_large_backlog_that_shrinks(burst, fails):
    """With 64 large values in a chunk, halving the backlog takes hundreds of rounds."""
    progress, counter, total = TransferProgress(), 0, 25_000

    for rounds in range(1_000):
        counter, total = counter + 64, total + (burst if rounds % 5 == 1 else 0)
        progress.record_round(counter, total)
        if progress.has_failed:
            break

    assert progress.has_failed == fails


@pytest.mark.parametrize(("missing", "fails"), [(0, False), (1, True)])
def test_as_many_rounds_with_progress_make_up_for_the_stalled_ones(missing, fails):
    progress, last = TransferProgress(), STALLED_ROUNDS_MAX - missing

    for counter in [*[0] * STALLED_ROUNDS_MAX, *range(1, last + 1), last]:
        progress.record_round(counter, 10_000)

    assert progress.has_failed == fails
