"""Tests for automatic scale-out under write load and node failures."""

import asyncio
from collections import Counter
from collections.abc import Sequence
from itertools import cycle
from math import inf
from random import Random

import pytest

from labrpc.sim.chance import Chance
from labrpc.sim.loop import run
from raft.types import GroupId
from shardctrler.types import CONTROLLER
from shardkv.client.clerk import Clerk
from shardkv.errors import ShardKVError
from shardkv.healing import shard_samples
from shardkv.healing.cluster_view import HealPolicy
from simulator.cluster import SimCluster
from tests.support.healing_cluster import (
    all_known,
    assert_holds_for,
    controller,
    next_replica_ids,
    until,
    voters,
)
from tests.support.seeds import some

pytestmark = pytest.mark.slow

OLD, NEW = ("n1", "n2", "n3"), ("n4", "n5", "n6")
FIRST, SECOND = GroupId(1), GroupId(2)
POLICY = HealPolicy(
    grace_seconds=60.0, dead_seconds=3.0, uneven_seconds=3.0, transfer_pause_seconds=1.0,
    led_seconds=1.0, stable_seconds=3.0, colocated_seconds=3.0, sample_seconds=1.0,
)  # fmt: skip


def shares(cluster: SimCluster) -> dict[int, int]:
    """Return each group's shard count in the latest configuration, or {} if there is no leader."""
    node = cluster.leader(CONTROLLER)
    view = node.assembly.feed.view if node is not None and node.assembly is not None else None
    if view is None:
        return {}
    return {int(gid): len(view.config.shards_of(gid)) for gid in view.config.groups}


class Writer:
    """Increments counters, so that a lost or repeated write shows in their totals."""

    def __init__(
        self, clerk: Clerk, keys: Sequence[str] = tuple(f"k{at}" for at in range(40))
    ) -> None:
        self._clerk, self._keys = clerk, keys
        self._acknowledged, self._unknown = Counter[str](), Counter[str]()
        self._is_stopped = False
        self._task = asyncio.ensure_future(self._write())

    async def _write(self) -> None:
        for key in cycle(self._keys):
            await asyncio.sleep(0.02)
            if self._is_stopped:
                return
            try:
                await self._clerk.add(key)
                self._acknowledged[key] += 1
            except ShardKVError:
                self._unknown[key] += 1

    async def check(self) -> None:
        self._is_stopped = True
        await self._task
        assert self._acknowledged
        for key, count in self._acknowledged.items():
            assert count <= int(await self._clerk.get(key)) <= count + self._unknown[key], key


async def strike(cluster: SimCluster, rng: Random, times: int, pause: float) -> None:
    """Restart or isolate nodes, often the controller's leader, after random pauses."""
    for _ in range(times):
        await asyncio.sleep(pause * rng.random())
        await until(lambda: cluster.leader(CONTROLLER), 10, "the controller has a leader")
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


def shard_peak(cluster: SimCluster) -> float:
    """Return the healer's peak of the shards, or infinity while it has work to do."""
    node = cluster.leader(CONTROLLER)
    report = node.healer.balance_report() if node is not None and node.healer is not None else None
    return report.peaks[0].ratio / 1000 if report and report.peaks and not report.notes else inf


async def begun(
    seed: object, nodes: int = 6, groups: int = 2, shards: int = 12
) -> tuple[SimCluster, Clerk, Writer]:
    """Start one group on three nodes, leave the other nodes empty, and start a writing client."""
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
    await admin.set_auto_grow(True)
    await admin.close()
    return cluster, clerk, Writer(clerk)


@pytest.mark.parametrize("seed", some(range(12)))
def test_new_nodes_get_their_share_despite_crashes(seed: int) -> None:
    async def main() -> None:
        cluster, clerk, writer = await begun(seed)
        rng = Random(seed)
        await asyncio.sleep(POLICY.stable_seconds)
        await strike(cluster, rng, 4, rng.choice([0.05, 0.3, 1.0]))

        await until(lambda: shares(cluster) == {1: 6, 2: 6}, 60, "each group has half")
        cluster.placement[SECOND] = list(NEW)
        await until(lambda: cluster.is_stable_at(2), 30, "and serves it")
        await assert_holds_for(10.0, lambda: shares(cluster) == {1: 6, 2: 6}, "that was all")

        leader = cluster.leader(SECOND)
        assert leader is not None and leader.host is not None
        voters = leader.host.replicas[SECOND].core.membership.voters
        assert sorted(str(member.node) for member in voters) == list(NEW)
        await writer.check()
        cluster.observer.finish()
        await clerk.close()

    run(main(), seed=f"growth/{seed}")


@pytest.mark.parametrize("seed", some(range(6), quick=0))
def test_growth_to_five_nodes_rebalances_despite_faults(seed: int) -> None:
    async def main() -> None:
        cluster, clerk, writer = await begun(f"five/{seed}", nodes=4, groups=5, shards=20)
        rng = Random(seed)
        for nodes in (4, 5):
            if nodes == 5:
                await cluster.add_node()
            await asyncio.sleep(POLICY.stable_seconds)
            await strike(cluster, rng, 3, 1.5)

            await until(
                lambda n=nodes: len(shares(cluster)) == n and shard_peak(cluster) == 1,
                120,
                "every node has its share",
            )
            assert all(len(voters(cluster, GroupId(gid))) == 3 for gid in shares(cluster))

        await assert_holds_for(10.0, lambda: shard_peak(cluster) == 1, "nothing moves any more")
        await writer.check()
        cluster.observer.finish()
        await clerk.close()

    run(main(), seed=f"growth/five/{seed}")


def test_node_loss_creates_no_group_and_replacement_gets_its_share() -> None:
    async def main() -> None:
        cluster, clerk, writer = await begun("successor")
        await until(lambda: shard_peak(cluster) == 1, 30, "there are two groups")

        cluster.nodes["n6"].kill()
        await until(lambda: "n6" not in voters(cluster, SECOND), 90, "its replica is replaced")
        await assert_holds_for(10.0, lambda: len(shares(cluster)) == 2, "no group is created")
        await cluster.add_node()

        await until(lambda: shard_peak(cluster) == 1, 30, "the successor has its share")
        assert len(shares(cluster)) == 2
        await writer.check()
        cluster.observer.finish()
        await clerk.close()

    run(main(), seed="growth/successor")


@pytest.mark.release
@pytest.mark.timeout(900)
def test_a_hundred_nodes_all_get_their_share() -> None:
    async def main() -> None:
        cluster, clerk, writer = await begun("hundred", nodes=100, groups=64, shards=64)

        await until(lambda: shard_peak(cluster) <= 1.10, 120, "every node has its share")

        assert all(node.host.replicas for node in cluster.nodes.values())
        await writer.check()
        await clerk.close()

    run(main(), seed="growth/hundred")


@pytest.mark.parametrize("kind", ["load", "data"])
@pytest.mark.parametrize("seed", some(range(3), quick=0))
def test_hot_shards_spread_despite_faults_and_then_stay(
    kind: str, seed: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(shard_samples, *(("RATE_MIN", 10) if kind == "load" else ("BYTES_MIN", 1)))

    async def main() -> None:
        cluster, clerk, background = await begun(f"tenants/{seed}")
        await asyncio.sleep(1)
        await background.check()
        await until(lambda: shard_peak(cluster) == 1, 30, "there are two groups")
        names = [f"{{tenant{at}}}" for at in range(100)]
        by_shard = dict(zip(await clerk.shards_of(names), names, strict=True))
        config = controller(cluster).assembly.feed.view.config
        tenants = {shard: by_shard[shard] for shard in config.shards_of(FIRST)[:4]}
        await clerk.put_many({f"{name}/data": "x" * 20_000 for name in tenants.values()})
        writer = Writer(clerk, list(tenants.values()))

        await strike(cluster, Random(seed), 3, 8.0)

        await until(lambda: shares(cluster) == {1: 4, 2: 8}, 90, "two tenants have moved")
        await assert_holds_for(
            30.0, lambda: shares(cluster) in ({1: 4, 2: 8}, {}), "nothing moves any more"
        )
        assert (
            len(tenants.keys() & {*controller(cluster).assembly.feed.view.config.shards_of(FIRST)})
            == 2
        )
        await writer.check()
        cluster.observer.finish()
        await clerk.close()

    run(main(), seed=f"growth/tenants/{seed}")


@pytest.mark.parametrize("seed", some(range(6)))
def test_replicas_spread_across_zones_despite_crashes(seed: int) -> None:
    """Both groups start with two replicas in one zone and the third in another two-node zone."""

    async def main() -> None:
        placement = {gid: list(OLD) for gid in (CONTROLLER, FIRST)}
        cluster = SimCluster(
            Chance(f"places/{seed}"), nodes=6, groups=2, placement=placement, heal=POLICY
        )
        for name, zone in zip((*OLD, *NEW), "aabbcc", strict=True):
            cluster.nodes[name].location = f"eu/{zone}"
        cluster.controllers = [node.address for node in cluster.nodes.values()]
        await cluster.start()
        clerk, admin = cluster.client()
        await admin.join([cluster.joining(FIRST)])
        await until(lambda: all_known(cluster), 10, "every node has registered")
        await admin.set_auto_grow(True)
        writer, rng = Writer(clerk), Random(seed)

        for _ in range(3):
            await asyncio.sleep(POLICY.colocated_seconds * rng.random())
            node = rng.choice(list(cluster.nodes.values()))
            node.kill()
            await asyncio.sleep(2 * rng.random())
            await node.start()

        def zones(gid: GroupId) -> list[str]:
            return sorted(cluster.nodes[name].location for name in voters(cluster, gid))

        await until(
            lambda: all(zones(gid) == ["eu/a", "eu/b", "eu/c"] for gid in placement), 90, "apart"
        )
        await until(lambda: shard_peak(cluster) == 1, 60, "every node has its share")
        ids = next_replica_ids(cluster)
        await assert_holds_for(
            30.0, lambda: next_replica_ids(cluster) == ids, "and nothing moves any more"
        )
        await writer.check()
        cluster.observer.finish()
        await clerk.close()
        await admin.close()

    run(main(), seed=f"places/{seed}")
