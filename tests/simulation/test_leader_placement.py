"""Tests that groups on the same nodes keep their leaders colocated, including after a failover."""

import asyncio
from collections import Counter
from collections.abc import Callable
from typing import Any

import pytest

from labrpc.sim.chance import RngStreams
from labrpc.sim.loop import run
from raft.types import GroupId
from shardkv.cluster.healing.cluster_view import HealPolicy
from shardkv.protocol.heartbeats import GroupUtilization, Utilization
from shardkv.store.async_store import AsyncStore
from simulator.cluster import SimCluster, SimNode
from tests.support.seeds import some

GROUPS = 12
SAME = {GroupId(gid): ["n1", "n2", "n3"] for gid in range(GROUPS + 1)}
POLICY = HealPolicy(
    uneven_seconds=3.0, transfer_pause_seconds=1.0, led_seconds=1.0, manual_transfer_seconds=12.0
)


def leader_counts(cluster: SimCluster) -> Counter[str]:
    """Return how many groups each node leads."""
    leaders = [cluster.leader(gid) for gid in cluster.placement]
    return Counter(str(node.name) for node in leaders if node is not None)


async def until(condition: Callable[[], object], seconds: float, what: str) -> float:
    loop = asyncio.get_running_loop()
    began = loop.time()
    while not condition():
        assert loop.time() - began < seconds, f"not within {seconds:g} s: {what}"
        await asyncio.sleep(0.01)
    return loop.time() - began


async def write(clerk: AsyncStore, count: int) -> None:
    await asyncio.gather(*(clerk.put(f"k{at}", b"v") for at in range(count)))


def run_scenario(seed: int, scenario: Callable[[SimCluster, AsyncStore], Any], **more: Any) -> None:
    async def main() -> None:
        cluster = SimCluster(
            RngStreams(f"homes/{seed}"), nodes=3, groups=GROUPS, placement=SAME, nshards=24, **more
        )
        clerk, admin = await cluster.bootstrap()
        await write(clerk, 50)
        await scenario(cluster, clerk)
        cluster.observer.finish()
        await clerk.close()
        await admin.close()

    run(main(), seed=f"homes/{seed}")


def is_led_elsewhere(cluster: SimCluster, home: SimNode) -> bool:
    led = leader_counts(cluster)
    return led.total() == len(cluster.placement) and str(home.name) not in led


@pytest.mark.long_except("0-pause")
@pytest.mark.parametrize("fault", [SimNode.pause, SimNode.crash])
@pytest.mark.parametrize("seed", some(range(6)))
def test_groups_fail_over_to_the_same_node(seed: int, fault: Callable[[SimNode], None]) -> None:
    """The followers detect a crash early, but wait for their election timeout after a pause."""

    async def scenario(cluster: SimCluster, clerk: AsyncStore) -> None:
        home = cluster.nodes["n1"]
        assert leader_counts(cluster) == {"n1": len(cluster.placement)}
        fault(home)

        took = await until(lambda: is_led_elsewhere(cluster, home), 3.0, "all are led again")

        assert len(leader_counts(cluster)) == 1 or took > cluster.raft.election_seconds_max, (
            "leaders may scatter only after a split vote"
        )
        await write(clerk, 50)
        home.resume()

    run_scenario(seed, scenario)


@pytest.mark.parametrize("seed", some(range(4)))
def test_stopping_node_transfers_all_groups_to_one_node(seed: int) -> None:
    """The node stops under write load, so the most up-to-date follower differs between groups."""

    async def scenario(cluster: SimCluster, clerk: AsyncStore) -> None:
        home = cluster.nodes["n1"]
        writing = asyncio.ensure_future(write(clerk, 400))
        await asyncio.sleep(0.004)
        assert home.host is not None
        home.context.run(home.host.transfer_leaderships)

        await until(lambda: is_led_elsewhere(cluster, home), 1.0, "handed over")

        assert len(leader_counts(cluster)) == 1
        await writing

    run_scenario(seed, scenario)


@pytest.mark.long
def test_leaders_colocate_when_idle_and_spread_under_load() -> None:
    async def scenario(cluster: SimCluster, clerk: AsyncStore) -> None:
        for gid in (2, 5, 7, 8):
            leader = cluster.leader(GroupId(gid))
            assert leader is not None and leader.host is not None
            replica = leader.host.replicas[GroupId(gid)]
            to = next(m.id for m in replica.core.membership.voters if m.node == f"n{2 + gid % 2}")
            leader.context.run(replica.transfer_leadership, to)
        await until(lambda: len(leader_counts(cluster)) == 3, 1.0, "led from three nodes")
        await asyncio.sleep(10.0)
        assert len(leader_counts(cluster)) == 3, "manually placed leaders must stay for a while"

        await until(lambda: len(leader_counts(cluster)) == 1, 15.0, "gathered")
        (home,) = leader_counts(cluster)
        shares = tuple(GroupUtilization(gid, 300 if gid < 4 else 5) for gid in range(1, GROUPS + 1))
        cluster.nodes[home].work = Utilization(960, 0, home, shares)
        for node in cluster.nodes.values():
            if node.name != home:
                node.work = Utilization(100, 0, str(node.name), ())
        await until(lambda: len(leader_counts(cluster)) > 1, 10.0, "one group has gone elsewhere")
        (_, most), (_, gone) = leader_counts(cluster).most_common()
        assert (most, gone) == (GROUPS, 1)
        await write(clerk, 50)

    run_scenario(0, scenario, heal=POLICY)
