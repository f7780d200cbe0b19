"""Tests for the source of a shard transfer: freezing, write throttling and termination."""

import asyncio
from collections.abc import Awaitable, Callable
from typing import Any

import pytest

from labrpc.sim.loop import run
from raft.disk.overlay import Overlay
from raft.errors import NotLeader, OutcomeUnknown
from raft.types import GroupId, Index, Member, NodeId, ReplicaId
from shardctrler.types import ConfigNumber
from shardkv.common.limits import (
    HOLD_SECONDS,
    ROUNDS_UNTIL_SLOWER,
    SLOWED_BYTES_PER_SECOND,
    STALLED_ROUNDS_MAX,
    WRITE_OVERHEAD_BYTES,
)
from shardkv.common.types import NO_TRANSFER, TransferId
from shardkv.group.migration.progress import Progress, ProgressMeter
from shardkv.group.server import transfer_source
from shardkv.group.server.incoming_shards import IncomingShardWaiters
from shardkv.group.server.transfer_source import TransferProgress, TransferSource
from shardkv.group.statemachine.phases import Phase
from shardkv.protocol.command_codec import decode
from shardkv.protocol.commands import ROWS_DONE, Command, OpenSession, changes_cursor
from shardkv.protocol.migration import PullReply, PullRequest
from tests.support.stores import S0, S1, A, B, Group, configures, put


async def no_ttls(shard: int) -> None:
    """Stand in for recording a shard's time. These shards have no keys with a TTL."""


class Source:
    """Group A, which transfers shard 0 to B, with the parts of a replica that a source needs."""

    def __init__(self) -> None:
        self.group = Group(A)
        first, second = configures([A, A, A, A], [B, A, A, A])
        self.group.apply(first)
        self.group.apply(OpenSession(S0))
        self.group.apply(put(1, 1, b"k", b"v"))
        self.group.apply(second)
        self.is_leader = True
        self.fails = False
        self.stops = False
        self.stop_reason: str | None = None
        self.proposed: list[Command] = []
        self.store = self
        self.looked = 0
        self.giver = TransferSource(self, self, self.group.machine, self, self._due, no_ttls)

    @property
    def reader(self) -> Any:
        return self.group.rows

    async def submit(self, command: bytes) -> object:
        self.proposed.append(decode(command))
        await asyncio.sleep(0)
        if self.fails:
            raise NotLeader(None)
        if self.stops:
            self.group.machine.apply(Index(99), command, Overlay(self.group.rows))  # never stored
            self.stop_reason = "the entry's next command has a damaged row"
            raise OutcomeUnknown("the replica stopped while the command was on its way")
        return self.group.apply(command)

    @property
    def leader(self) -> Member:
        return Member(ReplicaId(1), NodeId("a"), "")

    def address(self, gid: GroupId, node: NodeId) -> str:
        return f"{node}:1"

    def _due(self) -> None:
        self.looked += 1

    @property
    def phase(self) -> Phase:
        return self.group.machine.record(S0).phase

    def write(self, seqs: range, value: bytes = b"v") -> None:
        for seq in seqs:
            self.group.apply(put(1, seq, b"k%d" % seq, value, floor=seq))

    async def pull(
        self, cursor: bytes, *, freeze: bool = True, number: int = 2, older: bool = False
    ) -> PullReply:
        transfer_id = TransferId(self.group.machine.record(S0).transfer_id - older)
        request = PullRequest(A, S0, ConfigNumber(number), transfer_id, cursor, 10_000, freeze)
        return await self.giver.pull(request)


def run_scenario[T](scenario: Callable[[Source], Awaitable[T]]) -> T:
    async def main() -> T:
        return await scenario(Source())

    return run(main())


def test_source_freezes_when_little_is_left_and_sends_the_rest() -> None:
    async def scenario(source: Source) -> None:
        source.write(range(2, 5))

        reply = await source.pull(ROWS_DONE)

        assert source.phase is Phase.LEAVING
        assert reply.chunk is not None
        assert (reply.end, changes_cursor(9)) == (9, reply.chunk.next_cursor)
        assert (reply.changes_left, reply.leader, source.looked) == (0, "a:1", 1)

    run_scenario(scenario)


@pytest.mark.parametrize(
    "why", ["among the rows", "not asked", "follower", "old number", "old copy"]
)
def test_source_does_not_freeze_unless_all_conditions_hold(why: str) -> None:
    async def scenario(source: Source) -> None:
        source.is_leader = why != "follower"
        cursor = b"" if why == "among the rows" else ROWS_DONE

        await source.pull(
            cursor,
            freeze=why != "not asked",
            number=1 if why == "old number" else 2,
            older=why == "old copy",
        )

        assert source.phase is Phase.MOVING and source.proposed == []

    run_scenario(scenario)


def test_source_sends_a_chunk_without_freezing_when_much_is_left() -> None:
    async def scenario(source: Source) -> None:
        source.write(range(2, 80), b"v" * 1000)

        reply = await source.pull(ROWS_DONE)

        assert source.phase is Phase.MOVING
        assert reply.chunk is not None and reply.end is None and reply.changes_left > 100

    run_scenario(scenario)


def test_source_that_stops_during_freeze_reports_no_end() -> None:
    """Its in-memory state says that the shard is frozen and where the transfer ends. Its rows do
    not."""

    async def scenario(source: Source) -> None:
        source.stops = True

        reply = await source.pull(ROWS_DONE)

        assert source.phase is Phase.LEAVING
        assert (reply.chunk, reply.end) == (None, None)

    run_scenario(scenario)


def test_failed_freeze_is_retried() -> None:
    async def scenario(source: Source) -> None:
        source.fails = True
        assert (await source.pull(ROWS_DONE)).end is None
        source.fails = False

        assert (await source.pull(ROWS_DONE)).end == 0

    run_scenario(scenario)


async def rounds_until_frozen(source: Source) -> int:
    """Count the rounds until the freeze, while writes arrive as fast as they are transferred."""
    rounds = 0
    while source.phase is Phase.MOVING:
        source.write(range(2 + 10 * rounds, 12 + 10 * rounds))
        await source.pull(ROWS_DONE)
        rounds += 1
    return rounds


def test_stalled_transfer_is_eventually_frozen(monkeypatch: pytest.MonkeyPatch) -> None:
    """L4: this holds for any number of remaining change records."""
    monkeypatch.setattr(transfer_source, "FREEZE_BYTES", 1)
    monkeypatch.setattr(transfer_source, "CHUNK_BYTES_MAX", 1)

    assert run_scenario(rounds_until_frozen) == 1 + STALLED_ROUNDS_MAX


def test_stalled_backlog_that_fits_one_chunk_is_frozen(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(transfer_source, "FREEZE_BYTES", 1)

    assert run_scenario(rounds_until_frozen) == 1 + ROUNDS_UNTIL_SLOWER


def test_too_many_change_records_wake_the_driver_at_once(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(transfer_source, "CHANGE_ROWS_MAX", 8)

    async def scenario(source: Source) -> None:
        source.write(range(2, 4))
        await source.pull(b"", freeze=False)
        assert source.looked == 0
        source.write(range(4, 6))
        await source.pull(b"", freeze=False)
        assert source.looked == 1

    run_scenario(scenario)


# Throttling writers


def test_writers_are_throttled_more_as_rounds_stall() -> None:
    pace, at = TransferProgress(), (0, 1000)
    gets_on, in_vain = (100, 50), (100, 51)
    for copied, written in [(0, 0), gets_on, *[in_vain] * ROUNDS_UNTIL_SLOWER]:
        assert pace.charge(10**6, 0, now=0.0) == 0.0
        at = (at[0] + copied, at[1] + written)
        pace.record_round(*at)
    assert pace.throttle_level == 1
    for _ in range(ROUNDS_UNTIL_SLOWER):
        pace.record_round(*at)  # same position, so nothing was transferred
    assert pace.throttle_level == 2
    pace.record_round(at[0] + 100, at[1])

    assert pace.throttle_level == 2
    assert not pace.has_failed


def test_large_transfer_that_progresses_is_never_forced_to_freeze() -> None:
    """The transfer needs a hundred chunks of change records, and the backlog shrinks with each.
    Such rounds must not count as stalled, or the shard would be frozen with most of the backlog
    left."""
    pace, left, counter = TransferProgress(), 400_000, 0
    total = left
    while counter < total:
        pace.record_round(counter, total)
        counter, total = counter + 4000, total + 500

    assert (pace.throttle_level, pace.has_failed) == (0, False)


def test_large_transfer_tolerates_occasional_slow_rounds() -> None:
    """About one round in ten is slow on any disk, which does not mean that the transfer cannot
    finish."""
    pace, counter, total, rounds = TransferProgress(), 0, 1_200_000, 0
    while counter < total:
        pace.record_round(counter, total)
        assert not pace.has_failed
        rounds += 1
        counter, total = counter + 4000, total + (500 if rounds % 10 else 2500)


def test_nonconsecutive_stalled_rounds_still_fail_a_transfer() -> None:
    """L4."""
    pace, counter, total, rounds = TransferProgress(), 0, 10_000, 0
    while not pace.has_failed:
        pace.record_round(counter, total)
        rounds += 1
        counter, total = counter + 100, total + (100 if rounds % 3 else 0)

    assert rounds < 3 * STALLED_ROUNDS_MAX


def test_writer_delay_is_proportional_to_bytes_and_capped() -> None:
    pace = TransferProgress()
    pace.throttle_level = 2
    cost = int(0.05 * SLOWED_BYTES_PER_SECOND / 2)

    waits = [pace.charge(cost, 0, now=0.0) for _ in range(5)]

    assert waits[:3] == pytest.approx([0.05, 0.1, 0.15], abs=1e-3)
    assert waits[4] == HOLD_SECONDS
    assert pace.charge(cost, 0, now=9.0) == pytest.approx(0.05, abs=1e-3)
    assert TransferProgress().charge(cost, 1, now=0.0) == pytest.approx(0.025, abs=1e-3), (
        "a restart must count toward the delay"
    )


def test_only_writers_of_the_migrating_shard_are_delayed() -> None:
    async def scenario(source: Source) -> None:
        transfer_id = source.group.machine.record(S0).transfer_id
        source.giver._progress_of(S0, transfer_id).throttle_level = 3

        assert source.giver.delay([(S1, 10**6)]) == 0.0
        assert source.giver.delay([(S1, 10**6), (S0, 10**6)]) == HOLD_SECONDS
        assert WRITE_OVERHEAD_BYTES > 0

    run_scenario(scenario)


# Requests that wait for an incoming shard


def test_requests_wait_until_the_shard_is_installed() -> None:
    async def scenario(source: Source) -> float:
        holds, loop = IncomingShardWaiters(), asyncio.get_running_loop()
        assert not holds
        holds.hold(S0)
        loop.call_later(0.02, holds.release, S0)

        await holds.wait([S1])
        assert loop.time() == 0.0 and holds.requests == 0
        await holds.wait([S1, S0, S0])
        assert not holds and holds.requests == 1
        return loop.time()

    assert run_scenario(scenario) == pytest.approx(0.02)


def test_waiting_for_an_incoming_shard_times_out() -> None:
    async def scenario(source: Source) -> float:
        holds = IncomingShardWaiters()
        holds.hold(S0)

        await holds.wait([S0])

        return asyncio.get_running_loop().time()

    assert run_scenario(scenario) == pytest.approx(HOLD_SECONDS)


def test_end_all_releases_all_waiting_requests() -> None:
    async def scenario(source: Source) -> float:
        holds = IncomingShardWaiters()
        for shard in (S0, S1):
            holds.hold(shard)
        asyncio.get_running_loop().call_later(0.01, holds.release_all)

        await holds.wait([S0, S1])

        return asyncio.get_running_loop().time()

    assert run_scenario(scenario) == pytest.approx(0.01)


# Progress reporting


def test_progress_meter_reports_transfer_phase_and_rate() -> None:
    async def scenario(source: Source) -> None:
        source.write(range(2, 6))
        transfer_id = source.group.machine.record(S0).transfer_id
        meter = ProgressMeter(transfer_id, now=10.0)
        assert ProgressMeter(NO_TRANSFER, 0.0).progress(b"", 1.0) == Progress("waiting")

        rows = await source.pull(b"", freeze=False)
        assert rows.chunk is not None
        meter.record_chunk(1000, rows._replace(shard_bytes=5000))
        assert meter.progress(b"dk", 12.0) == Progress("rows", 4000 + 12 * 256, 500)

        changes = await source.pull(ROWS_DONE, freeze=False)
        meter.record_chunk(800, changes._replace(changes_left=3))
        assert meter.progress(ROWS_DONE, 12.0) == Progress("changes", 200, 900)
        assert meter.progress(ROWS_DONE, 100.0).bytes_per_second == 20, "the transfer has stalled"

    run_scenario(scenario)
