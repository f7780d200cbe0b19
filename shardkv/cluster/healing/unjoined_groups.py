"""The planner's rule for groups that were created but have never joined a configuration.

A creation by the healer or by `ctl join` can be interrupted. If the group is healthy, `growth.py`
completes it when it needs a group, and an operator may still join it. Otherwise it is discarded:
the controller retires its ID, and each node then deletes its replica (`node/replica_removal.py`).

Invariant: a discarded group has never owned a shard, and never will. The discard and a join are
both conditional on the same configuration number and both create the next one, so only one of them
takes effect. A later join of the retired ID is rejected. In case the controller was recovered
without the group's join, each node's last report must also say that its replica is unused.
"""

from shardkv.cluster.admin.bootstrap import too_few_voters_warning
from shardkv.cluster.healing.cluster_view import GroupView
from shardkv.cluster.healing.context import PlanningContext
from shardkv.cluster.healing.step_types import DiscardGroups
from shardkv.util.text import group_name, with_verb


def next_discard_step(context: PlanningContext) -> DiscardGroups | None:
    """Return a step that discards the unjoined groups whose time is up."""
    if not any(context.view.owners):
        return None  # The cluster is still being bootstrapped.
    due: dict[int, str] = {}
    for group in context.view.groups:
        if group.is_unjoined and (found := _discard_when_due(context, group)) is not None:
            due[group.gid] = found.reason
    if not due:
        return None
    return DiscardGroups(tuple(due), context.view.config_number, next(iter(due.values())))


def _discard_when_due(context: PlanningContext, group: GroupView) -> DiscardGroups | None:
    policy, is_automatic = context.policy, context.view.growth is not None
    obstacle = _obstacle(context, group)
    name = group_name(group.gid)
    if group.may_hold_data:
        context.report(
            f"{name} has held shards, but the controller has no record of it; if the controller "
            "was recovered, run `shardkv ctl recover plan 0`",
            group.gid,
        )
        return None
    if not (obstacle or is_automatic):
        nodes = ",".join(member.node for member in group.members)
        is_few = too_few_voters_warning(len(group.members), len(context.nodes))
        context.report(
            f"{name} was created but has no shards yet; run `shardkv ctl join "
            f"{group.gid}={nodes}{' --few-copies' if is_few else ''}`",
            group.gid,
            [member.node for member in group.members],
        )
        return None
    # An operator who is creating the group gets time to finish, and more if scaling manually.
    seconds = policy.manual_transfer_seconds
    if obstacle and is_automatic:
        seconds = max(policy.dead_seconds, policy.stable_seconds)
    step = DiscardGroups((group.gid,), context.view.config_number, obstacle or "it is not needed")
    return context.after_delay(step, seconds - group.unjoined_seconds)


def _obstacle(context: PlanningContext, group: GroupView) -> str:
    """Return why the group could not take shards now, or "" if it could."""
    if not group.leader:
        return "it has no leader"
    lagging = [
        member.node
        for member in group.members
        if member in group.learners
        or member.replica in group.wiped
        or not (context.is_running(member.node) and context.is_active(member.node))
        or (member.node != group.leader and member.node not in group.in_contact)
    ]
    if lagging:
        return with_verb(lagging, "is not taking part", "are not taking part")
    # This remains of a group whose learners never caught up and were removed.
    owners = [other for other in context.view.groups if other.gid in context.view.owners]
    fewest = min([len(other.voters) for other in owners if other.leader], default=0)
    return "it has too few replicas" if len(group.voters) < fewest else ""
