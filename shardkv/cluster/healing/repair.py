"""The planner's rules that restore a group's replicas.

After the grace period, each replica of a DEAD node is re-created on the live node that holds the
fewest.

- Replacement. A replacement is one membership change in the group's own log: the new replica joins
  as a learner, and the joint consensus step that promotes it also removes the dead voter. The
  number of dead voters therefore never increases. A replacement starts only while a quorum of
  voters is alive, since it could not be committed otherwise. The planner never shrinks a quorum.
- Lost data. If a node responds but does not hold a replica that its group lists, the node has lost
  its data and returned empty under its old name. That replica will never come back, so there is no
  grace period. A new replica replaces it, on the same node if that has free space. A node whose
  disk was rolled back gets here by deleting the outdated replica (`node/replica_removal.py`).
- Cancellation. A group has one change at a time, regardless of which process started it. The healer
  cancels its own change if the old node returns while the new replica is still catching up, if the
  new node dies, or if the group's leader cannot reach the new node. It cancels an operator's change
  only if that can never finish: the new node is dead or full, or its replica was never created.
  (Only the process that was assigned a replica ID creates that replica, and only once.)
- Replication factor. A group with fewer voters than its replication factor
  (`shardctrler/settings.py`) gets more as nodes become available. If no factor is set,
  none is added. Intermediate voter counts stay odd, so several voters may be added at once: a
  second voter alone would not let the group survive a node failure, but would double the chance of
  an outage.
"""

from functools import partial

from shardkv.cluster.healing.cluster_view import GroupView
from shardkv.cluster.healing.context import PlanningContext
from shardkv.cluster.healing.preconditions import first_allowed
from shardkv.cluster.healing.step_types import AbortChange, AddVoters, ReplaceReplica
from shardkv.protocol.admin import MemberStatus
from shardkv.util.text import group_name, with_verb


def cancel_change(context: PlanningContext, group: GroupView) -> AbortChange | None:
    """Return a step that cancels a change that should not or cannot finish.

    This applies only before any learner is promoted. A joint configuration is never rolled
    back; it completes automatically.
    """
    if not group.settled or group.outgoing or not group.promote:
        return None
    newcomers = [member for member in group.learners if member.replica in group.promote]
    ours = all(member.replica in group.own_learners for member in newcomers)
    leaving = [
        member.node
        for member in group.voters
        if member.replica in group.leaving and member.replica not in group.wiped
    ]
    reason = blamed = ""
    for member in newcomers:
        wait_seconds = context.policy.dead_after if ours else context.policy.grace_seconds
        state = context.state(member.node)
        if state.must_be_empty or (state.refuses_replicas and _is_orphan(context, group, member)):
            reason = f"{member.node} is {state.label}"
        elif context.is_dead(member.node) if ours else context.is_past_grace(member.node):
            reason, blamed = f"{member.node} is dead", member.node
        elif dict(group.silent).get(member.node, 0.0) >= wait_seconds:
            # The node responds to the healer but not to the group's leader, which suggests a
            # wrong port or a firewall.
            reason = f"{group.leader} gets no response from {member.node}; check its peer address"
            blamed = member.node
        elif not context.has_disk_space(member.node):
            reason = f"the disk of {member.node} is full"  # `overflows.py` delays the next attempt
        elif _is_orphan(context, group, member):
            reason = f"the replica was never created on {member.node}"
            blamed = member.node
    came_back = (
        not group.moves_live_voter and bool(leaving) and all(map(context.is_running, leaving))
    )
    is_draining = any(context.state(node).must_be_empty for node in leaving)
    if not reason and ours and came_back and not is_draining:
        reason = with_verb(leaving, "is back", "are back")
    if not reason:
        return None
    return AbortChange(group.gid, group.leader, group.promote, reason, blamed)


def _is_orphan(context: PlanningContext, group: GroupView, member: MemberStatus) -> bool:
    node = context.nodes.get(member.node)
    return (
        node is not None
        and node.running
        and context.is_alive(member.node)
        and (group.gid, member.replica) not in node.replicas
        and group.orphan_seconds >= context.policy.orphan_seconds
    )


def replace_lost_replica(context: PlanningContext, group: GroupView) -> ReplaceReplica | None:
    gone = [member for member in group.voters if _is_lost(context, group, member)]
    if group.changing:
        where = [m.node for m in group.learners if m.replica in group.promote]
        what = (
            f"{with_verb(where, 'is', 'are')} catching up"
            if where
            else "a membership change is in progress"
        )
        context.report(f"{group_name(group.gid)}: {what}", group.gid, where)
        return None
    if not gone:
        return None
    alive = [
        member.node
        for member in group.voters
        if context.is_alive(member.node) and member.replica not in group.wiped
    ]
    if 2 * len(alive) <= len(group.voters):
        context.report_blocked(
            group.gid,
            "cannot be repaired yet: a membership change requires a quorum of live voters",
        )
        return None
    if context.is_at_repair_limit(group.gid):
        return None
    for dead in gone:  # A replica without a target must not block the others.
        step, objections = first_allowed(context, partial(_replacement, context, group, dead))
        if step is not None:
            return step
        why = "every live node with free space already has one or is ineligible;"
        if objections:
            why = f"{objections[0].reason}, or"
        elif not context.has_disk_space(dead.node):
            why = f"its disk is full; free disk space on {dead.node}, or"
        advice = f"{why} {context.target_advice(group)}"
        context.report_blocked(
            group.gid, f"cannot replace its replica on {dead.node}: {advice}", [dead.node]
        )
    return None


def _replacement(
    context: PlanningContext, group: GroupView, lost: MemberStatus, excluded: frozenset[str]
) -> ReplaceReplica | None:
    same = [lost.node] if _can_take_back(context, group, lost) and lost.node not in excluded else []
    for to in same or context.targets(group, lost.node, (), excluded):
        return ReplaceReplica(group.gid, group.leader, lost.node, lost.replica, to)
    return None


def _is_lost(context: PlanningContext, group: GroupView, member: MemberStatus) -> bool:
    """Return whether a voter has lost its data or its node's grace period has expired."""
    if member.replica in group.wiped:
        return group.wiped_seconds >= context.policy.orphan_seconds
    return context.is_past_grace(member.node)


def _can_take_back(context: PlanningContext, group: GroupView, lost: MemberStatus) -> bool:
    """Return whether the node that lost this replica is back and can take a new one."""
    node = context.nodes.get(lost.node)
    return (
        node is not None
        and lost.replica in group.wiped
        and not node.state.refuses_replicas
        and node.running
        and node.has_disk_space
        and not node.avoided
        and group.gid not in dict(node.replicas)
    )


def add_voters(context: PlanningContext, group: GroupView) -> AddVoters | None:
    """Return a step that adds voters to a group that is below its replication factor."""
    voters = group.voters
    if group.changing or len(voters) >= group.replication_factor:
        return None
    if group.led_seconds < context.policy.led_seconds:
        return None
    if not all(context.is_alive(member.node) for member in voters) or group.wiped:
        return None  # Wait until the voter returns or is replaced, then count again.
    step, objections = first_allowed(context, partial(_additions, context, group))
    if step is None and objections:
        context.report_blocked(group.gid, f"cannot get more replicas: {objections[0].reason}")
    return None if step is None or context.is_at_repair_limit(group.gid) else step


def _additions(
    context: PlanningContext, group: GroupView, excluded: frozenset[str]
) -> AddVoters | None:
    chosen: list[str] = []
    while len(group.voters) + len(chosen) < group.replication_factor and (
        free := context.targets(group, "", chosen, excluded)
    ):
        chosen.append(free[0])
    count = len(group.voters) + len(chosen)
    if count < group.replication_factor and count % 2 == 0:
        chosen = chosen[:-1]
    if not chosen:
        return None
    return AddVoters(group.gid, group.leader, tuple(chosen), group.replication_factor)
