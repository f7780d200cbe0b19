"""Tests that a step that places data needs working links in both directions."""

from dataclasses import replace
from itertools import permutations

import pytest

from shardkv.cluster.healing.context import PlanningContext
from shardkv.cluster.healing.preconditions import objections, required_links
from shardkv.cluster.healing.step_types import (
    AddVoters,
    CreateGroups,
    MoveReplica,
    MoveShards,
    ReplaceReplica,
)
from tests.support.planner_views import POLICY, cluster, group, node

NODES = ("n1", "n2", "n3", "n4", "n5", "n6")
STEPS = {
    "add": (AddVoters(1, "n1", ("n4", "n5"), 5), "n1 n2 n3", "n4 n5"),
    "replace": (ReplaceReplica(1, "n1", "n3", 3, "n4"), "n1 n2", "n4"),
    "move": (MoveReplica(1, "n1", "n3", 3, "n4", ""), "n1 n2", "n4"),
    "shards": (MoveShards(((0, 2),), 1, ""), "n1 n2 n3", "n4 n5 n6"),
    "groups": (CreateGroups(((3, NODES[3:]),), 1, NODES, ((0, 3),)), "n1 n2 n3", "n4 n5 n6"),
}


@pytest.mark.parametrize(("step", "holders", "receivers"), STEPS.values(), ids=list(STEPS))
def test_a_step_needs_each_link_to_and_from_its_receivers(step, holders, receivers):
    view = replace(cluster(*map(node, NODES), group(), group(2, "n4", "n4 n5 n6")), owners=(1, 2))
    needed = set(permutations(holders.split() + receivers.split(), 2))
    needed -= set(permutations(holders.split(), 2))

    def blocks_step(link):
        context = PlanningContext(replace(view, broken_links=frozenset({link})), POLICY)
        return any("cannot reach" in found.reason for found in objections(context, step))

    assert required_links(PlanningContext(view, POLICY), step) == needed
    assert set(filter(blocks_step, permutations(NODES, 2))) == needed
