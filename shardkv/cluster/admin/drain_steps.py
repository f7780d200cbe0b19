"""Decide the next step of a drain from the cluster's current state, without I/O.

A drain keeps no plan. It chooses each target just before the move starts, and it follows moves that
self-healing or another operator has started, so any number of drains can run concurrently.
"""

from collections import Counter
from collections.abc import Collection, Mapping, Sequence
from types import MappingProxyType
from typing import NamedTuple

from shardctrler.setting_types import NodeState
from shardkv.cluster.admin.bootstrap import Complete, RemoveLearners, Wait
from shardkv.cluster.admin.fault_tolerance import drain_objection
from shardkv.cluster.admin.replica_moves import (
    MemberChange,
    RejectChange,
    ReplicaMoveStep,
    describe_change,
    groups_of,
    groups_on,
    next_step,
    title,
)
from shardkv.cluster.admin.replica_placement import Place, added_closeness
from shardkv.protocol.admin import ReplicaStatus, Statuses, leader_of
from shardkv.util.text import with_verb


class Observation(NamedTuple):
    """What a drain knows about the cluster at one moment."""

    seen: Statuses
    states: Mapping[str, NodeState]
    recorded: Mapping[int, Sequence[str]] = MappingProxyType({})
    """The voters of each group according to the controller, which may lag behind the group."""
    places: Mapping[str, Place] = MappingProxyType({})
    full: Collection[str] = ()
    """Nodes whose free disk space is below the watermark."""
    dead: Collection[str] = ()
    """Nodes that the healer has declared dead. Other unresponsive nodes may just be restarting."""
    objections: Mapping[tuple[int, str], str] = MappingProxyType({})
    """Why a group's replica must not move to a node, according to the healer's preconditions."""


class AwaitingReplicas(NamedTuple):
    """A removal of learners that have no replica yet.

    The process that added them may be about to create the replicas, so the caller waits before it
    takes the step.
    """

    removal: RemoveLearners


def next_drain_step(
    nodes: Sequence[str], cluster: Observation
) -> ReplicaMoveStep | AwaitingReplicas:
    """Return the next step towards leaving no replica on the nodes.

    The result is `Complete` once the nodes are empty. It is `RejectChange` only if a replica has no
    eligible target and nothing else can be moved.
    """
    steps: list[ReplicaMoveStep | AwaitingReplicas] = []
    for gid in _groups_to_leave(nodes, cluster):
        found = leader_of(gid, cluster.seen)
        if found is None:
            steps.append(Wait(f"{title(gid)} has no leader"))
            continue
        step = _group_step(nodes, *found, cluster)
        if _is_changing(found[1]) and not _is_stalled(found[1], cluster):
            return step  # Copy one replica at a time.
        steps.append(step)
    for step in steps:
        if not isinstance(step, Wait | RejectChange):
            return step
    if steps:
        return min(steps, key=lambda step: isinstance(step, RejectChange))
    return _wait_for_removals(nodes, cluster)


def planned_moves(
    nodes: Sequence[str], cluster: Observation
) -> tuple[MemberChange, ...] | RejectChange:
    """Return the moves that would empty the nodes if nothing else changed, or why they cannot."""
    load = _replica_counts(cluster)
    moves: list[MemberChange] = []
    for gid in _groups_to_leave(nodes, cluster):
        found = leader_of(gid, cluster.seen)
        if found is None:
            reason = (
                f"{title(gid)} has no leader, so its membership cannot change; see `shardkv status`"
            )
            return RejectChange(reason, busy=True)
        leader, group = found
        voters = [member.node for member in group.voters]
        for source, arriving in moves_in_flight(group).items():
            if not _must_not_vote(arriving, nodes, cluster):
                voters = [arriving if node == source else node for node in voters]
                moves += [MemberChange(gid, (arriving,), (source,))] if source in nodes else []
        for source in _departure_order(nodes, voters, leader, cluster):
            to = _choose_target(source, voters, gid, nodes, cluster, load)
            if isinstance(to, RejectChange):
                return to
            move = MemberChange(gid, (to,), (source,))
            step = None if _is_changing(group) else next_step(move, cluster.seen)
            if isinstance(step, RejectChange):
                return step
            voters = [to if node == source else node for node in voters]
            load[to] += 1
            moves.append(move)
    return tuple(moves)


def describe_moves(moves: Sequence[MemberChange], seen: Statuses) -> list[str]:
    """Describe planned moves for `--dry-run`."""
    lines: list[str] = []
    started: set[int] = set()
    for move in moves:
        if move.gid in started or isinstance(next_step(move, seen), RejectChange):
            lines.append(f"{title(move.gid)}: then move {move.departing[0]} to {move.arriving[0]}")
        else:
            lines += describe_change(move, seen)
        started.add(move.gid)
    return lines


def moves_in_flight(group: ReplicaStatus) -> dict[str, str]:
    """Return the nodes whose voters are being replaced, each with the node that replaces it."""
    leaving = [member.node for member in group.voters if member.replica in group.leaving]
    arriving = [member.node for member in group.learners if member.replica in group.promote]
    return dict(zip(leaving, arriving, strict=False))


def _groups_to_leave(nodes: Sequence[str], cluster: Observation) -> list[int]:
    """Return the groups that have, or may have, a member on one of the nodes."""
    gids = {gid for node in nodes for gid in groups_on(node, cluster.seen)}
    reported = groups_of(cluster.seen)
    for gid, voters in cluster.recorded.items():
        # A group that does not respond may still have a member on these nodes. The controller's own
        # voters are not recorded anywhere.
        may_be_member = not set(voters).isdisjoint(nodes) or (not voters and gid not in reported)
        if may_be_member and leader_of(gid, cluster.seen) is None:
            gids.add(gid)
    return sorted(gids)


def _group_step(
    nodes: Sequence[str], leader: str, group: ReplicaStatus, cluster: Observation
) -> ReplicaMoveStep | AwaitingReplicas:
    gid, seen = group.gid, cluster.seen
    if group.outgoing or group.membership_at > group.commit:
        return Wait(f"{title(gid)} is changing its voters")
    if group.promote:
        arriving = tuple(m.node for m in group.learners if m.replica in group.promote)
        if any(_must_not_vote(node, nodes, cluster) for node in arriving):
            return RemoveLearners(gid, leader, group.promote)
        departing = tuple(m.node for m in group.voters if m.replica in group.leaving)
        step = next_step(MemberChange(gid, arriving, departing), seen)
        if isinstance(step, RemoveLearners):
            return AwaitingReplicas(step)
    elif idle := tuple(member.replica for member in group.learners if member.node in nodes):
        return RemoveLearners(gid, leader, idle)
    else:
        voters = [member.node for member in group.voters]
        source = _departure_order(nodes, voters, leader, cluster)[0]
        to = _choose_target(source, voters, gid, nodes, cluster, _replica_counts(cluster))
        if isinstance(to, RejectChange):
            return to
        if not _is_running(to, cluster):
            return Wait(f"{to}, the target for the replica of {title(gid)}, is not responding")
        avoid = {node for node, state in cluster.states.items() if state is not NodeState.ACTIVE}
        step = next_step(MemberChange(gid, (to,), (source,)), seen, avoid)
    # The remaining rejections, such as too few live voters, can clear when a node restarts.
    return Wait(step.reason) if isinstance(step, RejectChange) else step


def _wait_for_removals(nodes: Sequence[str], cluster: Observation) -> Wait | Complete:
    """Wait until the removals are committed and the running nodes have deleted their replicas."""
    for node in nodes:
        status = cluster.seen.get(node)
        if status is not None and status.state == "running":
            for replica in status.replicas:
                if not replica.superseded:
                    return Wait(f"{node} is deleting its replica of {title(replica.gid)}")
            continue
        for gid in groups_of(cluster.seen):
            found = leader_of(gid, cluster.seen)
            if found is not None and found[1].membership_at > found[1].commit:
                return Wait(f"{title(gid)} is committing a membership change")
    return Complete()


def _departure_order(
    nodes: Sequence[str], voters: Sequence[str], leader: str, cluster: Observation
) -> list[str]:
    """Order the departing voters: unresponsive ones first, for redundancy, and the leader last."""
    departing = [node for node in voters if node in nodes]
    return sorted(departing, key=lambda node: (_is_running(node, cluster), node == leader, node))


def _choose_target(
    source: str,
    voters: Sequence[str],
    gid: int,
    nodes: Sequence[str],
    cluster: Observation,
    load: Mapping[str, int],
) -> str | RejectChange:
    """Choose the node that replaces `source`.

    The best node shares the fewest failure domains with the remaining voters; ties go to the node
    with the fewest replicas. A node that is not running yet is chosen only if there is no other, or
    if every other would make the group's spread worse than it is.
    """
    others = [node for node in cluster.seen if node not in voters]
    exposed = {
        (gid, node): reason
        for node in others
        if (reason := drain_objection(gid, voters, source, node, cluster.places))
    }
    cluster = cluster._replace(objections={**exposed, **cluster.objections})
    eligible = [
        node
        for node in others
        if _is_eligible(node, nodes, cluster)
        and not _has_superseded_replica(node, gid, cluster)
        and (gid, node) not in cluster.objections
    ]
    if not eligible:
        return _no_target_refusal(source, gid, others, nodes, cluster)
    staying = [cluster.places.get(node, ()) for node in voters if node not in nodes]

    def near(node: str) -> int:
        return added_closeness(cluster.places.get(node, ()), staying)

    eligible.sort(key=lambda node: (near(node), load[node], node))
    ready = [node for node in eligible if _is_running(node, cluster)]
    if ready and near(ready[0]) <= max(near(source), near(eligible[0])):
        return ready[0]
    return eligible[0]


def _no_target_refusal(
    source: str, gid: int, others: Sequence[str], nodes: Sequence[str], cluster: Observation
) -> RejectChange:
    reasons = []
    for node in others:
        if node in nodes:
            reasons.append(f"{node} is also being drained")
        elif (state := cluster.states[node]) is not NodeState.ACTIVE:
            reasons.append(f"{node} is {state.label}")
        elif node in cluster.dead:
            reasons.append(f"{node} is dead")
        elif node in cluster.full:
            reasons.append(f"the disk of {node} is full")
        elif (gid, node) in cluster.objections:
            reasons.append(cluster.objections[gid, node])
        else:
            reasons.append(f"{node} needs `shardkv ctl retire {gid} {node} --cluster ID`")
    why = ", ".join(reasons) or "every other node already holds one"
    idle = [n for n in others if n not in nodes and cluster.states[n] is not NodeState.ACTIVE]
    uncordon = f"run `shardkv ctl uncordon {idle[0]}`, " if idle else ""
    return RejectChange(
        f"no node can take the replica of {title(gid)} on {source}: {why}. To proceed, "
        f"{uncordon}add a node (`shardkv auto` or `shardkv init --join`), or drop the replica "
        f"(`shardkv ctl remove-replica {gid} {source} --few-copies`)"
    )


def still_draining_advice(nodes: Sequence[str]) -> str:
    """Return the advice for nodes whose drain has not finished."""
    return (
        f"{with_verb(nodes, 'is', 'are')} still draining: run the command again to wait, or cancel "
        f"with `shardkv ctl uncordon {' '.join(nodes)}`"
    )


def _is_eligible(node: str, nodes: Sequence[str], cluster: Observation) -> bool:
    return (
        node not in nodes
        and cluster.states.get(node) is NodeState.ACTIVE
        and node not in cluster.dead
        and node not in cluster.full
    )


def _must_not_vote(node: str, nodes: Sequence[str], cluster: Observation) -> bool:
    state = cluster.states.get(node, NodeState.ACTIVE)
    return node in nodes or state.must_be_empty or node in cluster.dead


def _is_running(node: str, cluster: Observation) -> bool:
    status = cluster.seen.get(node)
    return status is not None and status.state == "running"


def _has_superseded_replica(node: str, gid: int, cluster: Observation) -> bool:
    status = cluster.seen[node]
    replica = None if status is None else status.replica(gid)
    return replica is not None and replica.superseded


def _is_changing(group: ReplicaStatus) -> bool:
    return bool(group.promote or group.outgoing) or group.membership_at > group.commit


def _is_stalled(group: ReplicaStatus, cluster: Observation) -> bool:
    """Return whether a change is stuck on an unresponsive node and must not block other groups."""
    arriving = [member.node for member in group.learners if member.replica in group.promote]
    return not all(_is_running(node, cluster) for node in arriving)


def _replica_counts(cluster: Observation) -> Counter[str]:
    seen = cluster.seen
    return Counter({node: len(status.replicas) for node, status in seen.items() if status})
