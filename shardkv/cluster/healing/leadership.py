"""The planner's rules for leadership transfers.

If a leader's disk is full, leadership moves immediately to a node with free space. Otherwise
`leader_placement.py` chooses the leaders. Its choice is applied after it has been stable for a
while, one step at a time, with a pause after each step.
"""

from collections.abc import Iterable

from shardctrler.types import CONTROLLER
from shardkv.cluster.healing.cluster_view import GroupView
from shardkv.cluster.healing.context import PlanningContext
from shardkv.cluster.healing.leader_placement import LedGroup, LoopLoad, next_leader_transfers
from shardkv.cluster.healing.step_types import GatherLeaders, LeaderTransfer
from shardkv.protocol.admin import MemberStatus
from shardkv.util.text import group_name


def move_off_full_disk(context: PlanningContext, group: GroupView) -> LeaderTransfer | None:
    """Return a transfer away from a leader that rejects writes because its disk is full."""
    node = context.nodes.get(group.leader)
    if node is None or node.has_disk_space or group.changing:
        return None
    to = min(
        _successors(context, group, respect_backoff=False),
        key=lambda m: (
            not context.is_active(m.node),
            not context.nodes[m.node].backoff_over,
            context.leader_counts[m.node],
        ),
        default=None,
    )
    reason = f"the disk of {group.leader} is full"
    if to is None:
        context.report(
            f"{group_name(group.gid)} is rejecting writes: {reason}, and no other voter can "
            "take over as leader",
            group.gid,
            [group.leader],
        )
        return None
    return LeaderTransfer(group.gid, group.leader, to.node, to.replica, reason)


def placement_transfers(
    context: PlanningContext, *, ready: bool
) -> LeaderTransfer | GatherLeaders | None:
    """Return the leadership transfers that `leader_placement.py` chooses.

    Args:
        ready: Move only groups that have had the same leader for a while and are not migrating
            shards.
    """
    loops = {
        node.node: LoopLoad(
            node.busy,
            node.waited,
            node.machine,
            is_eligible=node.running
            and node.has_disk_space
            and node.is_disk_fast
            and context.is_active(node.node),
            is_slow=node.is_slow,
        )
        for node in context.view.nodes
        if context.is_alive(node.node)
    }
    found = next_leader_transfers(
        [_placement_input(context, group, ready) for group in context.led_groups()], loops
    )
    if found is None:
        return None
    transfers = tuple(
        LeaderTransfer(group.gid, group.leader, found.to, group.successors[found.to], found.reason)
        for group in found.groups
    )
    return transfers[0] if len(transfers) == 1 else GatherLeaders(found.to, transfers, found.reason)


def next_placement_step(context: PlanningContext) -> LeaderTransfer | GatherLeaders | None:
    """Return the transfers once they have been called for long enough and the pause has elapsed."""
    if (step := placement_transfers(context, ready=True)) is None:
        return None
    policy, view = context.policy, context.view
    left = max(
        policy.uneven_seconds - view.uneven_seconds,
        policy.transfer_pause_seconds - view.since_transfer,
    )
    return context.after_delay(step, left)


def _successors(
    context: PlanningContext, group: GroupView, *, respect_backoff: bool = True
) -> Iterable[MemberStatus]:
    """Yield the voters that could take over as leader without delaying clients.

    Args:
        respect_backoff: Exclude nodes that restarted recently and may crash again.
    """
    for member in group.voters:
        node = context.nodes.get(member.node)
        if (
            node is not None
            and member.node != group.leader
            and context.is_alive(member.node)
            and context.is_keeping_up(group, member.node)
            and node.running
            and node.has_disk_space
            and node.is_disk_fast
            and (node.backoff_over or not respect_backoff)
        ):
            yield member


def _placement_input(context: PlanningContext, group: GroupView, ready: bool) -> LedGroup:
    # Moving the controller group would discard this healer's record of manual transfers.
    placed = context.view.groups if group.gid == CONTROLLER else (group,)
    stays = (
        group.changing
        or any(one.placed_seconds < context.policy.manual_transfer_seconds for one in placed)
        or (ready and (group.is_migrating or group.led_seconds < context.policy.led_seconds))
    )
    successors = [
        successor for successor in _successors(context, group) if context.is_active(successor.node)
    ]
    return LedGroup(
        group.gid,
        group.leader,
        frozenset([member.node for member in group.voters]),
        {} if stays else {successor.node: successor.replica for successor in successors},
        group.work,
    )
