"""Explain in one sentence why a group has no leader and what to do about it.

This module performs no I/O. The CLI, Python exceptions, the HTTP API, the web UI and `status` all
use this sentence. It must be true from any client's position, so it is based only on what the nodes
reported and on which nodes did not respond:

- The quorum size comes from the group's voters as its replicas know them. Other nodes do not count.
  During joint consensus, both quorums are required.
- A replica may be in contact with a leader that does not respond to the client. The group then has
  a leader, and either the path to it is broken or that node is at capacity.
- If enough voters respond but none leads, an election is in progress or they cannot reach each
  other.
- A node with an unknown address was not queried, so it is not reported as unresponsive.
- A node that rejects the client is running, so the advice is never to start it.
- Recovery can lose writes. It is advised only if the voters that may still have their data are too
  few for a quorum, and its final command is given only if no node is unaccounted for.
"""

from collections.abc import Iterable, Mapping, Sequence
from enum import Enum
from types import MappingProxyType
from typing import Final, NamedTuple

from labrpc.errors import Refused, RpcError
from raft.errors import LOST_DATA, UNREADABLE_DATA
from shardctrler.types import CONTROLLER
from shardkv.protocol.admin import NO_USER_TABLE, MemberStatus, ReplicaStatus, Statuses, leader_of
from shardkv.util.text import group_name, shown

NAMED_MAX: Final = 5
"""The maximum number of nodes or groups named in a sentence. The rest are only counted."""
COMMANDS_MAX: Final = 2


class VoterState(Enum):
    """The observed state of a voter."""

    RUNNING = "runs"
    STARTING = "starts"  # its node reports that it is starting
    STOPPED = "stopped"  # its node responds, but the replica has stopped
    LOST = "lost"  # its node responds, but the replica is missing or was rolled back
    DAMAGED = "damaged"  # its node responds, but the replica has an unreadable value
    NO_USERS = "no users"  # its node admits no client, as after a start with an empty directory
    REJECTING = "rejects"  # its node rejects this client for another reason
    UNRESPONSIVE = "silent"  # its node was queried and did not respond
    NOT_QUERIED = "unasked"  # its node's address is unknown


class Outage(NamedTuple):
    """A group that has no leader, or whose leader does not respond to this client."""

    gid: int
    leader: str  # the leader that other replicas report; "" if none
    # the voter set furthest from a quorum; () if unknown
    voters: tuple[tuple[str, VoterState], ...]
    cluster: bytes = b""
    absent: tuple[str, ...] = ()  # the cluster's nodes whose replicas are unknown
    rescue_from: str = ""  # the node of the damaged replica with the most recent log, if any

    @property
    def quorum(self) -> int:
        return len(self.voters) // 2 + 1

    def nodes(self, *states: VoterState) -> list[str]:
        """Return the nodes of the voters that are in one of these states."""
        return [node for node, state in self.voters if state in states]

    @property
    def needs_recovery(self) -> bool:
        """Whether so many voters have lost their data that the others cannot form a quorum."""
        lost = self.nodes(VoterState.LOST, VoterState.DAMAGED, VoterState.NO_USERS)
        return bool(lost) and not self.leader and len(self.voters) - len(lost) < self.quorum

    @property
    def needs_rescue(self) -> bool:
        """Whether no replica is left to recover from, but damaged ones still have readable keys."""
        unusable = self.nodes(VoterState.LOST, VoterState.DAMAGED, VoterState.NO_USERS)
        return len(unusable) == len(self.voters) and not self.leader and bool(self.rescue_from)


def find_outages(
    seen: Statuses,
    members: Mapping[int, Sequence[str]],
    errors: Mapping[str, RpcError] = MappingProxyType({}),
) -> tuple[Outage, ...]:
    """Return all groups that have no responding leader.

    Args:
        seen: The status of each node, or None if it was queried and did not respond.
        members: The last known nodes of each group, from any node or file. They are used for groups
            with no responding replica.
        errors: Why each node without a status returned none, if known.
    """
    replicas = [
        replica
        for status in seen.values()
        if status is not None
        for replica in status.replicas
        if not replica.superseded
    ]
    outages = [
        _outage(gid, seen, [one for one in replicas if one.gid == gid], members.get(gid, ()))
        for gid in sorted({one.gid for one in replicas} | members.keys())
        if leader_of(gid, seen) is None
    ]
    return tuple(_with_node_details(outage, seen, errors) for outage in outages)


def _with_node_details(outage: Outage, seen: Statuses, errors: Mapping[str, RpcError]) -> Outage:
    """Tell the nodes that reject this client from those that are down."""
    rejecting = {
        node: VoterState.NO_USERS if error.message == NO_USER_TABLE else VoterState.REJECTING
        for node, error in errors.items()
        if isinstance(error, Refused)
    }
    return outage._replace(
        voters=tuple((node, rejecting.get(node, state)) for node, state in outage.voters),
        cluster=max((status.cluster for status in seen.values() if status), default=b""),
        absent=tuple(
            node
            for node, status in seen.items()
            if (status is None or status.state != "running")
            and rejecting.get(node) is not VoterState.NO_USERS
        ),
    )


def _outage(
    gid: int, seen: Statuses, found: Sequence[ReplicaStatus], members: Sequence[str]
) -> Outage:
    follower = max(
        (r for r in found if r.leader and not r.stopped), key=lambda r: r.term, default=None
    )
    if not found:
        voters = tuple((node, _state_from_node(node, gid, seen)) for node in members)
        return Outage(gid, "", voters)
    newest = max(found, key=lambda replica: (replica.membership_at, replica.last))
    both = [
        sorted(some, key=lambda member: (len(member.node), member.node))
        for some in (newest.voters, newest.outgoing)
        if some
    ]
    sets = [_voter_states(some, newest, seen) for some in both]
    # Report the voter set that is furthest from its quorum.
    worst = min(sets, key=_quorum_margin, default=())
    leader = follower.leader if follower is not None else ""
    return Outage(gid, leader, worst, rescue_from=_newest_damaged_replica(gid, seen))


def _newest_damaged_replica(gid: int, seen: Statuses) -> str:
    """Return the node of the damaged replica that has the most of a group's writes, or ""."""
    positions = {
        node: (replica.last, replica.term)
        for node, status in sorted(seen.items())
        if status and (replica := status.replica(gid)) and replica.stopped == UNREADABLE_DATA
    }
    return max(positions, key=positions.__getitem__, default="")


def _quorum_margin(voters: tuple[tuple[str, VoterState], ...]) -> int:
    """Return the number of running voters minus the quorum size."""
    return sum(state is VoterState.RUNNING for _, state in voters) - (len(voters) // 2 + 1)


def _voter_states(
    voters: Iterable[MemberStatus], group: ReplicaStatus, seen: Statuses
) -> tuple[tuple[str, VoterState], ...]:
    found = []
    for member in voters:
        state = _state_from_node(member.node, group.gid, seen)
        status = seen.get(member.node)
        if state is VoterState.STOPPED and status is not None:
            own = status.replica(group.gid)
            if own is not None and own.uuid == group.uuid and not own.stopped:
                # A new learner cannot vote in place of the voter that its node has lost.
                state = VoterState.RUNNING if own.replica == member.replica else VoterState.LOST
        found.append((member.node, state))
    return tuple(found)


def _state_from_node(node: str, gid: int, seen: Statuses) -> VoterState:
    """Return the state of a voter, assuming that its node has no running replica."""
    if node not in seen:
        return VoterState.NOT_QUERIED
    status = seen[node]
    if status is None:
        return VoterState.UNRESPONSIVE
    if status.state == "starting":
        return VoterState.STARTING
    replica = status.replica(gid)
    if status.state == "running" and (replica is None or replica.stopped == LOST_DATA):
        return VoterState.LOST
    if replica is not None and replica.stopped == UNREADABLE_DATA:
        return VoterState.DAMAGED
    return VoterState.STOPPED


def describe_outages(
    found: Sequence[Outage], commands: Mapping[str, str], groups: Iterable[int] = ()
) -> str:
    """Describe the outages and their remedies, or return "" if there are none.

    Args:
        commands: The command that starts each node, if known.
        groups: All groups in the cluster. If all have the same problem, none is named.
    """
    by_message: dict[str, list[int]] = {}
    for outage in found:
        by_message.setdefault(_describe_outage(outage, commands), []).append(outage.gid)
    if len(by_message) == 1 and set(groups) <= {outage.gid for outage in found}:
        causes = next(iter(by_message))
    else:
        causes = "; ".join(f"{_group_names(gids)}: {text}" for text, gids in by_message.items())
    advice = []
    if lost := [outage for outage in found if outage.needs_recovery and not outage.needs_rescue]:
        advice.append(_recovery_advice(lost))
    if damaged := [outage for outage in found if outage.needs_rescue]:
        advice.append(_rescue_advice(damaged[0]))
    return "; ".join([causes, *advice])


def _rescue_advice(outage: Outage) -> str:
    """Return the last resort for a group of which every remaining replica is damaged."""
    advice = (
        f"{group_name(outage.gid)} has no intact replica, so put back the files that the logs name "
        "and restart the nodes, or restore a backup"
    )
    node = shown(outage.rescue_from)
    rescue = f"stop {node} and run `shardkv rescue NODE_DIRECTORY --to rescued"
    if outage.gid == CONTROLLER:
        return f"{advice}, or save the keys of a node: {rescue}`"
    return (
        f"{advice}, or keep its readable keys: {rescue} --group {outage.gid}`, start {node} again, "
        f"and run `shardkv ctl abandon {outage.gid} --cluster {outage.cluster.hex()} "
        "--although-held`, `shardkv export '' keys --endpoints ./rescued` and "
        "`shardkv import keys/keys.jsonl`"
    )


def _recovery_advice(outages: Sequence[Outage]) -> str:
    """Return the commands that recover these groups. The controller, if lost, comes first."""
    first = outages[0]
    advice = "if the current data directories still exist, restart the nodes with them; otherwise, "
    if first.nodes(VoterState.DAMAGED):
        advice = ""
    if first.absent:
        advice += f"bring back {join_names(first.absent, 'and')} if possible, and then "
    steps = []
    for outage in outages[:COMMANDS_MAX]:
        step = f"`shardkv ctl recover plan {outage.gid}`"
        is_known = not (outage.absent or outage.nodes(VoterState.NOT_QUERIED))
        if is_known and outage.nodes(VoterState.RUNNING):
            nodes = ",".join(shown(node) for node, _ in outage.voters)
            step += (
                f" and `shardkv ctl recover apply {outage.gid} --cluster {outage.cluster.hex()} "
                f"--nodes {nodes}`"
            )
        steps.append(step)
    if len(outages) > COMMANDS_MAX:
        steps.append("`shardkv status` for the remaining groups")
    return f"{advice}recover, which can lose recent writes: run {', then '.join(steps)}"


def describe_no_response(nodes: int, command: str) -> str:
    """Describe a cluster in which none of the initial nodes responds.

    Args:
        command: The command that starts all of them.
    """
    if nodes == 1:
        return f"the only node is not responding: start it ({command})"
    return f"none of the {nodes} nodes is responding: start them ({command})"


def _group_names(gids: Sequence[int]) -> str:
    stores = [gid for gid in gids if gid != CONTROLLER]
    names = [group_name(CONTROLLER)] if CONTROLLER in gids else []
    if len(stores) == 1:
        names.append(group_name(stores[0]))
    elif stores:
        names.append(f"groups {join_names([str(gid) for gid in stores], 'and')}")
    return " and ".join(names)


def _describe_outage(outage: Outage, commands: Mapping[str, str]) -> str:
    voters, needed = outage.voters, outage.quorum
    if outage.leader:
        return (
            f"other replicas report {outage.leader} as the leader, but it is not responding to "
            "this client"
        )
    if not voters:
        return "no responding node knows the group's voters"
    runs = outage.nodes(VoterState.RUNNING)
    if len(runs) >= needed and len(voters) == 1:
        return "the only node is responding but is not the leader yet"
    if len(runs) >= needed:
        return (
            f"{_responding(len(runs), len(voters))}, but there is no leader: either an election is "
            "in progress, or the nodes cannot reach each other at their peer addresses"
        )
    if no_address := outage.nodes(VoterState.NOT_QUERIED):
        return (
            f"a quorum needs {needed} of {join_names([node for node, _ in voters], 'and')} to "
            "be running and connected; this client has no address for "
            f"{join_names(no_address, 'or')}"
        )
    return _describe_shortage(outage, commands)


def _describe_shortage(outage: Outage, commands: Mapping[str, str]) -> str:
    """Describe an outage in which all voters were queried and fewer than a quorum are running."""
    runs = outage.nodes(VoterState.RUNNING)
    silent = outage.nodes(VoterState.UNRESPONSIVE)
    starting = outage.nodes(VoterState.STARTING)
    stopped = outage.nodes(VoterState.STOPPED)
    total, missing = len(outage.voters), outage.quorum - len(runs)
    if len(runs) + len(silent) == total:
        count = _responding(len(runs), total)
    else:  # Some node responds, but its replica is not running.
        count = f"{len(runs)} of {total} replicas {'is' if len(runs) == 1 else 'are'} running"
    advice = []
    if starting:
        advice.append(
            f"{join_names(starting, 'and')} {'is' if len(starting) == 1 else 'are'} starting"
        )
    advice += _describe_running_nodes(outage)
    if silent and len(starting) < missing and not outage.needs_recovery:
        advice.append(_start_advice(silent, missing - len(starting), commands))
    if stopped and len(starting) + len(silent) < missing:
        advice.append(
            f"the replica on {join_names(stopped, 'and')} is not running (see `shardkv status` "
            "for the reason)"
        )
    return f"{count}, but a quorum needs {outage.quorum}: {'; '.join(advice)}"


def _describe_running_nodes(outage: Outage) -> list[str]:
    """Describe the voters whose node runs, but has lost their data or does not report on them."""
    conditions = {
        VoterState.LOST: "with missing or rolled-back data",
        VoterState.DAMAGED: "with an unreadable value",
        VoterState.NO_USERS: "without the user table, as after the loss of a data directory",
        VoterState.REJECTING: "but rejecting this client",
    }
    return [
        f"{join_names(nodes, 'and')} {'is' if len(nodes) == 1 else 'are'} running {condition}"
        for state, condition in conditions.items()
        if (nodes := outage.nodes(state))
    ]


def _start_advice(silent: Sequence[str], missing: int, commands: Mapping[str, str]) -> str:
    """Return which nodes to start, and how."""
    if missing >= len(silent):
        which, wanted = join_names(silent, "and"), len(silent)
    elif missing == 1:
        which, wanted = join_names(silent, "or"), 1
    else:
        which, wanted = f"{missing} of {join_names(silent, 'and')}", missing
    known = [commands[node] for node in silent if node in commands]
    if not known:
        return f"start {which}"
    shown_ = known[: min(wanted, COMMANDS_MAX)]
    more = ", ..." if wanted > len(shown_) else ""
    return f"start {which} ({', '.join(shown_)}{more})"


def _responding(answering: int, total: int) -> str:
    if not answering and total == 1:
        return "the only node is not responding"
    if not answering:
        return f"none of the {total} nodes is responding"
    return f"{answering} of {total} nodes {'is' if answering == 1 else 'are'} responding"


def join_names(names: Sequence[str], word: str) -> str:
    """Join names as `n1`, `n1 or n2` or `n1, n2 or n3`, truncating long lists."""
    names = [shown(name) for name in names]
    if len(names) > NAMED_MAX:
        return f"{', '.join(names[:NAMED_MAX])} {word} {len(names) - NAMED_MAX} more"
    return names[0] if len(names) == 1 else f"{', '.join(names[:-1])} {word} {names[-1]}"
