"""The planner's rule for draining nodes.

Replicas on draining nodes move to active nodes, one at a time, after lost replicas have been
replaced. A drain therefore finishes even if the command that started it has died.

Operators decide which nodes are out of service. `state_updates` only records the consequences: a
drain has finished, a drained node is a member of a group after all, or an implicitly drained node
is in use again.
"""

from dataclasses import replace
from functools import partial

from shardctrler.setting_types import NodeState
from shardkv.cluster.admin.replica_placement import (
    added_closeness,
)
from shardkv.cluster.healing.cluster_view import ClusterView, GroupView, HealPolicy, NodeView
from shardkv.cluster.healing.context import PlanningContext
from shardkv.cluster.healing.preconditions import first_allowed
from shardkv.cluster.healing.step_types import AbortChange, MoveReplica
from shardkv.protocol.admin import MemberStatus
from shardkv.protocol.placement import DrainMove
from shardkv.util.text import group_name, with_verb


def next_drain_step(context: PlanningContext, group: GroupView) -> MoveReplica | AbortChange | None:
    """Return the next step that takes a member of the group off a draining node."""
    if group.changing:
        return None
    for learner in group.learners:
        if context.state(learner.node).must_be_empty:
            reason = f"{learner.node} is draining"
            return AbortChange(group.gid, group.leader, (learner.replica,), reason)
    departing = [member for member in group.voters if context.state(member.node).must_be_empty]
    if not departing:
        return None
    # An unresponsive voter goes first, to regain redundancy. The leader goes last, because it
    # needs a leadership transfer.
    source = min(departing, key=lambda m: (context.is_running(m.node), m.node == group.leader))
    step = _drain_move(context, group, source)
    if step is None or any(map(partial(_is_moving_for_drain, context), context.view.groups)):
        return None
    return None if context.is_at_repair_limit(group.gid) else step


def _drain_move(
    context: PlanningContext, group: GroupView, source: MemberStatus
) -> MoveReplica | None:
    """Choose the node that replaces `source`, or report why the drain has to wait."""
    members = [member.node for member in group.members]
    staying = [context.place(node) for node in members if not context.state(node).must_be_empty]

    def closeness_of(node: str) -> int:
        return added_closeness(context.place(node), staying)

    def propose(excluded: frozenset[str]) -> MoveReplica | None:
        free = filter(context.is_active, context.targets(group, source.node, (), excluded))
        if (to := min(free, key=closeness_of, default=None)) is None:
            return None
        reason = f"{source.node} is draining"
        return MoveReplica(group.gid, group.leader, source.node, source.replica, to, reason)

    step, objections = first_allowed(context, propose)
    restarting = context.restarting_nodes(members)
    if step is not None and (closeness_of(step.to) <= closeness_of(source.node) or not restarting):
        return step
    why = f"no active node with free space can take it; {context.target_advice(group)}"
    if restarting:
        why = f"{with_verb(restarting, 'is', 'are')} not running, but may come back and take it"
    elif objections:
        why = f"{objections[0].reason}, or {context.target_advice(group)}"
    context.report(
        f"{group_name(group.gid)} cannot move its replica off the draining node {source.node}: "
        f"{why}",
        group.gid,
        [source.node, *restarting],
    )
    return None


def proposed_drain_move(
    view: ClusterView, policy: HealPolicy, move: DrainMove
) -> tuple[PlanningContext, MoveReplica] | None:
    """Return a move of `ctl drain` as a step, or None if the view does not have the replica.

    The source counts as draining, because the command checks its plan before it records that.
    """
    nodes = [
        n._replace(state=NodeState.DRAINING) if n.node == move.source else n for n in view.nodes
    ]
    group = view.group(move.gid) or GroupView(move.gid)
    for member in group.voters:
        if member.node == move.source:
            step = MoveReplica(move.gid, group.leader, move.source, member.replica, move.target, "")
            return PlanningContext(replace(view, nodes=tuple(nodes)), policy), step
    return None


def _is_moving_for_drain(context: PlanningContext, group: GroupView) -> bool:
    leaving = [member.node for member in group.voters if member.replica in group.leaving]
    arriving = [member.node for member in group.learners if member.replica in group.promote]
    is_drain = any(context.state(node).must_be_empty for node in leaving)
    return is_drain and all(map(context.is_running, arriving))


def state_updates(view: ClusterView) -> dict[str, NodeState]:
    """Return the nodes whose recorded state is out of date, each with its new state."""
    members = {member.node for group in view.groups for member in group.members}
    updates = {}
    for node in view.nodes:
        if node.node not in members:
            if node.state is NodeState.DRAINING and _is_empty(node, view):
                updates[node.node] = NodeState.DRAINED
        elif node.state is NodeState.DRAINED:
            updates[node.node] = NodeState.DRAINING
        elif node.state is NodeState.VACATED:
            updates[node.node] = NodeState.ACTIVE
    return updates


def _is_empty(node: NodeView, view: ClusterView) -> bool:
    """Return whether it is certain that no group needs a node that no leader lists as a member."""
    if node.running:
        held = dict(node.replicas)
        return not any(group.gid in held for group in view.groups)
    return all(group.leader and group.settled for group in view.groups)
