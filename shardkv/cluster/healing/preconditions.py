"""The preconditions of every automatic step that places data. This module performs no I/O.

The planner's rules only propose steps. Each proposal is reduced to its `_Effect`, so that repairs,
drains, growth and moves by load or size all pass the same checks:

1. *No shard loses fault tolerance*, by nodes or by failure domains (`admin/fault_tolerance.py`). A
   voter that is down provides none. A drain must also keep what the group has when all are up.
2. *The data fits.* Each volume that receives data keeps its reserve, after the transfers in flight
   and with headroom for the WAL and for compaction. An optional step must also leave the volume
   below `FULL_DISK`, or about as full as the others. A repair or a drain needs little more than the
   data. Sizes are estimates, so receivers check their disks too (`overflows.py`).
3. *The nodes can reach each other.* The healer tests the `required_links` immediately before it
   executes a step (`peer_links.py`). A link that has failed rejects every step that needs it, until
   it passes again.
4. *A new group has a lasting reason* (`group_count.py`), because it is never removed.
"""

from collections import Counter
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from functools import cache
from statistics import median
from typing import Final, NamedTuple

from raft.host.catch_up_guard import catch_up_headroom
from shardkv.cluster.admin.fault_tolerance import (
    MORE_EXPOSED,
    FaultTolerance,
    drain_objection,
    fault_tolerance,
)
from shardkv.cluster.admin.replica_placement import added_closeness
from shardkv.cluster.healing.cluster_view import GroupView, Link
from shardkv.cluster.healing.context import PlanningContext
from shardkv.cluster.healing.group_count import groups_justified
from shardkv.cluster.healing.overflows import blocks_migration
from shardkv.cluster.healing.step_types import (
    AddVoters,
    CreateGroups,
    HealingStep,
    MoveReplica,
    MoveShards,
    ReplaceReplica,
)
from shardkv.common.limits import MIB
from shardkv.protocol.placement import Volume
from shardkv.util.text import byte_size, group_name

FULL_DISK: Final = 0.6
"""The disk usage from which a node receives no data by choice, unless the others are as full."""
DISK_USAGE_MARGIN: Final = 0.05
"""How much fuller than the median node's disk a target may become."""
COMPACTION_FACTOR: Final = 1.25
"""The space that is set aside for each byte, because LevelDB compacts the new tables."""
URGENT_COMPACTION_FACTOR: Final = 1.05
"""The same for a replica that is lost or must leave its node.

A compaction rewrites only a few tables at a time. The larger factor would keep a cluster that is
over three quarters full from replacing a node with an identical one.
"""
WAL_BYTES_MIN: Final = 32 * MIB
WAL_BYTES_MAX: Final = 160 * MIB
"""Imported rows pass through the Raft log, which holds about this much before it is truncated."""


class FailedPrecondition(NamedTuple):
    """A violated precondition."""

    node: str  # the node to leave out of the next proposal; "" if that would not help
    reason: str  # what is wrong, and what an operator can do about it
    is_about_spread: bool = False  # it concerns only failure domains


class Proposal[Step: HealingStep](NamedTuple):
    """The result of `first_allowed`."""

    step: Step | None
    objections: tuple[FailedPrecondition, ...]  # against the proposals that were rejected


def first_allowed[Step: HealingStep](
    context: PlanningContext, propose: Callable[[frozenset[str]], Step | None]
) -> Proposal[Step]:
    """Ask a rule for steps until one has no objection, or it has no other.

    Args:
        propose: Returns the rule's best step that places no data on the given nodes.
    """
    excluded: frozenset[str] = frozenset()
    seen: list[FailedPrecondition] = []
    while (step := propose(excluded)) is not None:
        if not (found := objections(context, step)):
            return Proposal(step, tuple(seen))
        seen += found
        blamed = {objection.node for objection in found if objection.node}
        if blamed <= excluded:
            break
        excluded |= blamed
    return Proposal(None, tuple(seen))


def objections(context: PlanningContext, step: HealingStep) -> list[FailedPrecondition]:
    """Return the preconditions that a step violates. It may be executed only if there are none."""
    if (effect := _effect_of(context, step)) is None:
        return []
    return [
        *_check_nodes(context, effect),
        *_check_fault_tolerance(effect),
        *_check_drain(context, step),
        *_check_space(context, effect),
        *_check_links(context, effect),
        *_check_group_count(context, step),
    ]


def required_links(context: PlanningContext, step: HealingStep) -> frozenset[Link]:
    """Return the links that must pass a test before the step is executed."""
    effect = _effect_of(context, step)
    return frozenset() if effect is None else effect.links


def tolerance_of(context: PlanningContext, nodes: Sequence[str], voters: int) -> FaultTolerance:
    """Return the fault tolerance of a group of `voters` whose live voters are on `nodes`."""
    return fault_tolerance(tuple(sorted([context.place(n) or (n,) for n in nodes])), voters)


def space_needed(data_bytes: float) -> int:
    """Return the free space, beyond its reserve, that a volume needs to receive this much data."""
    return int(COMPACTION_FACTOR * data_bytes + min(WAL_BYTES_MIN + data_bytes, WAL_BYTES_MAX))


# The effect of a step


class _Change(NamedTuple):
    """The fault tolerance of some shards before and after a step."""

    subject: str
    before: FaultTolerance
    after: FaultTolerance
    blamed: str = ""


class _Effect(NamedTuple):
    changes: Sequence[_Change]
    received: Mapping[str, int]  # the bytes that each node receives before it deletes any
    gained: Mapping[str, int]  # the bytes that each node has in the end, minus those it has now
    targets: frozenset[str]  # the nodes that end up with more shards or more bytes
    links: frozenset[Link]
    is_optional: bool
    is_urgent: bool = False  # it copies a replica that is missing or must leave its node
    overflowed: Sequence[str] = ()
    override: str = ""  # the `ctl` command that takes the step regardless, without its target


def _effect_of(context: PlanningContext, step: HealingStep) -> _Effect | None:
    """Return the effect of a step, or None if it places no data."""
    match step:
        case ReplaceReplica(gid, _, _, replica, to):
            return _replica_effect(context, context.groups[gid], (to,), replica, is_optional=False)
        case AddVoters(gid, _, nodes, _):
            return _replica_effect(context, context.groups[gid], nodes, None, is_optional=False)
        case MoveReplica(gid, _, source, replica, to, _):
            group = context.groups[gid]
            may_stay = not context.state(source).must_be_empty
            effect = _replica_effect(context, group, (to,), replica, is_optional=may_stay)
            is_blocking = blocks_migration(group, context.nodes.get(source))
            is_relief = is_blocking or not context.has_disk_space(source)
            # A move off a full disk needs the full headroom, but may use a fairly full target.
            return effect._replace(is_optional=False) if is_relief else effect
        case CreateGroups():
            return _shard_effect(context, dict(step.groups), step.moves, step.later_moves)
        case MoveShards():
            return _shard_effect(context, {}, step.moves, ())
        case _:
            return None


def _replica_effect(
    context: PlanningContext,
    group: GroupView,
    arriving: Sequence[str],
    leaving: int | None,
    *,
    is_optional: bool,
) -> _Effect:
    live = [
        member
        for member in group.voters
        if context.is_running(member.node)
        and member.replica not in group.wiped
        and not context.state(member.node).must_be_empty
    ]
    staying = [member.node for member in live if member.replica != leaving]
    after = [*staying, *arriving]
    places = [context.place(node) for node in after]
    voters_after = len(group.voters) + len(arriving)
    if leaving is not None:
        voters_after -= 1
    change = _Change(
        group_name(group.gid),
        tolerance_of(context, [member.node for member in live], len(group.voters)),
        tolerance_of(context, after, voters_after),
        max(reversed(arriving), key=lambda node: added_closeness(context.place(node), places)),
    )
    size = context.group_bytes[group.gid]
    received = dict.fromkeys(arriving, size)
    freed = {member.node: -size for member in live if member.replica == leaving}
    # A voter that even its leader cannot reach must not keep the group from being repaired.
    peers = {group.leader, *arriving, *[node for node in staying if node in group.in_contact]}
    links = _links_between(arriving, tuple(peers))
    sources = [f"replace {group.gid}:{m.node}" for m in group.voters if m.replica == leaving]
    override = sources[0] if sources else f"add-replica {group.gid}"
    targets = frozenset(arriving)
    effect = _Effect([change], received, received | freed, targets, links, is_optional)
    # Where one group did not fit, others may not either. Only a repair or a drain takes that risk.
    tried = context.view.groups if is_optional else [group]
    overflowed = [node for each in tried for node in each.overflowed]
    return effect._replace(is_urgent=not is_optional, overflowed=overflowed, override=override)


def _shard_effect(
    context: PlanningContext,
    new_groups: Mapping[int, Sequence[str]],
    moves: Sequence[tuple[int, int]],
    later_moves: Sequence[tuple[int, int]],
) -> _Effect:
    @cache
    def nodes_of(gid: int) -> Sequence[str]:
        return new_groups.get(gid) or [member.node for member in context.groups[gid].voters]

    @cache
    def tolerance(gid: int) -> FaultTolerance:
        return tolerance_of(context, nodes_of(gid), len(nodes_of(gid)))

    received = Counter[str]()
    gained = Counter[str]()
    shards = Counter[str]()
    changes, links = [], set[Link]()
    owners, sizes = context.view.owners, context.view.shard_bytes
    for (source, to), route in _routes(owners, sizes, moves, later_moves).items():
        for gid, sign in ((source, -1), (to, 1)):
            for node in nodes_of(gid):
                gained[node] += sign * route.total_bytes
                shards[node] += sign * route.shards
        for node in nodes_of(to):
            received[node] += route.first_bytes
        changes.append(_Change(f"shard {route.example}", tolerance(source), tolerance(to)))
        links |= _links_between(nodes_of(to), [*nodes_of(to), *nodes_of(source)])
    targets = frozenset([node for node in shards if shards[node] > 0 or gained[node] > 0])
    return _Effect(changes, received, gained, targets, frozenset(links), is_optional=True)


@dataclass(slots=True)
class _Route:
    """The shards that move from one group to another."""

    example: int
    shards: int = 0
    first_bytes: int = 0  # in the first batch
    total_bytes: int = 0


def _routes(
    owners: Sequence[int],
    sizes: Sequence[int],
    moves: Sequence[tuple[int, int]],
    later_moves: Sequence[tuple[int, int]],
) -> dict[tuple[int, int], _Route]:
    routes: dict[tuple[int, int], _Route] = {}
    for at, (shard, to) in enumerate([*moves, *later_moves]):
        if (route := routes.get((owners[shard], to))) is None:
            route = routes[owners[shard], to] = _Route(shard)
        size = sizes[shard] if sizes else 0
        route.shards += 1
        route.total_bytes += size
        route.first_bytes += size if at < len(moves) else 0
    return routes


def _links_between(nodes: Sequence[str], others: Sequence[str]) -> frozenset[Link]:
    pairs = [(node, other) for node in nodes for other in others if node != other]
    return frozenset([*pairs, *[(other, node) for node, other in pairs]])


# The checks


def _check_nodes(context: PlanningContext, effect: _Effect) -> Iterator[FailedPrecondition]:
    if not effect.is_optional:
        return
    for node in sorted(effect.targets):
        if (state := context.state(node)).refuses_replicas:
            advice = f"run `shardkv ctl uncordon {node}` when that is no longer needed"
            yield FailedPrecondition(node, f"{node} is {state.label}; {advice}")


def _check_fault_tolerance(effect: _Effect) -> Iterator[FailedPrecondition]:
    for subject, before, after, blamed in effect.changes:
        if not after.covers_nodes(before):
            yield FailedPrecondition(blamed, f"{subject} would have fewer replicas")
        elif not after.covers(before):
            advice = "add a node in another domain"
            yield FailedPrecondition(
                blamed, f"{subject} {MORE_EXPOSED}; {advice}", is_about_spread=True
            )


def _check_drain(context: PlanningContext, step: HealingStep) -> Iterator[FailedPrecondition]:
    """Check a move off a draining node, unless the replica is lost and any target is a gain."""
    if isinstance(step, MoveReplica) and context.state(step.source).must_be_empty:
        group = context.groups[step.gid]
        voters = [member.node for member in group.voters]
        places = {node: context.place(node) for node in (*voters, step.to)}
        reason = drain_objection(step.gid, voters, step.source, step.to, places)
        if reason and not context.is_dead(step.source) and step.replica not in group.wiped:
            yield FailedPrecondition(step.to, reason, is_about_spread=True)


def _check_space(context: PlanningContext, effect: _Effect) -> Iterator[FailedPrecondition]:
    """Check each volume, since several nodes may share one."""
    volumes = {n.node: n.volume for n in context.view.nodes if n.running}

    def by_volume(amounts: Mapping[str, int]) -> Counter[str]:
        totals = Counter[str]()
        for node in amounts.keys() & volumes.keys():
            totals[volumes[node].id or node] += amounts[node]
        return totals

    in_flight, received, gains = map(
        by_volume, (context.bytes_in_flight, effect.received, effect.gained)
    )
    others = [_usage(volumes[node]) for node in volumes if context.held[node]]
    limit = max(FULL_DISK, median(others or [0.0]) + DISK_USAGE_MARGIN)
    for node in sorted(volumes.keys() & {*effect.received, *effect.targets}):
        volume, id = volumes[node], volumes[node].id or node
        gained = in_flight[id] + gains[id]
        size = max(in_flight[id] + received[id], gained)
        needed = int(URGENT_COMPACTION_FACTOR * size) if effect.is_urgent else space_needed(size)
        headroom = catch_up_headroom(volume.total_bytes, size) if effect.is_urgent else 0
        usable = max(0, volume.free_bytes - max(volume.reserved_bytes, headroom))
        advice = f"free disk space on {node} or enlarge its disk"
        override = f"run `shardkv ctl {effect.override} {node}`"
        if node in effect.overflowed:
            advice += f" (if it fits now, {override})"
            yield FailedPrecondition(node, f"the last replica did not fit on {node}; {advice}")
        elif needed > usable:
            advice += f" (if the estimate is too high, {override})" if effect.is_urgent else ""
            sizes = f"{byte_size(needed)} of disk space and has {byte_size(usable)}"
            yield FailedPrecondition(node, f"{node} needs {sizes} above its reserve; {advice}")
        elif effect.is_optional and node in effect.targets and _usage(volume, gained) >= limit:
            shares = f"{_usage(volume, gained):.0%} full, and the limit is {limit:.0%}"
            yield FailedPrecondition(node, f"the disk of {node} would be {shares}; {advice}")


def _usage(volume: Volume, more_bytes: int = 0) -> float:
    return 1 - (volume.free_bytes - more_bytes) / max(1, volume.total_bytes)


def _check_links(context: PlanningContext, effect: _Effect) -> Iterator[FailedPrecondition]:
    broken = context.view.broken_links
    failures = Counter(node for link in broken for node in link)
    for source, target in sorted(effect.links & broken):
        # Prefer a node that the step can do without, and then the one with more broken links.
        blamed = max(
            (target, source), key=lambda n: (n in effect.targets, failures[n], -context.held[n])
        )
        yield FailedPrecondition(
            blamed,
            f"{source} cannot reach {target}; check the peer address and the client address of "
            f"{target}, and any firewall between the two",
        )


def _check_group_count(context: PlanningContext, step: HealingStep) -> Iterator[FailedPrecondition]:
    growth = context.view.growth
    if isinstance(step, CreateGroups) and (
        growth is None or len(step.groups) > groups_justified(context, growth, step.nodes)
    ):
        yield FailedPrecondition("", "fewer groups are enough once every node can take replicas")
