"""How many groups a cluster lastingly needs. This module performs no I/O.

Groups are never removed, and fewer nodes can need more groups: five need five, and six only two. A
node that cannot take a replica right now, for whatever reason, may be able to later. A new group is
therefore justified only if it is needed both without such nodes and as they return one by one.
While a former member is among them, it also takes a node that has never held a replica, so that an
outage alone never creates a group. Only an operator makes a node's absence permanent, by draining
or forgetting it.
"""

from collections.abc import Collection

from shardctrler.setting_types import NodeState
from shardkv.cluster.admin.bootstrap import GroupSpec
from shardkv.cluster.healing.cluster_view import GroupView, GrowthView
from shardkv.cluster.healing.context import PlanningContext
from shardkv.cluster.healing.layout import Layout, groups_needed


def voters_of(group: GroupView) -> GroupSpec:
    return GroupSpec(group.gid, tuple([member.node for member in group.voters]))


def layout_of(context: PlanningContext, growth: GrowthView, nodes: Collection[str]) -> Layout:
    """Return the layout of the groups on `nodes` and on the nodes that already hold their voters.

    New groups get as many replicas as the largest group, so that any shard may move to them.
    """
    groups = [group for group in context.view.groups if group.gid in growth.known]
    specs = tuple(map(voters_of, groups))
    sizes = [max(len(g.voters), g.replication_factor) for g in groups if g.gid in growth.joined]
    names = {node for spec in specs for node in spec.nodes}.union(nodes)
    places = tuple([(node, context.place(node)) for node in sorted(names)])
    return Layout(places, specs, growth.shards, max([growth.replication_factor, *sizes]))


def absent_nodes(context: PlanningContext, layout: Layout) -> list[str]:
    """Return the nodes outside a layout that may yet take replicas, former members first.

    A node that was cordoned before it ever held a replica is a spare, and does not count.
    """
    present = dict(layout.places)
    absent = [
        node
        for node in context.view.nodes
        if node.node not in present
        and (
            node.state is NodeState.ACTIVE or (node.state is NodeState.CORDONED and not node.is_new)
        )
    ]
    return [node.node for node in sorted(absent, key=lambda node: (node.is_new, node.node))]


def groups_justified(context: PlanningContext, growth: GrowthView, nodes: Collection[str]) -> int:
    """Return how many groups may be created if only `nodes` can take replicas now."""
    spare_shards = growth.shards - len(growth.joined)
    layout = layout_of(context, growth, nodes)
    absent, needed = absent_nodes(context, layout), groups_needed(layout, spare_shards)
    if not any(context.nodes[node].is_new for node in nodes) and not all(
        context.nodes[node].is_new for node in absent
    ):
        return 0
    for count in range(1, len(absent) + 1):
        if needed:
            later = layout_of(context, growth, [*nodes, *absent[:count]])
            needed = min(needed, groups_needed(later, spare_shards))
    return needed
