"""How groups are born and grow: what is the next missing step? Pure; `launcher` and `ctl` act.

A group is born with one voter. Every other member comes in through the group's own log: the leader
adds it as a learner (which gives it its replica id), the node creates a blank replica of that id,
and the leader makes it a voter once it has caught up. Whoever was cut off in the middle is
finished by asking again: each step is read off from what is there.

Why this never forgets a promise: a replica is created under an id only by the one who has just been
given that id, on the very process (`boot`) that was seen without one. A learner whose node has no
replica is never filled again: it is removed, and the node comes in under a new id. So a node that
lost its disk can never pose as the voter it was.
"""

from collections.abc import Mapping, Sequence
from typing import NamedTuple, TypeAlias

from shardkv.limits import COPIES
from shardkv.protocol.admin import NodeStatus, ReplicaStatus, Seen, leader_of
from shardkv.util.text import name_of, named


def too_few_voters_warning(voters: int, nodes: int) -> str:
    """What a group risks that has fewer voters than it could have; "" if it has enough.

    Args:
        nodes: That could hold one.
    """
    if voters >= min(COPIES, nodes):
        return ""
    if voters == 1:
        return "with only 1 replica, losing that disk loses the group's data"
    return f"with only {voters} replicas, the group is unavailable whenever one is down"


def under_replication_warning(gid: int, copies: int, wished: int, nodes: int) -> str:
    """What a group lacks that has fewer copies than were wished for; "" if it has enough.

    Args:
        wished: 0 if nobody has said, as where an embedded store became a node. Then a group shall
            have as many as there are nodes for, up to three; but none is made before somebody says.
        nodes: That hold one, or could.
    """
    if not wished and copies < min(COPIES, nodes):
        found = f"{name_of(gid)} has {copies} of {COPIES} replicas"
        return (
            f"{found} because no replication factor is set: `shardkv ctl copies {COPIES}` sets it"
        )
    if copies >= wished:
        return ""
    found = f"{name_of(gid)} has {copies} of {wished} replicas"
    if nodes < wished:
        return f"{found}: add {wished - nodes} node{'s'[: wished - nodes > 1]}"
    return f"{found}: `shardkv ctl plan` shows the planned repair"


class GroupSpec(NamedTuple):
    """A group as it should be: its nodes, the founder first."""

    gid: int
    nodes: tuple[str, ...]


class BootstrapGroup(NamedTuple):
    """Create the group on its founder."""

    gid: int
    node: str


class AddMembers(NamedTuple):
    """Have the leader add these nodes, and create a replica on each."""

    gid: int
    leader: str
    nodes: tuple[str, ...]


class RemoveLearners(NamedTuple):
    """Have the leader remove learners that were never filled."""

    gid: int
    leader: str
    replicas: tuple[int, ...]


class Wait(NamedTuple):
    """Nothing to do but wait, for the reason given."""

    reason: str


class Complete(NamedTuple):
    """Every node of the wish is a voter."""


BootstrapStep: TypeAlias = BootstrapGroup | AddMembers | RemoveLearners | Wait | Complete


def next_step(wish: GroupSpec, seen: Seen) -> BootstrapStep:
    """What to do next for one group."""
    answered = {node: status for node, status in seen.items() if status is not None}
    silent = [node for node in wish.nodes if node not in answered]
    if not any(status.replica(wish.gid) for status in answered.values()):
        if len(answered) < len(seen) or silent:
            absent = silent or [node for node in seen if node not in answered]
            return Wait(f"{', '.join(absent)} must respond before group {wish.gid} can be created")
        return BootstrapGroup(wish.gid, wish.nodes[0])
    found = leader_of(wish.gid, seen)
    if found is None:
        return Wait(f"group {wish.gid} has no leader")
    leader, group = found
    if group.outgoing:
        return Wait(f"group {wish.gid} is changing its voters")
    orphans, filling, missing = _sorted_out(wish, group, answered)
    if orphans:
        return RemoveLearners(wish.gid, leader, tuple(orphans))
    if filling:
        return Wait(f"{named(filling, 'is', 'are')} catching up in group {wish.gid}")
    if not missing:
        return Complete()
    reachable = tuple(node for node in missing if node in answered)
    if not reachable:
        return Wait(named(missing, "is not responding", "are not responding"))
    return AddMembers(wish.gid, leader, reachable)


def _sorted_out(
    wish: GroupSpec, group: ReplicaStatus, answered: Mapping[str, NodeStatus]
) -> tuple[list[int], list[str], list[str]]:
    """Learners that were never filled, nodes that catch up, and nodes that are no members."""
    voters = {member.node for member in group.voters}
    learners = {member.node: member for member in group.learners}
    orphans, filling, missing = [], [], []
    for node in wish.nodes:
        if node in voters:
            continue
        if node not in learners:
            missing.append(node)
            continue
        status = answered.get(node)
        held = status.replica(group.gid) if status is not None else None
        if status is None or (
            held is not None and (held.replica, held.uuid) == (learners[node].replica, group.uuid)
        ):
            filling.append(node)
        else:
            orphans.append(learners[node].replica)
    return orphans, filling, missing


def count_disjoint_groups(nodes: int, replicas: int) -> int:
    """How many groups can live on nodes of their own; at least one. More than that would share
    nodes, and each that is busy costs its own rounds of messages and syncs there."""
    return max(1, nodes // max(1, replicas))


def place_groups(nodes: Sequence[str], groups: int, replicas: int) -> tuple[GroupSpec, ...]:
    """Place the controller (gid 0) and `groups` groups evenly: no node holds two replicas more
    than another. The founders, who lead first, go round too; but groups of the same nodes have the
    same one, since what one node leads shares its syncs and messages.

    Args:
        nodes: At least `replicas` of them.
    """
    held = dict.fromkeys(nodes, 0)
    founded = dict.fromkeys(nodes, 0)
    founders: dict[frozenset[str], str] = {}
    wishes = []
    for gid in range(groups + 1):
        chosen = sorted(nodes, key=lambda node: (held[node], nodes.index(node)))[:replicas]
        for node in chosen:
            held[node] += 1
        there = frozenset(chosen)
        if there not in founders:
            founders[there] = min(chosen, key=lambda node: (founded[node], chosen.index(node)))
            founded[founders[there]] += 1
        founder = founders[there]
        wishes.append(GroupSpec(gid, (founder, *(node for node in chosen if node != founder))))
    return tuple(wishes)
