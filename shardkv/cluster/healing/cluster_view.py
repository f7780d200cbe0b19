"""The input of the planner: the observed state of a cluster, and the thresholds that apply to it.

A node is DEAD only after being continuously unresponsive, and never while some group's leader is in
contact with a replica on it, because the controller's leader may be the only node that cannot reach
it.
"""

from dataclasses import dataclass
from enum import Enum
from typing import NamedTuple

from shardctrler.setting_types import NodeState
from shardkv.cluster.admin.replica_placement import (
    Place,
)
from shardkv.cluster.healing.shard_placement import NO_MEASUREMENTS, Measurements
from shardkv.protocol.admin import MemberStatus
from shardkv.protocol.heartbeats import EMPTY_VOLUME
from shardkv.protocol.placement import Volume

type Link = tuple[str, str]
"""A connection from the first node to the second (`peer_links.py`)."""


class Health(Enum):
    """The health of a node as seen by the controller's leader. Reports carry the values."""

    ALIVE = "alive"
    SUSPECT = "suspect"
    DEAD = "dead"


@dataclass(frozen=True, slots=True, kw_only=True)
class HealPolicy:
    """The thresholds for self-healing. All times are in seconds."""

    heal: bool = True
    grace_seconds: float = 600.0
    """How long a node must be unresponsive before its replicas are re-created elsewhere."""
    suspect_seconds: float = 3.0
    dead_seconds: float = 30.0
    """How long a node must be unresponsive to count as dead. The grace period caps this value.

    A dead node is never chosen as a target.
    """
    orphan_seconds: float = 5.0
    """How long a learner may lack its replica before it is removed.

    The process that added the learner may be about to create the replica.
    """
    changes_max: int = 4
    """The maximum number of concurrent replacements. Each one copies its group's state."""
    uneven_seconds: float = 10.0
    """How long leader placement must choose the same target node before leadership moves."""
    led_seconds: float = 5.0
    """How long a leader must have led before its group is transferred or given more replicas.

    This lets the command that just created or recovered the group place its replicas first.
    """
    manual_transfer_seconds: float = 600.0
    """How long the healer respects a leadership transfer made by an operator or the group itself.

    For the same time, a replica is not moved back to a node that an operator moved it off, and a
    shard that has moved stays where it is.
    """
    transfer_pause_seconds: float = 5.0
    """The minimum interval between leadership transfers."""
    colocated_seconds: float = 10.0
    """How long a replica must have needlessly shared a failure domain before it is moved."""
    stable_seconds: float = 20.0
    """How long the set of usable nodes must be stable before replicas are rebalanced over it.

    More nodes may be about to join, or an operator may have other plans for them.
    """
    sample_seconds: float = 10.0
    """The shortest interval between two measurements of the shards' load and size."""
    lag_entries_max: int = 100
    """The maximum lag, in entries, of a voter that may receive leadership."""

    @property
    def dead_after(self) -> float:
        return min(self.dead_seconds, self.grace_seconds)


class NodeView(NamedTuple):
    """The observed state of a node."""

    node: str
    silent_seconds: float  # continuous time without a response; 0 if the node responded
    replicas: tuple[tuple[int, int], ...] = ()  # the (group ID, replica ID) pairs it reports
    has_disk_space: bool = True  # it is above the watermark, and its replicas can catch up
    is_disk_fast: bool = True  # its disk has not recently been much slower than a peer's
    running: bool = True  # False while it is starting or stopping
    backoff_over: bool = True  # False during the backoff after a restart
    avoided: bool = False  # creating a replica on it failed recently
    busy: float = 0.0  # event loop utilization
    waited: float = 0.0  # the part of `busy` spent waiting for a CPU core
    is_slow: bool = False  # a leadership that the healer gave it has recently saturated it
    machine: str = ""  # the machine ID; "" if unknown
    place: Place = ()
    volume: Volume = EMPTY_VOLUME  # valid only while it is running
    full_seconds: float = 0.0  # how long it has lacked disk space without losing a replica
    state: NodeState = NodeState.ACTIVE
    is_new: bool = False  # it has never held a replica


class GroupView(NamedTuple):
    """The state of a group as reported by its leader. Without a leader, only `gid` is valid."""

    gid: int
    leader: str = ""  # the leader's node; "" if no leader is known
    uuid: bytes = b""
    led_seconds: float = 0.0  # how long this leader has been observed in this term
    voters: tuple[MemberStatus, ...] = ()
    outgoing: tuple[MemberStatus, ...] = ()
    learners: tuple[MemberStatus, ...] = ()
    promote: tuple[int, ...] = ()  # learners that become voters once they have caught up
    leaving: tuple[int, ...] = ()  # voters that leave in the same step
    next_id: int = 0
    settled: bool = True  # membership is committed and no leadership transfer is in flight
    is_migrating: bool = False  # shards are migrating
    lags: tuple[tuple[str, int], ...] = ()  # (follower's node, lag in entries)
    in_contact: tuple[str, ...] = ()  # nodes whose replica responded to the leader recently
    silent: tuple[tuple[str, float], ...] = ()  # (node, seconds since its last response)
    own_learners: tuple[int, ...] = ()  # learners added by this healer
    in_backoff: bool = False  # a step for this group failed recently
    orphan_seconds: float = 0.0  # how long a learner has been seen without its replica
    wiped: tuple[int, ...] = ()  # voters whose node is running but does not hold them
    wiped_seconds: float = 0.0  # how long `wiped` has been unchanged
    replication_factor: int = 0  # 0 if none is set or the group has not joined
    work: float = 0.0  # the fraction of the leader's time spent on this group
    placed_seconds: float = float("inf")  # time since a transfer not made by the healer
    # the change in progress moves a live voter instead of replacing a dead one
    moves_live_voter: bool = False
    vacated: tuple[str, ...] = ()  # active, running nodes whose voter an operator just removed
    shard_bytes: tuple[tuple[int, int], ...] = ()  # (shard, estimated bytes) on the leader's disk
    overflowed: tuple[str, ...] = ()  # nodes on which a new replica has turned out not to fit
    stalled_seconds: float = 0.0  # how long it has waited for incoming shards without growing
    is_unjoined: bool = False  # it was created, but has never been in a configuration
    may_hold_data: bool = False  # it is unjoined, but a node last reported its replica as used
    unjoined_seconds: float = 0.0  # how long it has been observed in that state

    @property
    def changing(self) -> bool:
        """Whether a membership change or leadership transfer is in progress."""
        return bool(self.outgoing or self.promote or self.leaving) or not self.settled

    @property
    def members(self) -> tuple[MemberStatus, ...]:
        return (*self.voters, *self.outgoing, *self.learners)


class GrowthView(NamedTuple):
    """The inputs for automatic scale-out."""

    replication_factor: int  # the default replication factor
    shards: int  # the cluster's shard count
    joined: frozenset[int]  # the groups in the current configuration
    known: frozenset[int]  # the groups that have ever joined
    filling: frozenset[int] = frozenset()  # the joined groups that still lack part of their share


@dataclass(frozen=True, slots=True, kw_only=True)
class ClusterView:
    """The complete input of the planner."""

    nodes: tuple[NodeView, ...]
    groups: tuple[GroupView, ...]
    uneven_seconds: float = 0.0  # how long `placement_transfers` has had the same target
    since_transfer: float = float("inf")  # seconds since the last leadership transfer
    growth: GrowthView | None = None  # None if automatic scale-out is disabled
    stable_seconds: float = 0.0  # how long `usable_nodes` has returned the same nodes
    colocated_seconds: float = 0.0  # how long `spreading_move` has returned the same move
    creation_backoff_seconds: float = 0.0  # until groups may be created after repeated failures
    config_number: int = 0
    owners: tuple[int, ...] = ()  # the group of each shard
    shard_bytes: tuple[int, ...] = ()  # the estimated size of each shard, or () if unknown
    broken_links: frozenset[Link] = frozenset()
    measurements: Measurements = NO_MEASUREMENTS

    def node(self, name: str) -> NodeView | None:
        return next((node for node in self.nodes if node.node == name), None)

    def group(self, gid: int) -> GroupView | None:
        return next((group for group in self.groups if group.gid == gid), None)


def node_health(node: NodeView, view: ClusterView, policy: HealPolicy) -> Health:
    """Classify a node. It is never dead while some group's leader is in contact with it."""
    if node.silent_seconds < policy.suspect_seconds:
        return Health.ALIVE
    if node.silent_seconds < policy.dead_after or groups_in_contact(node.node, view):
        return Health.SUSPECT
    return Health.DEAD


def groups_in_contact(node: str, view: ClusterView) -> tuple[int, ...]:
    """Return the groups whose leaders are in contact with a node."""
    return tuple(group.gid for group in view.groups if group.leader and node in group.in_contact)


def leader_counts(view: ClusterView) -> dict[str, int]:
    """Return the number of groups that each node leads."""
    counts = dict.fromkeys((node.node for node in view.nodes), 0)
    for group in view.groups:
        if group.leader in counts:
            counts[group.leader] += 1
    return counts
