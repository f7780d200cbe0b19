"""Table-driven tests for the healing planner's next step, or its reason for taking none."""

import sys
from dataclasses import replace
from random import Random
from typing import Any

import pytest

from shardkv.cluster.healing.cluster_view import (
    ClusterView,
    GroupView,
    HealPolicy,
    Health,
    node_health,
)
from shardkv.cluster.healing.context import PlanningContext
from shardkv.cluster.healing.leadership import placement_transfers
from shardkv.cluster.healing.planner import plan
from shardkv.cluster.healing.step_types import (
    AbortChange,
    AddVoters,
    GatherLeaders,
    HealingStep,
    LeaderTransfer,
    ReplaceReplica,
    describe,
)
from tests.support.planner_views import (
    GONE,
    LEARNS,
    POLICY,
    WIPED,
    WITHOUT_N3,
    at_work,
    busy,
    cluster,
    group,
    member,
    node,
)


def four(silent: float, *groups: GroupView) -> ClusterView:
    """Return a cluster in which n3 has been silent this long, the others are live, and n4 is
    empty."""
    return cluster(node("n1"), node("n2"), node("n3", silent), node("n4"), *groups)


OVERLOADED = "the event loop of n1 is 90% busy, and that of {} only 10%"
LEADERLESS_7 = (
    "group 7 has no leader: if it has lost its quorum, self-healing cannot repair it. "
    "Run `shardkv ctl recover plan 7` to see which replicas survive"
)


def holding(view: ClusterView, name: str, *replicas: tuple[int, int]) -> ClusterView:
    """Return the view with the replicas that a node reports."""
    nodes = tuple(
        one._replace(replicas=replicas) if one.node == name else one for one in view.nodes
    )
    return replace(view, nodes=nodes)


@pytest.mark.parametrize(
    ("view", "step"),
    [
        pytest.param(four(0.0, group()), None, id="all is well"),
        pytest.param(
            four(0.0, WIPED), ReplaceReplica(1, "n1", "n3", 3, "n3"), id="a node that lost its data"
        ),
        pytest.param(
            four(0.0, WIPED._replace(wiped_seconds=4.9)), None, id="that may be about to change"
        ),
        pytest.param(
            cluster(node("n1"), node("n2"), node("n3", has_disk_space=False), node("n4"), WIPED),
            ReplaceReplica(1, "n1", "n3", 3, "n4"),
            id="a node that lost its data and has no room",
        ),
        pytest.param(
            cluster(
                node("n1"), node("n2"), node("n3", GONE), node("n4"), node("n5"),
                group(nodes="n1 n2 n3 n4 n5", in_contact=("n2", "n5"), wiped=(4,),
                      wiped_seconds=5.0),
            ),
            ReplaceReplica(1, "n1", "n4", 4, "n4"),
            id="a dead one that has no other place keeps none waiting that has its own",
        ),
        pytest.param(
            holding(four(0.0, WIPED), "n3", (1, 9)),
            ReplaceReplica(1, "n1", "n3", 3, "n4"),
            id="a node that lost its data and has yet to drop another replica",
        ),
        pytest.param(
            four(0.0, WIPED._replace(wiped=(2, 3))), None, id="two that lost it: no majority"
        ),
        pytest.param(
            holding(four(0.0, WIPED._replace(
                learners=(member(4, "n3"),), promote=(4,), leaving=(3,), next_id=5,
                own_learners=(4,),
            )), "n3", (1, 4)),
            None,
            id="a node that lost its data is not back for that it answers",
        ),
        pytest.param(four(GONE - 0.1, WITHOUT_N3), None, id="the grace period is not over"),
        pytest.param(
            four(GONE, WITHOUT_N3), ReplaceReplica(1, "n1", "n3", 3, "n4"), id="dead past the grace"
        ),
        pytest.param(
            four(GONE, group()), None, id="silent to us, and its group's leader hears it: not dead"
        ),
        pytest.param(
            four(GONE, WITHOUT_N3._replace(leader="")), None, id="nobody leads: nobody to ask"
        ),
        pytest.param(
            four(GONE, WITHOUT_N3._replace(settled=False)),
            None,
            id="an uncommitted membership: one change a group at a time",
        ),
        pytest.param(
            four(GONE, WITHOUT_N3._replace(outgoing=(member(1, "n1"),))),
            None,
            id="a joint membership ends by itself",
        ),
        pytest.param(
            cluster(node("n1"), node("n2", GONE), node("n3", GONE), node("n4"), WITHOUT_N3._replace(
                in_contact=())),
            None,
            id="one of three alive: no change could be committed",
        ),
        pytest.param(
            cluster(node("n1"), node("n2", 4.0), node("n3", GONE), node("n4"), WITHOUT_N3._replace(
                in_contact=())),
            None,
            id="a suspect voter is not counted on",
        ),
        pytest.param(
            cluster(node("n1"), node("n2"), node("n3", GONE), WITHOUT_N3),
            None,
            id="no node is left without a replica",
        ),
        pytest.param(
            cluster(node("n1"), node("n2"), node("n3", GONE), node("n4", 4.0), node("n5"),
                    WITHOUT_N3),
            ReplaceReplica(1, "n1", "n3", 3, "n5"),
            id="a suspect node is no target",
        ),
        pytest.param(
            cluster(node("n1"), node("n2"), node("n3", GONE), node("n4", has_disk_space=False),
                node("n5"),
                    WITHOUT_N3),
            ReplaceReplica(1, "n1", "n3", 3, "n5"),
            id="nor is one whose disk is full",
        ),
        pytest.param(
            cluster(node("n1"), node("n2"), node("n3", GONE), node("n4", avoided=True), node("n5"),
                    WITHOUT_N3),
            ReplaceReplica(1, "n1", "n3", 3, "n5"),
            id="nor one where it came to nothing lately",
        ),
        pytest.param(
            four(GONE, WITHOUT_N3._replace(in_backoff=True), WITHOUT_N3._replace(gid=2)),
            ReplaceReplica(2, "n1", "n3", 3, "n4"),
            id="a group of which a step failed keeps no other waiting",
        ),
        pytest.param(
            cluster(node("n1"), node("n2"), node("n3", GONE), node("n4", 0.0, (1, 2)), node("n5"),
                    WITHOUT_N3._replace(learners=())),
            ReplaceReplica(1, "n1", "n3", 3, "n5"),
            id="nor one that still holds an earlier replica of the group",
        ),
        pytest.param(
            cluster(node("n1"), node("n2"), node("n3", GONE), node("n4"), node("n5"), node("n6"),
                    WITHOUT_N3, group(2, "n4", "n4 n5 n6"), group(3, "n5", "n5 n4 n6"),
                    group(4, "n4", "n4 n5 n1")),
            ReplaceReplica(1, "n1", "n3", 3, "n6"),
            id="the least loaded node takes it",
        ),
        pytest.param(
            cluster(node("n1"), node("n2"), node("n3", GONE), node("n4"), node("n5"),
                    WITHOUT_N3, group(2, "n4", "n4 n1 n2")),
            ReplaceReplica(1, "n1", "n3", 3, "n5"),
            id="an empty active node takes it first",
        ),
        pytest.param(
            four(GONE, WITHOUT_N3._replace(gid=0)),
            ReplaceReplica(0, "n1", "n3", 3, "n4"),
            id="the controller's group is mended too",
        ),
        pytest.param(
            holding(four(GONE, LEARNS), "n4", (1, 4)), None, id="a newcomer catches up: wait"
        ),
        pytest.param(
            holding(four(0.0, LEARNS), "n4", (1, 4)),
            AbortChange(1, "n1", (4,), "n3 is back"),
            id="the dead returned before the promotion: undone",
        ),
        pytest.param(
            holding(four(0.0, LEARNS._replace(outgoing=(member(3, "n3"),))), "n4", (1, 4)),
            None,
            id="once it is joint it goes on",
        ),
        pytest.param(
            holding(four(0.0, LEARNS._replace(own_learners=())), "n4", (1, 4)),
            None,
            id="an operator's replacement of a living node is not undone",
        ),
        pytest.param(
            cluster(node("n1"), node("n2"), node("n3", GONE), node("n4", 30.0), node("n5"), LEARNS),
            AbortChange(1, "n1", (4,), "n4 is dead", "n4"),
            id="the newcomer died: another one is looked for",
        ),
        pytest.param(
            cluster(node("n1"), node("n2"), node("n3"), node("n4", 30.0),
                    LEARNS._replace(own_learners=())),
            None,
            id="an operator's newcomer gets the whole grace period",
        ),
        pytest.param(
            cluster(node("n1"), node("n2"), node("n3"), node("n4", GONE),
                    LEARNS._replace(own_learners=())),
            AbortChange(1, "n1", (4,), "n4 is dead", "n4"),
            id="and not more than that",
        ),
        pytest.param(
            four(GONE, LEARNS._replace(orphan_seconds=4.0)),
            None,
            id="whoever added it may be about to create it",
        ),
        pytest.param(
            four(GONE, LEARNS._replace(orphan_seconds=5.0, own_learners=())),
            AbortChange(1, "n1", (4,), "the replica was never created on n4", "n4"),
            id="a learner that was never filled is struck, whoever added it",
        ),
        pytest.param(
            holding(four(GONE, LEARNS._replace(silent=(("n4", 29.0),))), "n4", (1, 4)),
            None,
            id="a newcomer that its leader has yet to hear",
        ),
        pytest.param(
            holding(four(GONE, LEARNS._replace(silent=(("n4", 30.0),))), "n4", (1, 4)),
            AbortChange(1, "n1", (4,), "n1 gets no response from n4; check its peer address", "n4"),
            id="one that answers us and not its leader never catches up",
        ),
        pytest.param(
            holding(
                four(GONE, LEARNS._replace(silent=(("n4", GONE - 1),), own_learners=())), "n4",
                (1, 4)
            ),
            None,
            id="an operator has the grace period to mend that",
        ),
        pytest.param(
            four(0.0, group(nodes="n1 n2 n3")._replace(learners=(member(4, "n4"),))),
            None,
            id="a learner that nobody wants to promote is the operator's",
        ),
        pytest.param(
            cluster(node("n1", has_disk_space=False), node("n2"), node("n3"), group()),
            LeaderTransfer(1, "n1", "n2", 2, "the disk of n1 is full"),
            id="a leader without room: lead from where there is some",
        ),
        pytest.param(
            cluster(node("n1", has_disk_space=False), node("n2", has_disk_space=False),
                node("n3", 4.0), group()),
            None,
            id="no voter that lives has room",
        ),
    ],
)  # fmt: skip
def test_planner_chooses_expected_step(view: ClusterView, step: HealingStep | None) -> None:
    found = plan(view, POLICY)

    assert found.step == step
    if step is not None:
        assert describe(step)


CALM = tuple(busy(name, 0.1) for name in ("n1", "n2", "n3"))
FULL = (busy("n1", 0.9), *CALM[1:])
"""n1 is saturated."""


@pytest.mark.parametrize(
    ("view", "step"),
    [
        pytest.param(
            cluster(*FULL, *at_work(0.5, 0.3)),
            LeaderTransfer(1, "n1", "n2", 2, OVERLOADED.format("n2")),
            id="the busiest group goes",
        ),
        pytest.param(
            cluster(FULL[0], busy("n2", 0.2), CALM[2], *at_work(0.5, 0.3)),
            LeaderTransfer(1, "n1", "n3", 3, OVERLOADED.format("n3")),
            id="to the idlest of its nodes",
        ),
        pytest.param(
            cluster(*FULL, *at_work(0.88, 0.2)),
            LeaderTransfer(2, "n1", "n2", 2, OVERLOADED.format("n2")),
            id="but not one that would only fill another node",
        ),
        pytest.param(
            cluster(busy("n1", 0.74), *CALM[1:], *at_work(0.3, 0.3)), None, id="not full: it stays"
        ),
        pytest.param(
            cluster(*FULL, *at_work(0.5, 0.3), uneven=9.0), None, id="not at once",
        ),
        pytest.param(
            replace(cluster(*FULL, *at_work(0.5, 0.3)), since_transfer=4.0),
            None,
            id="nor soon after another",
        ),
        pytest.param(
            cluster(*FULL, *at_work(0.5, 0.3, is_migrating=True)), None, id="not where shards move"
        ),
        pytest.param(
            cluster(*FULL, group(1, work=0.5, settled=False), group(2, work=0.3, promote=(9,))),
            None,
            id="nor where members change",
        ),
        pytest.param(
            cluster(*FULL, *at_work(0.5, 0.3, led_seconds=4.0)),
            None,
            id="nor where somebody has just begun to lead",
        ),
        pytest.param(
            cluster(*FULL, *at_work(0.5, 0.3, lags=(("n2", 101), ("n3", 0)))),
            LeaderTransfer(1, "n1", "n3", 3, OVERLOADED.format("n3")),
            id="never to a replica that lags",
        ),
        pytest.param(
            cluster(*FULL, *at_work(0.5, 0.3, in_contact=("n3",))),
            LeaderTransfer(1, "n1", "n3", 3, OVERLOADED.format("n3")),
            id="nor to one that the leader does not hear",
        ),
        pytest.param(
            cluster(FULL[0], busy("n2", 0.1, is_disk_fast=False),
                    busy("n3", 0.1, has_disk_space=False),
                    *at_work(0.5, 0.3)),
            None,
            id="nor to a slow disk, or a full one",
        ),
        pytest.param(
            cluster(FULL[0], busy("n2", 0.1, backoff_over=False),
                    busy("n3", 0.1, is_disk_fast=False),
                    *at_work(0.5, 0.3)),
            None,
            id="nor to one that was just started again",
        ),
        pytest.param(
            cluster(FULL[0], CALM[1], busy("n3", 0.1, silent_seconds=4.0),
                    *at_work(0.5, 0.3, in_contact=("n3",))),
            None,
            id="nor to a suspect",
        ),
        pytest.param(
            cluster(busy("n1", 0.9, machine="m", waited=0.2), busy("n2", 0.1, machine="m"),
                    busy("n3", 0.1, machine="m"), *at_work(0.5, 0.3)),
            None,
            id="nor to a neighbour, where cores are what is missing",
        ),
        pytest.param(
            cluster(busy("n1", 0.9, machine="m"), busy("n2", 0.1, machine="m"), CALM[2],
                    *at_work(0.5, 0.3)),
            LeaderTransfer(1, "n1", "n2", 2, OVERLOADED.format("n2")),
            id="a neighbour does where cores are idle",
        ),
    ],
)  # fmt: skip
def test_overloaded_node_transfers_a_leadership(
    view: ClusterView, step: HealingStep | None
) -> None:
    assert plan(view, POLICY).step == step


def to_n2(*gids: int) -> HealingStep:
    """Return the step that transfers leadership of these groups from n1 to n2."""
    reason = "n2 already leads most groups on the same nodes"
    transfers = tuple(LeaderTransfer(gid, "n1", "n2", 2, reason) for gid in gids)
    return transfers[0] if len(transfers) == 1 else GatherLeaders("n2", transfers, reason)


LED_BY_N2 = [group(gid, "n2") for gid in (5, 6, 7)]


@pytest.mark.parametrize(
    ("view", "step"),
    [
        pytest.param(
            cluster(*CALM, group(1), group(2), *LED_BY_N2), to_n2(1, 2), id="all of them at once"
        ),
        pytest.param(
            cluster(*CALM, group(0), group(2), *LED_BY_N2),
            to_n2(2),
            id="before the controller's, with which this planner goes",
        ),
        pytest.param(cluster(*CALM, group(0), *LED_BY_N2), to_n2(0), id="which comes last"),
        pytest.param(cluster(*CALM, *LED_BY_N2), None, id="gathered"),
        pytest.param(
            cluster(*CALM, group(1, placed_seconds=599.0), group(2, placed_seconds=600.0),
                    *LED_BY_N2),
            to_n2(2),
            id="not what an operator has just put there",
        ),
        pytest.param(
            cluster(*CALM, group(1, led_seconds=1.0), group(2), *LED_BY_N2),
            to_n2(2),
            id="who has just begun to lead comes later, and changes nothing for the others",
        ),
        pytest.param(
            cluster(busy("n1", 0.2), busy("n2", 0.2), busy("n3", 0.2), group(1), *LED_BY_N2),
            None,
            id="too much for one loop",
        ),
        pytest.param(
            cluster(CALM[0], busy("n2", 0.1, is_disk_fast=False), CALM[2], group(1), *LED_BY_N2),
            GatherLeaders(
                "n1",
                tuple(
                    LeaderTransfer(gid, "n2", "n1", 1, "n1 already leads a group on the same nodes")
                    for gid in (5, 6, 7)
                ),
                "n1 already leads a group on the same nodes",
            ),
            id="not at a node with a slow disk",
        ),
        pytest.param(
            cluster(CALM[0], CALM[1], node("n3", 40.0), group(1), *LED_BY_N2),
            to_n2(1),
            id="a dead one does nothing",
        ),
        pytest.param(
            cluster(*CALM, busy("n4", 0.1), group(1), group(2, nodes="n1 n2 n4"), group(3, "n2")),
            LeaderTransfer(3, "n2", "n1", 1, "n1 already leads a group on the same nodes"),
            id="groups of other nodes do not count",
        ),
        pytest.param(
            cluster(*CALM, group(0), group(1, "n2")),
            LeaderTransfer(0, "n1", "n2", 2, "n2 already leads a group on the same nodes"),
            id="where an operator put the shards is home, and not where the controller is",
        ),
    ],
)  # fmt: skip
def test_groups_on_the_same_nodes_colocate_their_leaders(
    view: ClusterView, step: HealingStep | None
) -> None:
    found = plan(view, POLICY).step

    assert found == step
    if found is not None:
        assert describe(found)


def test_leaders_of_node_sets_are_balanced_across_nodes() -> None:
    others = [group(1, nodes="n1 n2 n3"), group(2, nodes="n1 n2 n4"), group(3, nodes="n1 n4 n3")]
    reason = "n1 leads the groups of 3 node sets, and n2 only 0"

    idle = plan(cluster(*CALM, busy("n4", 0.1), *others), POLICY)
    at_work = plan(cluster(CALM[0], busy("n2", 0.45), busy("n3", 0.45), busy("n4", 0.45),
                           *[one._replace(work=0.1) for one in others]), POLICY)  # fmt: skip

    assert idle.step == LeaderTransfer(1, "n1", "n2", 2, reason)
    assert at_work.step is None, "the target's event loop would be more than half busy"


def test_disabled_healing_reports_problem_without_acting() -> None:
    found = plan(four(GONE, WITHOUT_N3), HealPolicy(grace_seconds=60.0, heal=False))

    assert found.step is None
    assert found.reasons == (
        "n3 is dead: no response for 60 s",
        "self-healing is disabled (heal: false); otherwise it would replace group 1's replica on "
        "n3 with a new one on n4",
    )


def alone(factor: int, *others: str, nodes: str = "n1", **more: Any) -> ClusterView:
    """Return a cluster with group 1 on `nodes` (by default only n1), and other, empty nodes."""
    names = dict.fromkeys([*nodes.split(), *others])
    return cluster(*map(node, names), group(nodes=nodes, replication_factor=factor, **more))


@pytest.mark.parametrize(
    ("view", "to", "why"),
    [
        pytest.param(alone(0, "n2", "n3"), (), "add-replica 1 n2`", id="nobody has said a number"),
        pytest.param(alone(1, "n2", "n3"), (), "", id="one is what was wished for"),
        pytest.param(alone(3), (), "group 1 has 1 of 3 replicas: add 2 nodes", id="no other node"),
        pytest.param(
            alone(3, "n2"),
            (),
            "group 1 has 1 of 3 replicas: add 1 node",
            id="two would be no better",
        ),
        pytest.param(
            alone(3, "n2", "n3", "n4"), ("n2", "n3"), "group 1 has 1 of 3 replicas", id="two come"
        ),
        pytest.param(alone(2, "n2"), ("n2",), "group 1 has 1 of 2 replicas", id="two as asked for"),
        pytest.param(
            alone(5, "n2", "n3", "n4"),
            ("n2", "n3"),
            "group 1 has 1 of 5 replicas: add 1 node",
            id="three until there is a fifth node",
        ),
        pytest.param(
            alone(3, "n3", nodes="n1 n2"),
            ("n3",),
            "group 1 has 2 of 3 replicas",
            id="the third one",
        ),
        pytest.param(alone(3, "n4", nodes="n1 n2 n3"), (), "", id="enough"),
        pytest.param(alone(3, "n5", nodes="n1 n2 n3 n4"), (), "", id="more: nothing is taken"),
        pytest.param(
            alone(3, "n2", "n3", settled=False),
            (),
            "a membership change is in progress",
            id="one at a time",
        ),
        pytest.param(
            cluster(
                node("n1"),
                node("n2", 4.0),
                node("n3"),
                group(nodes="n1 n2", replication_factor=3, in_contact=()),
            ),
            (),
            "n2 has not responded for 4 s",
            id="a voter is silent: it comes back, or is replaced first",
        ),
        pytest.param(
            cluster(
                node("n1"),
                node("n2", has_disk_space=False),
                node("n3"),
                group(nodes="n1", replication_factor=3),
            ),
            (),
            "group 1 has 1 of 3 replicas: add 1 node",
            id="a node without room does not count",
        ),
    ],
)
def test_planner_adds_voters_up_to_replication_factor(
    view: ClusterView, to: tuple[str, ...], why: str
) -> None:
    found = plan(view, POLICY)

    assert found.step == (AddVoters(1, "n1", to, view.groups[0].replication_factor) if to else None)
    assert why in " ".join(found.reasons)
    assert bool(why) is bool(found.reasons)


def test_planning_cost_is_linear_in_groups_and_nodes() -> None:
    """The planner runs every second, and nearly always finds nothing to do."""

    def calls(nodes: int) -> int:
        groups = [group(gid) for gid in range(1, 101)]
        view = cluster(*(node(f"n{at + 1}") for at in range(nodes)), *groups)
        count = 0

        def counted(frame: object, event: str, _: object) -> None:
            nonlocal count
            count += event == "call"

        sys.setprofile(counted)
        try:
            plan(view, POLICY)
        finally:
            sys.setprofile(None)
        return count

    assert calls(110) - calls(10) < 100 * 20, (
        "each node adds a few calls, however many groups exist"
    )


@pytest.mark.parametrize("gone", [1, 2])
def test_no_repair_is_planned_with_only_half_the_voters_alive(gone: int) -> None:
    names = ["n1", "n2", "n3", "n4"]
    dead = names[-gone:]
    nodes = [node(name, GONE if name in dead else 0.0) for name in names]
    heard = tuple(name for name in names[1:] if name not in dead)
    view = cluster(*nodes, node("n5"), group(nodes=" ".join(names), in_contact=heard))

    assert (plan(view, POLICY).step is None) is (gone == 2)


@pytest.mark.parametrize(
    ("view", "why"),
    [
        (four(4.0, WITHOUT_N3), ("n3 has not responded for 4 s",)),
        (
            four(40.0, WITHOUT_N3),
            ("n3 is dead: no response for 40 s; its replicas will be replaced in 20 s",),
        ),
        (
            four(GONE, group()),
            (
                "n3 is not responding to the controller's leader, but is still in contact with "
                "group 1",
            ),
        ),
        (
            cluster(node("n1"), node("n2"), node("n3", GONE), WITHOUT_N3),
            (
                "n3 is dead: no response for 60 s",
                "group 1 cannot replace its replica on n3: every live node with free space "
                "already has one or is ineligible; add a node",
            ),
        ),
        (
            cluster(node("n1"), node("n2"), node("n3", GONE), node("n4", avoided=True), WITHOUT_N3),
            (
                "n3 is dead: no response for 60 s",
                "group 1 cannot replace its replica on n3: every live node with free space already "
                "has one or is ineligible; add a node, or wait a minute for another attempt on n4",
            ),
        ),
        (
            cluster(
                node("n1"), node("n2", 5.0), node("n3", GONE), WITHOUT_N3._replace(in_contact=())
            ),
            (
                "n2 has not responded for 5 s",
                "n3 is dead: no response for 60 s",
                "group 1 cannot be repaired yet: a membership change requires a quorum of live "
                "voters",
            ),
        ),
        (
            four(0.0, GroupView(7)),
            (LEADERLESS_7,),
        ),
        (
            four(40.0, GroupView(7), group(nodes="n1 n2 n4")),
            ("n3 is dead: no response for 40 s", LEADERLESS_7),  # n3 has no replaceable replica
        ),
        (
            cluster(node("n1"), node("n2"), node("n4"), group(nodes="n1")),
            (
                "group 1: with only 1 replica, losing that disk loses the group's data; run "
                "`shardkv ctl add-replica 1 n2`",
            ),
        ),
        (
            cluster(node("n1"), node("n2"), node("n4"), group(nodes="n1 n2")),
            (
                "group 1: with only 2 replicas, the group is unavailable whenever one is down; "
                "run `shardkv ctl add-replica 1 n4`",
            ),
        ),
        (cluster(node("n1"), node("n2"), group(nodes="n1 n2")), ()),  # there is no third node
    ],
)
def test_planner_explains_why_it_takes_no_step(view: ClusterView, why: tuple[str, ...]) -> None:
    assert plan(view, POLICY).reasons == why


def test_concurrent_repairs_are_limited() -> None:
    busy = [LEARNS._replace(gid=gid) for gid in range(1, 5)]
    fifth = WITHOUT_N3._replace(gid=5)
    full = node("n4", 0.0, *[(gid, 4) for gid in range(1, 5)])
    nodes = (node("n1"), node("n2"), node("n3", GONE), full, node("n5"))

    three = plan(cluster(*nodes, *busy[:3], fifth, uneven=0.0), POLICY)
    four_of_them = plan(cluster(*nodes, *busy, fifth, uneven=0.0), POLICY)

    assert three.step == ReplaceReplica(5, "n1", "n3", 3, "n5")
    assert four_of_them.step is None
    assert "group 5 is waiting: 4 groups are already being repaired" in four_of_them.reasons


@pytest.mark.parametrize(
    ("silent", "state"),
    [(0.0, Health.ALIVE), (2.9, Health.ALIVE), (3.0, Health.SUSPECT), (30.0, Health.DEAD)],
)
def test_node_health_depends_on_silence_duration(silent: float, state: Health) -> None:
    assert node_health(node("n3", silent), four(silent), POLICY) is state


def test_short_grace_period_also_lowers_dead_threshold() -> None:
    policy = HealPolicy(grace_seconds=5.0)

    assert node_health(node("n3", 5.0), four(5.0), policy) is Health.DEAD
    assert plan(four(5.0, WITHOUT_N3), policy).step is not None


class Working:
    """A cluster in which each group uses a fixed share of its leader's time, and a third of that on
    each follower."""

    def __init__(self, rng: Random) -> None:
        self.names = [f"n{at + 1}" for at in range(rng.randint(2, 7))]
        sets = [
            " ".join(rng.sample(self.names, min(len(self.names), rng.choice([1, 2, 3, 3, 5]))))
            for _ in range(rng.randint(1, 4))
        ]
        load = rng.choice([0.01, 0.1, 0.4])
        self.own = {name: rng.choice([0.0, 0.0, 0.2]) * rng.random() for name in self.names}
        self.groups = []
        for gid in range(rng.randint(1, 12)):
            chosen = rng.choice(sets)
            leader = rng.choice(chosen.split())
            self.groups.append(group(gid, leader, chosen, work=load * rng.random()))

    def busy(self, name: str) -> float:
        shares = [
            one.work if one.leader == name else one.work / 3
            for one in self.groups
            if name in [member.node for member in one.voters]
        ]
        return self.own[name] + sum(shares)

    @property
    def view(self) -> ClusterView:
        return cluster(*[busy(name, self.busy(name)) for name in self.names], *self.groups)

    def obey(self, step: HealingStep) -> None:
        transfers = step.transfers if isinstance(step, GatherLeaders) else (step,)
        for transfer in transfers:
            assert isinstance(transfer, LeaderTransfer)
            (at,) = [n for n, one in enumerate(self.groups) if one.gid == transfer.gid]
            before = self.groups[at]
            nodes = " ".join(member.node for member in before.voters)
            assert transfer.to in nodes.split() and transfer.leader == before.leader
            self.groups[at] = group(before.gid, transfer.to, nodes, work=before.work)


@pytest.mark.parametrize("seed", range(300))
def test_leader_placement_converges_under_any_load(seed: int) -> None:
    """From any start, the steps never repeat a state. In the end, groups on the same nodes share a
    leader, unless that would use more than half of an event loop."""
    world = Working(Random(seed))
    been = set()

    while (step := plan(world.view, POLICY).step) is not None:
        state = tuple(one.leader for one in world.groups)
        assert state not in been, "leadership is flapping"
        been.add(state)
        world.obey(step)

    assert not placement_transfers(PlanningContext(world.view, POLICY), ready=False)
    assert len(been) <= 3 * len(world.groups), "placement must converge quickly"
    crews: dict[frozenset[str], set[str]] = {}
    for one in world.groups:
        crews.setdefault(frozenset(m.node for m in one.voters), set()).add(one.leader)
    for nodes, homes in crews.items():
        assert len(homes) == 1 or sum(map(world.busy, nodes)) > 0.5


def test_operator_changes_do_not_count_toward_repair_limit() -> None:
    """The healer limits the number of concurrent repairs, but operators limit their own changes."""
    catching_up = {"learners": (member(4, "n4"),), "promote": (4,), "in_contact": ("n2",)}
    theirs = [group(gid, **catching_up) for gid in range(2, 2 + POLICY.changes_max)]
    ours = [other._replace(own_learners=(4,)) for other in theirs]

    assert isinstance(plan(four(GONE, WITHOUT_N3, *theirs), POLICY).step, ReplaceReplica)
    waits = plan(four(GONE, WITHOUT_N3, *ours), POLICY)
    assert not isinstance(waits.step, ReplaceReplica)
    assert (
        f"group 1 is waiting: {POLICY.changes_max} groups are already being repaired"
        in waits.reasons
    )
