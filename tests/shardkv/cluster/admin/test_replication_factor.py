"""Tests for the precedence of replication factor settings and for under-replication warnings."""

from collections.abc import Mapping

import pytest

from raft.types import GroupId, GroupUuid, NodeId
from shardctrler.machine import dry_run
from shardctrler.setting_types import ClusterSettings, ReplicationFactors
from shardctrler.settings import set_auto_grow_command
from shardctrler.types import (
    ConfigNumber,
    Directory,
    GroupInfo,
    GroupMember,
    GroupRecord,
    NodeAddresses,
    ShardConfig,
    View,
)
from shardkv.cli.configuration import updated_replication_factors
from shardkv.cluster.admin.replica_moves import MemberChange
from shardkv.cluster.admin.replication_factor import (
    factors_after_change,
    factors_before_change,
    initial_replication,
    spare_node_advice,
    voter_counts,
)
from shardkv.diagnosis.replication import desired_replication, under_replication_warnings
from tests.support.node_reports import members, node, replica, seen


def view(factors: ReplicationFactors, groups: Mapping[int, str], nodes: str) -> View:
    """Return a view of joined groups on the named nodes."""
    found = {
        GroupId(gid): tuple(GroupMember(NodeId(name), name) for name in names.split())
        for gid, names in groups.items()
    }
    uuids = {gid: GroupUuid(bytes([gid]) * 16) for gid in found}
    config = ShardConfig(
        ConfigNumber(1),
        (GroupId(1),),
        {gid: GroupInfo(uuids[gid], members) for gid, members in found.items()},
    )
    records = {gid: GroupRecord(uuids[gid], 1, members) for gid, members in found.items()}
    addresses = {NodeId(name): NodeAddresses(name, name) for name in nodes.split()}
    settings = ClusterSettings(default_factor=factors.default, group_factors=factors.overrides)
    return View(config, Directory(1, records, addresses, settings))


CONTROLLER = node("n1", replica(1, gid=0, voters=members("1:n1")))


def test_under_replication_warning_lists_each_group_and_count() -> None:
    assert under_replication_warnings(
        view(ReplicationFactors(3), {1: "n1", 2: "n1"}, "n1"), [CONTROLLER]
    ) == (
        "the controller's group has 1 of 3 replicas: add 2 nodes",
        "group 1 has 1 of 3 replicas: add 2 nodes",
        "group 2 has 1 of 3 replicas: add 2 nodes",
    )
    assert under_replication_warnings(
        view(ReplicationFactors(3), {1: "n1 n2 n3", 2: "n1 n2"}, "n1 n2 n3"), []
    ) == ("group 2 has 2 of 3 replicas: `shardkv ctl plan` shows the planned repair",)


def test_fully_replicated_groups_produce_no_warning() -> None:
    assert (
        under_replication_warnings(view(ReplicationFactors(1), {1: "n1"}, "n1 n2 n3"), [CONTROLLER])
        == ()
    )
    assert (
        under_replication_warnings(
            view(ReplicationFactors(3, {0: 1, 1: 1}), {1: "n1"}, "n1 n2 n3"), [CONTROLLER]
        )
        == ()
    )
    assert (
        under_replication_warnings(view(ReplicationFactors(), {1: "n1"}, "n1"), [CONTROLLER]) == ()
    ), "the cluster has only one node"
    assert under_replication_warnings(view(ReplicationFactors(), {1: "n1"}, "n1 n2 n3"), []) == (
        "group 1 has 1 of 3 replicas because no replication factor is set: `shardkv ctl copies 3` "
        "sets it",
    )


@pytest.mark.parametrize(
    ("copies", "asked", "founders", "factors"),
    [
        pytest.param({0: 1, 1: 1}, 3, 1, ReplicationFactors(3), id="there were not enough nodes"),
        pytest.param({0: 3, 1: 3}, 3, 3, ReplicationFactors(3), id="all as asked for"),
        pytest.param({0: 1, 1: 1}, 1, 3, ReplicationFactors(1), id="one was asked for"),
        pytest.param(
            {0: 3, 1: 3, 5: 1}, 3, 3, ReplicationFactors(3, {5: 1}), id="joined with --few-copies"
        ),
        pytest.param(
            {0: 3, 1: 4, 2: 5}, 5, 5, ReplicationFactors(5, {0: 3, 1: 4}), id="copies were removed"
        ),
    ],
)
def test_upgraded_cluster_keeps_its_chosen_replication_factor(
    copies: Mapping[int, int], asked: int, founders: int, factors: ReplicationFactors
) -> None:
    assert initial_replication(copies, asked, founders) == factors


def test_voter_counts_are_unknown_during_member_change() -> None:
    assert voter_counts([1], seen()) == {1: 3}
    assert voter_counts([1, 2], seen()) is None
    assert voter_counts([1], seen(learners=members("4:n7"), promote=(4,))) is None


def test_replication_factor_is_lowered_before_removing_a_voter() -> None:
    group = replica(1, voters=members("1:n1 2:n2 3:n3"), learners=members("4:n4"), promote=(4,))
    factors = ReplicationFactors(3, {2: 5})

    assert factors_before_change(
        MemberChange(1, (), ("n3",)), group, factors
    ) == ReplicationFactors(3, {2: 5, 1: 2})
    assert factors_before_change(MemberChange(1, (), ("n7",)), group, factors) == factors, (
        "n7 has no replica"
    )
    assert factors_before_change(MemberChange(1, ("n7",), ("n3",)), group, factors) == factors, (
        "the number of voters is unchanged"
    )
    assert factors_before_change(
        MemberChange(2, (), ("n4",)), group, factors
    ) == ReplicationFactors(3), "n4 was about to be promoted"
    assert factors_before_change(
        MemberChange(1, (), ("n3",)), group, ReplicationFactors(2)
    ) == ReplicationFactors(2), "the factor is already two"
    assert factors_before_change(
        MemberChange(1, (), ("n3",)), group, ReplicationFactors()
    ) == ReplicationFactors(0, {1: 2}), "automatic growth might add the voter back"


def test_adding_a_voter_back_restores_replication_factor() -> None:
    assert factors_after_change(1, 3, ReplicationFactors(3, {1: 2})) == ReplicationFactors(3)
    assert factors_after_change(1, 3, ReplicationFactors(5, {1: 2})) == ReplicationFactors(
        5, {1: 3}
    )
    assert factors_after_change(1, 4, ReplicationFactors(3)) == ReplicationFactors(3, {1: 4})
    assert factors_after_change(1, 2, ReplicationFactors(3, {1: 2})) == ReplicationFactors(
        3, {1: 2}
    )


def test_unset_replication_factor_becomes_three_as_cluster_grows() -> None:
    def desired(
        factors: ReplicationFactors, nodes: str, *, by_itself: bool = True
    ) -> ReplicationFactors:
        there = view(factors, {1: "n1"}, nodes)
        change = set_auto_grow_command(there, by_itself)
        return desired_replication(
            there.directory if change is None else dry_run(there, change).directory
        )

    assert desired(ReplicationFactors(), "n1 n2") == ReplicationFactors(3)
    assert desired(ReplicationFactors(), "n1") == ReplicationFactors(), (
        "a single node is intentional"
    )
    assert desired(ReplicationFactors(), "n1 n2 n3", by_itself=False) == ReplicationFactors()
    assert desired(ReplicationFactors(1), "n1 n2 n3") == ReplicationFactors(1), (
        "an explicit factor is kept"
    )
    assert desired(ReplicationFactors(0, {1: 1}), "n1 n2 n3").of(1) == 1, (
        "an explicit factor for one group is kept"
    )


def test_latest_replication_factor_setting_wins() -> None:
    assert updated_replication_factors(ReplicationFactors(3, {5: 1}), 1, 2) == ReplicationFactors(
        3, {5: 1, 2: 1}
    )
    assert updated_replication_factors(
        ReplicationFactors(3, {5: 1}), 5, None
    ) == ReplicationFactors(5), "a cluster-wide factor overrides that of group 5"


def test_spare_node_advice_names_the_node_and_how_to_use_it() -> None:
    three = {"n1": 3, "n2": 2, "n3": 2}
    nodes = [
        node(name, *(replica(1, gid=10 + at) for at in range(count)))
        for name, count in three.items()
    ]
    whole = view(ReplicationFactors(3), {1: "n1 n2 n3"}, "n1 n2 n3 n4")

    assert spare_node_advice(whole, nodes) == ""
    assert spare_node_advice(whole, [*nodes, node("n4")]) == (
        "n4 has no replicas and will replace a node that fails; to assign shards now, run "
        "`shardkv ctl join 2=n2,n3,n4`"
    )
    growing = dry_run(whole, set_auto_grow_command(whole, True))
    assert spare_node_advice(growing, [*nodes, node("n4")]) == "", (
        "automatic growth gives n4 its share instead"
    )
    lacking = view(ReplicationFactors(5), {1: "n1 n2 n3"}, "n1 n2 n3 n4")
    assert spare_node_advice(lacking, [*nodes, node("n4")]) == "", (
        "an under-replicated group needs n4"
    )
