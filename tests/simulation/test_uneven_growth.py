"""Tests for scale-out onto nodes that are unreachable, fill up or die, with real replicas."""

import asyncio

import pytest

from labrpc.sim.loop import run
from raft.types import GroupId, GroupUuid
from shardkv.datadir.disk_space import DiskUsage
from shardkv.diagnosis.ask_nodes import call_node
from shardkv.diagnosis.readiness import reasons_not_ready
from shardkv.protocol.admin import STATUS, NodeStatus
from simulator.cluster import SimCluster
from tests.support.growing_cluster import NEW, OLD, SECOND, begun, shard_peak, shares
from tests.support.healing_cluster import assert_holds_for, controller, healer, until, voters

pytestmark = pytest.mark.long

GIB = 1024**3


def holders(cluster: SimCluster, gid: GroupId) -> set[str]:
    return {n for n, node in cluster.nodes.items() if node.host and gid in node.host.replicas}


def notes(cluster: SimCluster) -> str:
    report = healer(cluster).balance_report()
    return " ".join(report.notes if report else ())


async def unready(cluster: SimCluster, name: str) -> list[str]:
    node = cluster.nodes[name]
    status = await call_node(node.transport, name, STATUS, NodeStatus, seconds=1.0)
    return reasons_not_ready(status, node.assembly.feed.view)


def test_nodes_with_a_one_way_firewall_between_them_share_no_group():
    async def main():
        cluster, clerk, writer = await begun("firewall", groups=5)
        cluster.network.cut("n5", "n6")

        await until(lambda: shard_peak(cluster) == 1, 60, "every node has its share")

        assert sorted(shares(cluster)) == [1, 2], "no attempt has used up a group ID"
        assert not any({"n5", "n6"} <= voters(cluster, gid) for gid in shares(cluster))
        await writer.check()
        await clerk.close()

    run(main(), seed="uneven/firewall")


def test_a_node_that_only_the_healer_can_reach_stays_empty_until_that_is_fixed():
    async def main():
        cluster, clerk, writer = await begun("unreachable", nodes=4, groups=4)
        for name in set(OLD) - {controller(cluster).name}:
            cluster.network.cut(name, "n4")

        await until(lambda: "cannot reach n4" in notes(cluster), 30, "the link is reported")
        await assert_holds_for(20.0, lambda: not cluster.nodes["n4"].host.replicas, "n4 is empty")
        cluster.network.heal()

        await until(lambda: shard_peak(cluster) == 1, 30, "every node has its share")
        await writer.check()
        cluster.observer.finish()
        await clerk.close()

    run(main(), seed="uneven/unreachable")


def test_a_half_created_group_is_discarded_and_keeps_no_node_from_serving():
    """Version 0.5.0 left such a group if its first node could not reach the others."""

    async def main():
        cluster, clerk, writer = await begun("half", nodes=3)
        first = await cluster.add_node()
        cluster.network.isolate(first.address, OLD)
        cluster.uuids[SECOND], cluster.placement[SECOND] = GroupUuid(b"2" * 16), ["n4", "n1", "n2"]
        await first.bootstrap_group(SECOND, cluster.uuids[SECOND], 1)
        adding = asyncio.ensure_future(cluster.add_members(SECOND))
        await until(lambda: holders(cluster, SECOND) == {"n1", "n2", "n4"}, 5, "it is half created")
        adding.cancel()
        del cluster.placement[SECOND]
        assert await unready(cluster, "n1") == []

        await until(lambda: holders(cluster, SECOND) == {"n4"}, 40, "the learners are deleted")
        assert controller(cluster).assembly.feed.view.directory.is_discarded(SECOND)

        admin = cluster.client()[1]
        await admin.set_auto_grow(False)
        cluster.network.heal()
        await until(lambda: not holders(cluster, SECOND), 20, "its first replica is deleted")
        assert shares(cluster) == {1: 12}
        await writer.check()
        await asyncio.gather(clerk.close(), admin.close())

    run(main(), seed="uneven/half")


def test_growth_continues_on_other_nodes_if_one_dies_while_its_group_is_created():
    async def main():
        cluster, clerk, writer = await begun("dies", groups=6)
        while not (first := holders(cluster, SECOND)):  # noqa: ASYNC110 - no event marks this step
            await asyncio.sleep(0.001)
        (name,) = first
        cluster.nodes[name].kill()

        await until(lambda: len(shares(cluster)) == 2, 120, "the others get a group")
        await cluster.nodes[name].start()
        await until(lambda: shard_peak(cluster) == 1, 120, "every node has its share")

        assert len(shares(cluster)) == 2 and not holders(cluster, SECOND)
        for other in cluster.nodes:
            assert await unready(cluster, other) == []
        await writer.check()
        await clerk.close()

    run(main(), seed="uneven/dies")


def test_a_group_moves_off_disks_that_fill_up_and_accepts_writes_again():
    async def main():
        cluster, clerk, writer = await begun("fills")
        await until(lambda: shard_peak(cluster) == 1, 30, "there are two groups")

        for name in NEW:
            cluster.nodes[name].space = DiskUsage(GIB, 100 * GIB)

        await until(lambda: voters(cluster, SECOND) == set(OLD), 60, "the group has moved")
        await clerk.put_many({f"after/{at}": "x" for at in range(50)})
        await assert_holds_for(10.0, lambda: len(shares(cluster)) == 2, "no group is created")
        await writer.check()
        cluster.observer.finish()
        await clerk.close()

    run(main(), seed="uneven/fills")


def test_a_node_that_returns_while_it_is_replaced_gets_its_share_back():
    async def main():
        cluster, clerk, writer = await begun("returns", groups=5)
        await until(lambda: shard_peak(cluster) == 1, 30, "there are two groups")
        victim = cluster.nodes[max(set(NEW) - {cluster.leader(SECOND).name})]
        victim.pause()
        await until(lambda: "replace" in str(healer(cluster).health_report().done), 90, "repair")
        victim.resume()

        await until(lambda: shard_peak(cluster) == 1, 60, "every node has its share")
        await assert_holds_for(10.0, lambda: len(shares(cluster)) == 2, "no group is created")
        await writer.check()
        cluster.observer.finish()
        await clerk.close()

    run(main(), seed="uneven/returns")
