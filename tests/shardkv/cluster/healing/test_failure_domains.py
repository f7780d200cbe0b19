"""Tests that the planner spreads each group's replicas over failure domains."""

import operator
from collections import Counter
from collections.abc import Iterable
from dataclasses import replace
from itertools import combinations, combinations_with_replacement, product
from random import Random
from typing import Any

import pytest

from shardctrler.setting_types import NodeState
from shardkv.cluster.admin.bootstrap import count_disjoint_groups, place_groups
from shardkv.cluster.admin.replica_placement import Place, closeness, pick_spread_nodes, place_of
from shardkv.cluster.healing.cluster_view import ClusterView, GrowthView, HealPolicy
from shardkv.cluster.healing.planner import plan
from shardkv.cluster.healing.step_types import (
    AbortChange,
    MoveReplica,
)
from tests.support.instant_cluster import InstantCluster
from tests.support.planner_views import cluster, group, member, node

POLICY = HealPolicy()


@pytest.mark.parametrize("counts", [c for c in product(range(5), repeat=3) if sum(c) >= 3])
def test_replicas_are_spread_optimally_over_three_zones(counts: tuple[int, ...]) -> None:
    """Each zone has any number of nodes, two per host."""
    nodes: dict[str, Place] = {
        f"{zone}{at}": place_of(f"eu/{zone}/h{at // 2}", "")
        for zone, count in zip("abc", counts, strict=True)
        for at in range(count)
    }

    found = pick_spread_nodes(nodes, 3)

    best = min(closeness([nodes[name] for name in three]) for three in combinations(nodes, 3))
    assert closeness([nodes[name] for name in found]) == best


def test_the_last_new_group_is_spread_too() -> None:
    model = InstantCluster("a1 b1 c1 a2 a3 b2 b3 c2 c3")

    model.settle()

    assert len(model.groups) == 1 + 3 and model.zones == {"abc"}


def test_machine_is_the_failure_domain_without_a_location() -> None:
    one, two = place_of("", "m1"), place_of("", "m2")

    assert closeness([one, one]) > closeness([one, two]) == closeness([(), ()])


class Zones:
    """An otherwise healthy cluster with random zones and random voters for each group."""

    def __init__(self, rng: Random) -> None:
        self.at = {
            f"{zone}{at}": place_of(f"{zone}/h{at // 2}", "")
            for zone in "abcd"[: rng.randint(1, 4)]
            for at in range(rng.randint(1, 4))
        }
        names = sorted(self.at)
        self.voters = [
            rng.sample(names, min(len(names), rng.choice([1, 3, 3, 5])))
            for _ in range(rng.randint(1, 5))
        ]

    def view(self) -> ClusterView:
        nodes = [node(name)._replace(place=place) for name, place in self.at.items()]
        groups = [
            group(gid, names[0], " ".join(names)) for gid, names in enumerate(self.voters, start=1)
        ]
        held = frozenset(range(1, len(groups) + 1))
        return replace(
            cluster(*nodes, *groups),
            growth=GrowthView(3, 64, held, held),
            colocated_seconds=100.0,
        )

    def closeness(self) -> list[int]:
        return [closeness([self.at[name] for name in names]) for names in self.voters]


@pytest.mark.parametrize("seed", range(300))
def test_replica_spreading_converges_from_any_layout(seed: int) -> None:
    """Each move spreads one group further and changes no other. In the end, a group is spread
    optimally unless that would put more replicas on one node than on the others."""
    zones = Zones(Random(seed))

    while isinstance(step := plan(zones.view(), POLICY).step, MoveReplica):
        before = zones.closeness()
        names = zones.voters[step.gid - 1]
        assert step.to not in names
        names[names.index(step.source)] = step.to
        after = zones.closeness()
        assert after < before and sum(map(operator.ne, before, after, strict=True)) == 1

    held = Counter(name for names in zones.voters for name in names)
    for names in zones.voters:
        best = closeness([zones.at[name] for name in pick_spread_nodes(zones.at, len(names))])
        free = [name for name in zones.at if name not in names]
        assert closeness([zones.at[name] for name in names]) == best or any(
            held[name] > min(held[mine] for mine in names) for name in free
        )


def test_replicas_are_spread_only_while_cluster_is_healthy() -> None:
    """n1 and n2 share a zone, and n4 is in a zone that the group does not use."""
    where = {"n1": "a", "n2": "a", "n3": "b", "n4": "c"}

    def view(*, n4: NodeState = NodeState.ACTIVE, **more: Any) -> ClusterView:
        nodes = [node(name)._replace(place=(zone,)) for name, zone in where.items()]
        nodes[-1] = nodes[-1]._replace(state=n4)
        held = frozenset({1})
        return replace(
            cluster(*nodes, group(1, **more)),
            growth=GrowthView(3, 64, held, held),
            colocated_seconds=100.0,
        )

    step = MoveReplica(1, "n1", "n2", 2, "n4", "n1 is also in a")
    assert plan(view(), POLICY).step == step
    assert plan(view(in_contact=("n2",)), POLICY).step is None, (
        "the leader is not in contact with n3"
    )
    assert plan(view(lags=(("n2", 0), ("n3", 101))), POLICY).step is None, "n3 lags"
    assert plan(view(is_migrating=True), POLICY).step is None
    for state in set(NodeState) - {NodeState.ACTIVE}:
        assert plan(view(n4=state), POLICY).step is None, state
    assert plan(replace(view(), colocated_seconds=9.0), POLICY).step is None
    unasked = plan(replace(view(), growth=None), POLICY)
    assert unasked.step is None
    assert unasked.reasons == (
        "group 1 stops if a is lost: n1 and n2 share that failure domain, but the replicas could "
        "be spread out",
        "group 1's replica on n2 shares a failure domain with another: n1 is also in a; run "
        "`shardkv ctl replace 1:n2 n4`",
    )
    assert plan(view(), HealPolicy(heal=False)).step is None
    partly_labeled = replace(view(), nodes=(*view().nodes[:3], node("n4")._replace(place=())))
    assert plan(partly_labeled, POLICY).step is None, "the location of n4 is unknown"


def test_move_reason_names_the_shared_failure_domain() -> None:
    """All nodes are in one region. n1 and n2 share a machine, which matters once n4 is on
    another."""

    def reason(*places: str) -> str:
        nodes = [
            node(f"n{at}")._replace(machine=where[-2:], place=place_of(where[:-3], where[-2:]))
            for at, where in enumerate(places, start=1)
        ]
        held = frozenset({1})
        view = replace(cluster(*nodes, group(1)), growth=GrowthView(3, 64, held, held))
        step = plan(replace(view, colocated_seconds=100.0), POLICY).step
        assert isinstance(step, MoveReplica)
        return step.reason

    assert reason("eu/a/m1", "eu/a/m1", "eu/b/m1", "eu/c/m1") == "n1 is also in eu/a"
    assert reason("eu/m1", "eu/m1", "eu/m2", "eu/m3") == "n1 is on the same machine"


@pytest.mark.parametrize("zones", list(combinations_with_replacement("abc", 5)))
def test_planner_warns_of_avoidable_quorum_loss_on_zone_failure(
    zones: tuple[str, ...],
) -> None:
    """Five nodes in up to three zones, and a group on any three of them."""
    where = {f"n{at}": zone for at, zone in enumerate(zones, start=1)}

    def stops(names: Iterable[str]) -> bool:
        return max(Counter(where[name] for name in names).values()) > 1

    must = all(stops(three) for three in combinations(where, 3))
    nodes = [
        node(name)._replace(machine=name, place=("eu", zone, name)) for name, zone in where.items()
    ]
    for three in combinations(where, 3):
        found = plan(cluster(*nodes, group(1, three[0], " ".join(three))), POLICY).reasons

        warned = [line for line in found if " stops if " in line]
        assert bool(warned) == (stops(three) and not must), (three, found)


def test_spreading_move_is_not_aborted_because_source_is_alive() -> None:
    under_way = group(
        1,
        learners=(member(4, "n4"),),
        promote=(4,),
        leaving=(2,),
        own_learners=(4,),
        moves_live_voter=True,
    )
    nodes = [node(name, 0.0, *([(1, 4)] if name == "n4" else [])) for name in ("n1", "n2", "n4")]

    assert plan(cluster(*nodes, node("n3"), under_way), POLICY).step is None
    taken_back = plan(
        cluster(*nodes, node("n3"), under_way._replace(moves_live_voter=False)), POLICY
    ).step
    assert isinstance(taken_back, AbortChange)


@pytest.mark.long_except("counts0")
@pytest.mark.parametrize("counts", list(product((1, 2, 3), repeat=3)))
def test_every_group_survives_any_zone_however_many_nodes_each_has(counts: tuple[int, ...]) -> None:
    """Bootstrap ignores locations, so the planner has to fix the initial placement."""
    names = [
        f"{zone}{at}" for zone, count in zip("abc", counts, strict=True) for at in range(count)
    ]
    for seeds in (names, sorted(names, key=lambda name: name[::-1])):
        founded = place_groups(seeds, count_disjoint_groups(len(seeds), 3), 3)
        model = InstantCluster(" ".join(seeds), {spec.gid: list(spec.nodes) for spec in founded})

        model.settle()

        assert model.zones == {"abc"}, model.groups


def test_only_node_in_a_zone_gets_no_replicas_once_its_disk_fills() -> None:
    near = ["a2", "a3", "b2"]
    model = InstantCluster("a1 b1 c1 a2 a3 b2")
    model.groups[2], model.filled = list(near), {"c1": 0.6}

    assert model.settle()[0] == (
        "group 2 stops if a is lost: a2 and a3 share that failure domain, but the replicas could "
        "be spread out"
    )
    assert model.groups[2] == near


@pytest.mark.parametrize("new", ["a2 a3 a4", "a2 a3 b2", "d1 d2 d3"])
def test_new_nodes_in_one_failure_domain_share_no_group(new: str) -> None:
    model = InstantCluster(f"a1 b1 c1 {new}")

    model.settle()

    assert all(len(set(zones)) == 3 for zones in model.zones)
    assert all(model.shares().values())


def test_replicas_added_together_go_to_different_zones() -> None:
    model = InstantCluster("a1 b1 b2 c1", {0: ["a1"], 1: ["a1"]})
    model.grows, model.replication_factor = False, 3

    model.settle()

    assert model.zones == {"abc"}


def test_no_replica_moves_to_a_drained_node_until_it_is_active_again() -> None:
    model = InstantCluster("a1 b1 a2 c1")
    model.states["c1"] = NodeState.DRAINED

    assert not model.settle()
    assert model.zones == {"aab"}

    model.states.clear()
    model.settle()
    assert model.zones == {"abc"}
