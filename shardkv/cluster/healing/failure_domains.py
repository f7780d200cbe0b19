"""The planner's rule that spreads each group over failure domains.

A group's replicas are spread as widely as the nodes allow
(`shardkv/cluster/admin/replica_placement.py`), and every step that creates a replica chooses its
node accordingly. A live replica is moved for this reason only if automatic scale-out is enabled,
all of the group's nodes are alive and none lags, and only one at a time in the whole cluster. The
new replica catches up before the joint consensus step removes the old one. Each move improves the
spread of one group and worsens no other, so the moves terminate. A node is given more replicas than
others only if the group could not otherwise survive the loss of one failure domain. A replica is
not moved back to a node that it just left.
"""

from collections.abc import Mapping

from shardkv.cluster.admin.replica_placement import (
    Place,
    added_closeness,
    closeness,
    common_depth,
)
from shardkv.cluster.healing.context import PlanningContext
from shardkv.cluster.healing.preconditions import objections
from shardkv.cluster.healing.step_types import MoveReplica
from shardkv.util.text import group_name, with_verb


def next_spreading_step(context: PlanningContext) -> MoveReplica | None:
    automatic = spreading_move(context)
    step = automatic or spreading_move(context, avoid_vacated=False)
    if step is None:
        return None
    if context.view.growth is None or automatic is None:
        context.report(
            f"{group_name(step.gid)}'s replica on {step.source} shares a failure domain with "
            f"another: {step.reason}; run `shardkv ctl replace {step.gid}:{step.source} "
            f"{step.to}`",
            step.gid,
            [step.source, step.to],
        )
        return None
    remaining = context.policy.colocated_seconds - context.view.colocated_seconds
    return context.after_delay(step, remaining)


def spreading_move(context: PlanningContext, *, avoid_vacated: bool = True) -> MoveReplica | None:
    """Return the first move that spreads a group's replicas more widely.

    Args:
        avoid_vacated: Exclude the nodes that a replica of the group was recently moved off.
    """
    if any(
        group.changing or group.is_migrating or group.in_backoff for group in context.view.groups
    ):
        return None
    places = {node: context.place(node) for node in context.live_nodes}
    if len(dict.fromkeys(places.values())) <= 1:
        return None  # There is only one machine, or no node reports a place.
    if unlocated := context.without_location():
        if avoid_vacated:
            context.reasons.append(
                f"{with_verb(unlocated, 'has', 'have')} no `location`, so replicas are not spread "
                "across failure domains"
            )
        return None
    rejected: dict[int, str] = {}
    for group in context.led_groups():
        voter_places = {member.node: context.place(member.node) for member in group.voters}
        current = closeness(voter_places.values())
        if not all(voter_places.values()):
            continue  # A voter's place is unknown.
        best = closeness(context.best_spread(len(voter_places)))
        if (
            current <= best
            or group.learners
            or group.is_unjoined
            or not context.is_caught_up(group)
        ):
            continue
        is_at_risk = context.avoidable_risk(list(voter_places)) is not None
        # Try the leader last, because it would need a leadership transfer first.
        for member in sorted(group.voters, key=lambda member: member.node == group.leader):
            rest = [place for node, place in voter_places.items() if node != member.node]
            before = added_closeness(voter_places[member.node], rest)
            for to in context.targets(group, member.node):
                if not context.is_active(to) or (avoid_vacated and to in group.vacated):
                    continue
                may_receive = is_at_risk or context.held[to] <= context.held[member.node]
                if may_receive and places[to] and added_closeness(places[to], rest) < before:
                    why = _shared_domain(context, member.node, to, voter_places)
                    step = MoveReplica(
                        group.gid, group.leader, member.node, member.replica, to, why
                    )
                    if not (found := objections(context, step)):
                        return step
                    rejected.setdefault(group.gid, found[0].reason)
    for gid, reason in rejected.items() if avoid_vacated else ():
        context.report(f"{group_name(gid)} cannot be spread more widely: {reason}", gid)
    return None


def _shared_domain(context: PlanningContext, node: str, to: str, there: Mapping[str, Place]) -> str:
    """Describe the failure domain that a replica shares now and would not share on `to`."""
    here = there[node]
    others = {name: place for name, place in there.items() if name != node}
    other = max(others, key=lambda name: common_depth(here, others[name]))
    left = max(common_depth(context.place(to), place) for place in others.values())
    common = here[: min(common_depth(here, others[other]), left + 1)]
    if common[-1] == context.nodes[node].machine:
        return f"{other} is on the same machine"
    return f"{other} is also in {'/'.join(common)}"
