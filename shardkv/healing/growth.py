"""The planner's rules for rebalancing, which give every node its share.

They apply only if automatic scale-out is enabled, after all repairs, and while the cluster is calm:
every member of every group is running, no membership is changing and no shard is migrating. The
first rule that has a step wins:

1. Create the groups that the number of nodes calls for (`layout.py`). A group whose creation was
   interrupted is completed first.
2. Move a replica to a node that has fewer (`layout.py`).
3. Move shards to even out the load or the data (`shard_placement.py`).

Invariants:

- *No step lowers a group's fault tolerance.* See `layout.py`. A replica moves only while all of its
  group's voters are caught up, and the new one catches up before the old one is removed.
- *An outage never causes growth.* Fewer nodes can need more groups: five need five, and six only
  two. While an active node is down, groups are therefore created only for a node that has never
  held a replica. Cordoned nodes that hold replicas keep counting for the same reason.
- *An operator's decision stands.* A cordoned node neither gives nor receives. A group that has left
  keeps its place in the layout, so no new group replaces it. A node from which an operator has just
  removed a replica receives nothing for a while.
- *The rules do not undo each other.* The layout ignores load, and shard placement ignores
  leadership and moves no replica.
"""

from collections.abc import Sequence
from itertools import count, islice
from statistics import median
from typing import Final

from shardctrler.node_states import NodeState
from shardctrler.types import CONTROLLER
from shardkv.admin.bootstrap import GroupSpec
from shardkv.healing.cluster_view import FULL_DISK, ClusterView, GroupView, GrowthView
from shardkv.healing.context import PlanningContext
from shardkv.healing.layout import TOLERATED_PEAK, Layout, groups_needed, new_groups, next_move
from shardkv.healing.shard_placement import (
    GAIN,
    UNEVEN,
    Weights,
    mean_of,
    node_totals,
    peak_of,
    plan_moves,
)
from shardkv.healing.step_types import CreateGroups, MoveReplica, MoveShards
from shardkv.util.text import group_name, with_verb

DISK_USAGE_MARGIN: Final = 0.05
"""A full node still receives data unless its disk is this much fuller than the median node's."""
CATCHING_UP: Final = "replicas move only when all of them have caught up"


def next_growth_step(context: PlanningContext) -> CreateGroups | MoveReplica | MoveShards | None:
    growth = context.view.growth
    if growth is None or not growth.joined or not context.is_stable():
        return None
    if any(context.held[n] and context.state(n).must_be_empty for n in context.nodes):
        return None  # The layout is about to change.
    layout = _layout(context, growth)
    if unlocated := context.without_location():
        if min(layout.replica_counts().values()) == 0:
            context.reasons.append(
                f"{with_verb(unlocated, 'has', 'have')} no `location`, "
                "so empty nodes get no replicas"
            )
        return _move_shards(context, growth)
    step = _create_groups(context, growth, layout) or _move_replica(context, growth, layout)
    if step is not None:
        remaining = context.policy.stable_seconds - context.view.stable_seconds
        return context.after_delay(step, remaining)
    _report_layout(context, growth, layout)
    return _move_shards(context, growth)


def usable_nodes(context: PlanningContext) -> tuple[str, ...]:
    """Return the nodes that may receive a replica now, sorted by name."""
    vacated = {node for group in context.view.groups for node in group.vacated}
    return tuple(
        node
        for node in sorted(context.active)
        if (seen := context.nodes[node]).has_disk_space and not seen.avoided and node not in vacated
    )


def serving_groups(view: ClusterView) -> tuple[GroupSpec, ...]:
    """Return the voters of the groups that own shards or, if known, take part without any."""
    gids = set(view.owners) if view.growth is None else view.growth.joined
    return tuple([_voters(group) for group in view.groups if group.gid in gids - {CONTROLLER}])


def _voters(group: GroupView) -> GroupSpec:
    return GroupSpec(group.gid, tuple([member.node for member in group.voters]))


def _layout(context: PlanningContext, growth: GrowthView) -> Layout:
    groups = tuple([_voters(group) for group in context.view.groups if group.gid in growth.known])
    nodes = {node for group in groups for node in group.nodes}.union(usable_nodes(context))
    places = tuple([(node, context.place(node)) for node in sorted(nodes)])
    return Layout(places, groups, growth.shards, growth.copies)


def _target_nodes(context: PlanningContext) -> frozenset[str]:
    """Return the usable nodes without those whose disks are full and fuller than most."""
    typical = median([context.nodes[node].disk_usage for node in context.live_nodes])
    limit = max(FULL_DISK, typical + DISK_USAGE_MARGIN)
    return frozenset([n for n in usable_nodes(context) if context.nodes[n].disk_usage < limit])


def _down_nodes(context: PlanningContext) -> list[str]:
    return [n for n in context.nodes if context.is_active(n) and not context.is_running(n)]


def _unjoined_groups(context: PlanningContext, growth: GrowthView) -> list[GroupSpec]:
    """Return the groups whose creation was interrupted after bootstrap but before the join."""
    return [
        GroupSpec(group.gid, tuple([member.node for member in group.members]))
        for group in context.view.groups
        if group.gid != CONTROLLER and group.gid not in growth.known
    ]


def _create_groups(
    context: PlanningContext, growth: GrowthView, layout: Layout
) -> CreateGroups | None:
    usable, view = usable_nodes(context), context.view
    begun = [spec for spec in _unjoined_groups(context, growth) if set(spec.nodes) <= set(usable)]
    if _down_nodes(context) and not (begun or any(context.nodes[node].is_new for node in usable)):
        return None
    if not (needed := groups_needed(layout, growth.shards - len(growth.joined))):
        return None
    gids = [*growth.known, *[group.gid for group in view.groups]]
    gids += [gid for node in view.nodes for gid, _ in node.replicas]
    begun += [GroupSpec(gid, ()) for gid in islice(count(max(gids) + 1), needed)]
    leaders = [group.leader for group in view.groups if group.gid in growth.joined]
    specs = new_groups(layout, begun[:needed], usable, leaders)
    return CreateGroups(specs, growth.number) if specs else None


def _are_caught_up(context: PlanningContext, growth: GrowthView) -> bool:
    return all(context.is_caught_up(g) for g in context.view.groups if g.gid in growth.joined)


def _move_replica(
    context: PlanningContext, growth: GrowthView, layout: Layout
) -> MoveReplica | None:
    groups = {group.gid: group for group in context.view.groups if group.gid in growth.joined}
    if not _are_caught_up(context, growth):
        return None
    # A node that has not yet dropped a removed replica cannot get a new one of that group.
    members = {(group.gid, member.node) for group in groups.values() for member in group.members}
    held = {(gid, n) for n in context.active for gid, _ in context.nodes[n].replicas}
    busy = {gid for gid, _ in held - members} | {gid for gid in groups if groups[gid].learners}
    sources = frozenset([node for node, _ in layout.places if context.is_active(node)])
    move = next_move(layout, frozenset(groups.keys() - busy), sources, _target_nodes(context))
    if move is None:
        return None
    group = groups[move.gid]
    (replica,) = [member.replica for member in group.voters if member.node == move.source]
    return MoveReplica(move.gid, group.leader, move.source, replica, move.target, move.reason)


def _report_layout(context: PlanningContext, growth: GrowthView, layout: Layout) -> None:
    """Explain why a node is empty or holds far more than others, if no step can change that."""
    for gid, nodes in _unjoined_groups(context, growth):
        context.reasons.append(
            f"{group_name(gid)} was created but has no shards yet; run `shardkv ctl join "
            f"{gid}={','.join(nodes)}`"
        )
    counts, spare_shards = layout.replica_counts(), growth.shards - len(growth.joined)
    ratio, fullest = peak_of(counts)
    if empty := [node for node, replicas in counts.items() if not replicas]:
        problem = f"{with_verb(empty, 'holds', 'hold')} no data"
    elif ratio > TOLERATED_PEAK:
        problem = f"{fullest} holds {ratio:.2f} times its share of the replicas"
    else:
        return
    closed = sorted(counts.keys() - _target_nodes(context))
    cordoned = [node for node in closed if context.state(node) is NodeState.CORDONED]
    if (down := _down_nodes(context)) and groups_needed(layout, spare_shards):
        cause = (
            f"no groups are created while {with_verb(down, 'is', 'are')} down; if that is "
            f"permanent, run `shardkv ctl forget {down[0]}`"
        )
    elif not _are_caught_up(context, growth):
        cause = CATCHING_UP
    elif spare_shards <= 0:
        cause = f"{growth.shards} shards are too few for more groups"
    elif cordoned:
        cause = with_verb(cordoned, "is cordoned", "are cordoned")
    elif closed:
        cause = f"{with_verb(closed, 'is', 'are')} short of disk space, or avoided for now"
    elif len({place for _, place in layout.places}) > 1:
        cause = (
            "a more even layout would not survive the loss of a failure domain; add nodes to the "
            "smaller domains"
        )
    else:
        cause = f"{growth.shards} shards cannot be divided more evenly"
    context.reasons.append(f"{problem}: {cause}")


def _move_shards(context: PlanningContext, growth: GrowthView) -> MoveShards | None:
    view, groups = context.view, serving_groups(context.view)
    measured, kinds = view.measurements, view.measurements.by_kind()
    for kind, samples in kinds.items():
        weights = mean_of(samples)
        totals = node_totals(view.owners, groups, weights)
        ratio, node = peak_of(totals)
        if ratio < UNEVEN:
            continue
        reason = f"{node} has {ratio:.2f} times the mean {kind}"
        others = next((each for name, each in kinds.items() if name != kind), ())
        targets = _target_nodes(context)
        if moves := plan_moves(view.owners, groups, samples, others, measured.pinned, targets):
            step = MoveShards(moves, growth.number, reason)
            return context.after_delay(step, measured.seconds_left)
        shards = [s for s, gid in enumerate(view.owners) if node in dict(groups).get(gid, ())]
        cause = _explain_imbalance(kind, weights, shards, totals[node], measured.pinned)
        context.reasons.append(f"{reason}, but {cause}")
    return None


def _explain_imbalance(
    kind: str, weights: Weights, shards: Sequence[int], total: float, pinned: frozenset[int]
) -> str:
    """Explain why no plan relieves a node that has these shards and this total weight."""
    largest = max(shards, key=weights.__getitem__)
    if (share := weights[largest] / total) >= 1 - 2 * GAIN:
        command = "hot" if kind == "load" else "usage"
        return (
            f"moving shards cannot help: shard {largest} alone has {share:.0%} of that. Run "
            f"`shardkv {command}` to find the keys"
        )
    if sum(weights[shard] for shard in shards if shard in pinned) >= total / 2:
        return "its shards have moved recently, and stay where they are for now"
    return f"no move would lower that by {GAIN:.0%} in every recent sample"
