"""Tests for the adjustable move budget, and for the remaining time that `status` shows."""

import asyncio
from collections.abc import Sequence
from datetime import UTC, datetime
from random import Random
from typing import Any

import pytest

from labrpc.errors import Refused
from labrpc.sim.disk import SimDisk
from labrpc.transport import Address
from shardctrler.types import ShardId
from shardkv.cli.status import StatusView
from shardkv.common.limits import MOVE_BUDGET_PERCENT
from shardkv.diagnosis.ask_nodes import call_node
from shardkv.diagnosis.health_checks import observe
from shardkv.diagnosis.survey import survey
from shardkv.group.migration.progress import RATE_SECONDS, STALL_SECONDS
from shardkv.protocol.monitoring import SET_MOVE_BUDGET, NodeReport, SetMoveBudget
from tests.support.paced_moves import (
    NEW,
    OLD,
    ONE,
    THREE,
    TWO,
    World,
    pretend_busy,
    run_scenario,
    set_low_space,
)

BUSY_BYTES_PER_SECOND = 200_000
VALUE = bytes(20_000)


@pytest.fixture(autouse=True)
def expensive_bytes(monkeypatch: pytest.MonkeyPatch) -> None:
    byte_seconds = MOVE_BUDGET_PERCENT / 100 / BUSY_BYTES_PER_SECOND
    monkeypatch.setattr("shardkv.group.server.move_budget.BYTE_SECONDS", byte_seconds)


class Operator:
    """An operator of a busy cluster, in which group 1 starts with all shards."""

    def __init__(self, world: World, monkeypatch: pytest.MonkeyPatch) -> None:
        self.world, self._monkeypatch = world, monkeypatch
        self.now = asyncio.get_running_loop().time

    async def start(self, groups: Sequence[list[str]], megabytes: Sequence[float]) -> None:
        """Start the groups, and fill each shard to its size. A join moves the first shards."""
        world = self.world
        await world.start(groups, nshards=len(megabytes), keys=0)
        for shard, size in enumerate(megabytes):
            keys = [world.key(shard, at) for at in range(int(size * 1e6) // len(VALUE))]
            await asyncio.gather(*[world.clerk.put(key, VALUE) for key in keys])
        for node in world.cluster.nodes.values():
            node.serve_admin(node.host.boot, Random(1))
        pretend_busy(self._monkeypatch, [world.service(node) for node in world.cluster.nodes])
        self._transport = world.cluster.network.transport(Address("operator"))
        await asyncio.sleep(1.0)  # The nodes notice the load.

    async def set_budget(self, percent: int) -> None:
        for node in self.world.cluster.nodes.values():
            request = SetMoveBudget(percent)
            await call_node(
                self._transport, node.address, SET_MOVE_BUDGET, NodeReport, request, seconds=1
            )

    async def migration(self) -> Any:
        """Return the `migration` of `status --json`."""
        found = await survey(self._transport, self.world.cluster.controllers)
        observed = await observe(self._transport, found)
        return StatusView(observed, at=datetime(2026, 1, 1, tzinfo=UTC)).as_json()["migration"]

    async def follow(self) -> list[tuple[int | None, float]]:
        """Return each second's estimate with the real remaining time, until the migration ends."""
        estimates = []
        async with asyncio.timeout(120):
            while (migration := await self.migration()) is not None:
                estimates.append((migration["seconds_left"], self.now()))
                await asyncio.sleep(1.0)
        return [(estimate, self.now() - at) for estimate, at in estimates]


def check_estimates(estimates: Sequence[tuple[int | None, float]]) -> None:
    """Check that most polls have a figure, and that each is within 30% or 2 s of the truth."""
    given = [(estimate, real) for estimate, real in estimates if estimate is not None]
    assert len(given) > 0.7 * len(estimates) > 5, estimates
    assert all(one == pytest.approx(real, rel=0.3, abs=2) for one, real in given), estimates


@pytest.mark.long
@pytest.mark.parametrize(
    ("groups", "megabytes"),
    [
        pytest.param([OLD, OLD], [4, 0], id="one shard"),
        pytest.param([OLD, NEW], [0.5] * 8 + [0] * 8, id="even shards"),
        pytest.param([OLD, NEW], [0.6, 0, 0.2, 4] + [0] * 4, id="a large shard waits"),
        pytest.param([OLD, NEW, NEW], [1, 1, 1, 1, 0, 0], id="two destinations"),
    ],
)
def test_the_estimate_is_close_to_the_real_remaining_time(
    monkeypatch: pytest.MonkeyPatch, groups: list[list[str]], megabytes: list[float]
) -> None:
    async def scenario(world: World) -> None:
        operator = Operator(world, monkeypatch)
        await operator.start(groups, megabytes)
        await world.join(*(TWO, THREE)[: len(groups) - 1])
        await asyncio.sleep(0.5)
        estimates = await operator.follow()
        assert estimates[0][0] is None, "the first chunks are no evidence of a rate"
        check_estimates(estimates)

    run_scenario(scenario)


def compress(monkeypatch: pytest.MonkeyPatch, ratio: int) -> None:
    """Make rows take less space on disk than in a transfer."""
    size = SimDisk.size
    monkeypatch.setattr(SimDisk, "size", lambda disk, lo, hi: size(disk, lo, hi) // ratio)


@pytest.mark.long
def test_the_shards_that_have_arrived_correct_the_estimate_for_compression(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    compress(monkeypatch, 2)

    async def scenario(world: World) -> None:
        operator = Operator(world, monkeypatch)
        await operator.start([OLD, OLD], [1] * 6 + [0] * 6)
        await world.join(TWO)
        await asyncio.sleep(12.0)
        check_estimates(await operator.follow())

    run_scenario(scenario)


@pytest.mark.long
def test_a_shard_that_exceeds_its_estimated_size_has_no_estimate(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    compress(monkeypatch, 10)

    async def scenario(world: World) -> None:
        operator = Operator(world, monkeypatch)
        await operator.start([OLD, OLD], [2, 0])
        await world.join(TWO)
        await asyncio.sleep(0.5)
        assert {estimate for estimate, _ in await operator.follow()} == {None}

    run_scenario(scenario)


@pytest.mark.long
def test_a_stalled_move_has_no_estimate_and_a_resumed_one_ignores_the_stall(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    async def scenario(world: World) -> None:
        operator = Operator(world, monkeypatch)
        await operator.start([OLD, NEW], [5, 0])
        await world.join(TWO)
        await asyncio.sleep(5.0)
        assert (await operator.migration())["seconds_left"] is not None

        set_low_space(world, NEW, True)
        await asyncio.sleep(STALL_SECONDS + 2)
        assert (await operator.migration())["seconds_left"] is None

        set_low_space(world, NEW, False)
        check_estimates(await operator.follow())

    run_scenario(scenario)


@pytest.mark.long
def test_a_source_without_a_quorum_has_no_estimate_although_rows_still_arrive(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """One replica can send rows, but it cannot freeze the shard."""

    async def scenario(world: World) -> None:
        operator = Operator(world, monkeypatch)
        await operator.start([OLD, NEW], [5, 0])
        await world.join(TWO)
        await asyncio.sleep(1.0)
        survivor = world.cluster.leader(ONE).name
        for node in OLD:
            if node != survivor:
                world.cluster.nodes[node].kill()
        await asyncio.sleep(6.0)
        sent = world.service(survivor).sent_shard_bytes
        assert (await operator.migration())["seconds_left"] is None
        await asyncio.sleep(1.0)
        assert world.service(survivor).sent_shard_bytes > sent
        for node in OLD:
            if node != survivor:
                await world.cluster.nodes[node].start()
        await world.settled()

    run_scenario(scenario)


@pytest.mark.long
def test_a_new_budget_changes_the_pace_and_the_estimate_of_a_running_move(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    async def scenario(world: World) -> None:
        operator = Operator(world, monkeypatch)
        await operator.start([OLD, NEW], [8, 0])

        async def bytes_per_second(seconds: float) -> float:
            before = sum(world.service(node).sent_shard_bytes for node in OLD)
            await asyncio.sleep(seconds)
            return (sum(world.service(node).sent_shard_bytes for node in OLD) - before) / seconds

        await operator.set_budget(5)
        await world.join(TWO)
        assert await bytes_per_second(6) == pytest.approx(BUSY_BYTES_PER_SECOND / 3, rel=0.2)
        await operator.set_budget(30)
        faster = await bytes_per_second(RATE_SECONDS)
        assert faster == pytest.approx(2 * BUSY_BYTES_PER_SECOND, rel=0.2)
        check_estimates(await operator.follow())

    run_scenario(scenario)


@pytest.mark.long
def test_an_earlier_configuration_that_is_still_migrating_prevents_an_estimate(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    async def scenario(world: World) -> None:
        operator = Operator(world, monkeypatch)
        await operator.start([OLD, OLD], [2, 1])
        await world.join(TWO)
        await world.admin.move(ShardId(1), TWO)
        await asyncio.sleep(4.0)
        assert (await operator.migration())["seconds_left"] is None
        await world.settled()

    run_scenario(scenario)


@pytest.mark.parametrize("percent", [0, 101])
def test_a_node_rejects_a_budget_out_of_range(
    monkeypatch: pytest.MonkeyPatch, percent: int
) -> None:
    async def scenario(world: World) -> None:
        operator = Operator(world, monkeypatch)
        await operator.start([OLD], [0])
        with pytest.raises(Refused, match="from 1 to 100"):
            await operator.set_budget(percent)
        assert world.throttle("n1").budget.percent == MOVE_BUDGET_PERCENT

    run_scenario(scenario)
