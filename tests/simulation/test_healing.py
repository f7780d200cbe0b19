"""Tests for self-healing in virtual time, as nodes die, return, flap, pause or are partitioned.

Every run checks the Raft and store invariants, including R11 (at most one uncommitted membership
change). The tests assert that the healer takes the necessary actions and no others.
"""

import asyncio
from random import Random

import pytest

from raft.disk.log_store import ReplicaRecord
from raft.errors import MembershipRefused, NotLeader
from raft.types import GroupId
from shardctrler.client import ControllerClient
from shardctrler.types import CONTROLLER
from shardkv.datadir.disk_space import DiskUsage
from shardkv.errors import DiskFull
from shardkv.store.async_store import AsyncStore
from simulator.cluster import SimCluster
from tests.support.healing_cluster import (
    GRACE,
    POLICY,
    Clients,
    assert_holds_for,
    controller,
    healer,
    next_replica_ids,
    run_scenario,
    until,
    voters,
)

pytestmark = pytest.mark.long

BOUND = 15.0
"""The time allowed after the grace period to detect, plan, copy and commit a replacement."""


def is_replicated_without(cluster: SimCluster, *gone: str) -> bool:
    """Return whether every group has three live, caught-up voters, none on these nodes."""
    return all(
        len(voters(cluster, gid)) == 3
        and not voters(cluster, gid) & set(gone)
        and cluster.is_converged(gid)
        for gid in cluster.placement
    )


def promoting(cluster: SimCluster, gid: GroupId) -> list[str]:
    """Return the nodes whose learners are waiting to be promoted to voters of a group."""
    node = cluster.leader(gid)
    if node is None or node.host is None:
        return []
    membership = node.host.replicas[gid].core.membership
    return [str(m.node) for m in membership.learners if m.id in membership.promote]


def leads(cluster: SimCluster) -> dict[str, int]:
    counts = dict.fromkeys(cluster.nodes, 0)
    for gid in cluster.placement:
        if (node := cluster.leader(gid)) is not None:
            counts[str(node.name)] += 1
    return counts


@pytest.mark.parametrize("victim", ["n1", "n2", "n5"])
@pytest.mark.parametrize("seed", range(2))
def test_permanently_lost_node_is_replaced(seed: int, victim: str) -> None:
    """n1 is the controller's bootstrap node and first leader, so its successor must replace it."""

    async def scenario(cluster: SimCluster, clerk: AsyncStore, admin: ControllerClient) -> None:
        clients = Clients(cluster, seed)
        await asyncio.sleep(1.0)
        cluster.nodes[victim].crash()
        died = asyncio.get_running_loop().time()

        await until(lambda: next_replica_ids(cluster), 5.0, "every group is led again")
        ids = next_replica_ids(cluster)
        left = died + GRACE - asyncio.get_running_loop().time() - 0.1
        await assert_holds_for(
            left, lambda: next_replica_ids(cluster) in ({}, ids), "nothing within the grace period"
        )
        await until(lambda: is_replicated_without(cluster, victim), BOUND, "replicas made anew")
        after_repair = next_replica_ids(cluster)
        await asyncio.sleep(1.0)
        await clients.stop_and_check()

        assert sum(after_repair.values()) == sum(ids.values()) + 2, (
            "expected one change in each of two groups"
        )
        assert clients.acknowledged > 100

    run_scenario(scenario, f"{seed}/{victim}")


def test_replacement_replicas_go_to_least_loaded_nodes() -> None:
    async def scenario(cluster: SimCluster, clerk: AsyncStore, admin: ControllerClient) -> None:
        cluster.nodes["n2"].crash()

        await until(
            lambda: is_replicated_without(cluster, "n2"), GRACE + BOUND, "replicas made anew"
        )

        held = [
            sum(name in voters(cluster, gid) for gid in cluster.placement)
            for name in cluster.nodes
            if name != "n2"
        ]
        assert max(held) - min(held) <= 1

    run_scenario(scenario, "fewest")


def test_cluster_heals_after_successive_node_losses() -> None:
    """Each node is lost as soon as the previous one has been replaced.

    Losing all three of the six at once would cost a quorum.
    """

    async def scenario(cluster: SimCluster, clerk: AsyncStore, admin: ControllerClient) -> None:
        clients = Clients(cluster, "two")
        for gone in (["n2"], ["n2", "n3"], ["n2", "n3", "n4"]):
            cluster.nodes[gone[-1]].crash()
            await until(
                lambda gone=gone: is_replicated_without(cluster, *gone),  # type: ignore[misc]
                GRACE + BOUND,
                f"whole without {gone}",
            )
        await clients.stop_and_check()

    run_scenario(scenario, "two")


def test_groups_without_quorum_wait_for_nodes_to_return() -> None:
    """n4 and n5 are two of the three voters of groups 1 and 3, and a change needs a quorum."""

    async def scenario(cluster: SimCluster, clerk: AsyncStore, admin: ControllerClient) -> None:
        for name in ("n4", "n5"):
            cluster.nodes[name].crash()
        await asyncio.sleep(GRACE + 10.0)

        report = healer(cluster).health_report()
        assert [node.node for node in report.nodes if node.health == "dead"] == ["n4", "n5"]
        leaderless = [line.partition(":")[0] for line in report.why if "no leader" in line]
        assert leaderless == ["group 1 has no leader", "group 3 has no leader"]
        for name in ("n4", "n5"):
            await cluster.nodes[name].start()
        await until(lambda: is_replicated_without(cluster), 10.0, "they came back, and all is well")
        assert set(next_replica_ids(cluster).values()) == {4}, "no replica may be created"

    run_scenario(scenario, "together")


def test_replacement_is_cancelled_if_node_returns_first() -> None:
    """The empty n7 is the replacement, but is paused and cannot catch up before n3 returns."""

    async def scenario(cluster: SimCluster, clerk: AsyncStore, admin: ControllerClient) -> None:
        cluster.nodes["n3"].crash()
        await until(lambda: promoting(cluster, CONTROLLER) == ["n7"], GRACE + BOUND, "begun")
        cluster.nodes["n7"].pause()
        await cluster.nodes["n3"].start()

        await until(lambda: voters(cluster, CONTROLLER) == {"n1", "n2", "n3"}, BOUND, "taken back")
        cluster.nodes["n7"].resume()
        await until(lambda: is_replicated_without(cluster, "n7"), BOUND, "whole")
        ids = next_replica_ids(cluster)
        await assert_holds_for(
            2 * GRACE, lambda: next_replica_ids(cluster) == ids, "and nothing more is done"
        )
        (done,) = [
            line
            for line in healer(cluster).health_report().done
            if line.startswith("cancel adding")
        ]
        assert done.endswith("n3 is back")

    run_scenario(scenario, "returns", nodes=7, groups=1)


def test_dead_replacement_node_is_replaced_by_another() -> None:
    async def scenario(cluster: SimCluster, clerk: AsyncStore, admin: ControllerClient) -> None:
        cluster.nodes["n3"].crash()
        await until(lambda: promoting(cluster, CONTROLLER) == ["n7"], GRACE + BOUND, "begun")
        cluster.nodes["n7"].crash()

        await until(
            lambda: is_replicated_without(cluster, "n3", "n7"), 2 * (GRACE + BOUND), "whole"
        )

    run_scenario(scenario, "successor dies", nodes=7, groups=1)


def test_node_returning_after_replacement_drops_its_replicas() -> None:
    """Its replicas were replaced, so it deletes them and becomes a spare."""

    async def scenario(cluster: SimCluster, clerk: AsyncStore, admin: ControllerClient) -> None:
        late = cluster.nodes["n2"]
        late.crash()
        await until(
            lambda: is_replicated_without(cluster, "n2"), GRACE + BOUND, "replicas made anew"
        )

        await late.start()
        await until(lambda: late.host is not None and not late.host.replicas, BOUND, "let go")
        gone = []
        for name in sorted(set(cluster.nodes) - {"n1", "n2", "n3"}):
            gone.append(name)
            cluster.nodes[name].crash()
            await until(lambda: is_replicated_without(cluster, *gone), GRACE + BOUND, "whole again")

        assert all("n2" in voters(cluster, gid) for gid in cluster.placement)

    run_scenario(scenario, "too late")


def test_a_flapping_node_is_left_alone() -> None:
    """The node is repeatedly down for most of the grace period, and up only briefly in between."""

    async def scenario(cluster: SimCluster, clerk: AsyncStore, admin: ControllerClient) -> None:
        clients = Clients(cluster, "flaps")
        ids = next_replica_ids(cluster)
        for _ in range(8):
            cluster.nodes["n5"].crash()
            await asyncio.sleep(GRACE - 1.5)
            await cluster.nodes["n5"].start()
            await asyncio.sleep(1.5)
        await until(lambda: is_replicated_without(cluster), BOUND, "whole")

        assert next_replica_ids(cluster) == ids, "no replica may be created"
        await clients.stop_and_check()

    run_scenario(scenario, "flaps")


def test_node_partitioned_only_from_controller_is_not_dead() -> None:
    """The controller's leader cannot reach n5, but the leader of n5's groups can."""

    async def scenario(cluster: SimCluster, clerk: AsyncStore, admin: ControllerClient) -> None:
        ids = next_replica_ids(cluster)
        cluster.network.isolate(
            cluster.nodes["n5"].address, [cluster.nodes[n].address for n in ("n1", "n2", "n3")]
        )
        at = controller(cluster)

        await assert_holds_for(
            3 * GRACE, lambda: next_replica_ids(cluster) in ({}, ids), "nothing is done"
        )

        found = {node.node: node.health for node in healer(cluster).health_report().nodes}
        assert controller(cluster) is at
        assert found["n5"] == "suspect"
        assert {health for name, health in found.items() if name != "n5"} == {"alive"}

    run_scenario(scenario, "cut off")


def test_partitioned_controller_leader_replaces_no_healthy_node() -> None:
    """An isolated controller leader must not conclude that all other nodes are dead.

    Its successor restarts failure detection and replaces it, and that result stands after the
    partition heals.
    """

    async def scenario(cluster: SimCluster, clerk: AsyncStore, admin: ControllerClient) -> None:
        clients = Clients(cluster, "partition")
        at = controller(cluster)
        others = [node.address for node in cluster.nodes.values()]
        cluster.network.isolate(at.address, others)

        await until(
            lambda: is_replicated_without(cluster, str(at.name)), GRACE + BOUND, "made up for"
        )
        cluster.network.heal()
        await asyncio.sleep(GRACE)
        await until(lambda: is_replicated_without(cluster, str(at.name)), BOUND, "still so")
        await clients.stop_and_check()

    run_scenario(scenario, "partition")


def test_paused_controller_leader_restarts_failure_detection() -> None:
    """The leader sees twice the grace period pass in an instant, although no node was silent."""

    async def scenario(cluster: SimCluster, clerk: AsyncStore, admin: ControllerClient) -> None:
        await asyncio.sleep(GRACE)
        ids = next_replica_ids(cluster)
        for node in cluster.nodes.values():
            node.pause()
        await asyncio.sleep(2 * GRACE)
        for node in cluster.nodes.values():
            node.resume()

        await asyncio.sleep(GRACE)
        await until(lambda: is_replicated_without(cluster), BOUND, "whole")
        assert next_replica_ids(cluster) == ids, "no replica may be created"

    run_scenario(scenario, "stood still")


def test_orphaned_learner_is_removed() -> None:
    """An operator's command crashed after the leader's response, before it created the replica."""

    async def scenario(cluster: SimCluster, clerk: AsyncStore, admin: ControllerClient) -> None:
        node = cluster.leader(GroupId(1))
        assert node is not None and node.host is not None
        node.host.replicas[GroupId(1)].change_members(add=[(cluster.nodes["n1"].name, "n1")])
        await until(lambda: promoting(cluster, GroupId(1)) == ["n1"], 1.0, "added")

        took = await until(
            lambda: is_replicated_without(cluster), POLICY.orphan_seconds + 5.0, "struck"
        )

        assert took > POLICY.orphan_seconds - 1.5, (
            "the operator must get time to create the replica"
        )

    run_scenario(scenario, "orphan")


def test_healer_does_not_cancel_operator_replacement() -> None:
    """The operator replaces the live n4, which the healer must not treat as having returned."""

    async def scenario(cluster: SimCluster, clerk: AsyncStore, admin: ControllerClient) -> None:
        gid = GroupId(1)
        node = cluster.leader(gid)
        assert node is not None and node.host is not None
        replica = node.host.replicas[gid]
        leaving = next(m for m in replica.core.membership.voters if m.node != node.name)
        learner = replica.core.membership.next_id
        replica.change_members(add=[(cluster.nodes["n1"].name, "n1")], remove=[leaving.id])
        await asyncio.sleep(POLICY.orphan_seconds - 2.0)
        await cluster.nodes["n1"].create_replica(
            ReplicaRecord(gid, cluster.uuids[gid], learner, 4711)
        )

        await until(lambda: "n1" in voters(cluster, gid), 5.0, "it ends")
        ids = next_replica_ids(cluster)
        await assert_holds_for(2 * GRACE, lambda: next_replica_ids(cluster) == ids, "and stays so")
        assert str(leaving.node) not in voters(cluster, gid)

    run_scenario(scenario, "operator")


def test_leaders_are_colocated_after_full_restart() -> None:
    async def scenario(cluster: SimCluster, clerk: AsyncStore, admin: ControllerClient) -> None:
        for node in list(cluster.nodes.values()):
            node.kill()
        for node in list(cluster.nodes.values()):
            await node.start()
        await until(lambda: len(next_replica_ids(cluster)) == len(cluster.placement), 10.0, "led")

        await until(
            lambda: max(leads(cluster).values()) == len(next_replica_ids(cluster)), 40.0, "gathered"
        )

        counts = leads(cluster)
        await assert_holds_for(30.0, lambda: leads(cluster) == counts, "nobody hands anything on")
        await clerk.put("key", "value")

    run_scenario(scenario, "gather", nodes=3, groups=5)


def test_idle_cluster_moves_no_leaders_or_replicas() -> None:
    """Leadership must not keep rotating among the nodes."""

    async def scenario(cluster: SimCluster, clerk: AsyncStore, admin: ControllerClient) -> None:
        await asyncio.sleep(30.0)
        ids, counts = next_replica_ids(cluster), leads(cluster)
        calls = cluster.network.counts.calls

        await assert_holds_for(60.0, lambda: leads(cluster) == counts, "nobody hands anything on")

        assert next_replica_ids(cluster) == ids
        calls = cluster.network.counts.calls - calls
        most = 6 * 35 + 5 * 62 + 6 * 7
        assert calls <= most, (
            "expected only a watch per 2 s, a heartbeat per second and a controller lookup per 10 s"
        )

    run_scenario(scenario, "quiet")


@pytest.mark.parametrize("seed", range(6))
def test_healing_converges_without_data_loss_under_random_faults(seed: int) -> None:
    """The cluster converges after random faults, once all but one node are healthy (L3, L5).

    The faults are short and long crashes, cut links, pauses and manual membership changes. In the
    end, every group has three voters on live nodes and no membership change in progress.
    """

    async def scenario(cluster: SimCluster, clerk: AsyncStore, admin: ControllerClient) -> None:
        rng = Random(f"healing/{seed}")
        clients = Clients(cluster, seed)
        names = list(cluster.nodes)
        addresses = [node.address for node in cluster.nodes.values()]
        loop = asyncio.get_running_loop()
        ends = loop.time() + 60.0
        while loop.time() < ends:
            node = cluster.nodes[rng.choice(names)]
            match rng.choice(["die", "die", "cut off", "stand still", "operator"]):
                case "die":
                    node.crash()
                    await asyncio.sleep(rng.choice([1.0, GRACE, 2 * GRACE]))
                    if not node.alive:
                        await node.start()
                case "cut off":
                    cluster.network.isolate(node.address, rng.sample(addresses, 4))
                    await asyncio.sleep(rng.choice([1.0, GRACE, 2 * GRACE]))
                    cluster.network.heal()
                case "stand still":
                    node.pause()
                    await asyncio.sleep(rng.choice([1.0, GRACE]))
                    node.resume()
                case "operator":
                    gid = rng.choice(list(cluster.placement))
                    leader = cluster.leader(gid)
                    if leader is not None and leader.host is not None:
                        replica = leader.host.replicas[gid]
                        try:
                            replica.change_members(add=[(node.name, str(node.address))])
                        except MembershipRefused, NotLeader:
                            continue
            await asyncio.sleep(rng.uniform(0.0, 4.0))
        gone = rng.choice(names)
        cluster.nodes[gone].crash()

        await until(
            lambda: is_replicated_without(cluster, gone),
            GRACE + 60 * cluster.raft.election_seconds_max,
            f"whole without {gone}",
        )
        await clients.stop_and_check()
        assert clients.acknowledged > 200

    run_scenario(scenario, f"random/{seed}")


# Disks


def test_node_with_full_disk_transfers_leadership() -> None:
    async def scenario(cluster: SimCluster, clerk: AsyncStore, admin: ControllerClient) -> None:
        await clerk.put("key", "before")
        clients = Clients(cluster, "full")
        full = cluster.leader(GroupId(1))
        assert full is not None
        full.space = DiskUsage(free=4, total=100)

        await until(lambda: leads(cluster)[str(full.name)] == 0, 10.0, "it leads nothing")
        acknowledged = clients.acknowledged
        await asyncio.sleep(2.0)
        assert clients.acknowledged > acknowledged + 20, "clients must be able to write"
        await assert_holds_for(
            10.0, lambda: leads(cluster)[str(full.name)] == 0, "nor is it given any"
        )
        full.space = None
        await clients.stop_and_check()

    run_scenario(scenario, "full", nodes=3, groups=2)


def test_writes_are_rejected_while_all_disks_are_full() -> None:
    async def scenario(cluster: SimCluster, clerk: AsyncStore, admin: ControllerClient) -> None:
        await clerk.put("key", "before")
        for node in cluster.nodes.values():
            node.space = DiskUsage(free=49, total=1000)
        await asyncio.sleep(2.0)

        began = asyncio.get_running_loop().time()
        with pytest.raises(DiskFull, match="free_percent_min"):
            await clerk.put("key", "after")
        assert asyncio.get_running_loop().time() - began < 5.0, "its deadline is 10 s"
        assert await clerk.get("key") == b"before"
        await clerk.delete("key")
        await assert_holds_for(5.0, lambda: len(next_replica_ids(cluster)) == 2, "groups are led")

        for node in cluster.nodes.values():
            node.space = DiskUsage(free=59, total=1000)
        await asyncio.sleep(2.0)
        with pytest.raises(DiskFull):
            await clerk.put("key", "a little more room is not enough")
        for node in cluster.nodes.values():
            node.space = DiskUsage(free=60, total=1000)
        await asyncio.sleep(2.0)
        await clerk.put("key", "lifted by itself")

    run_scenario(scenario, "all full", nodes=3, groups=1)


def test_node_with_slow_disk_transfers_leadership() -> None:
    """Every sync takes 1.5 E.

    Clients wait for one or two leadership transfers, and not for the slow disk.
    """

    async def scenario(cluster: SimCluster, clerk: AsyncStore, admin: ControllerClient) -> None:
        clients = Clients(cluster, "slow")
        await asyncio.sleep(2.0)
        slow = cluster.leader(GroupId(1))
        assert slow is not None
        slow.drive.sync_seconds = 1.5

        await until(
            lambda: cluster.leader(GroupId(1)) not in (None, slow), 8.0, "another one leads"
        )
        acknowledged = clients.acknowledged
        await assert_holds_for(
            15.0, lambda: cluster.leader(GroupId(1)) is not slow, "it is not given back"
        )
        assert clients.acknowledged > acknowledged + 100
        quick = {node.node: node.is_disk_fast for node in healer(cluster).health_report().nodes}
        assert quick == {name: int(name != slow.name) for name in cluster.nodes}
        slow.drive.sync_seconds = 0.0002
        await until(lambda: is_replicated_without(cluster), 20.0, "it catches up")
        await clients.stop_and_check()

    run_scenario(scenario, "slow", nodes=3, groups=2)


def test_node_is_replaced_despite_frequent_controller_failovers() -> None:
    """The controller's leader is killed at intervals shorter than the grace period."""

    async def scenario(cluster: SimCluster, _: AsyncStore, admin: ControllerClient) -> None:
        dead = next(name for name in ("n4", "n5") if name in voters(cluster, GroupId(1)))
        cluster.nodes[dead].crash()
        for _ in range(10):
            await asyncio.sleep(0.8 * GRACE)
            leader = cluster.leader(CONTROLLER)
            if leader is not None:
                leader.crash()
                await asyncio.sleep(0.5)
                await leader.start()
            if (there := voters(cluster, GroupId(1))) and dead not in there:
                return
        raise AssertionError(f"{dead} still counts")

    placement = {CONTROLLER: ["n1", "n2", "n3"], GroupId(1): ["n4", "n5", "n6"]}
    run_scenario(scenario, "heirs", nodes=7, groups=1, placement=placement)
