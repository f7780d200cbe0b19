"""The planner's warnings about nodes and groups. They lead to no step."""

from shardctrler.setting_types import NodeState
from shardkv.cluster.admin.bootstrap import too_few_voters_warning
from shardkv.cluster.healing.cluster_view import GroupView, Health, NodeView, groups_in_contact
from shardkv.cluster.healing.context import PlanningContext
from shardkv.common.limits import SAFE_REPLICAS
from shardkv.diagnosis.replication import describe_shortfall
from shardkv.util.text import group_name, plural


def report_silent(context: PlanningContext, node: NodeView) -> None:
    match context.health[node.node]:
        case Health.SUSPECT if groups := groups_in_contact(node.node, context.view):
            names = ", ".join(map(group_name, groups))
            context.reasons.append(
                f"{node.node} is not responding to the controller's leader, but is still "
                f"in contact with {names}"
            )
        case Health.SUSPECT:
            context.reasons.append(f"{node.node} has not responded for {node.silent_seconds:.0f} s")
        case Health.DEAD:
            left = context.policy.grace_seconds - node.silent_seconds
            heals = context.policy.heal and left > 0 and _could_be_replaced(context, node)
            context.reasons.append(
                f"{node.node} is dead: no response for {node.silent_seconds:.0f} s"
                + (f"; its replicas will be replaced in {left:.0f} s" if heals else "")
            )


def report_draining(context: PlanningContext, node: NodeView) -> None:
    if node.state is NodeState.DRAINING:
        held = context.held[node.node]
        context.reasons.append(f"{node.node} is draining: {held} {plural('replica', held)} left")


def _could_be_replaced(context: PlanningContext, node: NodeView) -> bool:
    """Return whether the node holds a voter of a group with a leader, which can be replaced."""
    return any(
        member.node == node.node
        for group in context.view.groups
        if group.leader
        for member in group.voters
    )


def report_under_replicated(context: PlanningContext, group: GroupView) -> None:
    name = group_name(group.gid)
    if group.is_unjoined:
        return  # It stores nothing, and `unjoined_groups.py` reports it.
    if not group.leader:
        context.report(
            f"{name} has no leader: if it has lost its quorum, self-healing cannot repair "
            f"it. Run `shardkv ctl recover plan {group.gid}` to see which replicas survive",
            group.gid,
        )
    elif not group.changing:
        voters = {member.node for member in group.voters}
        if len(voters) >= (group.replication_factor or SAFE_REPLICAS):
            return
        if group.replication_factor:
            places = len(voters.union(context.targets(group)))
            shortfall = describe_shortfall(group.gid, len(voters), group.replication_factor, places)
            context.report(shortfall, group.gid)
        elif risk := too_few_voters_warning(len(voters), len(voters.union(context.active))):
            more = next(iter(context.targets(group)), "NODE")
            context.report(
                f"{name}: {risk}; run `shardkv ctl add-replica {group.gid} {more}`", group.gid
            )


def report_colocated(context: PlanningContext, group: GroupView) -> None:
    """Warn if a group has an avoidable single point of failure."""
    if len(group.voters) < SAFE_REPLICAS or group.changing or group.is_unjoined:
        return  # With fewer replicas, their number is the real problem.
    if risk := context.avoidable_risk([member.node for member in group.voters]):
        where, nodes = risk
        context.at_risk.append(
            f"{group_name(group.gid)} stops if {where} is lost: {' and '.join(nodes)} share that "
            "failure domain, but the replicas could be spread out"
        )
        context.report(context.at_risk[-1], group.gid, nodes)
