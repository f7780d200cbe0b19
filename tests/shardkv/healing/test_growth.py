"""Tests for scale-out planning: when joining nodes get new groups, and where the replicas go."""

import operator
from collections import Counter
from collections.abc import Iterable, Iterator
from dataclasses import replace
from itertools import combinations, combinations_with_replacement, product
from random import Random
from typing import Any

import pytest

from shardctrler.node_states import NodeState
from shardkv.admin.bootstrap import GroupSpec, count_disjoint_groups, place_groups
from shardkv.admin.replica_placement import Place, closeness, pick_spread_nodes, place
from shardkv.healing.growth import NodeUsage, UnjoinedGroup, is_crowded, next_groups, shared_groups
from shardkv.healing.planner import (
    AbortChange,
    AddVoters,
    ClusterView,
    CreateGroups,
    GrowthView,
    HealPolicy,
    MoveReplica,
    NodeView,
    ReplaceReplica,
    crowded,
    plan,
)
from shardkv.protocol.admin import STOPS_IF
from tests.support.planner_views import cluster, group, member, node

POLICY = HealPolicy(new_seconds=20.0)
FULL = tuple(node(name, 0.0, (1, at)) for at, name in enumerate(("n1", "n2", "n3")))
NEW = tuple(node(name) for name in ("n4", "n5", "n6"))


def growing(
    *parts: Any, shards: int = 64, taking_part: tuple[int, ...] = (1,), seconds: float = 20.0
) -> ClusterView:
    known = frozenset(taking_part)
    return replace(
        cluster(*parts), growth=GrowthView(3, 7, shards, known, known), new_seconds=seconds
    )


@pytest.mark.parametrize(
    ("view", "groups"),
    [
        pytest.param(
            growing(*FULL, *NEW, group(1)), {2: "n4 n5 n6"}, id="three new nodes get a group"
        ),
        pytest.param(cluster(*FULL, *NEW, group(1)), {}, id="not where nobody wants it"),
        pytest.param(growing(*FULL, *NEW, group(1), seconds=19.0), {}, id="not at once"),
        pytest.param(growing(*FULL, *NEW[:2], group(1)), {}, id="two are spares"),
        pytest.param(
            growing(*FULL, *NEW[:2], node("n6", state=NodeState.CORDONED), group(1)),
            {},
            id="a cordoned node gets no group",
        ),
        pytest.param(
            growing(*FULL, *NEW, group(1, left=("n6",))), {}, id="nor one that just lost a replica"
        ),
        pytest.param(
            growing(*FULL, *NEW, *[group(gid) for gid in (1, 2)], taking_part=(1, 2)),
            {3: "n4 n5 n6", 4: "n4 n5 n6"},
            id="as many as the others have",
        ),
        pytest.param(
            growing(*FULL, *NEW, *[group(gid) for gid in (1, 2)], taking_part=(1, 2), shards=15),
            {3: "n4 n5 n6"},
            id="but no more than there are shards for",
        ),
        pytest.param(growing(*FULL, *NEW, group(1), shards=9), {}, id="too few shards"),
        pytest.param(
            growing(*FULL[:2], node("n3", 4.0), *NEW, group(1)), {}, id="not while a node is down"
        ),
        pytest.param(
            growing(*FULL, *NEW, node("n7", 4.0), group(1)),
            {2: "n4 n5 n6"},
            id="a dead one that holds nothing harms nobody",
        ),
        pytest.param(growing(*FULL, *NEW, group(1, moving=True)), {}, id="nor while shards move"),
        pytest.param(growing(*FULL, *NEW, group(1, settled=False)), {}, id="nor members change"),
        pytest.param(
            growing(
                *FULL,
                node("n4", 0.0, (2, 1)),
                *NEW[1:],
                group(1),
                group(2, "n4", "n4"),
            ),
            {2: "n4 n5 n6"},
            id="what was cut off is finished",
        ),
        pytest.param(
            growing(
                *FULL,
                *[node(name, 0.0, (2, at)) for at, name in enumerate(("n4", "n5", "n6"))],
                group(1),
                group(2, "n4", "n4 n5 n6"),
                taking_part=(1, 2),
            ),
            {},
            id="and then there is nothing to do",
        ),
    ],
)
def test_what_new_nodes_get(view: ClusterView, groups: dict[int, str]) -> None:
    step = plan(view, POLICY).step

    assert step == (
        CreateGroups(
            tuple(GroupSpec(gid, tuple(nodes.split())) for gid, nodes in groups.items()), 7
        )
        if groups
        else None
    )


def test_it_says_what_it_is_about_to_do() -> None:
    found = plan(growing(*FULL, *NEW, group(1), seconds=12.0), POLICY)

    assert found.why == (
        "in 8 s it will create group 2 on n4, n5, n6 to rebalance shards onto the new nodes",
    )


def test_a_group_that_left_is_not_called_back() -> None:
    """`ctl leave` is an operator's word. The group is known, and its nodes are not new."""
    there = [node(name, 0.0, (2, at)) for at, name in enumerate(("n4", "n5", "n6"))]
    view = growing(*FULL, *there, group(1), group(2, "n4", "n4 n5 n6"), taking_part=(1, 2))
    assert view.growth is not None
    left = view.growth._replace(taking_part=frozenset({1}))
    assert plan(replace(view, growth=left), POLICY).step is None


def test_each_node_gets_equally_many_groups_whatever_was_begun() -> None:
    """All ways in which founding two groups on each set of six nodes can be cut off."""
    names = [f"n{at}" for at in range(6)]
    parts = [(), ("n0",), ("n0", "n1", "n2")]
    for first, second, other in product(parts, parts, [(), ("n3",), ("n3", "n4", "n5")]):
        begun = tuple(
            UnjoinedGroup(gid, nodes)
            for gid, nodes in enumerate((first, second, other), start=2)
            if nodes
        )

        specs = next_groups(dict.fromkeys(names, ()), begun, copies=3, each=2, first_gid=5)

        held = [sum(name in spec.nodes for spec in specs) for name in names]
        assert held == [2] * 6, (begun, specs)
        assert len({spec.gid for spec in specs}) == 4
        for group_ in begun:
            assert any(w.gid == group_.gid and set(group_.nodes) <= set(w.nodes) for w in specs)


# Spares


def three_of(names: Iterable[str], count: int) -> Iterator[tuple[tuple[str, ...], ...]]:
    """Every way to put so many groups of three on some nodes."""
    return combinations_with_replacement(tuple(combinations(names, 3)), count)


@pytest.mark.parametrize("spares", [1, 2])
@pytest.mark.parametrize(("old", "count"), [(3, 1), (3, 2), (3, 3), (4, 2), (5, 2), (5, 3), (6, 2)])
def test_groups_on_spares_and_others_relieve_the_fullest(old: int, count: int, spares: int) -> None:
    """Over all layouts. Groups are founded whole, or none is; afterwards no node holds as much as
    the fullest one did."""
    others: dict[str, Place] = {f"n{at}": () for at in range(old)}
    new: dict[str, Place] = {f"s{at}": () for at in range(spares)}
    helped = 0
    for groups in three_of(others, count):
        specs = shared_groups(new, others, groups, (), copies=3, most=12, first_gid=9)

        if not specs:
            continue
        helped += 1
        after = [*groups, *[spec.nodes for spec in specs]]
        assert all(len(set(spec.nodes)) == 3 and set(spec.nodes) & set(new) for spec in specs)
        assert [spec.gid for spec in specs] == list(range(9, 9 + len(specs)))
        assert len(after) <= 12
        assert fullest(after) <= 0.85 * fullest(groups), (groups, specs)
    assert helped or old == 6, "two sets of three are helped by a third set, not by one node"


def fullest(groups: Iterable[Iterable[str]]) -> float:
    """The largest share of all shards that one node holds."""
    sets = list(groups)
    return max(Counter(node for nodes in sets for node in nodes).values()) / len(sets)


def test_shared_groups_that_were_cut_off_are_finished() -> None:
    """Wherever it was: three groups are founded on n1, n2, n3 and a spare."""
    others, new = dict.fromkeys(("n1", "n2", "n3"), ()), {"n4": ()}
    first = shared_groups(new, others, [others], (), copies=3, most=12, first_gid=2)
    assert len(first) == 3
    for cuts in product(range(4), repeat=3):
        begun = [
            UnjoinedGroup(w.gid, w.nodes[:cut]) for w, cut in zip(first, cuts, strict=True) if cut
        ]

        again = shared_groups(new, others, [others], begun, copies=3, most=12, first_gid=5)

        assert len(again) == 3
        assert {group.gid for group in begun} <= {spec.gid for spec in again}
        assert fullest([others, *[spec.nodes for spec in again]]) == 0.75


def test_who_is_full_stays_so_until_well_below_the_limit() -> None:
    def crowded(disk: float, *, before: bool, spare: float = 0.1, loop: float = 0.0) -> bool:
        return is_crowded(NodeUsage(spare), [NodeUsage(0.2), NodeUsage(disk, loop)], before=before)

    assert not crowded(0.59, before=False) and crowded(0.60, before=False)
    assert crowded(0.51, before=True) and not crowded(0.49, before=True)
    assert not crowded(0.8, spare=0.8, before=True), "all are on one disk"
    assert crowded(0.2, loop=0.8, before=False)


def spared(view: ClusterView, *, disk: float = 0.7, seconds: float | None = 120.0) -> ClusterView:
    """The same, where the disk of n1 is so full, and has been for so long."""
    first, *rest = view.nodes
    nodes = (first._replace(filled=disk), *rest)
    return replace(view, nodes=nodes, crowded_seconds=seconds)


def test_spares_get_groups_once_another_node_has_been_full_for_a_while() -> None:
    view = growing(*FULL, NEW[0], group(1))

    step = plan(spared(view), POLICY).step

    assert isinstance(step, CreateGroups)
    assert [set(spec.nodes) for spec in step.groups] == [
        {"n4", "n1", "n2"}, {"n4", "n3", "n1"}, {"n4", "n2", "n3"},
    ]  # fmt: skip
    assert plan(spared(view, seconds=None), POLICY) == (None, ())
    waiting = plan(spared(view, seconds=100.0), POLICY)
    assert waiting.step is None and waiting.why[0].startswith(
        "in 20 s it will create group 2 on n4"
    )
    assert plan(spared(replace(view, growth=None)), POLICY).step is None, "nobody wants it"
    few = growing(*FULL, NEW[0], group(1), shards=15)
    assert plan(spared(few), POLICY) == (
        None,
        (
            "n4 remains a spare: with so few new nodes, additional groups would not relieve the "
            "fullest node",
        ),
    )
    assert crowded(spared(view), POLICY, before=False)
    assert not crowded(spared(view, disk=0.5), POLICY, before=False)
    assert not crowded(spared(growing(*FULL, group(1))), POLICY, before=True), "there is no spare"


# Places


@pytest.mark.parametrize("counts", [c for c in product(range(5), repeat=3) if sum(c) >= 3])
def test_copies_are_as_far_apart_as_three_zones_allow(counts: tuple[int, ...]) -> None:
    """Any number of nodes in each zone, on hosts of two."""
    nodes: dict[str, Place] = {
        f"{zone}{at}": place(f"eu/{zone}/h{at // 2}", "")
        for zone, count in zip("abc", counts, strict=True)
        for at in range(count)
    }

    found = pick_spread_nodes(nodes, 3)

    best = min(closeness([nodes[name] for name in three]) for three in combinations(nodes, 3))
    assert closeness([nodes[name] for name in found]) == best


def test_also_the_last_set_is_apart() -> None:
    """Three zones of two nodes make two groups that each survive the loss of any zone."""
    nodes = {f"{zone}{at}": place(f"{zone}", "") for zone in "abc" for at in (1, 2)}

    specs = next_groups(nodes, (), copies=3, each=1, first_gid=2)

    assert [sorted(name[0] for name in spec.nodes) for spec in specs] == [["a", "b", "c"]] * 2


def test_machines_count_where_nobody_has_said_a_location() -> None:
    one, two = place("", "m1"), place("", "m2")

    assert closeness([one, one]) > closeness([one, two]) == closeness([(), ()])


class Zones:
    """Nodes in zones of which each group knows its voters; nothing else is wrong."""

    def __init__(self, rng: Random) -> None:
        self.at = {
            f"{zone}{at}": place(f"{zone}/h{at // 2}", "")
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
            cluster(*nodes, *groups), growth=GrowthView(3, 1, 64, held, held), close_seconds=100.0
        )

    def closeness(self) -> list[int]:
        return [closeness([self.at[name] for name in names]) for names in self.voters]


@pytest.mark.parametrize("seed", range(300))
def test_copies_come_apart_and_to_rest(seed: int) -> None:
    """From any layout: each move brings one group further apart and no other closer, and in the end
    only a node that would hold more than the others keeps a group from being as far as can be."""
    zones = Zones(Random(seed))

    while isinstance(step := plan(zones.view(), POLICY).step, MoveReplica):
        before = zones.closeness()
        names = zones.voters[step.gid - 1]
        assert step.to not in names
        names[names.index(step.away)] = step.to
        after = zones.closeness()
        assert after < before and sum(map(operator.ne, before, after)) == 1

    held = Counter(name for names in zones.voters for name in names)
    for names in zones.voters:
        best = closeness([zones.at[name] for name in pick_spread_nodes(zones.at, len(names))])
        free = [name for name in zones.at if name not in names]
        assert closeness([zones.at[name] for name in names]) == best or any(
            held[name] > min(held[mine] for mine in names) for name in free
        )


def test_a_replica_moves_only_while_all_is_well() -> None:
    """n1 and n2 are in one zone, and n4 is in none of those that the group has."""
    where = {"n1": "a", "n2": "a", "n3": "b", "n4": "c"}

    def view(*, n4: NodeState = NodeState.ACTIVE, **more: Any) -> ClusterView:
        nodes = [node(name)._replace(place=(zone,)) for name, zone in where.items()]
        nodes[-1] = nodes[-1]._replace(state=n4)
        held = frozenset({1})
        return replace(
            cluster(*nodes, group(1, **more)),
            growth=GrowthView(3, 1, 64, held, held),
            close_seconds=100.0,
        )

    step = MoveReplica(1, "n1", "n2", 2, "n4", "n1 is also in a")
    assert plan(view(), POLICY).step == step
    assert plan(view(heard=("n2",)), POLICY).step is None, "its leader does not hear n3"
    assert plan(view(lags=(("n2", 0), ("n3", 101))), POLICY).step is None, "n3 lags"
    assert plan(view(moving=True), POLICY).step is None
    for state in set(NodeState) - {NodeState.ACTIVE}:
        assert plan(view(n4=state), POLICY).step is None, state
    assert plan(replace(view(), close_seconds=9.0), POLICY).step is None
    unasked = plan(replace(view(), growth=None), POLICY)
    assert unasked.step is None
    assert unasked.why == (
        "group 1 stops if a is lost: n1 and n2 share that failure domain, but the replicas could "
        "be spread out",
        "group 1's replica on n2 shares a failure domain with another: n1 is also in a; run "
        "`shardkv ctl replace 1:n2 n4`",
    )
    assert plan(view(), HealPolicy(heal=False)).step is None
    half_told = replace(view(), nodes=(*view().nodes[:3], node("n4")._replace(place=())))
    assert plan(half_told, POLICY).step is None, "nobody knows where n4 is"


def test_it_says_what_two_copies_share_and_need_not() -> None:
    """All in one region; n1 and n2 are on one machine, which matters once n4 is on another."""

    def reason(*places: str) -> str:
        nodes = [
            node(f"n{at}")._replace(machine=where[-2:], place=place(where[:-3], where[-2:]))
            for at, where in enumerate(places, start=1)
        ]
        held = frozenset({1})
        view = replace(cluster(*nodes, group(1)), growth=GrowthView(3, 1, 64, held, held))
        step = plan(replace(view, close_seconds=100.0), POLICY).step
        assert isinstance(step, MoveReplica)
        return step.reason

    assert reason("eu/a/m1", "eu/a/m1", "eu/b/m1", "eu/c/m1") == "n1 is also in eu/a"
    assert reason("eu/m1", "eu/m1", "eu/m2", "eu/m3") == "n1 is on the same machine"


@pytest.mark.parametrize("zones", list(combinations_with_replacement("abc", 5)))
def test_it_warns_where_the_loss_of_a_zone_would_stop_a_group_and_need_not(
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
        found = plan(cluster(*nodes, group(1, three[0], " ".join(three))), POLICY).why

        warned = [line for line in found if STOPS_IF in line]
        assert bool(warned) == (stops(three) and not must), (three, found)


def test_a_replica_that_moves_is_not_called_back_because_its_old_node_lives() -> None:
    under_way = group(
        1, learners=(member(4, "n4"),), promote=(4,), leaving=(2,), ours=(4,), spreads=True
    )
    nodes = [node(name, 0.0, *([(1, 4)] if name == "n4" else [])) for name in ("n1", "n2", "n4")]

    assert plan(cluster(*nodes, node("n3"), under_way), POLICY).step is None
    taken_back = plan(cluster(*nodes, node("n3"), under_way._replace(spreads=False)), POLICY).step
    assert isinstance(taken_back, AbortChange)


# From a layout until nothing more is done


class Played:
    """A cluster in which each step is done at once. A node's first letter is its zone.

    Args:
        groups: The nodes of each; by default the controller and group 1 are on the first three.
    """

    def __init__(self, names: str, groups: dict[int, list[str]] | None = None) -> None:
        self.names = names.split()
        self.groups = groups or {0: self.names[:3], 1: self.names[:3]}
        self.drained: set[str] = set()
        self.dead: set[str] = set()
        self.begun: set[int] = set()
        self.grows, self.replication_factor, self.filled = True, 0, 0.0

    def view(self) -> ClusterView:
        nodes = [
            NodeView(name, 700.0, running=False)
            if name in self.dead
            else NodeView(
                name,
                0.0,
                tuple((gid, 1) for gid, nodes in self.groups.items() if name in nodes),
                state=NodeState.DRAINED if name in self.drained else NodeState.ACTIVE,
                place=(name[0], name),
                machine=name,
                filled=self.filled,
            )
            for name in self.names
        ]
        groups = []
        for gid, names in self.groups.items():
            leader, *heard = [name for name in names if name not in self.dead]
            groups.append(
                group(
                    gid,
                    leader,
                    " ".join(names),
                    heard=heard,
                    replication_factor=self.replication_factor,
                )
            )
        known = frozenset(self.groups) - {0} - self.begun
        return replace(
            cluster(*nodes, *groups, uneven=0.0),
            growth=GrowthView(3, 1, 64, known, known) if self.grows else None,
            close_seconds=100.0,
            new_seconds=100.0,
        )

    def rest(self) -> tuple[str, ...]:
        """Take all steps; what is said in the end."""
        for _ in range(200):
            step, why = plan(self.view(), POLICY)
            match step:
                case None:
                    return why
                case CreateGroups(specs, _):
                    self.groups |= {spec.gid: list(spec.nodes) for spec in specs}
                    self.begun -= {spec.gid for spec in specs}
                case MoveReplica(gid, _, away, _, to, _) | ReplaceReplica(gid, _, away, _, to):
                    self.groups[gid][self.groups[gid].index(away)] = to
                case AddVoters(gid, _, more, _):
                    self.groups[gid] += more
        raise AssertionError("it never ends")

    @property
    def zones(self) -> set[str]:
        """Those of each group, such as `abc`."""
        return {"".join(sorted(name[0] for name in nodes)) for nodes in self.groups.values()}


@pytest.mark.parametrize("counts", list(product((1, 2, 3), repeat=3)))
def test_every_group_survives_any_zone_however_many_nodes_each_has(counts: tuple[int, ...]) -> None:
    """Founding knows of no places."""
    names = [
        f"{zone}{at}" for zone, count in zip("abc", counts, strict=True) for at in range(count)
    ]
    for seeds in (names, sorted(names, key=lambda name: name[::-1])):
        founded = place_groups(seeds, count_disjoint_groups(len(seeds), 3), 3)
        played = Played(" ".join(seeds), {spec.gid: list(spec.nodes) for spec in founded})

        played.rest()

        assert played.zones == {"abc"}, played.groups


def test_a_node_that_is_alone_in_its_zone_gets_no_more_once_its_disk_fills() -> None:
    near = ["a2", "a3", "b2"]
    played = Played("a1 b1 c1 a2 a3 b2")
    played.groups[2], played.filled = list(near), 0.6

    assert played.rest() == (
        "group 2 stops if a is lost: a2 and a3 share that failure domain, but the replicas could "
        "be spread out",
    )
    assert played.groups[2] == near


@pytest.mark.parametrize("new", ["a2 a3 a4", "a2 a3 b2", "d1 d2 d3"])
def test_new_nodes_that_fail_together_get_no_group_of_their_own(new: str) -> None:
    played = Played(f"a1 b1 c1 {new}")

    (why,) = played.rest()

    assert sorted(played.groups) == [0, 1]
    assert why.endswith(f"remain spares: a group on them would not survive the loss of {new[0]}")


def test_as_many_groups_are_founded_as_there_are_shards_for() -> None:
    """Sixteen processes on each of three machines."""
    played = Played(" ".join(f"{zone}{at}" for at in range(16) for zone in "abc"))

    (why,) = played.rest()

    assert len(played.groups) == 1 + 12 and played.zones == {"abc"}
    assert why.endswith("remain spares: 64 shards are too few for more groups")


def test_copies_that_come_at_once_are_apart_from_each_other() -> None:
    played = Played("a1 b1 b2 c1", {0: ["a1"], 1: ["a1"]})
    played.grows, played.replication_factor = False, 3

    played.rest()

    assert played.zones == {"abc"}


def test_no_replica_moves_to_a_drained_node_until_it_is_active_again() -> None:
    played = Played("a1 b1 a2 c1")
    played.drained.add("c1")

    assert not played.rest()
    assert played.zones == {"aab"}

    played.drained.clear()
    played.rest()
    assert played.zones == {"abc"}


def test_a_founding_that_cannot_be_finished_unasked_is_named() -> None:
    """It was cut off, and then one of its nodes was replaced by an old one."""
    played = Played("a1 b1 c1 a2 b2 c2")
    played.groups[2], played.begun, played.dead = ["a2", "b2", "c2"], {2}, {"c2"}

    why = played.rest()

    assert why[-1] == "group 2 was created but has no shards yet; run `shardkv ctl join 2=a2,b2,c1`"
