"""Tests that followers replace a leader that has lost power early, but never one that is busy."""

import asyncio
from collections.abc import Iterable
from functools import partial

import pytest

from labrpc.sim.chance import RngStreams
from labrpc.sim.loop import run
from labrpc.sim.network import HEALTHY, SimTransport
from raft.core.config import RaftConfig
from raft.types import GroupId
from simulator.cluster import SimCluster, SimNode
from simulator.read_leases import LeaseReaders, draw_lease_options
from simulator.scenario import ScenarioConfig, play

CONFIG = RaftConfig()
ELECTED_SECONDS = 0.35
"""No election timeout can fire until 0.4 s after the failure."""
STALL_SECONDS = CONFIG.election_seconds_min - CONFIG.heartbeat_seconds - 0.02


async def started(seed: int, *, leases: bool = False, **options) -> tuple[SimCluster, SimNode]:
    """Return an idle cluster with the controller and three groups, and the controller's leader."""
    chance = RngStreams(f"power loss/{seed}")
    cluster = SimCluster(chance, **{"nodes": 3, "groups": 3, **options})
    if leases:
        cluster.lease_options = partial(draw_lease_options, chance)
    await cluster.bootstrap()
    await asyncio.sleep(2 + chance.rng("phase").random())
    return cluster, cluster.leader(cluster.controller)


def terms(cluster: SimCluster) -> dict[GroupId, int]:
    found = sorted((replica.core.term, replica.gid) for _, replica in cluster.replicas())
    return {gid: term for term, gid in found}


def followers_of(cluster: SimCluster, leader: SimNode) -> list[SimNode]:
    return [node for node in cluster.nodes.values() if node is not leader]


async def stall(nodes: Iterable[SimNode]) -> None:
    """Pause the nodes repeatedly, for almost the minimum election timeout."""
    for turn in range(10):
        for node in nodes:
            node.pause()
        await asyncio.sleep(STALL_SECONDS)
        for node in nodes:
            node.resume()
        await asyncio.sleep(0.5 + turn / 100)


@pytest.mark.long_except("2-5-True")
@pytest.mark.parametrize("leases", [False, True])
@pytest.mark.parametrize("voters", [3, 5])
@pytest.mark.parametrize("seed", range(3))
def test_every_group_replaces_a_leader_that_loses_power(seed: int, voters: int, leases: bool):
    async def main() -> None:
        cluster, leader = await started(seed, nodes=voters, replicas=voters, leases=leases)
        if leases:
            await LeaseReaders(cluster, cluster.chance.rng("readers")).run(0.5)
        before = terms(cluster)
        led = [gid for gid in before if cluster.leader(gid) is leader]

        leader.crash()
        await asyncio.sleep(ELECTED_SECONDS)

        assert all(cluster.leader(gid) is not None for gid in before)
        assert terms(cluster) == {gid: term + (gid in led) for gid, term in before.items()}

    run(main())


def test_a_leader_that_loses_power_while_it_is_paused_is_replaced_early() -> None:
    async def main() -> None:
        cluster, leader = await started(1, raft=RaftConfig(election_seconds_min=0.99))
        leader.pause()
        await asyncio.sleep(0.3)

        leader.crash()
        await asyncio.sleep(0.5)

        assert cluster.leader(cluster.controller) is not None

    run(main())


@pytest.mark.parametrize("delay", [0.001, 0.1])
@pytest.mark.parametrize("stalled", ["leader", "followers"])
def test_stalls_shorter_than_the_election_timeout_change_no_term(stalled: str, delay: float):
    async def main() -> None:
        cluster, leader = await started(1)
        cluster.network.set_faults(HEALTHY.with_(delay_seconds_min=delay, delay_seconds_max=delay))
        await asyncio.sleep(1)
        before = terms(cluster)

        await stall([leader] if stalled == "leader" else followers_of(cluster, leader))

        assert terms(cluster) == before

    run(main())


def test_a_leader_that_only_one_follower_cannot_reach_keeps_its_groups() -> None:
    async def main() -> None:
        cluster, leader = await started(1, groups=1)
        before, (cut_off, _) = terms(cluster), followers_of(cluster, leader)

        cluster.network.partition([leader.address], [cut_off.address])
        await asyncio.sleep(ELECTED_SECONDS)
        assert cut_off.host.replicas[cluster.controller].leader is None, "there was no report"
        await asyncio.sleep(3)

        assert terms(cluster) == before

    run(main())


def test_a_network_outage_shorter_than_a_heartbeat_interval_changes_no_term() -> None:
    async def main() -> None:
        cluster, leader = await started(0)
        others = [node.address for node in cluster.nodes.values() if node is not leader]
        before = terms(cluster)

        for _ in range(10):
            cluster.network.isolate(leader.address, others)
            await asyncio.sleep(0.95 * CONFIG.heartbeat_seconds)
            cluster.network.heal()
            await asyncio.sleep(0.415)  # Each outage starts at another point between heartbeats.

        assert terms(cluster) == before

    run(main())


def test_a_longer_election_timeout_tolerates_a_longer_network_outage() -> None:
    async def main() -> None:
        config = RaftConfig(election_seconds_min=5, election_seconds_max=10)
        cluster, leader = await started(1, groups=1, raft=config)
        before = terms(cluster)

        cluster.network.isolate(leader.address, [node.address for node in cluster.nodes.values()])
        await asyncio.sleep(1)
        cluster.network.heal()
        await asyncio.sleep(1)

        assert terms(cluster) == before

    run(main())


def test_only_a_silent_leader_is_probed(monkeypatch: pytest.MonkeyPatch) -> None:
    probed = []
    is_unreachable = SimTransport.is_unreachable

    async def recording(transport: SimTransport, to: str, ping: bytes) -> bool:
        probed.append(to)
        return await is_unreachable(transport, to, ping)

    monkeypatch.setattr(SimTransport, "is_unreachable", recording)

    async def main() -> None:
        cluster, leader = await started(1, groups=1)
        leaders = [leader, cluster.leader(cluster.gids[-1])]
        next(node for node in cluster.nodes.values() if node not in leaders).crash()
        await asyncio.sleep(3)
        assert probed == []

        await stall([leader])

        assert set(probed) == {leader.address}
        assert not leader.host.dropped, "the leader must accept the pings"

    run(main())


@pytest.mark.long
@pytest.mark.parametrize("seed", range(1, 7))
def test_every_invariant_holds_under_true_and_false_reports(seed: int) -> None:
    faults = ("crash", "loss", "flapping", "stutter", "read-leases")

    outcome, _ = play(seed, ScenarioConfig(seconds=4.0, faults=faults))

    assert outcome.acknowledged > 0
