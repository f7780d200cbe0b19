"""Tests that a replica with an unreadable value stops alone, and is replaced only with proof."""

import asyncio
from random import Random

import pytest

from raft.disk.state_rows import rows_prefix
from raft.errors import UNREADABLE_DATA, UnreadableValue
from raft.types import GroupId
from shardkv.cluster.recovery.assessment import describe_assessment
from shardkv.cluster.recovery.recover_group import RecoveryProcedure
from shardkv.node.hinted_handoff.replicas import Replicas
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


def report_damage(node, gid, install_offset=0):
    replica = node.host.replicas[gid]
    key = rows_prefix(gid, replica.store.install + install_offset) + b"key"
    node.host.on_unreadable_value(UnreadableValue(key, "large/1.batch: wrong length or checksum"))
    return replica


def roles(cluster, gid):
    leader = cluster.leader(gid)
    return leader, [node for node in cluster.nodes.values() if node is not leader]


@pytest.mark.long
@pytest.mark.parametrize("gid", [0, 1], ids=["controller", "group"])
@pytest.mark.parametrize("leads", [False, True], ids=["follower", "leader"])
def test_damaged_replica_is_re_created_while_the_others_keep_serving(gid, leads):
    async def scenario(cluster, clerk, admin):
        clients = Clients(cluster, leads)
        leader, followers = roles(cluster, gid)
        node = leader if leads else followers[0]

        damaged = report_damage(node, gid)

        stopped = {at: one.stop_reason for at, one in node.host.replicas.items() if one.stop_reason}
        assert stopped == {gid: UNREADABLE_DATA}
        await until(lambda: node.host.replicas.get(gid) is not damaged, 20, "it is deleted")
        await until(
            lambda: (
                len(voters(cluster, gid)) == 3
                and damaged.id not in [member.id for member in cluster.voters(gid)]
            ),
            40,
            "it is re-created",
        )
        await clients.stop_and_check()

    run_scenario(scenario, f"unreadable/{gid}/{leads}", nodes=3, groups=2)


def test_hinted_handoff_ignores_the_frozen_state_of_a_damaged_replica():
    async def scenario(cluster, clerk, admin):
        await clerk.put("key", "value")
        leader = cluster.leader(ONE)
        replicas = Replicas(leader.assembly.service.groups)
        assert replicas.key_state(b"key").value == b"value"

        report_damage(leader, ONE)

        assert replicas.key_state(b"key") is None and replicas.may_have_leader(b"key")

    run_scenario(scenario, "hints", nodes=3, groups=1, nshards=2)


def test_damage_in_another_install_stops_nothing():
    async def scenario(cluster, clerk, admin):
        assert report_damage(cluster.leader(ONE), ONE, install_offset=1).stop_reason is None

    run_scenario(scenario, "garbage", nodes=3, groups=1, nshards=2)


@pytest.mark.long
@pytest.mark.parametrize("is_behind", [False, True], ids=["complete log", "shorter log"])
def test_damaged_majority_is_kept_and_recovered_from_the_intact_replica(is_behind):
    async def scenario(cluster, clerk, admin):
        leader, (follower, intact) = roles(cluster, ONE)
        await clerk.put("early", "yes")
        await asyncio.sleep(0.5)
        if is_behind:
            intact.crash()
            await clerk.put("late", "yes")
        damaged = [(node, report_damage(node, ONE)) for node in (leader, follower)]
        if is_behind:
            await intact.start()
        await assert_holds_for(
            15,
            lambda: all(node.host.replicas.get(ONE) is replica for node, replica in damaged),
            "nothing is deleted",
        )
        operator = operator_on(leader, cluster)
        recovery = RecoveryProcedure(operator.transport, operator.nodes, Random(1), print)

        found = await recovery.plan(ONE, (await admin.newest()).directory.groups[ONE], ())
        source, _ = await recovery.apply(admin, ONE, deadline=deadline())
        await recovery.add_voters(ONE, list(cluster.nodes), deadline=deadline())

        assert found.safe is not is_behind
        assert ("shardkv rescue" in "\n".join(describe_assessment(found))) is is_behind
        assert source == intact.name
        assert voters(cluster, ONE) == set(cluster.nodes)
        assert await clerk.get("early") == b"yes"

    run_scenario(scenario, "majority", nodes=3, groups=1)
