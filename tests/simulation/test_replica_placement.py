"""Tests that replicas stay spread across zones through outages, unless an operator overrides it."""

import asyncio
from collections.abc import Awaitable, Callable
from dataclasses import replace
from math import inf

import pytest

from labrpc.sim.chance import RngStreams
from labrpc.sim.loop import run
from raft.types import GroupId
from shardctrler.types import CONTROLLER
from shardkv.cluster.admin.relocation import Relocation
from shardkv.cluster.healing.cluster_view import HealPolicy
from simulator.cluster import SimCluster
from tests.support.growing_cluster import FIRST, OLD, POLICY, SECOND
from tests.support.healing_cluster import all_known, until, voters

pytestmark = pytest.mark.long

Scenario = Callable[[SimCluster, Callable[[], Awaitable[Relocation]]], Awaitable[None]]


def run_scenario(
    scenario: Scenario,
    zones: str,
    policy: HealPolicy = POLICY,
    *,
    groups: int = 1,
    grows: bool = True,
) -> None:
    """Run a scenario with one node per letter of `zones`. All groups start on the first three."""

    async def main() -> None:
        gids = [GroupId(gid) for gid in range(groups + 1)]
        cluster = SimCluster(
            RngStreams("places"),
            nodes=len(zones),
            groups=groups,
            nshards=12,
            placement={gid: list(OLD) for gid in gids},
            heal=policy,
        )
        for node, zone in zip(cluster.nodes.values(), zones, strict=True):
            node.location = zone
        cluster.controllers = [node.address for node in cluster.nodes.values()]
        await cluster.start()
        clerk, admin = cluster.client()
        await admin.join([cluster.joining(gid) for gid in gids[1:]])
        await until(lambda: all_known(cluster), 10, "every node has registered")
        await admin.set_auto_grow(grows)

        async def operator() -> Relocation:
            deadline = asyncio.get_running_loop().time() + 30
            return await Relocation.create(
                admin, admin._transport, timeout=5, deadline=deadline, progress=lambda _: None
            )

        await scenario(cluster, operator)
        await clerk.close()
        await admin.close()

    run(main(), seed="places")


def zones_of(cluster: SimCluster) -> set[str]:
    """Return the zones of the voters of the controller and of group 1, such as `abc`."""
    return {
        "".join(sorted(cluster.nodes[node].location for node in voters(cluster, gid)))
        for gid in (CONTROLLER, FIRST)
    }


def test_returning_zone_gets_its_replicas_back() -> None:
    async def scenario(cluster: SimCluster, operator: Callable[[], Awaitable[Relocation]]) -> None:
        cluster.nodes["n3"].kill()
        await asyncio.sleep(15)
        assert "c" not in "".join(zones_of(cluster))

        await cluster.nodes["n3"].start()

        await until(lambda: zones_of(cluster) == {"abc"}, 30, "each group is in all zones")

    run_scenario(
        scenario, "abcab", replace(POLICY, grace_seconds=5.0, stable_seconds=inf)
    )  # no new groups


def test_a_replica_that_an_operator_moved_is_not_moved_back_at_once() -> None:
    async def scenario(cluster: SimCluster, operator: Callable[[], Awaitable[Relocation]]) -> None:
        await asyncio.sleep(2)  # let the healer record the node's zone
        ctl = await operator()

        await ctl.apply_changes(await ctl.plan_replacement("n3", "n4", FIRST))

        await asyncio.sleep(15)
        assert zones_of(cluster) == {"abc", "aab"}
        await until(lambda: zones_of(cluster) == {"abc"}, 20, "its time is over")

    run_scenario(scenario, "abca", replace(POLICY, manual_transfer_seconds=20.0))


def test_operator_leader_placement_overrides_colocation() -> None:
    """The controller's leader must stay too, because a new healer would not know of the moves."""

    async def scenario(cluster: SimCluster, operator: Callable[[], Awaitable[Relocation]]) -> None:
        await asyncio.sleep(25)  # let the hold on the controller's own leadership expire
        home = cluster.leader(CONTROLLER)
        others = [cluster.nodes[name] for name in OLD if cluster.nodes[name] is not home]
        ctl = await operator()

        for gid, node in zip((FIRST, SECOND), others, strict=True):
            await ctl.transfer_leadership(gid, node.name)

        await asyncio.sleep(17)
        assert [cluster.leader(FIRST), cluster.leader(SECOND)] == others

    run_scenario(
        scenario, "aaa", replace(POLICY, manual_transfer_seconds=20.0), groups=2, grows=False
    )
