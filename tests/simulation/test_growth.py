"""Tests for automatic scale-out under write load and node failures."""

import asyncio
from random import Random

import pytest

from labrpc.sim.chance import RngStreams
from labrpc.sim.loop import run
from raft.types import GroupId
from shardctrler.types import CONTROLLER
from shardkv.cluster.healing import shard_samples
from shardkv.group.server.shard_sizes import ShardSizes
from simulator.cluster import SimCluster
from tests.support.growing_cluster import (
    FIRST,
    NEW,
    OLD,
    POLICY,
    SECOND,
    Writer,
    begun,
    shard_peak,
    shares,
    strike,
)
from tests.support.healing_cluster import (
    all_known,
    assert_holds_for,
    controller,
    next_replica_ids,
    until,
    voters,
)

pytestmark = pytest.mark.long


@pytest.mark.parametrize("seed", range(12))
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


@pytest.mark.parametrize("seed", range(6))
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
@pytest.mark.parametrize("seed", range(3))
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


def test_shards_move_by_size_without_waiting_for_a_scan(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(shard_samples, "BYTES_MIN", 50_000)
    monkeypatch.setattr(ShardSizes, "latest", lambda _: {})  # No scan ever finishes.

    async def main() -> None:
        cluster, clerk, writer = await begun("sizes")
        await until(lambda: shard_peak(cluster) == 1, 30, "there are two groups")
        names = [f"{{tenant{at}}}" for at in range(100)]
        by_shard = dict(zip(await clerk.shards_of(names), names, strict=True))
        config = controller(cluster).assembly.feed.view.config

        await clerk.put_many({by_shard[at]: "x" * 20_000 for at in config.shards_of(FIRST)[:4]})

        await until(lambda: shares(cluster) == {1: 4, 2: 8}, 15, "two tenants have moved")
        await writer.check()
        await clerk.close()

    run(main(), seed="growth/sizes")


@pytest.mark.parametrize("seed", range(6))
def test_replicas_spread_across_zones_despite_crashes(seed: int) -> None:
    """Both groups start with two replicas in one zone and the third in another two-node zone."""

    async def main() -> None:
        placement = {gid: list(OLD) for gid in (CONTROLLER, FIRST)}
        cluster = SimCluster(
            RngStreams(f"places/{seed}"), nodes=6, groups=2, placement=placement, heal=POLICY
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
