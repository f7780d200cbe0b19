"""Tests that a replica whose disk was rolled back is fenced, deleted with proof, and re-created."""

import asyncio
from collections.abc import Callable
from dataclasses import replace
from functools import partial
from random import Random

import pytest

from raft.errors import LOST_DATA
from raft.types import GroupId
from shardctrler.client import ControllerClient
from shardctrler.types import CONTROLLER
from shardkv.cluster.admin.replica_moves import MemberChange, next_step
from shardkv.cluster.recovery.recover_group import RecoveryProcedure
from shardkv.protocol.admin import SUPERSEDED
from shardkv.store.async_store import AsyncStore
from simulator.cluster import SimCluster, SimNode
from tests.support import healing_cluster
from tests.support.healing_cluster import (
    Clients,
    assert_holds_for,
    deadline,
    operator_on,
    run_scenario,
    until,
    voters,
)

ONE = GroupId(1)
GROUPS = (CONTROLLER, ONE)


def followers(cluster: SimCluster) -> list[SimNode]:
    leaders = [cluster.leader(gid) for gid in GROUPS]
    return [node for node in cluster.nodes.values() if node not in leaders]


def stop_reasons(node: SimNode) -> list[str | None]:
    assert node.host is not None
    return [replica.stop_reason for replica in node.host.replicas.values()]


def is_fenced(node: SimNode) -> bool:
    return stop_reasons(node) == [LOST_DATA, LOST_DATA]


async def roll_back(clerk: AsyncStore, admin: ControllerClient, *nodes: SimNode) -> None:
    """Make the nodes forget a write to each group, and wait until they notice."""
    restores: list[Callable[[], None]] = [node.snapshot_disk() for node in nodes]
    await clerk.put("acknowledged", "yes")
    await admin.set_access(b"any write to the controller", expected=0)
    await asyncio.sleep(0.5)
    for node, restore in zip(nodes, restores, strict=True):
        node.crash()
        restore()
        await node.start()
        await until(partial(is_fenced, node), 2, f"{node.name} fences its replicas")


def is_repaired(cluster: SimCluster) -> bool:
    return all(
        voters(cluster, gid) == set(cluster.placement[gid])
        and not any(member.id in cluster.watchers[gid].lost for member in cluster.voters(gid))
        for gid in GROUPS
    )


@pytest.mark.long
@pytest.mark.parametrize(("nodes", "victims"), [(3, 1), (5, 2)])
def test_rolled_back_minority_is_re_created_in_place(nodes: int, victims: int) -> None:
    async def scenario(cluster: SimCluster, clerk: AsyncStore, admin: ControllerClient) -> None:
        clients = Clients(cluster, nodes)
        await roll_back(clerk, admin, *followers(cluster)[:victims])
        await until(lambda: is_repaired(cluster), 40, "the replicas are re-created")
        await clients.stop_and_check()
        assert await clerk.get("acknowledged") == b"yes"

    placement = {gid: [f"n{n + 1}" for n in range(nodes)] for gid in GROUPS}
    run_scenario(scenario, "rollback", nodes=nodes, placement=placement)


@pytest.mark.long
@pytest.mark.parametrize("seconds", [0, 0.1, 1, 2, 3, 5, 7, 8, 9, 10])
@pytest.mark.parametrize("crashing", ["victim", "leader"])
def test_repair_survives_a_crash(crashing: str, seconds: float) -> None:
    async def scenario(cluster: SimCluster, clerk: AsyncStore, admin: ControllerClient) -> None:
        victim = followers(cluster)[0]
        node = victim if crashing == "victim" else healing_cluster.controller(cluster)
        await roll_back(clerk, admin, victim)
        await asyncio.sleep(seconds)
        node.crash()
        await node.start()
        await until(lambda: is_repaired(cluster), 90, "the replicas are re-created")
        assert await clerk.get("acknowledged") == b"yes"

    run_scenario(scenario, f"{crashing}/{seconds}", nodes=3, groups=1)


def test_fenced_replica_neither_votes_nor_is_deleted_without_a_quorum_of_others() -> None:
    async def scenario(cluster: SimCluster, clerk: AsyncStore, admin: ControllerClient) -> None:
        victim, leader = followers(cluster)[0], healing_cluster.controller(cluster)
        await roll_back(clerk, admin, victim)
        leader.crash()
        await asyncio.sleep(0.5)
        victim.crash()
        await victim.start()
        await assert_holds_for(
            20, lambda: is_fenced(victim) and not cluster.leader(CONTROLLER), "it stays fenced"
        )
        await leader.start()
        await until(lambda: is_repaired(cluster), 40, "the replicas are re-created")
        assert await clerk.get("acknowledged") == b"yes"

    run_scenario(scenario, "no quorum", nodes=3, groups=1)


def test_operator_replaces_the_replica_if_healing_is_off(monkeypatch: pytest.MonkeyPatch) -> None:
    async def scenario(cluster: SimCluster, clerk: AsyncStore, admin: ControllerClient) -> None:
        victim = followers(cluster)[0]
        await roll_back(clerk, admin, victim)
        for gid in GROUPS:
            change = MemberChange(gid, arriving=(victim.name,), departing=(victim.name,))
            operator = operator_on(victim, cluster)
            await operator.run_plan(partial(next_step, change), deadline=deadline())
        assert is_repaired(cluster)

    monkeypatch.setattr(healing_cluster, "POLICY", replace(healing_cluster.POLICY, heal=False))
    run_scenario(scenario, "healing off", nodes=3, groups=1)


@pytest.mark.long
@pytest.mark.parametrize("leader_survives", [True, False])
def test_rolled_back_majority_is_kept_for_a_recovery(leader_survives: bool) -> None:
    async def scenario(cluster: SimCluster, clerk: AsyncStore, admin: ControllerClient) -> None:
        victims, leader = followers(cluster), healing_cluster.controller(cluster)
        await roll_back(clerk, admin, *victims)
        await assert_holds_for(15, lambda: all(map(is_fenced, victims)), "nothing is deleted")
        if not leader_survives:
            leader.crash()
        operator = operator_on(victims[0], cluster)
        recovery = RecoveryProcedure(operator.transport, operator.nodes, Random(1), print)

        found = await recovery.plan(CONTROLLER, None, ())
        assert not found.alive and not found.safe
        source, _ = await recovery.apply(admin, CONTROLLER, deadline=deadline())
        assert (source == leader.name) is leader_survives
        if leader_survives:
            await recovery.apply(admin, ONE, deadline=deadline())
            await until(lambda: stop_reasons(victims[0]) == [SUPERSEDED] * 2, 10, "superseded")
            for gid in GROUPS:
                await recovery.add_voters(gid, list(cluster.nodes), deadline=deadline())
            assert is_repaired(cluster)
            assert await clerk.get("acknowledged") == b"yes"

    run_scenario(scenario, "majority", nodes=3, groups=1)
