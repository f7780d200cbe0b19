"""Membership changes: decide the next step in moving a group's replicas between nodes.

This module performs no I/O. `shardkv ctl` and self-healing observe the nodes, call `next_step`,
execute the step (`operator.py`) and repeat. Each step is derived from the observed state, so any
caller that requests the same change can finish an interrupted one. If two callers request different
changes, one proceeds and the other is rejected as busy.

A replacement is a single membership change. The new replica joins as a learner, which counts toward
no quorum, and is promoted automatically once it has caught up. The same joint consensus step
removes the old voter. The group therefore never passes through a configuration with one voter more
or one voter fewer.

A rejected change has no effect. In particular, no change starts if it would leave less than a
quorum of the voters alive *according to the current observation*. A dead voter cannot be
distinguished from one that will return, and only an operator's explicit recovery may make that
guess.
"""

from collections.abc import Collection, Sequence
from typing import NamedTuple

from raft.core.membership import VOTERS_MAX
from raft.errors import NEEDS_REPLACEMENT
from shardctrler.types import CONTROLLER, RETIRED, Directory
from shardkv.cluster.admin.bootstrap import Complete, RemoveLearners, Wait, too_few_voters_warning
from shardkv.protocol.admin import MemberStatus, NodeStatus, ReplicaStatus, Statuses, leader_of


class MemberChange(NamedTuple):
    """A desired membership change for one group.

    Arriving nodes replace departing nodes in a single step. A node in both lists has lost its
    voter's data, and gets a new voter in its place.

    Args:
        arriving: The nodes that must hold a voter.
        departing: The nodes whose replica, running or lost, must be removed from the group.
        few_copies: Whether the group may be left with fewer voters than the nodes allow.
    """

    gid: int
    arriving: tuple[str, ...] = ()
    departing: tuple[str, ...] = ()
    few_copies: bool = False


class BeginChange(NamedTuple):
    """A step that starts the change on the leader and creates an empty replica on each `add` node.

    The leader assigns the replica IDs. The rest proceeds automatically through the group's log.
    """

    gid: int
    leader: str
    add: tuple[str, ...]
    remove: tuple[int, ...]  # replica IDs


class MoveLeader(NamedTuple):
    """A step that transfers leadership to a voter."""

    gid: int
    leader: str
    to: str
    replica: int  # the replica ID on `to`


class RejectChange(NamedTuple):
    """A rejection of the change in the current state. Nothing was changed.

    `busy` is true if another change takes precedence.
    """

    reason: str
    busy: bool = False


type ReplicaMoveStep = BeginChange | MoveLeader | RemoveLearners | Wait | Complete | RejectChange


def next_step(change: MemberChange, seen: Statuses, avoid: Collection[str] = ()) -> ReplicaMoveStep:
    """Return the next step for one change.

    Args:
        seen: The status of every registered node, or None for a node that did not respond.
        avoid: Nodes that are out of service. A departing leader transfers leadership to one of them
            only if no other voter is alive.
    """
    found = leader_of(change.gid, seen)
    if found is None:
        return _leaderless_step(change.gid, seen)
    leader, group = found
    if group.outgoing:
        return Wait(f"group {change.gid} is changing its voters")
    if group.membership_at > group.commit:
        return Wait(f"group {change.gid} is committing a membership change")
    if group.promote or group.leaving:
        return _in_flight_step(change, leader, group, seen)
    refusal = _refusal_for(change, group, seen)
    if refusal is not None:
        return refusal
    missing = _nodes_to_add(change, group, seen)
    leaving = _voters_to_remove(change, group, seen)
    idle = [m.replica for m in group.learners if m.node in (*change.arriving, *change.departing)]
    if idle:  # These learners will never be promoted. Remove them; arriving nodes are added again.
        return RemoveLearners(change.gid, leader, tuple(idle))
    if not missing and not leaving:
        return Complete()
    staying = [member for member in group.voters if member not in leaving]
    if any(member.node == leader for member in leaving):
        preferred = [member for member in staying if member.node not in avoid]
        successor = _successor(preferred, group, seen) or _successor(staying, group, seen)
        if successor is not None:
            return MoveLeader(change.gid, leader, successor.node, successor.replica)
    if former := [node for node in missing if _has_superseded_replica(node, group, seen)]:
        return RejectChange(
            f"{former[0]} holds a stopped replica of a superseded group {change.gid}; run "
            f"`shardkv ctl retire {change.gid} {former[0]} --cluster ID` to delete the replica "
            "and its data"
        )
    if waits := [reason for node in missing if (reason := _unready_reason(node, group, seen))]:
        return Wait("; ".join(waits))
    return BeginChange(change.gid, leader, missing, tuple(member.replica for member in leaving))


def next_transfer(gid: int, node: str, seen: Statuses) -> ReplicaMoveStep:
    """Return the next step toward making `node` the group's leader."""
    found = leader_of(gid, seen)
    if found is None:
        return _leaderless_step(gid, seen)
    leader, group = found
    if leader == node:
        return Complete()
    target = next((member for member in group.voters if member.node == node), None)
    if target is None:
        voters = ", ".join(sorted(member.node for member in group.voters))
        return RejectChange(f"node {node} is not a voter of {title(gid)}; the voters are {voters}")
    if not _is_intact(target, group, seen):
        return RejectChange(f"node {node} is not running its replica of {title(gid)}")
    if group.outgoing or group.promote or group.leaving:
        return Wait(f"group {gid} is changing its membership")
    return MoveLeader(gid, leader, node, target.replica)


def describe_transfer(gid: int, node: str, seen: Statuses) -> list[str]:
    """Describe the steps of a leadership transfer for `--dry-run`."""
    match next_transfer(gid, node, seen):
        case MoveLeader(_, leader, to, _):
            return [f"{title(gid)}: transfer leadership from {leader} to {to}"]
        case RejectChange(reason) | Wait(reason) as step:
            how = "refused" if isinstance(step, RejectChange) else "wait"
            return [f"{title(gid)}: {how}: {reason}"]
        case _:
            return [f"{title(gid)}: nothing to do"]


def groups_on(node: str, seen: Statuses) -> tuple[int, ...]:
    """Return the groups that have a voter or learner on a node, with the controller first.

    Membership comes from each group's leader or, if there is none, from any replica that responded.
    """
    found = []
    for gid in groups_of(seen):
        leads = leader_of(gid, seen)
        held = [leads[1]] if leads is not None else _replicas(gid, seen)
        if any(node in {m.node for m in (*r.voters, *r.outgoing, *r.learners)} for r in held):
            found.append(gid)
    return tuple(found)


def groups_of(seen: Statuses) -> tuple[int, ...]:
    """Return the sorted IDs of the groups on the responding nodes, ignoring superseded replicas."""
    replicas = [r for status in seen.values() if status is not None for r in status.replicas]
    return tuple(sorted({replica.gid for replica in replicas if not replica.superseded}))


def recorded_voters(directory: Directory) -> dict[int, list[str]]:
    """Return the voters' nodes of each group according to the controller, which may lag behind.

    The controller's own voters are not recorded. A group that never joined is missing.
    """
    return {CONTROLLER: []} | {
        gid: [member.node for member in record.members]
        for gid, record in directory.groups.items()
        if record.uuid != RETIRED
    }


def quorum_risk(voters: int, alive: int) -> str:
    """Return why `alive` out of `voters` is not a quorum, or "" if it is."""
    needed = voters // 2 + 1
    if alive >= needed:
        return ""
    return f"the change would leave {alive} of {voters} voters alive, below the quorum of {needed}"


def title(gid: int) -> str:
    """Return the name of a group for use in messages."""
    return "the controller (group 0)" if gid == CONTROLLER else f"group {gid}"


def _leaderless_step(gid: int, seen: Statuses) -> ReplicaMoveStep:
    if gid in groups_of(seen) or None in seen.values():
        return Wait(f"group {gid} has no leader")
    return RejectChange(f"group {gid} does not exist")


def _in_flight_step(
    change: MemberChange, leader: str, group: ReplicaStatus, seen: Statuses
) -> ReplicaMoveStep:
    """Return the next step while a membership change is waiting for its learners.

    The pending change continues if it is the requested one, and takes precedence otherwise.
    """
    learners = [member for member in group.learners if member.replica in group.promote]
    arriving = {member.node for member in learners}
    departing = {member.node for member in group.voters if member.replica in group.leaving}
    voters = {member.node for member in group.voters}
    if not change.arriving and arriving and arriving <= set(change.departing):
        # The request cancels the pending change.
        return RemoveLearners(change.gid, leader, tuple(member.replica for member in learners))
    renewed = set(change.arriving) & set(change.departing)
    desired = set(change.arriving) - (voters - renewed)
    is_requested = arriving == desired and departing == set(change.departing) & voters
    # Self-healing adds several at once.
    if not departing and not change.departing and desired < arriving:
        learners = [member for member in learners if member.node in desired]
        is_requested = True
    if not is_requested:
        parts = [f"adding {node}" for node in sorted(arriving)]
        parts += [f"removing {node}" for node in sorted(departing)]
        return RejectChange(
            f"another membership change of {title(change.gid)} is in progress "
            f"({', '.join(parts)}); retry when it has finished",
            busy=True,
        )
    orphans = tuple(member.replica for member in learners if _is_orphan(member, group, seen))
    if orphans:
        # Never create these replicas again: before losing its data, one may have acknowledged
        # entries.
        return RemoveLearners(change.gid, leader, orphans)
    return Wait("; ".join(_describe_catch_up(member, group, seen) for member in learners))


def _refusal_for(change: MemberChange, group: ReplicaStatus, seen: Statuses) -> RejectChange | None:
    """Return why the change must not start, or None if it may."""
    voters = {member.node for member in group.voters}
    member_nodes = voters | {member.node for member in group.learners}
    for node in (*change.arriving, *change.departing):
        if node not in seen and node not in member_nodes:
            return RejectChange(f"unknown node {node}")
    missing = _nodes_to_add(change, group, seen)
    leaving = {member.node for member in _voters_to_remove(change, group, seen)}
    if change.arriving and not missing and leaving:
        names = ", ".join(change.arriving)
        return RejectChange(
            f"{names} already holds a replica of {title(change.gid)}; choose another node"
        )
    if missing and change.departing and not member_nodes & set(change.departing):
        names = ", ".join(change.departing)
        return RejectChange(f"{names} has no replica of {title(change.gid)} to replace")
    staying = [member for member in group.voters if member.node not in leaving]
    count = len(staying) + len(missing)
    if not missing and not leaving:
        for member in staying:
            if member.node in change.departing and not _is_intact(member, group, seen):
                state = "is not responding" if seen.get(member.node) is None else "has failed"
                return RejectChange(
                    f"the replica of {title(change.gid)} on {member.node} {state}; restart "
                    f"{member.node}, or replace it with another node"
                )
        return None
    if count < 1:
        only = ", ".join(sorted(leaving))
        return RejectChange(
            f"cannot remove the last replica of {title(change.gid)}, which is on {only}"
        )
    if count > VOTERS_MAX:
        return RejectChange(
            f"{title(change.gid)} would have {count} replicas, but the limit is {VOTERS_MAX}"
        )
    alive = sum(_is_intact(member, group, seen) for member in staying)
    reason = quorum_risk(count, alive + len(missing))  # New voters catch up before they count.
    if reason:
        dead = [member.node for member in staying if not _is_intact(member, group, seen)]
        return RejectChange(f"{title(change.gid)}: {reason}; bring {', '.join(dead)} back first")
    risk = too_few_voters_warning(count, len(seen)) if count < len(group.voters) else ""
    if risk and not change.few_copies:
        return RejectChange(
            f"{title(change.gid)} would be under-replicated: {risk}. Use `shardkv ctl replace` "
            "to move the replica instead, or pass --few-copies to remove it anyway"
        )
    return None


def _nodes_to_add(change: MemberChange, group: ReplicaStatus, seen: Statuses) -> tuple[str, ...]:
    """Return the arriving nodes that have no voter or have lost its data."""
    voters = {member.node: member for member in group.voters}
    return tuple(
        node
        for node in change.arriving
        if node not in voters
        or (node in change.departing and _is_orphan(voters[node], group, seen))
    )


def _voters_to_remove(
    change: MemberChange, group: ReplicaStatus, seen: Statuses
) -> tuple[MemberStatus, ...]:
    """Return the voters to remove. A node that is also arriving counts only if it lost its data."""
    return tuple(
        member
        for member in group.voters
        if member.node in change.departing
        and (member.node not in change.arriving or _is_orphan(member, group, seen))
    )


def _is_intact(member: MemberStatus, group: ReplicaStatus, seen: Statuses) -> bool:
    """Return whether a member's replica is running and still has everything it acknowledged."""
    replica = _replica_on(member.node, group.gid, seen)
    return (
        replica is not None
        and (replica.replica, replica.uuid) == (member.replica, group.uuid)
        and not replica.stopped
        and member not in group.lost
    )


def _replicas(gid: int, seen: Statuses) -> list[ReplicaStatus]:
    found = (status.replica(gid) for status in seen.values() if status is not None)
    return [replica for replica in found if replica is not None]


def _replica_on(node: str, gid: int, seen: Statuses) -> ReplicaStatus | None:
    status = seen.get(node)
    return None if status is None else status.replica(gid)


def _is_orphan(member: MemberStatus, group: ReplicaStatus, seen: Statuses) -> bool:
    """Return whether a member's node responds but never created the replica or has lost it."""
    if seen.get(member.node) is None:
        return False
    held = _replica_on(member.node, group.gid, seen)
    if held is None or held.stopped in NEEDS_REPLACEMENT:
        return True
    return (held.replica, held.uuid) != (member.replica, group.uuid)


def _describe_catch_up(member: MemberStatus, group: ReplicaStatus, seen: Statuses) -> str:
    held = _replica_on(member.node, group.gid, seen)
    if held is None:
        return f"{member.node} is not responding and has not caught up in group {group.gid}"
    if held.stopped:
        return f"the replica of group {group.gid} on {member.node} has stopped: {held.stopped}"
    if held.term == 0:
        return f"the leader of group {group.gid} has not reached the peer port of {member.node}"
    return (
        f"{member.node} is catching up in group {group.gid}: {held.applied} of {group.commit} "
        "entries"
    )


def _unready_reason(node: str, group: ReplicaStatus, seen: Statuses) -> str:
    """Return why a node cannot accept a replica now, or "" if it can."""
    status: NodeStatus | None = seen.get(node)
    if status is None or status.state != "running":
        return f"{node} is not responding"
    if status.replica(group.gid) is not None:
        return f"{node} has not deleted its previous replica of group {group.gid} yet"
    return ""


def _has_superseded_replica(node: str, group: ReplicaStatus, seen: Statuses) -> bool:
    held = _replica_on(node, group.gid, seen)
    return held is not None and held.superseded


def _successor(
    staying: Sequence[MemberStatus], group: ReplicaStatus, seen: Statuses
) -> MemberStatus | None:
    """Return the live remaining voter with the highest applied index, breaking ties by name."""
    best: tuple[int, MemberStatus] | None = None
    for member in sorted(staying, key=lambda member: member.node):
        if _is_intact(member, group, seen):
            held = _replica_on(member.node, group.gid, seen)
            assert held is not None, "a live member must have a replica"
            if best is None or held.applied > best[0]:
                best = (held.applied, member)
    return None if best is None else best[1]


# Previews for `--dry-run`


def describe_change(change: MemberChange, seen: Statuses) -> list[str]:
    """Describe the steps of a change for `--dry-run`, assuming that each succeeds."""
    found = leader_of(change.gid, seen)
    step = next_step(change, seen)
    name = title(change.gid)
    match step:
        case Complete():
            return [f"{name}: nothing to do"]
        case RejectChange(reason):
            return [f"{name}: refused: {reason}"]
        case Wait(reason):
            return [f"{name}: wait: {reason}"]
        case RemoveLearners(_, _, replicas):
            numbers = ", ".join(map(str, replicas))
            return [
                f"{name}: remove learner {numbers}, which never became a voter",
                f"{name}: check again",
            ]
        case MoveLeader(_, leader, to, _):
            assert found is not None, "a leadership transfer requires a leader"
            lines = [f"{name}: transfer leadership from {leader} to {to}"]
            return [*lines, *_describe_change_steps(change, found[1], name)]
        case BeginChange():
            assert found is not None, "a membership change requires a leader"
            return _describe_change_steps(change, found[1], name)


def _describe_change_steps(change: MemberChange, group: ReplicaStatus, name: str) -> list[str]:
    voters = {member.node for member in group.voters}
    renewed = sorted(set(change.arriving) & set(change.departing))
    missing = [node for node in change.arriving if node not in voters or node in renewed]
    leaving = sorted(voters & set(change.departing))
    lines = [f"{name}: create a learner on {node} and wait for it to catch up" for node in missing]
    if renewed:
        names = ", ".join(renewed)
        return [*lines, f"{name}: promote the learner to replace the voter that {names} lost"]
    after = sorted((voters - set(leaving)) | set(missing))
    lines.append(
        f"{name}: change the voters from {', '.join(sorted(voters))} to {', '.join(after)} by "
        "joint consensus"
    )
    lines += [f"{name}: delete the replica on {node} when that node is running" for node in leaving]
    return lines
