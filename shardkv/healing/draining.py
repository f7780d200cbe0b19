"""The planner's rule for draining nodes.

Replicas on draining nodes move to active nodes, one at a time, after lost replicas have been
replaced. A drain therefore finishes even if the command that started it has died.
"""

from functools import partial

from shardkv.admin.replica_placement import (
    added_closeness,
)
from shardkv.healing.cluster_view import GroupView
from shardkv.healing.context import PlanningContext
from shardkv.healing.step_types import AbortChange, MoveReplica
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
    to = _drain_target(context, group, source.node)
    if to is None or any(map(partial(_is_copying_for_drain, context), context.view.groups)):
        return None
    if context.is_at_repair_limit(group_name(group.gid)):
        return None
    reason = f"{source.node} is draining"
    return MoveReplica(group.gid, group.leader, source.node, source.replica, to, reason)


def _drain_target(context: PlanningContext, group: GroupView, source: str) -> str | None:
    """Choose the node that replaces `source`, or report why the drain has to wait."""
    members = [member.node for member in group.members]
    staying = [context.place(node) for node in members if not context.state(node).must_be_empty]
    free = [node for node in context.targets(group, source) if context.is_active(node)]
    to = min(free, key=lambda node: added_closeness(context.place(node), staying), default=None)
    restarting = context.restarting_nodes(members)
    if to is not None:
        before, after = (added_closeness(context.place(node), staying) for node in (source, to))
        if after <= before or not restarting:
            return to
    why = f"no active node with free space can take it; {context.target_advice(group)}"
    if restarting:
        why = f"{with_verb(restarting, 'is', 'are')} not running, but may come back and take it"
    context.reasons.append(
        f"{group_name(group.gid)} cannot move its replica off the draining node {source}: {why}"
    )
    return None


def _is_copying_for_drain(context: PlanningContext, group: GroupView) -> bool:
    leaving = [member.node for member in group.voters if member.replica in group.leaving]
    arriving = [member.node for member in group.learners if member.replica in group.promote]
    is_drain = any(context.state(node).must_be_empty for node in leaving)
    return is_drain and all(map(context.is_running, arriving))
