"""The steps that the planner can choose. `steps.py` executes them."""

from collections.abc import Sequence
from typing import Final, NamedTuple

from shardkv.cluster.admin.bootstrap import GroupSpec
from shardkv.util.text import group_name

LISTED_MAX: Final = 8
"""The maximum number of groups or shards that the description of a step names."""


class ReplaceReplica(NamedTuple):
    """A step that replaces a lost replica with a new one on `to`."""

    gid: int
    leader: str
    dead: str
    replica: int  # the ID of the lost replica
    to: str


class AddVoters(NamedTuple):
    """A step that adds voters to a group on the given nodes."""

    gid: int
    leader: str
    to: tuple[str, ...]
    replication_factor: int


class AbortChange(NamedTuple):
    """A step that cancels a membership change whose learners have not caught up."""

    gid: int
    leader: str
    replicas: tuple[int, ...]
    reason: str
    blamed: str = ""  # the node that caused the failure; "" if none did


class LeaderTransfer(NamedTuple):
    """A step that transfers the leadership of one group."""

    gid: int
    leader: str
    to: str
    replica: int  # the replica ID on `to`
    reason: str


class GatherLeaders(NamedTuple):
    """A step that transfers the leadership of several groups to one node concurrently."""

    to: str
    transfers: tuple[LeaderTransfer, ...]
    reason: str


class MoveReplica(NamedTuple):
    """A step that moves a live replica to another node."""

    gid: int
    leader: str
    source: str
    replica: int  # the replica ID on `source`
    to: str
    reason: str


class CreateGroups(NamedTuple):
    """A step that creates groups and assigns shards to them."""

    groups: tuple[GroupSpec, ...]
    number: int  # the configuration on which the decision was based
    nodes: tuple[str, ...]  # the nodes that could have received a replica
    moves: tuple[tuple[int, int], ...]  # (shard, new owner)
    later_moves: tuple[tuple[int, int], ...] = ()  # the rest of the shares, which does not fit yet


class DiscardGroups(NamedTuple):
    """A step that deletes groups that have never joined a configuration."""

    gids: tuple[int, ...]
    number: int  # the configuration on which the decision was based
    reason: str


class MoveShards(NamedTuple):
    """A step that assigns shards to other groups, in one configuration."""

    moves: tuple[tuple[int, int], ...]  # (shard, new owner)
    number: int  # the configuration on which the decision was based
    reason: str
    filled: tuple[int, ...] = ()  # the filling groups whose share is complete afterward


type HealingStep = (
    ReplaceReplica
    | AddVoters
    | AbortChange
    | LeaderTransfer
    | GatherLeaders
    | MoveReplica
    | CreateGroups
    | DiscardGroups
    | MoveShards
)


def is_repair(step: HealingStep) -> bool:
    """Return whether a step restores replicas, as opposed to rebalancing a healthy cluster."""
    return isinstance(step, ReplaceReplica | AddVoters | AbortChange | DiscardGroups)


def gids_of(step: HealingStep) -> tuple[int, ...]:
    """Return the groups that a step affects."""
    if isinstance(step, GatherLeaders):
        return tuple([transfer.gid for transfer in step.transfers])
    if isinstance(step, CreateGroups):
        return tuple([group.gid for group in step.groups])
    if isinstance(step, DiscardGroups):
        return step.gids
    if isinstance(step, MoveShards):
        return tuple(sorted({gid for _, gid in step.moves}.union(step.filled)))
    return (step.gid,)


def nodes_of(step: HealingStep) -> tuple[str, ...]:
    """Return the nodes that gain or lose a replica or a leadership in a step."""
    if isinstance(step, ReplaceReplica):
        return step.dead, step.to
    if isinstance(step, MoveReplica):
        return step.source, step.to
    if isinstance(step, LeaderTransfer):
        return step.leader, step.to
    if isinstance(step, GatherLeaders):
        return (step.to,)
    if isinstance(step, CreateGroups):
        return tuple([node for group in step.groups for node in group.nodes])
    return step.to if isinstance(step, AddVoters) else ()


def describe(step: HealingStep) -> str:
    """Return a human-readable description of a step."""
    action, reason = action_and_reason(step)
    return f"{action}: {reason}" if reason else action


def action_and_reason(step: HealingStep) -> tuple[str, str]:
    """Describe what a step does and why. The reason is empty if the action implies it."""
    match step:
        case ReplaceReplica(gid, _, dead, _, to):
            return f"replace {group_name(gid)}'s replica on {dead} with a new one on {to}", ""
        case AddVoters(gid, _, to, replication_factor):
            return (
                f"add a replica of {group_name(gid)} on {' and '.join(to)}",
                f"the replication factor is {replication_factor}",
            )
        case AbortChange(gid, _, replicas, reason, _):
            numbers = ", ".join(map(str, replicas))
            return f"cancel adding replica {numbers} to {group_name(gid)}", reason
        case LeaderTransfer(gid, leader, to, _, reason):
            return f"transfer leadership of {group_name(gid)} from {leader} to {to}", reason
        case GatherLeaders(to, transfers, reason):
            names = ", ".join(group_name(transfer.gid) for transfer in transfers)
            return f"transfer leadership of {names} to {to}", reason
        case MoveReplica(gid, _, source, _, to, reason):
            return f"move {group_name(gid)}'s replica from {source} to {to}", reason
        case CreateGroups(groups):
            places = [f"{group_name(gid)} on {', '.join(nodes)}" for gid, nodes in groups]
            return f"create {_first_few(places)} to give every node its share of the shards", ""
        case DiscardGroups(gids, _, reason):
            return (
                f"discard {_first_few([*map(group_name, gids)])}, which never had shards",
                reason,
            )
        case MoveShards(moves, _, reason):
            places = [f"shard {shard} to {group_name(gid)}" for shard, gid in moves]
            return f"move {_first_few(places) or 'no more shards'}", reason


def _first_few(items: Sequence[str]) -> str:
    more = [f"and {len(items) - LISTED_MAX} more"] if len(items) > LISTED_MAX else []
    return "; ".join([*items[:LISTED_MAX], *more])
