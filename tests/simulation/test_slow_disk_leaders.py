"""Tests of the invariants in `shardkv/cluster/healing/slow_disks.py`, on simulated clusters."""

import asyncio
from collections.abc import Awaitable, Callable
from itertools import count
from random import Random

import pytest

from labrpc.sim.network import HEALTHY
from raft.core.messages import TimeoutNow
from shardkv.protocol.heartbeats import GroupUtilization, Utilization
from simulator.cluster import SimCluster, SimNode
from tests.support.busy_loop import stretch_iterations
from tests.support.healing_cluster import (
    Clients,
    assert_holds_for,
    healer,
    next_replica_ids,
    run_scenario,
    until,
)

pytestmark = pytest.mark.long

FAST = 0.003
HANDOVER_SECONDS = 10.0


def run(scenario: Callable[..., Awaitable[None]], write_seconds: float = 0.25) -> None:
    """Call `scenario(cluster, n1, n2, n3)` while n1 leads and a write starts at each interval."""

    async def main(cluster: SimCluster, clerk, _) -> None:
        async def write() -> None:
            for number in count():
                await asyncio.sleep(write_seconds)
                writes.append(asyncio.ensure_future(clerk.put(f"k{number}", b"v", timeout=60)))

        set_disks(cluster, FAST, FAST, FAST)
        writes = []
        writer = asyncio.ensure_future(write())
        await asyncio.sleep(5)
        assert leaders(cluster) == {cluster.nodes["n1"]}
        await scenario(cluster, *cluster.nodes.values())
        writer.cancel()
        set_disks(cluster, FAST, FAST, FAST)
        await asyncio.gather(*writes)

    run_scenario(main, "slow disks", nodes=3, groups=1)


def set_disks(cluster: SimCluster, *seconds: float) -> None:
    for node, latency in zip(cluster.nodes.values(), seconds, strict=True):
        node.drive.sync_seconds = latency


def leaders(cluster: SimCluster) -> set[SimNode | None]:
    return {cluster.leader(gid) for gid in cluster.placement}


def terms(node: SimNode) -> list[int]:
    return [replica.core.term for replica in node.host.replicas.values()]


def barred_from_leading(cluster: SimCluster) -> list[str]:
    return [one.node for one in healer(cluster).health_report().nodes if not one.is_disk_fast]


async def assert_hands_over(cluster: SimCluster, node: SimNode, seconds=HANDOVER_SECONDS) -> None:
    await until(lambda: leaders(cluster).isdisjoint([node, None]), seconds, "the handover")


async def assert_no_election(node: SimNode, seconds: float) -> None:
    before = terms(node)
    await assert_holds_for(seconds, lambda: terms(node) == before, "there was an election")


async def stall_log(node: SimNode, seconds: float) -> None:
    node.drive.stall()
    await asyncio.sleep(seconds)
    node.context.run(node.drive.heal)


async def stall_data(node: SimNode, seconds: float) -> None:
    disk = node.host._data_disk
    relief = disk.backpressure = asyncio.get_running_loop().create_future()
    await asyncio.sleep(seconds)
    disk.backpressure = None
    relief.set_result(None)


@pytest.mark.parametrize("seconds", [0.1, 0.3, 0.8, 1.8])
def test_a_slow_leader_hands_all_its_groups_to_one_node(seconds: float) -> None:
    async def scenario(cluster, n1, *_) -> None:
        n1.drive.sync_seconds = seconds
        clients = Clients(cluster, seconds)

        await assert_hands_over(cluster, n1)

        assert len(leaders(cluster)) == 1 or seconds > 1  # The Raft core may act first.
        await clients.stop_and_check()

    run(scenario)


def test_a_slow_node_leads_again_only_after_its_disk_has_recovered() -> None:
    """A single write reveals the disk. The other nodes then ask the healer for relief."""

    async def scenario(cluster, n1, n2, n3) -> None:
        n1.drive.sync_seconds = 0.8
        await cluster.client()[0].put("k", b"v")
        await assert_hands_over(cluster, n1, HANDOVER_SECONDS - 1)
        for node in (n2, n3):
            node.work = Utilization(950, 0, node.name, (GroupUtilization(1, 400),))

        await assert_no_election(n2, 100)
        assert barred_from_leading(cluster) == ["n1"]

        n1.drive.sync_seconds = FAST
        await until(lambda: cluster.leader(1) is n1, 90, "n1 relieves the leader")

    run(scenario, write_seconds=1000)


def test_a_node_that_has_just_recovered_is_not_the_first_choice() -> None:
    async def scenario(cluster, n1, n2, n3) -> None:
        set_disks(cluster, 0.2, FAST, FAST)
        await assert_hands_over(cluster, n1)
        set_disks(cluster, FAST, 0.2, FAST)
        await assert_hands_over(cluster, n2)

        assert leaders(cluster) == {n3}

    run(scenario)


def test_a_slow_follower_that_wins_an_election_hands_over_at_once() -> None:
    async def scenario(cluster, n1, n2, _) -> None:
        n2.drive.sync_seconds = 0.2
        await assert_no_election(n1, 10)
        assert barred_from_leading(cluster) == ["n2"]
        replica = n2.host.replicas[1]

        n1.context.run(n1.host.replicas[1].transfer_leadership, replica.id)

        await until(lambda: replica.elections_won, 3, "n2 is elected")
        await assert_hands_over(cluster, n2, 2)

    run(scenario)


@pytest.mark.parametrize(
    "disks",
    [(0.1, 0.1, 0.1), (0.8, 0.4, 0.4), (2.2, 2.2, 2.2), (0.8, 0.8, FAST), (0.03, 0.001, 0.001)],
    ids=str,
)
def test_leadership_stays_unless_a_quorum_is_much_faster(disks: tuple[float, ...]) -> None:
    async def scenario(cluster, n1, *_) -> None:
        set_disks(cluster, *disks)

        await assert_no_election(n1, 25)

        assert barred_from_leading(cluster) == (["n1", "n2"] if FAST in disks else [])

    run(scenario)


@pytest.mark.parametrize("mean", [0.06, 0.3])
def test_leadership_stays_if_all_disks_are_equally_erratic(mean: float) -> None:
    async def scenario(cluster, n1, *_) -> None:
        rng = Random(1)
        for _ in range(600):
            set_disks(cluster, *(rng.uniform(0, 2 * mean) for _ in range(3)))
            await assert_no_election(n1, 0.05)
        assert barred_from_leading(cluster) == []

    run(scenario)


@pytest.mark.parametrize(("latency", "seconds"), [(1.8, 0.3), (0.2, 4.0)])
def test_leadership_stays_after_a_hiccup(latency: float, seconds: float) -> None:
    async def scenario(cluster, n1, *_) -> None:
        before = terms(n1)
        for _ in range(3):
            n1.drive.sync_seconds = latency
            await asyncio.sleep(seconds)
            n1.drive.sync_seconds = FAST
            await asyncio.sleep(6)
        assert (terms(n1), barred_from_leading(cluster)) == (before, [])

    run(scenario)


@pytest.mark.parametrize(("latency", "moves"), [(0.1, False), (0.8, True)])
def test_distant_followers_take_over_only_if_the_disk_is_slower_than_the_network(latency, moves):
    async def scenario(cluster, n1, *_) -> None:
        cluster.network.set_faults(HEALTHY.with_(delay_seconds_min=0.07, delay_seconds_max=0.08))
        n1.drive.sync_seconds = latency

        await (assert_hands_over(cluster, n1) if moves else assert_no_election(n1, 20))

    run(scenario)


@pytest.mark.parametrize("iteration_seconds", [0.03, 0.15])
def test_an_overloaded_leader_keeps_its_groups_and_replicas(iteration_seconds: float) -> None:
    async def scenario(cluster, n1, *_) -> None:
        before = terms(n1), next_replica_ids(cluster)
        n1.work = Utilization(1000, 0, "n1", (GroupUtilization(1, 1000),))

        await stretch_iterations(n1.name, iteration_seconds, 30)

        assert (terms(n1), next_replica_ids(cluster)) == before
        report = healer(cluster).health_report()
        assert {(one.health, one.is_disk_fast) for one in report.nodes} == {("alive", 1)}
        assert report.done == ()

    run(scenario)


@pytest.mark.parametrize("stall", [stall_log, stall_data])
def test_stalls_that_hit_every_node_in_turn_do_not_move_leadership(stall) -> None:
    async def scenario(_, n1, n2, n3) -> None:
        before = terms(n1)
        for node in (n2, n3, n1) * 2:
            await stall(node, 7)
            await asyncio.sleep(3)
        assert terms(n1) == before

    run(scenario, write_seconds=0.5)


@pytest.mark.parametrize("stall", [stall_log, stall_data])
def test_a_long_stall_of_all_nodes_does_not_move_leadership(stall) -> None:
    async def scenario(_, *nodes) -> None:
        await asyncio.gather(assert_no_election(nodes[0], 20), *(stall(n, 17) for n in nodes))

    run(scenario)


@pytest.mark.parametrize("stall", [stall_log, stall_data])
def test_a_hung_leader_hands_over_although_its_followers_stalled_earlier(stall) -> None:
    async def scenario(cluster, n1, n2, n3) -> None:
        await stall(n2, 3)
        await stall(n3, 3)

        await asyncio.gather(stall(n1, 11), assert_hands_over(cluster, n1))

    run(scenario)


def test_a_hung_leader_with_healthy_followers_hands_over_after_two_election_timeouts() -> None:
    async def scenario(cluster, n1, *_) -> None:
        moved = until(lambda: cluster.leader(1) not in (None, n1), 2.6, "the handover")

        await asyncio.gather(stall_log(n1, 4), moved)

    run(scenario)


def test_failing_transfers_block_writes_for_only_a_part_of_the_time() -> None:
    async def scenario(cluster, n1, *_) -> None:
        replica = n1.host.replicas[1]
        send = replica._send
        replica._send = lambda message: isinstance(message, TimeoutNow) or send(message)
        n1.drive.sync_seconds = 0.2
        await until(lambda: replica.core.transfer_target, HANDOVER_SECONDS, "an attempt")
        await asyncio.sleep(1.1)

        await assert_holds_for(3, lambda: not replica.core.transfer_target, "retried too soon")

        replica._send = send
        await assert_hands_over(cluster, n1, 2)

    run(scenario)
