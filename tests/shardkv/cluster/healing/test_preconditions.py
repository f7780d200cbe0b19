"""Tests that no rule of the planner gets a harmful step past the preconditions."""

from collections import Counter
from dataclasses import replace

import pytest

from shardctrler.setting_types import NodeState
from shardkv.cluster.admin.fault_tolerance import fault_tolerance
from shardkv.cluster.healing import growth
from shardkv.cluster.healing.cluster_view import ClusterView, GrowthView, HealPolicy
from shardkv.cluster.healing.context import PlanningContext
from shardkv.cluster.healing.overflows import Overflows
from shardkv.cluster.healing.planner import plan
from shardkv.cluster.healing.preconditions import (
    URGENT_COMPACTION_FACTOR,
    objections,
    required_links,
)
from shardkv.cluster.healing.shard_placement import Measurements
from shardkv.cluster.healing.step_types import (
    AbortChange,
    AddVoters,
    CreateGroups,
    MoveReplica,
    MoveShards,
    ReplaceReplica,
)
from shardkv.protocol.placement import Volume
from tests.support.instant_cluster import InstantCluster
from tests.support.planner_views import GONE, LEARNS, POLICY, cluster, group, member, node

GIB = 1024**3
OLD = ["n1", "n2", "n3"]


def model_of(names: str, *, data_gib: float = 0, **disks_gib: float) -> InstantCluster:
    model = InstantCluster(names)
    model.shard_bytes = int(data_gib * GIB / 64)
    model.disks = {name: int(size * GIB) for name, size in disks_gib.items()}
    return model


def group_count(model: InstantCluster) -> int:
    return len(model.groups) - 1


# Fault tolerance


@pytest.mark.parametrize(
    ("before", "after", "is_covered"),
    [
        ("abc", "abd", True),
        ("abc", "aab", False),
        ("aab", "abb", True),
        ("aab", "aaa", False),
        ("abc", "aabbc", True),
        ("abc", "aaabc", False),
        ("abc", "aabc", False),
        ("abcde", "aabbc", False),
        ("aaaaa", "abc", False),
        ("aaaa", "aaa", False),
        ("a", "aa", True),
    ],
)
def test_fault_tolerance_compares_nodes_quorums_and_copies(before, after, is_covered):
    def of(zones):
        return fault_tolerance(tuple((zone, str(at)) for at, zone in enumerate(zones)), len(zones))

    assert of(after).covers(of(before)) is is_covered


def test_new_groups_get_as_many_replicas_as_the_largest_group():
    model = InstantCluster("n1 n2 n3 n4 n5 n6", {0: list(OLD), 1: [*OLD, "n4", "n5"]})

    assert model.settle() == ()
    assert {len(model.groups[gid]) for gid in model.owners} == {5}
    assert model.peak <= 1.10


@pytest.mark.parametrize("factor", [1, 2])
def test_clusters_with_few_replicas_rebalance(factor):
    model = InstantCluster("n1 n2 n3", {0: OLD[:factor], 1: OLD[:factor]})
    model.replication_factor = factor

    assert model.settle() == ()
    assert {len(model.groups[gid]) for gid in model.owners} == {factor}
    assert model.peak <= 1.10


def test_hot_shards_stay_in_a_group_with_more_replicas():
    groups = {0: list(OLD), 1: [*OLD, "n4", "n5"], 2: ["n6", "n7", "n8"]}
    model = InstantCluster("n1 n2 n3 n4 n5 n6 n7 n8", groups, shards=2)
    model.owners = [1, 1]
    model.measurements = Measurements(load=((1000.0, 1000.0),))

    model.settle()
    assert model.owners == [1, 1]

    model.groups[1] = list(OLD)
    model.settle()
    assert sorted(model.owners) == [1, 2]


def test_every_shard_keeps_its_copy_in_a_second_zone():
    model = InstantCluster("a1 a2 b1 a3 a4 a5")

    model.settle()

    assert all("b1" in model.groups[gid] for gid in model.owners)
    assert all(model.shares().values())


def test_more_replicas_are_not_added_if_one_zone_would_hold_a_majority():
    model = InstantCluster("a1 b1 c1 a2 a3")
    model.replication_factor, model.grows = 5, False

    reasons = model.settle()

    assert model.zones == {"abc"}
    assert any("add a node in another domain" in line for line in reasons)

    model.names.append("b2")
    model.settle()
    assert model.zones == {"aabbc"}


def test_the_planner_drops_a_harmful_step_that_a_rule_has_not_checked(monkeypatch):
    model = InstantCluster("a1 b1 c1 a2")
    harmful = MoveReplica(1, "a1", "b1", 2, "a2", "")
    monkeypatch.setattr(growth, "next_growth_step", lambda _: harmful)

    assert plan(model.view(), HealPolicy()).step is None


# Disk space


def test_no_group_is_created_on_disks_that_are_too_small_for_its_share():
    model = model_of("n1 n2 n3 n4 n5 n6", data_gib=100, n4=60, n5=60, n6=60)

    (line,) = model.settle()

    assert group_count(model) == 1
    assert line.startswith("n4, n5, n6 hold no data: n4 needs 62.7 GiB of disk space and has 57.0")

    model.disks = dict.fromkeys(model.disks, 100 * GIB)
    assert model.settle() == () and model.peak == 1


def test_one_small_disk_does_not_keep_the_other_new_nodes_empty():
    model = model_of("n1 n2 n3 n4 n5 n6 n7", data_gib=100, n5=10)

    (line,) = model.settle()

    assert Counter(model.shares().values()) == {32: 6, 0: 1}
    assert "enlarge its disk" in line


@pytest.mark.parametrize("percent", [50, 70, 85])
def test_a_fourth_node_relieves_disks_that_cannot_hold_two_copies_of_a_share(percent):
    model = model_of("n1 n2 n3 n4", data_gib=percent, n1=100, n2=100, n3=100, n4=100)

    steps = [type(step) for step in model.steps()]

    assert steps == [CreateGroups] + [MoveShards] * (len(steps) - 1)
    assert (len(steps) > 1) == (percent > 50)
    assert model.peak == 1 and not model.filling


def test_filling_stops_when_a_disk_gets_too_full_and_continues_afterward():
    model = model_of("n1 n2 n3 n4", data_gib=80, n1=100, n2=100, n3=100, n4=100)
    steps = model.steps()
    next(steps), next(steps)
    model.filled["n4"] = 0.8

    reasons = model.settle()

    assert model.filling and "free disk space on n4" in reasons[0]
    model.filled.clear()
    assert model.settle() == () and model.peak == 1


def stuck_while_filling() -> InstantCluster:
    model = model_of("n1 n2 n3 n4 n5 n6", data_gib=64, n6=100)
    model.groups[2], model.filling = ["n4", "n5", "n6"], {2}
    model.owners[:4] = [2] * 4
    return model


def test_a_group_that_cannot_be_filled_does_not_keep_new_nodes_empty():
    model = stuck_while_filling()
    model.filled["n6"] = 0.56
    model.names += ["n7", "n8", "n9"]

    model.settle()

    assert (model.shares()["n6"], model.shares()["n7"]) == (4, 22)


def test_hot_shards_do_not_leave_a_group_that_would_then_be_filled_again():
    model = stuck_while_filling()
    model.filled["n6"] = 0.56
    model.measurements = Measurements(load=((1000.0,) * 4 + (1.0,) * 60,))

    assert plan(model.view(), HealPolicy()).step is None


def test_a_cordoned_node_receives_no_further_batch():
    model = stuck_while_filling()
    model.states["n6"] = NodeState.CORDONED

    assert "run `shardkv ctl uncordon n6`" in model.settle()[0]
    assert model.owners.count(2) == 4


def test_an_identical_node_replaces_a_dead_one_whose_disk_was_nearly_full():
    model = model_of("n1 n2 n3 n4", data_gib=88, n1=100, n2=100, n3=100, n4=100)
    model.dead.add("n3")

    model.settle()

    assert sorted(model.groups[1]) == ["n1", "n2", "n4"]


def test_a_full_disk_does_not_take_the_spare_that_a_repair_will_need():
    full = node("n2", has_disk_space=False, full_seconds=100.0)
    view = cluster(node("n1"), full, node("n3", GONE / 2), node("n4"), group(in_contact=("n2",)))
    growing = replace(view, growth=GrowthView(3, 1, frozenset({1}), frozenset({1})))

    assert plan(growing, POLICY).step is None


def test_a_cordoned_node_keeps_its_replica_when_its_disk_is_full():
    model = model_of("n1 n2 n3 n4", data_gib=96, n3=100)
    model.states["n3"] = NodeState.CORDONED

    found = plan(model.view(), HealPolicy())
    step, reasons = found.step, found.reasons

    assert not isinstance(step, MoveReplica)
    assert any(line.endswith("run `shardkv ctl replace 1:n3 n4`") for line in reasons)


def test_a_filling_mark_without_missing_shards_is_cleared():
    model = InstantCluster("n1 n2 n3 n4 n5 n6")
    model.settle()
    model.filling = {2}

    assert [(step.moves, step.filled) for step in model.steps()] == [((), (2,))]


def with_data(view: ClusterView, *owners: int) -> ClusterView:
    return replace(view, owners=owners, shard_bytes=(10 * GIB,) * len(owners))


def room_for(replicas: int, id: str = "") -> Volume:
    return Volume(id, int(replicas * 10 * GIB * URGENT_COMPACTION_FACTOR) + GIB, 100 * GIB, GIB)


def test_a_repair_skips_a_node_on_which_the_replica_does_not_fit():
    nodes = [node("n1"), node("n2"), node("n3", GONE), node("n4", volume=room_for(1))]
    lost = group(in_contact=("n2",))

    def step_for(*parts):
        return plan(with_data(cluster(*parts), 1, 1), POLICY)

    assert step_for(*nodes, lost).step is None
    assert "n4 needs 21.0 GiB" in step_for(*nodes, lost).reasons[-1]
    assert step_for(*nodes, node("n5", volume=room_for(2)), lost).step.to == "n5"


@pytest.mark.parametrize(("copying_to", "is_allowed"), [("n4", False), ("n5", False), ("n6", True)])
def test_transfers_in_flight_count_on_every_node_of_a_volume(copying_to, is_allowed):
    nodes = [*map(node, OLD), node("n6"), *[node(n, volume=room_for(1, "v")) for n in ("n4", "n5")]]
    copying = group(2, learners=(member(4, copying_to),), promote=(4,))
    view = with_data(cluster(*nodes, group(1), copying), 1, 2)

    found = objections(PlanningContext(view, POLICY), AddVoters(1, "n1", ("n4",), 4))

    assert (not found) is is_allowed


def test_shards_that_are_still_arriving_count_as_in_flight():
    nodes = [*map(node, OLD), node("n4", volume=room_for(1))]
    step = AddVoters(1, "n1", ("n4",), 4)

    def found(arrived: int):
        second = group(2, "n4", "n4", is_migrating=True, shard_bytes=((1, arrived),))
        return objections(
            PlanningContext(with_data(cluster(*nodes, group(1), second), 1, 2), POLICY), step
        )

    assert found(5 * GIB) and not found(10 * GIB)


def test_a_change_is_canceled_if_its_target_fills_up():
    target = node("n4", 0.0, (1, 4), has_disk_space=False)
    view = cluster(node("n1"), node("n2"), node("n3", GONE), target, LEARNS)

    assert plan(view, POLICY).step == AbortChange(1, "n1", (4,), "the disk of n4 is full")


def test_the_advice_for_a_full_cluster_counts_the_nodes_that_restore_a_quorum():
    model = model_of("n1 n2 n3", data_gib=96, n1=100, n2=100, n3=100)

    def advice():
        return [line for line in model.settle() if "short of disk space, and" in line]

    assert "add 2 nodes with more than 120.2 GiB" in advice()[0]

    model.names.append("n4")
    assert "add a node with" in advice()[0]
    assert "n4" in model.groups[1]

    model.names.append("n5")
    model.settle()
    assert {"n4", "n5"} <= set(model.groups[1])


def test_a_replica_leaves_a_full_disk_only_after_a_while_and_if_rebalancing_is_on():
    def view(seconds: float, *, grows: bool = True) -> ClusterView:
        full = node("n3", has_disk_space=False, full_seconds=seconds)
        settings = GrowthView(3, 1, frozenset({1}), frozenset({1})) if grows else None
        return replace(cluster(node("n1"), node("n2"), full, node("n4"), group()), growth=settings)

    assert plan(view(19.0), POLICY).step is None
    assert plan(view(20.0), POLICY).step == MoveReplica(
        1, "n1", "n3", 3, "n4", "the disk of n3 is full"
    )
    assert plan(view(20.0, grows=False), POLICY)[:2] == (
        None,
        ("group 1: the disk of n3 is full; run `shardkv ctl replace 1:n3 n4`",),
    )


def test_a_node_that_blocks_an_import_is_relieved_only_after_the_delay():
    def step(seconds: float):
        small = node("n3", volume=Volume("", GIB // 10, GIB, 0), full_seconds=1000.0)
        view = cluster(node("n1"), node("n2"), small, node("n4"), group(stalled_seconds=seconds))
        view = replace(view, growth=GrowthView(3, 1, frozenset({1}), frozenset({1})))
        return plan(view, HealPolicy(stable_seconds=60.0)).step

    assert step(59.0) is None
    assert isinstance(step(60.0), MoveReplica)


def test_a_brief_stall_does_not_justify_a_move_to_a_fairly_full_disk():
    target = node("n4", volume=Volume("", GIB, 10 * GIB, 0))
    view = cluster(*map(node, OLD), target, group(stalled_seconds=1.0))

    found = objections(PlanningContext(view, POLICY), MoveReplica(1, "n1", "n3", 3, "n4", ""))

    assert any("90% full" in objection.reason for objection in found)


def test_only_a_repair_tries_a_node_on_which_another_group_did_not_fit():
    view = cluster(*map(node, (*OLD, "n4")), group(), group(2, overflowed=("n4",)))
    context = PlanningContext(view, POLICY)

    (objection,) = objections(context, MoveReplica(1, "n1", "n3", 3, "n4", ""))

    assert "did not fit on n4" in objection.reason
    assert not objections(context, ReplaceReplica(1, "n1", "n3", 3, "n4"))


def test_a_voter_that_was_full_briefly_is_not_a_failed_attempt():
    overflows, healthy = Overflows(), node("n3", volume=Volume("", GIB, 10 * GIB, 0))
    overflows.observe(group(), {"n3": healthy._replace(has_disk_space=False)}, 0.0)
    overflows.observe(group(), {"n3": healthy}, 1.0)

    assert overflows.observe(group(1, "n1", "n1 n2 n4"), {"n3": healthy}, 2.0) == ()


# Links and versions


def test_a_repair_needs_links_to_the_voters_that_are_in_contact():
    nodes = [node("n1"), node("n2"), node("n3", GONE), *map(node, ("n4", "n5", "n6"))]
    view = cluster(*nodes, group(1, "n1", "n1 n2 n3 n4 n5", in_contact=("n2", "n4")))

    links = required_links(PlanningContext(view, POLICY), ReplaceReplica(1, "n1", "n3", 3, "n6"))

    assert links == {link for n in ("n1", "n2", "n4") for link in ((n, "n6"), ("n6", n))}


def test_a_repair_avoids_a_node_that_one_follower_cannot_reach():
    nodes = [node("n1"), node("n2"), node("n3", GONE), node("n4"), node("n5")]
    view = cluster(*nodes, group(in_contact=("n2",)))

    assert plan(view, POLICY).step.to == "n4"
    assert plan(replace(view, broken_links=frozenset({("n2", "n4")})), POLICY).step.to == "n5"


def test_an_unreachable_node_stays_empty_and_the_others_get_their_share():
    model = InstantCluster("n1 n2 n3 n4 n5 n6 n7")
    model.broken_links = {(name, "n4") for name in model.names if name != "n4"}

    (line,) = model.settle()

    assert line.startswith("n4 holds no data: n1 cannot reach n4; check the peer address")
    assert Counter(model.shares().values()) == {32: 6, 0: 1}


# The number of groups


@pytest.mark.parametrize(
    "details",
    [
        {"avoided": True},
        {"has_disk_space": False},
        {"running": False, "silent_seconds": 5.0},
        {"state": NodeState.CORDONED},
        {"volume": Volume("", 0, GIB, 0)},
    ],
    ids=["avoided", "full", "down", "cordoned", "too small"],
)
@pytest.mark.parametrize("spares", [(), ("n7",)])
def test_a_former_member_that_cannot_take_replicas_causes_no_group(details, spares):
    model = InstantCluster("n1 n2 n3 n4 n5 n6")
    model.settle()
    model.view()
    model.groups[2] = ["n3", "n4", "n5"]
    model.names += spares
    model.broken_links = {(name, spare) for name in model.names for spare in spares}
    view = model.view()
    nodes = tuple(one._replace(**details) if one.node == "n6" else one for one in view.nodes)

    found = plan(replace(view, nodes=nodes), HealPolicy())
    step, reasons = found.step, found.reasons

    assert step is None
    assert "if that is permanent, run `shardkv ctl " in reasons[-1]


def test_new_nodes_get_no_more_groups_than_they_need_with_one_that_is_unreachable():
    model = InstantCluster("n1 n2 n3 n4 n5 n6")
    model.broken_links = {(name, "n6") for name in model.names if name != "n6"}

    assert model.settle()[0].endswith("run `shardkv ctl drain n6`")
    assert group_count(model) == 2

    model.broken_links.clear()
    assert model.settle() == ()
    assert group_count(model) == 2 and model.peak == 1
