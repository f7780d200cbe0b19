"""Tests that the planner gives every node its share of the replicas, and when it must not."""

from collections import Counter
from dataclasses import replace
from itertools import product
from random import Random
from typing import Any

import pytest

from shardctrler.setting_types import NodeState
from shardkv.cluster.admin.bootstrap import GroupSpec
from shardkv.cluster.admin.replica_placement import closeness, fatal_failure_domain
from shardkv.cluster.healing.cluster_view import ClusterView, GrowthView, HealPolicy
from shardkv.cluster.healing.planner import plan
from shardkv.cluster.healing.step_types import CreateGroups, MoveReplica
from shardkv.cluster.healing.summaries import balance_report
from shardkv.protocol.admin import Peak
from tests.support.instant_cluster import InstantCluster
from tests.support.planner_views import cluster, group, node
from tests.support.seeds import some

POLICY = HealPolicy(stable_seconds=20.0)
OLD = tuple(node(name, 0.0, (1, at)) for at, name in enumerate(("n1", "n2", "n3")))
NEW = tuple(node(name, is_new=True) for name in ("n4", "n5", "n6"))
SECOND = tuple(node(name, 0.0, (2, at)) for at, name in enumerate(("n4", "n5", "n6")))
CORDONED = NodeState.CORDONED


def growing(
    *parts: Any, shards: int = 64, joined: Any = (1,), seconds: float = 20.0
) -> ClusterView:
    growth = GrowthView(3, shards, frozenset(joined), frozenset(joined))
    owners = tuple(joined[at % len(joined)] for at in range(shards))
    return replace(cluster(*parts), growth=growth, stable_seconds=seconds, owners=owners)


def with_nodes(count: int, shards: int = 64) -> InstantCluster:
    return InstantCluster(" ".join(f"n{at + 1}" for at in range(count)), shards=shards)


def settled(model: InstantCluster) -> InstantCluster:
    model.settle()
    return model


CASES = {
    "three new nodes get a group": (growing(*OLD, *NEW, group(1)), ["n4 n5 n6"]),
    "a fourth node gets three": (
        growing(*OLD, NEW[0], group(1)),
        ["n4 n1 n2", "n3 n4 n1", "n2 n3 n4"],
    ),
    "growth is disabled": (cluster(*OLD, *NEW, group(1)), []),
    "the nodes have just changed": (growing(*OLD, *NEW, group(1), seconds=19.0), []),
    "the new node is cordoned": (growing(*OLD, node("n4", state=CORDONED), group(1)), []),
    "an operator has just emptied it": (growing(*OLD, NEW[0], group(1, vacated=("n4",))), []),
    "its disk is full": (growing(*OLD, node("n4", has_disk_space=False), group(1)), []),
    "a replica needs repair": (growing(*OLD, *NEW, group(1, in_contact=("n2",))), []),
    "there is one shard": (growing(*OLD, *NEW, group(1), shards=1), []),
    "a member is down": (growing(*OLD[:2], node("n3", 4.0), *NEW, group(1)), []),
    "an empty node is down": (growing(*OLD, *NEW, node("n7", 4.0), group(1)), ["n4 n5 n6"]),
    "shards are migrating": (growing(*OLD, *NEW, group(1, is_migrating=True)), []),
    "a membership is changing": (growing(*OLD, *NEW, group(1, settled=False)), []),
    "only some nodes have a location": (growing(*OLD, node("n4", place=("a",)), group(1)), []),
    "an interrupted group is completed": (
        growing(*OLD, SECOND[0], *NEW[1:], group(1), group(2, "n4", "n4", is_unjoined=True)),
        ["n4 n5 n6"],
    ),
    "every node has its share": (
        growing(*OLD, *SECOND, group(1), group(2, "n4", "n4 n5 n6"), joined=(1, 2)),
        [],
    ),
}


@pytest.mark.parametrize("case", CASES)
def test_groups_are_created_for_new_nodes(case: str) -> None:
    view, groups = CASES[case]
    specs = tuple(GroupSpec(gid, tuple(nodes.split())) for gid, nodes in enumerate(groups, 2))

    step = plan(view, POLICY).step

    assert (step and step.groups) == (specs or None)


def test_a_step_is_announced_while_the_planner_waits() -> None:
    view = growing(*OLD, *NEW, group(1), seconds=12.0)
    line = "in 8 s it will create group 2 on n4, n5, n6 to give every node its share of the shards"

    assert plan(view, POLICY).reasons == (line,)
    assert balance_report(view, POLICY) == ("active", (Peak("shards", "n1", 2000),), (line,))


def test_no_group_is_created_during_the_backoff_after_a_discard() -> None:
    view = replace(growing(*OLD, *NEW, group(1)), creation_backoff_seconds=64.0)

    assert plan(view, POLICY).reasons[0].startswith("in 64 s it will create group 2")


def test_a_group_that_has_left_is_neither_joined_again_nor_replaced() -> None:
    view = growing(*OLD, *SECOND, group(1), group(2, "n4", "n4 n5 n6"), joined=(1, 2))
    left = view.growth._replace(joined=frozenset({1}))

    assert plan(replace(view, growth=left), POLICY)[:2] == (None, ())


@pytest.mark.long
def test_cluster_stays_balanced_as_nodes_join_one_by_one() -> None:
    model = with_nodes(3)
    for count in range(4, 41):
        model.names.append(f"n{count}")

        assert model.settle() == ()
        assert model.peak <= (1.10 if count <= 8 else 1.25), count
        assert all(model.shares().values()), count


@pytest.mark.parametrize(
    ("nodes", "shards", "groups"),
    [(4, 64, 4), (5, 64, 5), (6, 64, 2), (6, 8, 2), (9, 64, 3), (48, 64, 16), (100, 64, 64)],
)
def test_nodes_that_join_together_get_as_few_groups_as_possible(
    nodes: int, shards: int, groups: int
) -> None:
    model = with_nodes(nodes, shards)

    assert [type(step) for step in model.steps()] == [CreateGroups]
    assert len(model.groups) - 1 == groups
    assert model.peak <= 1.10 and all(model.shares().values())


@pytest.mark.parametrize("processes", [2, 3, 4, 8])
def test_a_fourth_machine_takes_its_share(processes: int) -> None:
    model = InstantCluster(" ".join(f"{zone}{at}" for at in range(processes) for zone in "abc"))
    model.settle()

    model.names += [f"d{at}" for at in range(processes)]
    model.settle()

    assert model.peak <= 1.10
    assert all(len(set(zones)) == 3 for zones in model.zones)


def test_new_groups_start_on_different_machines() -> None:
    model = InstantCluster(" ".join(f"{zone}{at}" for at in range(8) for zone in "abc"))
    model.place = lambda name: (name[0],)

    model.settle()

    assert max(Counter(model.groups[gid][0][0] for gid in range(1, 9)).values()) == 3


def test_new_node_relieves_the_node_that_replaced_a_dead_one() -> None:
    model = settled(with_nodes(6))
    model.dead.add("n6")

    assert model.settle()[-1].endswith(
        "holds 1.67 times its share of the replicas: no groups are created while n6 is down; if "
        "that is permanent, run `shardkv ctl forget n6`"
    )

    model.names.append("n7")
    assert [type(step) for step in model.steps()] == [MoveReplica]
    assert model.peak == 1


def test_two_groups_on_three_nodes_move_apart_when_three_nodes_join() -> None:
    old = ["n1", "n2", "n3"]
    model = InstantCluster("n1 n2 n3 n4 n5 n6", {gid: list(old) for gid in range(3)})

    assert [type(step) for step in model.steps()] == [MoveReplica] * 3
    assert model.peak == 1


def test_a_cordoned_node_keeps_what_it_has_and_causes_no_step() -> None:
    model = settled(with_nodes(6))
    model.states["n6"] = CORDONED

    assert not list(model.steps())

    model.names.append("n7")
    model.settle()
    assert [gid for gid, nodes in model.groups.items() if "n6" in nodes] == [2]


def test_the_remaining_nodes_are_evened_out_after_a_drain() -> None:
    model = settled(with_nodes(6))
    model.states["n6"] = NodeState.DRAINING

    model.settle()

    assert model.peak <= 1.10


def test_no_replica_moves_to_a_disk_that_is_full_and_fuller_than_most() -> None:
    old = ["n1", "n2", "n3"]
    model = InstantCluster("n1 n2 n3 n4 n5 n6", {gid: list(old) for gid in range(3)})
    model.filled["n6"] = 0.7

    assert model.settle()[0].startswith(
        "n6 holds no data: the disk of n6 would be 70% full, and the limit is 60%"
    )

    model.filled = dict.fromkeys(model.names, 0.7)
    assert settled(model).peak == 1


def test_a_replica_stays_while_another_one_lags() -> None:
    def view(lag: int) -> ClusterView:
        second = group(2, lags=(("n2", 0), ("n3", lag)))
        return growing(*OLD, *NEW, group(1), second, joined=(1, 2))

    assert isinstance(plan(view(100), POLICY).step, MoveReplica)
    assert plan(view(101), POLICY).step is None
    report = balance_report(view(101), POLICY)
    assert report.notes[0].endswith("replicas move only when all of them have caught up")
    assert report.state == "waiting"


@pytest.mark.parametrize(
    ("model", "line"),
    [
        (with_nodes(7, shards=2), "n7 holds no data: 2 shards are too few for more groups"),
        (
            InstantCluster("a1 b1 c1 a2 b2"),
            "c1 holds 1.67 times its share of the replicas: a more even layout would not survive "
            "the loss of a failure domain; add nodes to the smaller domains",
        ),
    ],
)
def test_an_imbalance_that_no_step_can_remove_is_explained(
    model: InstantCluster, line: str
) -> None:
    assert model.settle() == (line,)


@pytest.mark.long
def test_an_interrupted_creation_is_completed_wherever_it_stopped() -> None:
    (whole,) = with_nodes(4).steps()
    for sizes in product(range(4), repeat=3):
        model = with_nodes(4)
        begun = {s.gid: list(s.nodes[:n]) for s, n in zip(whole.groups, sizes, strict=True) if n}
        model.groups |= begun
        model.unjoined = set(begun)

        model.settle()

        assert len(model.groups) - 1 == 4 and not model.unjoined, sizes
        assert model.peak == 1, sizes


def test_an_unjoined_group_that_is_not_needed_is_due_to_be_discarded() -> None:
    model = with_nodes(3)
    model.groups[2], model.unjoined = ["n1", "n2", "n3"], {2}

    assert model.settle() == (
        "in 600 s it will discard group 2, which never had shards: it is not needed",
    )


@pytest.mark.long_except("5")
@pytest.mark.parametrize("seed", some(range(150), ordinary=10))
def test_random_histories_keep_the_invariants(seed: int) -> None:
    """The steps end, no move lowers fault tolerance, and a death alone creates no group."""
    rng = Random(seed)
    zones = rng.choice(["abcdefghijklmnopqrstuvwxyz", "abc", "abcd", "ab", "a"])
    model = InstantCluster(" ".join(f"{zones[at % len(zones)]}{at}" for at in range(3)))
    for _ in range(10):
        live = list(model.shares())
        event = rng.choice(["join", "join", "death", "drain"]) if len(live) > 4 else "join"
        if event == "join":
            zone = rng.choice(zones)
            model.names += [f"{zone}{len(model.names) + at}" for at in range(rng.choice([1, 1, 3]))]
        elif event == "death":
            model.dead.add(rng.choice(live))
        else:
            model.states[rng.choice(live)] = NodeState.DRAINING

        for step in model.steps():
            if isinstance(step, CreateGroups):
                assert event != "death", step
                has_three_zones = len({name[0] for name in model.shares()}) >= 3
                for spec in step.groups if has_three_zones else ():
                    assert not fatal_failure_domain([*map(model.place, spec.nodes)], 1), spec
            elif isinstance(step, MoveReplica) and step.source not in model.states:
                before = model.groups[step.gid]
                after = [step.to if name == step.source else name for name in before]
                assert closeness(map(model.place, after)) <= closeness(map(model.place, before))

        if len(zones) == 1 and not model.dead:
            assert model.peak <= 1.25 and all(model.shares().values())
