"""The planner's rule for nodes whose disks stay full: their replicas move to nodes with space.

A group rejects writes unless a quorum of its voters has free space, and a migration to the group
pauses. A node gives up one replica at a time, and then has a while to reclaim the space. A replica
moves only where it fits with headroom (`preconditions.py`), so a move cannot fill its target.
"""

from functools import partial

from shardctrler.types import CONTROLLER
from shardkv.cluster.healing.cluster_view import GroupView
from shardkv.cluster.healing.context import PlanningContext
from shardkv.cluster.healing.overflows import blocks_migration
from shardkv.cluster.healing.preconditions import first_allowed, space_needed
from shardkv.cluster.healing.step_types import MoveReplica
from shardkv.protocol.admin import MemberStatus
from shardkv.util.text import byte_size, group_name, with_verb


def next_relief_step(context: PlanningContext, group: GroupView) -> MoveReplica | None:
    """Return a step that moves a replica of the group off a full disk."""
    blocking = [m.node for m in group.voters if blocks_migration(group, context.nodes.get(m.node))]
    if blocking:
        why = f"{with_verb(blocking, 'is', 'are')} short of disk space"
        advice = "free disk space or enlarge the disks"
        context.report_blocked(group.gid, f"cannot receive its shards: {why}; {advice}", blocking)
    full = [m for m in group.voters if m.node in blocking or not context.has_disk_space(m.node)]
    if not full or group.gid == CONTROLLER or group.changing or group.is_unjoined:
        return None
    if group.wiped or not all(context.is_running(member.node) for member in group.voters):
        return None  # The repair may need the only node with space, and matters more.
    # Moving the leader would take a leadership transfer first, so it goes last. Each full voter is
    # tried, because the nodes with space may be in the failure domain of only one of them.
    proposals = [
        first_allowed(context, partial(_relief, context, group, source))
        for source in sorted(
            full, key=lambda m: (not context.is_active(m.node), m.node == group.leader)
        )
    ]
    step, objections = next((one for one in proposals if one.step is not None), proposals[0])
    if step is None:
        cause = f" ({objections[0].reason})" if objections else ""
        context.report(
            _advice(context, group, full, cause), group.gid, [member.node for member in full]
        )
    elif context.view.growth is None or not context.is_active(step.source):
        context.report(
            f"{group_name(group.gid)}: {step.reason}; run `shardkv ctl replace "
            f"{group.gid}:{step.source} {step.to}`",
            group.gid,
            [step.source, step.to],
        )
    elif not _is_giving_up_replica(context, step.source) and not context.is_at_repair_limit(
        group.gid
    ):
        waited = context.nodes[step.source].full_seconds
        if context.has_disk_space(step.source):
            waited = min(waited, group.stalled_seconds)
        return context.after_delay(step, context.policy.stable_seconds - waited)
    return None


def _relief(
    context: PlanningContext, group: GroupView, source: MemberStatus, excluded: frozenset[str]
) -> MoveReplica | None:
    reason = f"the disk of {source.node} is full"
    for to in filter(context.is_active, context.targets(group, source.node, (), excluded)):
        if not blocks_migration(group, context.nodes[to]):
            return MoveReplica(group.gid, group.leader, source.node, source.replica, to, reason)
    return None


def _is_giving_up_replica(context: PlanningContext, node: str) -> bool:
    return any(
        member.node == node and member.replica in group.leaving
        for group in context.view.groups
        for member in group.voters
    )


def _advice(
    context: PlanningContext, group: GroupView, full: list[MemberStatus], cause: str
) -> str:
    """Say how many nodes would give the group a quorum with free space, or relieve one node."""
    missing = max(1, len(full) - (len(group.voters) - 1) // 2)
    nodes = "a node" if missing == 1 else f"{missing} nodes"
    size = byte_size(space_needed(context.group_bytes[group.gid]))
    return (
        f"{group_name(group.gid)}: {with_verb([member.node for member in full], 'is', 'are')} "
        f"short of disk space, and no other node can take a replica{cause}; free disk space, "
        f"enlarge the disks, or add {nodes} with more than {size} of usable space"
    )
