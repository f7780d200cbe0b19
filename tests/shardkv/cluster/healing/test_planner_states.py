"""Tests for how node states affect the healing planner, and which state changes it records."""

import pytest

from shardctrler.setting_types import NodeState
from shardkv.cluster.healing.cluster_view import ClusterView, GroupView, NodeView
from shardkv.cluster.healing.draining import state_updates
from shardkv.cluster.healing.planner import plan
from shardkv.cluster.healing.step_types import (
    AbortChange,
    AddVoters,
    HealingStep,
    LeaderTransfer,
    MoveReplica,
    ReplaceReplica,
)
from tests.support.planner_views import (
    GONE,
    LEARNS,
    POLICY,
    WIPED,
    WITHOUT_N3,
    cluster,
    group,
    member,
    node,
)

ACTIVE, CORDONED, DRAINING, DRAINED, VACATED = NodeState
DEAD = NodeView("n3", GONE, running=False)


def view(*parts: NodeView | GroupView, **states: NodeState) -> ClusterView:
    """Return nodes n1 to n4 and the groups. A given node replaces the default of its name."""
    nodes = {name: node(name, busy=0.0) for name in ("n1", "n2", "n3", "n4")}
    nodes |= {part.node: part for part in parts if isinstance(part, NodeView)}
    groups = [part for part in parts if isinstance(part, GroupView)]
    return cluster(*(n._replace(state=states.get(n.node, ACTIVE)) for n in nodes.values()), *groups)


CASES: dict[str, tuple[ClusterView, HealingStep | None]] = {
    "a cordoned node keeps its replica": (view(group(), n3=CORDONED), None),
    "a cordoned node replaces no dead one": (view(DEAD, WITHOUT_N3, n4=CORDONED), None),
    "a cordoned node does not get its lost replica back": (
        view(WIPED, n3=CORDONED),
        ReplaceReplica(1, "n1", "n3", 3, "n4"),
    ),
    "a missing voter goes to an active node": (
        view(group(nodes="n1 n2", replication_factor=3), n3=DRAINED),
        AddVoters(1, "n1", ("n4",), 3),
    ),
    "an implicitly drained node is the last resort": (
        view(DEAD, WITHOUT_N3, n4=VACATED),
        ReplaceReplica(1, "n1", "n3", 3, "n4"),
    ),
    "it is not used while an active node restarts": (
        view(DEAD, NodeView("n5", 4.0, running=False), WITHOUT_N3, n4=VACATED),
        None,
    ),
    "a drain never uses it": (view(group(), n3=DRAINING, n4=VACATED), None),
    "a draining node loses its replica": (
        view(group(), n3=DRAINING),
        MoveReplica(1, "n1", "n3", 3, "n4", "n3 is draining"),
    ),
    "a lost replica comes before a drain": (
        view(DEAD, WITHOUT_N3, n2=DRAINING),
        ReplaceReplica(1, "n1", "n3", 3, "n4"),
    ),
    "drains copy one replica at a time": (
        view(node("n4", 0.0, (1, 4)), LEARNS, group(2), n3=DRAINING),
        None,
    ),
    "a move to a draining node is undone, whoever began it": (
        view(LEARNS._replace(own_learners=()), n4=DRAINING),
        AbortChange(1, "n1", (4,), "n4 is draining"),
    ),
    "an idle learner leaves a draining node": (
        view(group(learners=(member(4, "n4"),)), n4=DRAINING),
        AbortChange(1, "n1", (4,), "n4 is draining"),
    ),
    "a leader with a full disk prefers an active successor": (
        view(node("n1", has_disk_space=False), group(), n2=CORDONED),
        LeaderTransfer(1, "n1", "n3", 3, "the disk of n1 is full"),
    ),
    "leaderships do not gather on a cordoned node": (
        view(group(1), group(2), group(3, "n2"), n1=CORDONED, n2=CORDONED),
        None,
    ),
}


@pytest.mark.parametrize("case", CASES)
def test_healing_respects_the_states(case: str) -> None:
    seen, step = CASES[case]

    assert plan(seen, POLICY).step == step


SILENT = NodeView("n4", 5.0, running=False)


@pytest.mark.parametrize(
    ("seen", "updates"),
    [
        (view(group(), n4=DRAINING), {"n4": DRAINED}),
        (view(SILENT, group(), n4=DRAINING), {"n4": DRAINED}),
        (view(group(), n3=DRAINING, n4=CORDONED), {}),
        (view(LEARNS, n4=DRAINING), {}),
        (view(node("n4", 0.0, (1, 4)), group(), n4=DRAINING), {}),
        (view(SILENT, group(), GroupView(2), n4=DRAINING), {}),
        (view(SILENT, group(settled=False), n4=DRAINING), {}),
        (view(group(), n2=DRAINED, n3=VACATED), {"n2": DRAINING, "n3": ACTIVE}),
    ],
)
def test_healing_records_only_what_is_certain(
    seen: ClusterView, updates: dict[str, NodeState]
) -> None:
    assert state_updates(seen) == updates
