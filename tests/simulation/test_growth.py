"""Tests for automatic scale-out under write load and node failures."""

import asyncio
from collections import Counter
from random import Random

import pytest

from labrpc.sim.chance import Chance
from labrpc.sim.loop import run
from raft.types import GroupId
from shardctrler.types import CONTROLLER
from shardkv.client.clerk import Clerk
from shardkv.datadir.disk_space import DiskUsage
from shardkv.errors import ShardKVError
from shardkv.healing.planner import HealPolicy
from simulator.cluster import SimCluster
from tests.support.healing_cluster import all_known, controller, given, lasting, until, voters
from tests.support.seeds import some

pytestmark = pytest.mark.slow

OLD, NEW = ("n1", "n2", "n3"), ("n4", "n5", "n6")
FIRST, SECOND = GroupId(1), GroupId(2)
POLICY = HealPolicy(
    grace_seconds=60.0, dead_seconds=3.0, uneven_seconds=3.0, transfer_pause_seconds=1.0,
    led_seconds=1.0, new_seconds=3.0, close_seconds=3.0, crowded_seconds=5.0,
)  # fmt: skip


def shares(cluster: SimCluster) -> dict[int, int]:
    """How many shards each group owns, by the controller's last word; {} while nobody leads it."""
    node = cluster.leader(CONTROLLER)
    view = node.assembly.feed.view if node is not None and node.assembly is not None else None
    if view is None:
        return {}
    return {int(gid): len(view.config.shards_of(gid)) for gid in view.config.groups}


class Writer:
    """Counts up in some keys, and remembers what was acknowledged."""

    def __init__(self, clerk: Clerk) -> None:
        self._clerk = clerk
        self.acked: dict[str, int] = {}
        self._task = asyncio.ensure_future(self._write())

    async def _write(self) -> None:
        number = 0
        while True:
            number += 1
            await asyncio.sleep(0.02)
            key = f"k{number % 40}"
            try:
                await self._clerk.put(key, str(number).encode())
            except ShardKVError:
                continue  # it may have been done: a later one tells
            self.acked[key] = number

    async def judge(self) -> None:
        self._task.cancel()
        await asyncio.gather(self._task, return_exceptions=True)
        for key, number in self.acked.items():
            found = await self._clerk.get(key)
            assert found is not None and int(found) >= number, f"{key} has lost {number}"


async def begun(
    seed: object, nodes: int = 6, groups: int = 2, shards: int = 12
) -> tuple[SimCluster, Clerk, Writer]:
    """Three nodes with one group, the others with nothing, and a client that writes."""
    placement = {CONTROLLER: list(OLD), FIRST: list(OLD)}
    cluster = SimCluster(
        Chance(f"growth/{seed}"),
        nodes=nodes,
        groups=groups,
        nshards=shards,
        placement=placement,
        heal=POLICY,
    )
    cluster.controllers = [node.address for node in cluster.nodes.values()]
    await cluster.start()
    clerk, admin = cluster.client()
    await admin.join([cluster.joining(FIRST)])
    await until(lambda: all_known(cluster), 10, "every node has registered")
    await admin.let_grow(True)
    await admin.close()
    return cluster, clerk, Writer(clerk)


@pytest.mark.parametrize("seed", some(range(12)))
def test_new_nodes_serve_their_share_whoever_dies_meanwhile(seed: int) -> None:
    async def main() -> None:
        cluster, clerk, writer = await begun(seed)
        rng = Random(seed)
        await asyncio.sleep(POLICY.new_seconds)
        for _ in range(4):  # while the group is born, grows, joins, or takes its shards
            await asyncio.sleep(rng.choice([0.01, 0.1, 0.3, 1.0]) * rng.random())
            node = rng.choice([controller(cluster), *cluster.nodes.values()])
            if rng.random() < 0.5:
                node.kill()
                await asyncio.sleep(rng.random())
                await node.start()
            else:
                others = [one.address for one in cluster.nodes.values() if one is not node]
                cluster.network.isolate(node.address, others)
                await asyncio.sleep(2 * rng.random())
                cluster.network.heal()
            await until(lambda: cluster.leader(CONTROLLER), 10, "the controller is led")

        await until(lambda: shares(cluster) == {1: 6, 2: 6}, 60, "each group has half")
        cluster.placement[SECOND] = list(NEW)
        await until(lambda: cluster.quiet(2), 30, "and serves it")
        await lasting(10.0, lambda: shares(cluster) == {1: 6, 2: 6}, "that was all")

        leader = cluster.leader(SECOND)
        assert leader is not None and leader.host is not None
        voters = leader.host.replicas[SECOND].core.membership.voters
        assert sorted(str(member.node) for member in voters) == list(NEW)
        await writer.judge()
        cluster.observer.finish()
        await clerk.close()

    run(main(), seed=f"growth/{seed}")


@pytest.mark.parametrize("seed", some(range(6), quick=0))
def test_a_spare_relieves_full_nodes_whoever_dies_meanwhile(seed: int) -> None:
    """The disks of the others are at 70 %. There are twenty shards, and four groups have them."""

    async def main() -> None:
        cluster, clerk, writer = await begun(f"spare/{seed}", nodes=4, groups=4, shards=20)
        rng = Random(seed)
        await lasting(10.0, lambda: len(shares(cluster)) <= 1, "it is a spare")
        for name in OLD:
            cluster.nodes[name].space = DiskUsage(30, 100)
        await asyncio.sleep(POLICY.crowded_seconds)
        for _ in range(3):  # while the groups are born, grow, join, or take their shards
            await asyncio.sleep(rng.random())
            node = rng.choice([controller(cluster), *cluster.nodes.values()])
            node.kill()
            await asyncio.sleep(rng.random())
            await node.start()
            await until(lambda: cluster.leader(CONTROLLER), 10, "the controller is led")

        await until(lambda: sorted(shares(cluster).values()) == [5] * 4, 90, "four groups")
        for gid in map(GroupId, shares(cluster)):
            cluster.placement[gid] = voters(cluster, gid)
        await until(lambda: cluster.quiet(2), 60, "and each serves its shards")
        await lasting(20.0, lambda: len(shares(cluster)) == 4, "that was all")
        held = Counter(name for gid in shares(cluster) for name in voters(cluster, GroupId(gid)))
        assert held == dict.fromkeys((*OLD, "n4"), 3)
        await writer.judge()
        cluster.observer.finish()
        await clerk.close()

    run(main(), seed=f"growth/spare/{seed}")


@pytest.mark.parametrize("seed", some(range(6)))
def test_copies_move_to_other_zones_whoever_dies_meanwhile(seed: int) -> None:
    """Both groups are born in one zone, of two nodes, and half of another."""

    async def main() -> None:
        placement = {gid: list(OLD) for gid in (CONTROLLER, FIRST)}
        cluster = SimCluster(
            Chance(f"places/{seed}"), nodes=6, groups=1, placement=placement, heal=POLICY
        )
        for name, zone in zip((*OLD, *NEW), "aabbcc", strict=True):
            cluster.nodes[name].location = f"eu/{zone}"
        cluster.controllers = [node.address for node in cluster.nodes.values()]
        await cluster.start()
        clerk, admin = cluster.client()
        await admin.join([cluster.joining(FIRST)])
        await until(lambda: all_known(cluster), 10, "every node has registered")
        await admin.let_grow(True)
        writer, rng = Writer(clerk), Random(seed)

        for _ in range(3):
            await asyncio.sleep(POLICY.close_seconds * rng.random())
            node = rng.choice(list(cluster.nodes.values()))
            node.kill()
            await asyncio.sleep(2 * rng.random())
            await node.start()

        def zones(gid: GroupId) -> list[str]:
            return sorted(cluster.nodes[name].location for name in voters(cluster, gid))

        await until(
            lambda: all(zones(gid) == ["eu/a", "eu/b", "eu/c"] for gid in placement), 90, "apart"
        )
        ids = given(cluster)
        await lasting(30.0, lambda: given(cluster) == ids, "and nothing moves any more")
        await writer.judge()
        cluster.observer.finish()
        await clerk.close()
        await admin.close()

    run(main(), seed=f"places/{seed}")
