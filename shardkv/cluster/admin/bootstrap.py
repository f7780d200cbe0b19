"""Group bootstrap: decide the next step in creating a group and adding its members.

This module performs no I/O; `shardkv up` and `shardkv ctl` execute the steps.

A group starts with one voter. Every other member joins through the group's Raft log: the leader
adds it as a learner, which assigns its replica ID; the node creates an empty replica with that ID;
and the leader promotes it to a voter once it has caught up. Each step is derived from the observed
state, so an interrupted bootstrap resumes when it is run again.

Invariant: a node that lost its disk can never act as the voter that it used to be, so no vote or
acknowledgment is forgotten. This holds because only the caller that was just assigned a replica ID
creates a replica with it, and only on the same node process (`boot`) that it observed without one.
A learner whose node has no replica is never created a second time. It is removed, and the node
joins again under a new ID.
"""

from collections.abc import Mapping, Sequence
from typing import NamedTuple

from shardkv.common.limits import SAFE_REPLICAS
from shardkv.protocol.admin import NodeStatus, ReplicaStatus, Statuses, leader_of
from shardkv.util.text import with_verb


def too_few_voters_warning(voters: int, nodes: int) -> str:
    """Describe the risk of having fewer voters than possible, or return "" if there are enough.

    Args:
        nodes: The number of nodes that could hold a voter.
    """
    if voters >= min(SAFE_REPLICAS, nodes):
        return ""
    if voters == 1:
        return "with only 1 replica, losing that disk loses the group's data"
    return f"with only {voters} replicas, the group is unavailable whenever one is down"


class GroupSpec(NamedTuple):
    """The desired nodes of a group, with the bootstrap node first."""

    gid: int
    nodes: tuple[str, ...]


class BootstrapGroup(NamedTuple):
    """A step that creates the group on its bootstrap node."""

    gid: int
    node: str


class AddMembers(NamedTuple):
    """A step that adds these nodes through the leader and creates a replica on each."""

    gid: int
    leader: str
    nodes: tuple[str, ...]


class RemoveLearners(NamedTuple):
    """A step that removes learners through the leader, such as those whose replica is missing."""

    gid: int
    leader: str
    replicas: tuple[int, ...]


class Wait(NamedTuple):
    """No step can be taken yet, for the given reason."""

    reason: str


class Complete(NamedTuple):
    """The desired state has been reached."""


type BootstrapStep = BootstrapGroup | AddMembers | RemoveLearners | Wait | Complete


def next_step(spec: GroupSpec, seen: Statuses) -> BootstrapStep:
    """Return the next bootstrap step for one group."""
    # A node that is starting or stopping neither reports its replicas nor accepts a new one.
    answered = {
        node: status
        for node, status in seen.items()
        if status is not None and status.state == "running"
    }
    silent = [node for node in spec.nodes if node not in answered]
    if not any(status.replica(spec.gid) for status in answered.values()):
        if len(answered) < len(seen) or silent:
            absent = silent or [node for node in seen if node not in answered]
            return Wait(f"{', '.join(absent)} must respond before group {spec.gid} can be created")
        return BootstrapGroup(spec.gid, spec.nodes[0])
    found = leader_of(spec.gid, seen)
    if found is None:
        return Wait(f"group {spec.gid} has no leader")
    leader, group = found
    if group.outgoing:
        return Wait(f"group {spec.gid} is changing its voters")
    orphans, catching_up, missing = _classify_nodes(spec, group, answered)
    if orphans:
        return RemoveLearners(spec.gid, leader, tuple(orphans))
    if catching_up:
        return Wait(f"{with_verb(catching_up, 'is', 'are')} catching up in group {spec.gid}")
    if not missing:
        return Complete()
    reachable = tuple(node for node in missing if node in answered)
    if not reachable:
        return Wait(with_verb(missing, "is not responding", "are not responding"))
    for node in reachable:
        # Until it has deleted a removed replica that participated, a node refuses a new one. The
        # failed change would leave removed replicas on the other nodes, and so repeat forever.
        held = answered[node].replica(spec.gid)
        if held is not None and held.uuid == group.uuid and held.term > 0:
            return Wait(f"{node} has not deleted its previous replica of group {spec.gid} yet")
    return AddMembers(spec.gid, leader, reachable)


def _classify_nodes(
    spec: GroupSpec, group: ReplicaStatus, answered: Mapping[str, NodeStatus]
) -> tuple[list[int], list[str], list[str]]:
    """Return the learners without a replica, the nodes catching up, and the non-member nodes."""
    voters = {member.node for member in group.voters}
    learners = {member.node: member for member in group.learners}
    orphans = []
    catching_up = []
    missing = []
    for node in spec.nodes:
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
            catching_up.append(node)
        else:
            orphans.append(learners[node].replica)
    return orphans, catching_up, missing


def count_disjoint_groups(nodes: int, replicas: int) -> int:
    """Return how many groups fit on disjoint sets of nodes, but at least 1.

    Additional groups would share nodes, where each busy group adds its own messages and fsyncs.
    """
    return max(1, nodes // max(1, replicas))


def place_groups(nodes: Sequence[str], groups: int, replicas: int) -> tuple[GroupSpec, ...]:
    """Distribute the controller (group 0) and `groups` data groups evenly over the nodes.

    The replica counts of any two nodes differ by at most 1. The bootstrap nodes, which become the
    first leaders, are also distributed. However, groups on the same set of nodes get the same
    bootstrap node, because groups with a common leader share fsyncs and messages.

    Args:
        nodes: At least `replicas` node names.
    """
    held = dict.fromkeys(nodes, 0)
    bootstrap_counts = dict.fromkeys(nodes, 0)
    bootstrap_nodes: dict[frozenset[str], str] = {}
    specs = []
    for gid in range(groups + 1):
        chosen = sorted(nodes, key=lambda node: (held[node], nodes.index(node)))[:replicas]
        for node in chosen:
            held[node] += 1
        node_set = frozenset(chosen)
        if node_set not in bootstrap_nodes:
            bootstrap_nodes[node_set] = min(
                chosen, key=lambda node: (bootstrap_counts[node], chosen.index(node))
            )
            bootstrap_counts[bootstrap_nodes[node_set]] += 1
        bootstrap_node = bootstrap_nodes[node_set]
        specs.append(
            GroupSpec(gid, (bootstrap_node, *(node for node in chosen if node != bootstrap_node)))
        )
    return tuple(specs)
