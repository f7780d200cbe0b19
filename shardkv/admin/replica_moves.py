"""How a group's replicas move from node to node: what is the next missing step? Pure.

`shardkv ctl` and healing look at the nodes, ask `next_step`, carry the step out (`operator.py`),
and look again. Each step is read off what is there. So if somebody is cut off in the middle,
anybody who wishes for the same change finishes it. If two wish for different changes, one goes
first, and the other is told so.

A replacement is one change of the group's log and not two. What arrives comes in as a learner,
which counts nowhere, and becomes a voter by itself once it has caught up. In that same joint
change, what departs leaves. So at no moment does the group have one voter more to lose, or one
less.

What is refused has had no effect. In particular, no change begins that would leave fewer than a
majority of the voters alive, *by what is seen now*: a dead voter cannot be told from one that comes
back, and only an operator's explicit recovery may guess.
"""

from collections.abc import Collection, Sequence
from typing import Final, NamedTuple, TypeAlias

from raft.core.membership import VOTERS_MAX
from shardctrler.types import CONTROLLER
from shardkv.admin.bootstrap import Complete, RemoveLearners, Wait, too_few_voters_warning
from shardkv.limits import COPIES
from shardkv.protocol.admin import MemberStatus, NodeStatus, ReplicaStatus, Seen, leader_of
from shardkv.util.text import named

LAG_ENTRIES_MAX: Final = 1_000
"""A replica that lacks no more than so many committed entries counts as caught up. It gets there in
moments, and under load nodes never speak of one instant."""


class MemberChange(NamedTuple):
    """A wish for one group. If nodes arrive and depart, the ones take the places of the others, all
    at once.

    A node that is in both lists has lost the data of its voter: a new voter takes the place of that
    one, on the same node.

    Args:
        arriving: Nodes that shall hold a voter.
        departing: Nodes that shall hold no replica, or not the one that they lost.
        few_copies: Whether the group may be left with fewer voters than there are nodes for.
    """

    gid: int
    arriving: tuple[str, ...] = ()
    departing: tuple[str, ...] = ()
    few_copies: bool = False


class BeginChange(NamedTuple):
    """Have the leader begin the change, and create a blank replica on each node of `add`, under the
    id that the leader gives it. The rest goes by itself, through the group's log."""

    gid: int
    leader: str
    add: tuple[str, ...]
    remove: tuple[int, ...]  # replica ids


class MoveLeader(NamedTuple):
    """Have the leader hand its leadership to a voter."""

    gid: int
    leader: str
    to: str
    replica: int  # of `to`


class Refuse(NamedTuple):
    """The wish must not be carried out as things are; nothing was done. `busy`: another
    change comes first."""

    reason: str
    busy: bool = False


ReplicaMoveStep: TypeAlias = BeginChange | MoveLeader | RemoveLearners | Wait | Complete | Refuse


def next_step(change: MemberChange, seen: Seen, avoid: Collection[str] = ()) -> ReplicaMoveStep:
    """What to do next for one change.

    Args:
        seen: Every registered node, and what it said of itself (None: it did not answer).
        avoid: Nodes that are out of service. A departing leader hands over to one of them only if
            no other voter is alive.
    """
    found = leader_of(change.gid, seen)
    if found is None:
        return _without_leader(change.gid, seen)
    leader, group = found
    if group.outgoing:
        return Wait(f"group {change.gid} is changing its voters")
    if group.membership_at > group.commit:
        return Wait(f"group {change.gid} is committing a membership change")
    if group.promote or group.leaving:
        return _under_way(change, leader, group, seen)
    refusal = _impossible(change, group, seen)
    if refusal is not None:
        return refusal
    missing, leaving = _missing(change, group, seen), _leaving(change, group, seen)
    idle = [m.replica for m in group.learners if m.node in (*change.arriving, *change.departing)]
    if idle:  # learners that nobody promotes: they come in anew, or not at all
        return RemoveLearners(change.gid, leader, tuple(idle))
    if not missing and not leaving:
        return Complete()
    staying = [member for member in group.voters if member not in leaving]
    if any(member.node == leader for member in leaving):
        preferred = [member for member in staying if member.node not in avoid]
        heir = _heir(preferred, group, seen) or _heir(staying, group, seen)
        if heir is not None:
            return MoveLeader(change.gid, leader, heir.node, heir.replica)
    if former := [node for node in missing if _holds_former(node, group, seen)]:
        return Refuse(
            f"{former[0]} holds a stopped replica of a superseded group {change.gid}; run "
            f"`shardkv ctl retire {change.gid} {former[0]}` to delete the replica and its data"
        )
    if waits := [reason for node in missing if (reason := _not_ready(node, group, seen))]:
        return Wait("; ".join(waits))
    return BeginChange(change.gid, leader, missing, tuple(member.replica for member in leaving))


def next_transfer(gid: int, node: str, seen: Seen) -> ReplicaMoveStep:
    """What to do next so that `node` leads the group."""
    found = leader_of(gid, seen)
    if found is None:
        return _without_leader(gid, seen)
    leader, group = found
    if leader == node:
        return Complete()
    target = next((member for member in group.voters if member.node == node), None)
    if target is None:
        return Refuse(
            f"node {node} is not a voter of {title(gid)}; the voters are {_named(group.voters)}"
        )
    if not _lives(target, group, seen):
        return Refuse(f"node {node} is not running its replica of {title(gid)}")
    if group.outgoing or group.promote or group.leaving:
        return Wait(f"group {gid} is changing its membership")
    return MoveLeader(gid, leader, node, target.replica)


def outline_transfer(gid: int, node: str, seen: Seen) -> list[str]:
    """What will be done so that `node` leads the group, in sentences; for `--dry-run`."""
    match next_transfer(gid, node, seen):
        case MoveLeader(_, leader, to, _):
            return [f"{title(gid)}: transfer leadership from {leader} to {to}"]
        case Refuse(reason) | Wait(reason) as step:
            how = "refused" if isinstance(step, Refuse) else "wait"
            return [f"{title(gid)}: {how}: {reason}"]
        case _:
            return [f"{title(gid)}: nothing to do"]


def next_wait(seen: Seen) -> ReplicaMoveStep:
    """What keeps the cluster from being whole; `Complete` if nothing does. Then any one
    node may be stopped."""
    silent = [node for node, status in seen.items() if status is None or status.state != "running"]
    if silent:
        return Wait(named(silent, "is not responding", "are not responding"))
    for gid in groups_of(seen):
        found = leader_of(gid, seen)
        if found is None:
            return Wait(f"group {gid} has no leader")
        group = found[1]
        if group.outgoing or group.promote or group.leaving:
            return Wait(f"group {gid} is changing its membership")
        for member in group.voters:
            held = _held(member.node, gid, seen)
            if held is None or not _lives(member, group, seen):
                return Wait(f"the replica of group {gid} on {member.node} is not running")
            if held.applied + LAG_ENTRIES_MAX < group.commit:
                return Wait(_progress(member, group, seen))
    return Complete()


def fragile_groups(seen: Seen) -> tuple[int, ...]:
    """The groups of one or two voters: they stand still while one node is away,
    however whole they are."""
    led = ((gid, leader_of(gid, seen)) for gid in groups_of(seen))
    return tuple(gid for gid, found in led if found is not None and len(found[1].voters) < COPIES)


def groups_on(node: str, seen: Seen) -> tuple[int, ...]:
    """The groups that count a replica on a node, or fill one there; the controller first. Their
    leaders say so; of a group without a leader, any replica that answers."""
    found = []
    for gid in groups_of(seen):
        leads = leader_of(gid, seen)
        held = [leads[1]] if leads is not None else _replicas(gid, seen)
        if any(node in {m.node for m in (*r.voters, *r.outgoing, *r.learners)} for r in held):
            found.append(gid)
    return tuple(found)


def groups_of(seen: Seen) -> tuple[int, ...]:
    """Every group of which a node that answered holds a replica, ascending. Replicas of former
    groups do not count."""
    replicas = [r for status in seen.values() if status is not None for r in status.replicas]
    return tuple(sorted({replica.gid for replica in replicas if not replica.superseded}))


def check_quorum_risk(voters: Sequence[MemberStatus], group: ReplicaStatus, seen: Seen) -> str:
    """Why a group must not be left with these voters now; "" if it may be.

    Args:
        voters: Those that stay.
        group: Its leader's replica.
    """
    return quorum_risk(len(voters), sum(_lives(member, group, seen) for member in voters))


def quorum_risk(voters: int, alive: int) -> str:
    """Why a group must not be left with so many voters, so many of them alive; "" if it may be."""
    needed = voters // 2 + 1
    return (
        ""
        if alive >= needed
        else f"the change would leave {alive} of {voters} voters alive, "
        f"below the quorum of {needed}"
    )


def title(gid: int) -> str:
    """A group as it is called in sentences."""
    return "the controller (group 0)" if gid == CONTROLLER else f"group {gid}"


def _without_leader(gid: int, seen: Seen) -> ReplicaMoveStep:
    if gid in groups_of(seen) or None in seen.values():
        return Wait(f"group {gid} has no leader")
    return Refuse(f"group {gid} does not exist")


def _under_way(
    change: MemberChange, leader: str, group: ReplicaStatus, seen: Seen
) -> ReplicaMoveStep:
    """What is next while a change waits for its learners: if it is the one wished for it goes on,
    else it comes first."""
    filling = [member for member in group.learners if member.replica in group.promote]
    arriving = {member.node for member in filling}
    departing = {member.node for member in group.voters if member.replica in group.leaving}
    voters = {member.node for member in group.voters}
    if not change.arriving and arriving and arriving <= set(change.departing):
        return RemoveLearners(
            change.gid, leader, tuple(member.replica for member in filling)
        )  # given up
    renewed = set(change.arriving) & set(change.departing)
    wished = set(change.arriving) - (voters - renewed)
    ours = arriving == wished and departing == set(change.departing) & voters
    if not departing and not change.departing and wished < arriving:  # healing adds several
        filling, ours = [member for member in filling if member.node in wished], True
    if not ours:
        parts = [f"adding {node}" for node in sorted(arriving)]
        parts += [f"removing {node}" for node in sorted(departing)]
        return Refuse(
            f"another membership change of {title(change.gid)} is in progress "
            f"({', '.join(parts)}); retry when it has finished",
            busy=True,
        )
    orphans = tuple(member.replica for member in filling if _is_orphan(member, group, seen))
    if orphans:
        # Never filled again: it might have promised something in a life that was lost.
        return RemoveLearners(change.gid, leader, orphans)
    return Wait("; ".join(_progress(member, group, seen) for member in filling))


def _impossible(change: MemberChange, group: ReplicaStatus, seen: Seen) -> Refuse | None:
    """Why the change must not begin; None if nothing forbids it."""
    voters = {member.node for member in group.voters}
    there = voters | {member.node for member in group.learners}
    for node in (*change.arriving, *change.departing):
        if node not in seen and node not in there:
            return Refuse(f"unknown node {node}")
    missing = _missing(change, group, seen)
    leaving = {member.node for member in _leaving(change, group, seen)}
    if change.arriving and not missing and leaving:
        names = ", ".join(change.arriving)
        return Refuse(
            f"{names} already holds a replica of {title(change.gid)}; choose another node"
        )
    if missing and change.departing and not there & set(change.departing):
        names = ", ".join(change.departing)
        return Refuse(f"{names} has no replica of {title(change.gid)} to replace")
    staying = [member for member in group.voters if member.node not in leaving]
    count = len(staying) + len(missing)
    if not missing and not leaving:
        return None
    if count < 1:
        only = ", ".join(sorted(leaving))
        return Refuse(f"cannot remove the last replica of {title(change.gid)}, which is on {only}")
    if count > VOTERS_MAX:
        return Refuse(
            f"{title(change.gid)} would have {count} replicas, but the limit is {VOTERS_MAX}"
        )
    alive = sum(_lives(member, group, seen) for member in staying)
    reason = quorum_risk(count, alive + len(missing))  # newcomers have caught up before they count
    if reason:
        dead = [member.node for member in staying if not _lives(member, group, seen)]
        return Refuse(f"{title(change.gid)}: {reason}; bring {', '.join(dead)} back first")
    risk = too_few_voters_warning(count, len(seen)) if count < len(group.voters) else ""
    if risk and not change.few_copies:
        return Refuse(
            f"{title(change.gid)} would be under-replicated: {risk}. Use `shardkv ctl replace` "
            "to move the replica instead, or pass --few-copies to remove it anyway"
        )
    return None


def _missing(change: MemberChange, group: ReplicaStatus, seen: Seen) -> tuple[str, ...]:
    """Nodes that shall hold a voter and hold none, or one that they have lost."""
    voters = {member.node: member for member in group.voters}
    return tuple(
        node
        for node in change.arriving
        if node not in voters
        or (node in change.departing and _is_orphan(voters[node], group, seen))
    )


def _leaving(change: MemberChange, group: ReplicaStatus, seen: Seen) -> tuple[MemberStatus, ...]:
    """Voters that shall go. If a node shall hold a voter as well, only the one that it lost."""
    return tuple(
        member
        for member in group.voters
        if member.node in change.departing
        and (member.node not in change.arriving or _is_orphan(member, group, seen))
    )


def _lives(member: MemberStatus, group: ReplicaStatus, seen: Seen) -> bool:
    """Whether a member's replica runs, and still holds what it has promised."""
    replica = _held(member.node, group.gid, seen)
    return (
        replica is not None
        and (replica.replica, replica.uuid) == (member.replica, group.uuid)
        and not replica.stopped
        and member not in group.lost
    )


def _replicas(gid: int, seen: Seen) -> list[ReplicaStatus]:
    found = (status.replica(gid) for status in seen.values() if status is not None)
    return [replica for replica in found if replica is not None]


def _held(node: str, gid: int, seen: Seen) -> ReplicaStatus | None:
    status = seen.get(node)
    return None if status is None else status.replica(gid)


def _is_orphan(member: MemberStatus, group: ReplicaStatus, seen: Seen) -> bool:
    """Whether a member's node answers and does not hold the member's replica: it was never
    created, or is lost."""
    if seen.get(member.node) is None:
        return False
    held = _held(member.node, group.gid, seen)
    return held is None or (held.replica, held.uuid) != (member.replica, group.uuid)


def _progress(member: MemberStatus, group: ReplicaStatus, seen: Seen) -> str:
    held = _held(member.node, group.gid, seen)
    if held is None:
        return f"{member.node} is not responding and has not caught up in group {group.gid}"
    if held.stopped:
        return f"the replica of group {group.gid} on {member.node} has stopped: {held.stopped}"
    return (
        f"{member.node} is catching up in group {group.gid}: {held.applied} of {group.commit} "
        "entries"
    )


def _not_ready(node: str, group: ReplicaStatus, seen: Seen) -> str:
    """Why a node cannot take a replica in now; "" if it can."""
    status: NodeStatus | None = seen.get(node)
    if status is None or status.state != "running":
        return f"{node} is not responding"
    if status.replica(group.gid) is not None:
        return f"{node} has not deleted its previous replica of group {group.gid} yet"
    return ""


def _holds_former(node: str, group: ReplicaStatus, seen: Seen) -> bool:
    held = _held(node, group.gid, seen)
    return held is not None and held.superseded


def _heir(staying: Sequence[MemberStatus], group: ReplicaStatus, seen: Seen) -> MemberStatus | None:
    """The living voter among those that stay that has applied most; of equals the first by name."""
    best: tuple[int, MemberStatus] | None = None
    for member in sorted(staying, key=lambda member: member.node):
        if _lives(member, group, seen):
            held = _held(member.node, group.gid, seen)
            assert held is not None, "a live member must have a replica"
            if best is None or held.applied > best[0]:
                best = (held.applied, member)
    return None if best is None else best[1]


def _named(members: Sequence[MemberStatus]) -> str:
    return ", ".join(sorted(member.node for member in members))


# What is told beforehand, for `--dry-run`


def outline(change: MemberChange, seen: Seen) -> list[str]:
    """What will be done for a change, in sentences, if all goes well; for `--dry-run`."""
    found = leader_of(change.gid, seen)
    step = next_step(change, seen)
    name = title(change.gid)
    match step:
        case Complete():
            return [f"{name}: nothing to do"]
        case Refuse(reason):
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
            return [*lines, *_outlined(change, found[1], name)]
        case BeginChange():
            assert found is not None, "a membership change requires a leader"
            return _outlined(change, found[1], name)


def _outlined(change: MemberChange, group: ReplicaStatus, name: str) -> list[str]:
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
