"""Tests for the evidence that `ctl wait` and `status` gather, in virtual time."""

import asyncio
from collections.abc import Awaitable, Callable
from functools import partial

import pytest

from labrpc.sim.chance import RngStreams
from labrpc.sim.loop import run
from labrpc.sim.network import Faults
from labrpc.transport import Address
from shardctrler.setting_types import ReplicationFactors
from shardkv.cluster.healing.cluster_view import HealPolicy
from shardkv.diagnosis.health import Kind, diagnose
from shardkv.diagnosis.health_checks import observe, wait_until_healthy
from shardkv.diagnosis.survey import survey
from shardkv.errors import Unfinished
from simulator.cluster import SimCluster

DETECTION_SECONDS = 15.0
"""With the default Raft timing, a fault that has lasted this long is reported."""
RECOVERY_SECONDS = 5.0
"""A finding disappears within this time after the replicas have reconnected and caught up."""


class World:
    """A cluster with one data group, and an operator who knows one address."""

    async def start(self, replicas: int) -> None:
        self.cluster = cluster = SimCluster(
            RngStreams("health"),
            nodes=replicas,
            groups=1,
            replicas=replicas,
            heal=HealPolicy(heal=False),
        )
        self.clerk, self.controller = await cluster.bootstrap()
        self.transport = cluster.network.transport(Address("operator"))
        self.survey = partial(survey, self.transport, cluster.controllers[:1])
        await self.wait(10)
        self.leader = cluster.leader(1)
        self.followers = [node for node in cluster.nodes.values() if node is not self.leader]

    async def wait(self, seconds: float) -> tuple[int, ...]:
        deadline = asyncio.get_running_loop().time() + seconds
        return await wait_until_healthy(
            self.transport, self.survey, deadline=deadline, progress=print
        )

    async def kinds(self) -> set[Kind]:
        return {one.kind for one in diagnose(await observe(self.transport, await self.survey()))}


def run_scenario(scenario: Callable[[World], Awaitable[None]], replicas: int = 3) -> None:
    async def main() -> None:
        world = World()
        await world.start(replicas)
        await scenario(world)
        await world.clerk.close()
        await world.controller.close()

    run(main(), seed="health")


@pytest.mark.long
@pytest.mark.parametrize(("source", "target"), [(0, 1), (1, 0), (1, 2)])
def test_wait_notices_a_one_way_cut_at_once(source: int, target: int) -> None:
    async def scenario(world: World) -> None:
        nodes = [world.leader, *world.followers]
        world.cluster.network.cut(nodes[source].address, nodes[target].address)
        with pytest.raises(Unfinished, match=nodes[1].name):
            await world.wait(4)
        world.cluster.network.heal()
        assert await world.wait(RECOVERY_SECONDS) == ()

    run_scenario(scenario)


@pytest.mark.long
def test_wait_notices_a_hung_disk_in_an_idle_cluster() -> None:
    async def scenario(world: World) -> None:
        await asyncio.sleep(5)
        world.followers[0].drive.stall()
        with pytest.raises(Unfinished, match=world.followers[0].name):
            await world.wait(2)
        world.followers[0].drive.heal()
        assert await world.wait(RECOVERY_SECONDS) == ()

    run_scenario(scenario)


def test_a_log_that_does_not_commit_is_reported_until_it_does() -> None:
    async def scenario(world: World) -> None:
        await world.clerk.put(b"k", b"before")
        for node in world.followers:
            node.drive.stall()
        write = asyncio.ensure_future(world.clerk.put(b"k", b"v", timeout=60))
        await asyncio.sleep(DETECTION_SECONDS)
        assert Kind.LOG_STALLED in await world.kinds()
        for node in world.followers:
            node.drive.heal()
        await write
        assert await world.kinds() == {Kind.DISK_SLOW}, "only the recent stall is still reported"

    run_scenario(scenario)


@pytest.mark.long
def test_wait_succeeds_promptly_under_constant_writes_on_slow_links() -> None:
    async def scenario(world: World) -> None:
        world.cluster.network.set_faults(
            Faults(delay_seconds_min=0.08, delay_seconds_max=0.12, bytes_per_second=64 * 1024)
        )

        async def write(key: bytes) -> None:
            for _ in range(40):
                await world.clerk.put(key, bytes(2000))

        writers = asyncio.gather(*(write(b"%d" % n) for n in range(6)))
        await asyncio.sleep(12)
        assert await world.wait(3) == ()
        assert not writers.done()
        await writers

    run_scenario(scenario)


def test_wait_lists_the_groups_that_cannot_lose_a_node() -> None:
    async def scenario(world: World) -> None:
        assert await world.wait(0) == (0, 1)

    run_scenario(scenario, replicas=2)


@pytest.mark.long
@pytest.mark.parametrize("voters", [2, 3])
def test_wait_needs_the_full_replication_factor_only_below_three_voters(voters: int) -> None:
    async def scenario(world: World) -> None:
        await world.cluster.add_node()
        await world.controller.set_replication_factor(lambda _: ReplicationFactors(voters + 1))
        await asyncio.sleep(3)
        assert Kind.REPAIR_BLOCKED in await world.kinds()
        if voters == 3:
            assert await world.wait(1) == ()
        else:
            with pytest.raises(Unfinished, match="ctl add-replica"):
                await world.wait(1)

    run_scenario(scenario, voters)
