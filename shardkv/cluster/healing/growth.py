"""The planner's rules for rebalancing, which give every node its share.

They apply only if automatic scale-out is enabled, after all repairs, and while the cluster is calm:
every member of every group is running, no membership is changing and no shard is migrating. The
first rule that has a step within the preconditions (`preconditions.py`) wins:

1. Give the next batch of shards to groups that are still filling (`shard_batches.py`).
2. Create the groups that the number of nodes calls for (`layout.py`, `group_count.py`). A group
   whose creation was interrupted is completed first.
3. Move a replica to a node that has fewer (`layout.py`).
4. Move shards to even out the load or the data (`shard_placement.py`).

Invariants:

- *A move costs no redundancy while it runs.* A replica moves only while all of its group's voters
  are caught up, and the new one catches up before the old one is removed.
- *Repairs come before new groups.* A group is never removed, so none is created while a replica is
  stopped, cut off or has lost data. The new node may have been added only to take that replica.
- *An operator's decision stands.* A cordoned node neither gives nor receives. A group that has left
  keeps its place in the layout, so no new group replaces it. A node from which an operator has just
  removed a replica receives nothing for a while.
- *The rules do not undo each other.* The layout ignores load, and shard placement ignores
  leadership and moves no replica. It takes no shard from a filling group, which would be refilled.
"""

from collections.abc import Sequence
from functools import partial
from itertools import count, islice

from shardctrler.setting_types import NodeState
from shardctrler.types import CONTROLLER
from shardkv.cluster.admin.bootstrap import GroupSpec
from shardkv.cluster.admin.fault_tolerance import FaultTolerance
from shardkv.cluster.healing.cluster_view import ClusterView, GrowthView
from shardkv.cluster.healing.context import PlanningContext
from shardkv.cluster.healing.group_count import absent_nodes, groups_justified, layout_of, voters_of
from shardkv.cluster.healing.layout import TOLERATED_PEAK, groups_needed, new_groups, replica_moves
from shardkv.cluster.healing.preconditions import (
    FailedPrecondition,
    Proposal,
    first_allowed,
    objections,
    tolerance_of,
)
from shardkv.cluster.healing.shard_batches import Moves, largest_batch, share_moves
from shardkv.cluster.healing.shard_placement import (
    GAIN,
    UNEVEN,
    Weights,
    mean_of,
    node_totals,
    peak_of,
    plan_moves,
)
from shardkv.cluster.healing.step_types import CreateGroups, MoveReplica, MoveShards
from shardkv.util.text import group_name, plural, with_verb


def next_growth_step(context: PlanningContext) -> CreateGroups | MoveReplica | MoveShards | None:
    growth = context.view.growth
    if growth is None or not growth.joined or not context.is_stable():
        return None
    if any(context.held[n] and context.state(n).must_be_empty for n in context.nodes):
        return None  # The layout is about to change.
    if (batch := _fill_groups(context, growth)) is not None:
        return batch
    if unlocated := context.without_location():
        if min(layout_of(context, growth, usable_nodes(context)).replica_counts().values()) == 0:
            context.reasons.append(
                f"{with_verb(unlocated, 'has', 'have')} no `location`, "
                "so empty nodes get no replicas"
            )
        return _move_shards(context)
    creation = first_allowed(context, partial(_create_groups, context, growth))
    move = _move_replica(context, growth) if creation.step is None else Proposal(None, ())
    if creation.step is not None and (broken := _broken_replica(context)):
        context.reasons.append(f"{broken}, so no group is created; see `shardkv status`")
        return None
    if (step := creation.step or move.step) is not None:
        remaining = context.policy.stable_seconds - context.view.stable_seconds
        if isinstance(step, CreateGroups):
            remaining = max(remaining, context.view.creation_backoff_seconds)
        return context.after_delay(step, remaining)
    _report_layout(context, growth, (*creation.objections, *move.objections))
    return _move_shards(context)


def _broken_replica(context: PlanningContext) -> str:
    """Describe a voter that its leader cannot count on, or return "" if there is none."""
    for group in context.view.groups:
        for member in group.voters:
            if not group.is_unjoined and member.node not in (group.leader, *group.in_contact):
                return f"{group_name(group.gid)} has no working replica on {member.node}"
    return ""


def usable_nodes(context: PlanningContext) -> tuple[str, ...]:
    """Return the nodes that the rules may propose as targets now, sorted by name."""
    vacated = {node for group in context.view.groups for node in group.vacated}
    return tuple(
        node
        for node in sorted(context.active)
        if (seen := context.nodes[node]).has_disk_space and not seen.avoided and node not in vacated
    )


def serving_groups(view: ClusterView) -> tuple[GroupSpec, ...]:
    """Return the voters of the groups that own shards or, if known, take part without any."""
    gids = set(view.owners) if view.growth is None else view.growth.joined
    return tuple([voters_of(group) for group in view.groups if group.gid in gids - {CONTROLLER}])


def _tolerances(
    context: PlanningContext, new: Sequence[GroupSpec] = ()
) -> tuple[tuple[int, FaultTolerance], ...]:
    groups = (*serving_groups(context.view), *new)
    return tuple([(gid, tolerance_of(context, nodes, len(nodes))) for gid, nodes in groups])


def _fill_groups(context: PlanningContext, growth: GrowthView) -> MoveShards | None:
    """Return the largest batch that fits, for all filling groups or else for one of them."""
    if not (filling := tuple(sorted(growth.filling))):
        return None
    view = context.view
    moves = share_moves(view.owners, _tolerances(context), filling)
    if not moves:
        return MoveShards((), view.config_number, "every group has its share", filling)
    if not _are_caught_up(context, growth):
        return None

    def step_for(batch: Moves) -> MoveShards:
        reason = f"{len(moves)} more shards complete the shares of the new groups"
        return MoveShards(batch, view.config_number, reason, filling if batch == moves else ())

    def fits(batch: Moves, size: int) -> bool:
        return not objections(context, step_for(batch[:size]))

    for gids in (filling, *[[gid] for gid in filling]):
        theirs = tuple([move for move in moves if move[1] in gids])
        if size := largest_batch(theirs, partial(fits, theirs)):
            return step_for(theirs[:size])
    names = with_verb([*map(group_name, filling)], "lacks", "lack")
    cause = objections(context, step_for(moves[:1]))[0].reason
    context.report(f"{names} {len(moves)} shards: {cause}", filling[0])
    return None


def _create_groups(
    context: PlanningContext, growth: GrowthView, excluded: frozenset[str]
) -> CreateGroups | None:
    usable = tuple([n for n in usable_nodes(context) if n not in excluded])
    view = context.view
    if not (needed := groups_justified(context, growth, usable)):
        return None
    layout = layout_of(context, growth, usable)
    unjoined = [
        GroupSpec(g.gid, tuple([m.node for m in g.members])) for g in view.groups if g.is_unjoined
    ]
    begun = [spec for spec in unjoined if set(spec.nodes) <= set(usable)]
    gids = [*growth.known, *context.groups, *[gid for n in view.nodes for gid, _ in n.replicas]]
    begun += [GroupSpec(gid, ()) for gid in islice(count(max(gids) + 1), needed)]
    leaders = [group.leader for group in view.groups if group.gid in growth.joined]
    specs = new_groups(layout, tuple(begun[:needed]), usable, tuple(leaders))
    moves = share_moves(view.owners, _tolerances(context, specs), tuple(dict(specs)))
    if not specs or len({gid for _, gid in moves}) < len(specs):
        return None

    def step_for(size: int) -> CreateGroups:
        return CreateGroups(specs, view.config_number, usable, moves[:size], moves[size:])

    # If not even the smallest batch passes, its objections name the nodes to leave out.
    return step_for(largest_batch(moves, lambda size: not objections(context, step_for(size))) or 1)


def _are_caught_up(context: PlanningContext, growth: GrowthView) -> bool:
    return all(context.is_caught_up(g) for g in context.view.groups if g.gid in growth.joined)


def _move_replica(context: PlanningContext, growth: GrowthView) -> Proposal[MoveReplica]:
    groups = {group.gid: group for group in context.view.groups if group.gid in growth.joined}
    if not _are_caught_up(context, growth):
        return Proposal(None, ())

    def step_for(gid: int, source: str, target: str, reason: str) -> MoveReplica:
        (replica,) = [member.replica for member in groups[gid].voters if member.node == source]
        return MoveReplica(gid, groups[gid].leader, source, replica, target, reason)

    # A node that has not yet dropped a removed replica cannot get a new one of that group.
    members = {(group.gid, member.node) for group in groups.values() for member in group.members}
    held = {(gid, n) for n in context.active for gid, _ in context.nodes[n].replicas}
    busy = {gid for gid, _ in held - members} | {gid for gid in groups if groups[gid].learners}
    usable = frozenset(usable_nodes(context))
    seen = list[FailedPrecondition]()
    layout = layout_of(context, growth, usable)
    sources = frozenset([node for node, _ in layout.places if context.is_active(node)])
    for move in replica_moves(layout, frozenset(groups.keys() - busy), sources, usable):
        step = step_for(move.gid, move.source, move.target, move.reason)
        found = objections(context, step)
        if move.then is not None:  # Without its second half, a relay could go back and forth.
            found += objections(context, step_for(*move.then, move.source, ""))
        if not found:
            return Proposal(step, ())
        seen += found
    return Proposal(None, tuple(seen))


def _report_layout(
    context: PlanningContext, growth: GrowthView, rejected: Sequence[FailedPrecondition]
) -> None:
    """Explain why a node is empty or holds far more than others, if no step can change that."""
    counts = layout_of(context, growth, context.active).replica_counts()
    ratio, fullest = peak_of(counts)
    if empty := [node for node, replicas in counts.items() if not replicas]:
        problem = f"{with_verb(empty, 'holds', 'hold')} no data"
    elif ratio > TOLERATED_PEAK:
        problem = f"{fullest} holds {ratio:.2f} times its share of the replicas"
    else:
        return
    reasons: dict[str, str] = {}
    for node, reason, _ in rejected:
        reasons.setdefault(node, reason)
    causes = [*islice(dict.fromkeys(reasons.values()), 3)]
    usable = [node for node in usable_nodes(context) if node not in reasons]
    if waiting := _awaited_node(context, growth, usable):
        causes.append(waiting)
    context.reasons.append(f"{problem}: {'. '.join(causes) or _layout_limit(context, growth)}")


def _awaited_node(context: PlanningContext, growth: GrowthView, usable: Sequence[str]) -> str:
    """Name the node whose possible return keeps groups from being created, if there is one."""
    layout = layout_of(context, growth, usable)
    needed = groups_needed(layout, growth.shards - len(growth.joined))
    if needed <= groups_justified(context, growth, usable):
        return ""
    absent = absent_nodes(context, layout)
    if down := [node for node in absent if not context.is_running(node)]:
        state = with_verb(down, "is down", "are down")
        command = f"forget {down[0]}"
    else:
        state = f"{', '.join(absent)} cannot take replicas"
        command = f"drain {absent[0]}"
    return f"no groups are created while {state}; if that is permanent, run `shardkv ctl {command}`"


def _layout_limit(context: PlanningContext, growth: GrowthView) -> str:
    """Return what limits the layout if no step was rejected."""
    layout = layout_of(context, growth, context.active)
    usable = usable_nodes(context)
    closed = [node for node, _ in layout.places if node not in usable]
    if not _are_caught_up(context, growth):
        context.awaits_replicas = True
        return "replicas move only when all of them have caught up"
    if growth.shards <= len(growth.joined):
        return f"{growth.shards} shards are too few for more groups"
    if cordoned := [node for node in closed if context.state(node) is NodeState.CORDONED]:
        state = with_verb(cordoned, "is cordoned", "are cordoned")
        return f"{state}; run `shardkv ctl uncordon {cordoned[0]}` when that is no longer needed"
    if full := [node for node in closed if not context.has_disk_space(node)]:
        missing = layout.replication_factor - len(usable)
        more = f", or add {missing} {plural('node', missing)}" if missing > 0 else ""
        return f"{with_verb(full, 'is', 'are')} short of disk space; free disk space{more}"
    if closed:
        state = with_verb(closed, "receives", "receive")
        return f"{state} nothing for a while, after a failed step or an operator's change"
    if len(layout.places) < layout.replication_factor:
        missing = layout.replication_factor - len(layout.places)
        return (
            f"a new group needs {layout.replication_factor} replicas; add {missing} "
            f"{plural('node', missing)}"
        )
    if len({place for _, place in layout.places}) > 1:
        return (
            "a more even layout would not survive the loss of a failure domain; add nodes to the "
            "smaller domains"
        )
    return f"{growth.shards} shards cannot be divided more evenly"


def _move_shards(context: PlanningContext) -> MoveShards | None:
    view, groups = context.view, serving_groups(context.view)
    measured = view.measurements
    for kind, samples in measured.by_kind().items():
        weights = mean_of(samples)
        totals = node_totals(view.owners, groups, weights)
        ratio, node = peak_of(totals)
        if ratio < UNEVEN:
            continue
        reason = f"{node} has {ratio:.2f} times the mean {kind}"
        step, rejected = first_allowed(context, partial(_shard_moves, context, kind, reason))
        if step is not None:
            return context.after_delay(step, measured.seconds_left)
        shards = [s for s, gid in enumerate(view.owners) if node in dict(groups).get(gid, ())]
        cause = _explain_imbalance(kind, weights, shards, totals[node], measured.pinned)
        context.reasons.append(f"{reason}, but {rejected[0].reason if rejected else cause}")
    return None


def _shard_moves(
    context: PlanningContext, kind: str, reason: str, excluded: frozenset[str]
) -> MoveShards | None:
    view, kinds = context.view, context.view.measurements.by_kind()
    others = next((samples for name, samples in kinds.items() if name != kind), ())
    tolerance = _tolerances(context)
    filling = view.growth.filling if view.growth is not None else frozenset()
    # Unlike a node, a pair of groups cannot be excluded after an objection.
    barred = [
        (source, to)
        for source, before in tolerance
        for to, after in tolerance
        if source in filling or (before != after and not after.covers(before))
    ]
    moves = plan_moves(
        view.owners,
        serving_groups(view),
        kinds[kind],
        others,
        view.measurements.pinned,
        frozenset(usable_nodes(context)) - excluded,
        frozenset(barred),
    )
    return MoveShards(moves, view.config_number, reason) if moves else None


def _explain_imbalance(
    kind: str, weights: Weights, shards: Sequence[int], total: float, pinned: frozenset[int]
) -> str:
    """Explain why no plan relieves a node that has these shards and this total weight."""
    largest = max(shards, key=weights.__getitem__)
    if (share := weights[largest] / total) >= 1 - 2 * GAIN:
        command = "hot" if kind == "load" else "du"
        return (
            f"moving shards cannot help: shard {largest} alone has {share:.0%} of that. Run "
            f"`shardkv {command}` to find the keys"
        )
    if sum(weights[shard] for shard in shards if shard in pinned) >= total / 2:
        return "its shards have moved recently, and stay where they are for now"
    return f"no move would lower that by {GAIN:.0%} in every recent sample"
