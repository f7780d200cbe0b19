"""Tests that groups gain replicas as nodes join, up to the replication factor, in virtual time."""

import asyncio

import pytest

from raft.types import GroupId
from shardctrler.client import ControllerClient
from shardctrler.setting_types import ReplicationFactors
from shardctrler.settings import replication_factors_in
from shardkv.cluster.admin.replica_moves import MemberChange
from shardkv.store.async_store import AsyncStore
from simulator.cluster import SimCluster
from tests.support.healing_cluster import (
    Clients,
    assert_holds_for,
    healer,
    run_scenario,
    until,
    voters,
)
from tests.support.replica_moves import Operators

G1 = GroupId(1)
GROWN = 20.0
"""The time for every group to reach its replication factor, one change at a time."""


def counts(cluster: SimCluster) -> list[int]:
    """Return the voter counts of the controller and each group, with 0 during a change."""
    return [len(voters(cluster, gid)) for gid in cluster.placement]


async def set_factor(admin: ControllerClient, every: int, **own: int) -> None:
    by_gid = {int(name.removeprefix("g")): copies for name, copies in own.items()}
    await admin.set_replication_factor(lambda _: ReplicationFactors(every, by_gid))


@pytest.mark.long
@pytest.mark.parametrize("seed", range(3))
def test_single_node_cluster_grows_to_replication_factor(seed: int) -> None:
    """The cluster grows under load, and then survives the loss of any node with no data loss."""

    async def scenario(cluster: SimCluster, clerk: AsyncStore, admin: ControllerClient) -> None:
        await set_factor(admin, 3)
        clients = Clients(cluster, seed)
        await cluster.add_node()
        await assert_holds_for(
            10.0, lambda: counts(cluster) == [1, 1, 1], "two copies are no better"
        )
        assert "group 1 has 1 of 3 replicas: add 1 node" in healer(cluster).health_report().why

        await cluster.add_node()

        await until(lambda: counts(cluster) == [3, 3, 3], GROWN, "three copies of everything")
        await assert_holds_for(5.0, lambda: max(counts(cluster)) == 3, "and then nothing more")
        assert healer(cluster).health_report().why == ()
        await until(lambda: all(map(cluster.is_converged, cluster.placement)), 10, "caught up")
        await clients.learn_of_new_nodes()  # Their only endpoint is n1.
        cluster.nodes["n1"].crash()  # the bootstrap node of every group
        await clients.stop_and_check()

    run_scenario(scenario, f"grows/{seed}", nodes=1, replicas=1, groups=2)


def test_no_replicas_are_added_without_a_replication_factor() -> None:
    async def scenario(cluster: SimCluster, clerk: AsyncStore, admin: ControllerClient) -> None:
        for _ in range(3):
            await cluster.add_node()
        await assert_holds_for(15.0, lambda: counts(cluster) == [1, 1], "nobody wished for more")

    run_scenario(scenario, "untold", nodes=1, replicas=1, groups=1)


def test_per_group_replication_factor_overrides_default() -> None:
    async def scenario(cluster: SimCluster, clerk: AsyncStore, admin: ControllerClient) -> None:
        await set_factor(admin, 3, g2=1)
        for _ in range(4):
            await cluster.add_node()
        await until(lambda: counts(cluster) == [3, 3, 1], GROWN, "copies as wished")
        await assert_holds_for(10.0, lambda: counts(cluster)[2] <= 1, "and no others")
        assert healer(cluster).health_report().why == ()

    run_scenario(scenario, "own", nodes=1, replicas=1, groups=2)


@pytest.mark.long
def test_new_node_that_dies_during_catch_up_is_replaced() -> None:
    async def scenario(cluster: SimCluster, clerk: AsyncStore, admin: ControllerClient) -> None:
        for at in range(200):
            await clerk.put(f"k{at}", "x" * 2000)
        await set_factor(admin, 3)
        await cluster.add_node()
        second = await cluster.add_node()
        await until(lambda: 0 in counts(cluster), 10, "a change has begun")
        second.crash()
        await asyncio.sleep(3.0)
        await clerk.put("k0", "still served")  # served by the existing voter
        await cluster.add_node()

        await until(lambda: counts(cluster) == [3, 3], 60, "three copies")
        assert all("n3" not in voters(cluster, gid) for gid in cluster.placement)

    run_scenario(scenario, "dies", nodes=1, replicas=1, groups=1)


@pytest.mark.long
def test_manual_member_change_updates_replication_factor() -> None:
    async def scenario(cluster: SimCluster, clerk: AsyncStore, admin: ControllerClient) -> None:
        await set_factor(admin, 3)
        operators = Operators(cluster)

        await operators.change(MemberChange(1, (), ("n2",), few_copies=True))

        assert counts(cluster)[1] == 2
        await assert_holds_for(15.0, lambda: counts(cluster)[1] <= 2, "healing respects it")
        assert replication_factors_in((await admin.newest()).directory) == ReplicationFactors(
            3, {1: 2}
        )
        assert healer(cluster).health_report().why == ()
        await operators.change(MemberChange(1, ("n4",)))
        assert counts(cluster)[1] == 3
        assert replication_factors_in((await admin.newest()).directory) == ReplicationFactors(3)

    run_scenario(scenario, "operator", nodes=4, groups=1, placement={
        GroupId(0): ["n1", "n2", "n3"], GroupId(1): ["n1", "n2", "n3"],
    })  # fmt: skip


def test_healer_respects_removal_requested_during_election() -> None:
    """The operator's command arrives while there is no leader, and must still be honored."""

    async def scenario(cluster: SimCluster, clerk: AsyncStore, admin: ControllerClient) -> None:
        await set_factor(admin, 3)
        leader = cluster.leader(G1)
        assert leader is not None
        leader.crash()

        await Operators(cluster).change(MemberChange(1, (), (str(leader.name),), few_copies=True))

        assert replication_factors_in((await admin.newest()).directory) == ReplicationFactors(
            3, {1: 2}
        )
        await assert_holds_for(15.0, lambda: counts(cluster)[1] <= 2, "healing respects it")

    run_scenario(scenario, "leaderless", nodes=4, groups=1, placement={
        GroupId(0): ["n2", "n3", "n4"], G1: ["n1", "n2", "n3"],
    })  # fmt: skip
