"""Tests for the write outage that a client sees when a node is killed, in virtual time."""

import asyncio

import pytest

from labrpc.sim.chance import RngStreams
from labrpc.sim.loop import run
from simulator.cluster import SimCluster
from simulator.scenario import ScenarioConfig, play

OUTAGE_SECONDS_MAX = 0.2


@pytest.mark.long
@pytest.mark.parametrize("victim", ["group", "controller"])
@pytest.mark.parametrize("seed", range(3))
def test_writes_resume_within_a_fifth_of_a_second(seed: int, victim: str) -> None:
    async def main() -> None:
        cluster = SimCluster(RngStreams(f"failover/{seed}"), nodes=3, groups=2)
        clerk, _ = await cluster.bootstrap()
        keys = [f"k{number}" for number in range(16)]
        writers = [(cluster.client()[0], key) for key in keys]
        await asyncio.gather(*(writer.append(key, "a") for writer, key in writers))
        await asyncio.sleep(1 + seed / 7)
        leader = cluster.leader(cluster.controller if victim == "controller" else cluster.gids[-1])
        assert leader is not None

        leader.kill()

        async with asyncio.timeout(OUTAGE_SECONDS_MAX):
            await asyncio.gather(*(writer.append(key, "b") for writer, key in writers))
        assert cluster.leader(cluster.controller) is not None
        assert [await clerk.get(key) for key in keys] == [b"ab"] * len(keys)

    run(main())


@pytest.mark.parametrize("rejects", [False, True])
def test_flapping_connections_change_no_term_in_any_group(rejects: bool) -> None:
    """Plain resets hit every link at once; resets with false reports hit one link at a time."""

    async def main() -> None:
        cluster = SimCluster(RngStreams("flapping"), nodes=3, groups=2)
        clerk, _ = await cluster.bootstrap()
        await asyncio.sleep(2)
        before = [replica.core.term for _, replica in cluster.replicas()]
        one, two, three = (node.address for node in cluster.nodes.values())

        for link in [(one, two), (one, three), (two, three)] * 5:
            cluster.network.reset(*link, rejects=rejects)
            if rejects or link == (two, three):
                await clerk.put("k", "v")
                await asyncio.sleep(0.25)

        assert [replica.core.term for _, replica in cluster.replicas()] == before

    run(main())


@pytest.mark.long
@pytest.mark.parametrize("seed", range(1, 7))
def test_every_invariant_holds_under_resets_and_kills(seed: int) -> None:
    outcome, _ = play(seed, ScenarioConfig(seconds=4.0, faults=("reset", "kill")))

    assert outcome.acknowledged > 0
