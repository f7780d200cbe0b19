"""The self-healing planner: a pure function from a cluster view and a policy to the next step.

`healer.py` observes the cluster and executes the step. The planner follows these rules:

- Failure detection. A node is DEAD only after being continuously unresponsive, and never while some
  group's leader is in contact with a replica on it, because the controller's leader may be the only
  node that cannot reach it. After the grace period, each replica of a DEAD node is re-created on
  the live node that holds the fewest.
- Replacement. A replacement is one membership change in the group's own log: the new replica joins
  as a learner, and the joint consensus step that promotes it also removes the dead voter. The
  number of dead voters therefore never increases. A replacement starts only while a quorum of
  voters is alive, since it could not be committed otherwise. The planner never shrinks a quorum.
- Lost data. If a node responds but does not hold a replica that its group lists, the node has lost
  its data and returned empty under its old name. That replica will never come back, so there is no
  grace period. A new replica replaces it, on the same node if that has free space.
- Cancellation. A group has one change at a time, regardless of which process started it. The healer
  cancels its own change if the old node returns while the new replica is still catching up, if the
  new node dies, or if the group's leader cannot reach the new node. It cancels an operator's change
  only if that can never finish, because the new node is dead or its replica was never created.
  (Only the process that was assigned a replica ID creates that replica, and only once.)
- Replication factor. A group with fewer voters than its replication factor
  (`shardctrler/replication_factor.py`) gets more as nodes become available. If no factor is set,
  none is added. Intermediate voter counts stay odd, so several voters may be added at once: a
  second voter alone would not let the group survive a node failure, but would double the chance of
  an outage.
- Leadership. If a leader's disk is full, leadership moves immediately to a node with free space.
  Otherwise `leader_placement.py` chooses the leaders. Its choice is applied after it has been
  stable for a while, one step at a time, with a pause after each step.
- Failure domains. A group's replicas are spread as widely as the nodes allow
  (`shardkv/admin/replica_placement.py`), and every step that creates a replica chooses its node
  accordingly. A live replica is moved for this reason only if automatic scale-out is enabled, all
  of the group's nodes are alive and none lags, and only one at a time in the whole cluster. The new
  replica catches up before the joint consensus step removes the old one. Each move improves the
  spread of one group and worsens no other, so the moves terminate. A node is given more replicas
  than others only if the group could not otherwise survive the loss of one failure domain. A
  replica is not moved back to a node that it just left.
- Node states. Only active nodes receive replicas and leadership (`shardctrler/node_states.py`). Two
  exceptions keep data safe and writable: an implicitly drained node takes a missing replica that no
  active node can take, and a cordoned voter takes over from a leader whose disk is full if no
  active voter can.
- Draining. Replicas on draining nodes move to active nodes, one at a time, after lost replicas have
  been replaced. A drain therefore finishes even if the command that started it has died.
- Scale-out. Empty active nodes get their own groups (`growth.py`) if automatic scale-out is
  enabled. This comes after all repairs, and happens only while every node that holds a replica is
  alive, no membership is changing and no shard is migrating. One or two new nodes remain spares
  until another node has been full for a while.
"""

from collections import Counter
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from enum import Enum
from typing import NamedTuple, TypeAlias

from shardctrler.node_states import NodeState
from shardctrler.types import CONTROLLER
from shardkv.admin.bootstrap import GroupSpec, too_few_voters_warning, under_replication_warning
from shardkv.admin.configuration import SHARDS_OF_GROUP
from shardkv.admin.replica_placement import (
    Place,
    added_closeness,
    avoidable_failure_domain,
    closeness,
    common_depth,
    pick_spread_nodes,
)
from shardkv.healing.growth import (
    FULL_DISK,
    NodeUsage,
    UnjoinedGroup,
    is_crowded,
    next_groups,
    shared_groups,
)
from shardkv.healing.leader_placement import LedGroup, LoopLoad, next_leader_transfers
from shardkv.limits import COPIES
from shardkv.protocol.admin import IT_WILL, STOPS_IF, MemberStatus
from shardkv.util.text import name_of, named


class Health(Enum):
    """The health of a node as seen by the controller's leader."""

    # Wire format: the CLI and the web UI compare these values.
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
    by_hand_seconds: float = 600.0
    """How long the healer respects a leadership transfer made by an operator or the group itself.

    For the same time, a replica is not moved back to a node that it left.
    """
    transfer_pause_seconds: float = 5.0
    """The minimum interval between leadership transfers."""
    close_seconds: float = 10.0
    """How long a replica must have needlessly shared a failure domain before it is moved."""
    new_seconds: float = 20.0
    """How long the set of new nodes must be stable before they get groups.

    More nodes may be about to join, or an operator may have other plans for them.
    """
    crowded_seconds: float = 120.0
    """How long a node must have been full before spares form groups together with it."""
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
    has_disk_space: bool = True  # free disk space is above the watermark
    quick: bool = True  # its disk has not stalled a group recently
    running: bool = True  # False while it is starting or stopping
    backoff_over: bool = True  # False during the backoff after a restart
    avoided: bool = False  # creating a replica on it failed recently
    busy: float | None = None  # event loop utilization; None if not reported
    waited: float = 0.0  # the part of `busy` spent waiting for a CPU core
    machine: str = ""  # the machine ID; "" if unknown
    place: Place = ()
    filled: float = 0.0  # the fraction of its disk in use
    state: NodeState = NodeState.ACTIVE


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
    moving: bool = False  # shards are migrating
    lags: tuple[tuple[str, int], ...] = ()  # (follower's node, lag in entries)
    heard: tuple[str, ...] = ()  # nodes whose replica responded to the leader recently
    silent: tuple[tuple[str, float], ...] = ()  # (node, seconds since its last response)
    ours: tuple[int, ...] = ()  # learners added by this healer
    in_backoff: bool = False  # a step for this group failed recently
    orphan_seconds: float = 0.0  # how long a learner has been seen without its replica
    wiped: tuple[int, ...] = ()  # voters whose node is running but does not hold them
    wiped_seconds: float = 0.0  # how long `wiped` has been unchanged
    replication_factor: int = 0  # 0 if none is set or the group has not joined
    work: float = 0.0  # the fraction of the leader's time spent on this group
    placed_seconds: float = float("inf")  # time since a transfer not made by the healer
    # the change in progress moves a live voter instead of replacing a dead one
    spreads: bool = False
    left: tuple[str, ...] = ()  # active, running nodes whose voter was removed recently

    @property
    def changing(self) -> bool:
        """Whether a membership change or leadership transfer is in progress."""
        return bool(self.outgoing or self.promote or self.leaving) or not self.settled

    @property
    def members(self) -> tuple[MemberStatus, ...]:
        return (*self.voters, *self.outgoing, *self.learners)


class GrowthView(NamedTuple):
    """The inputs for automatic scale-out."""

    copies: int  # the replication factor for new groups
    number: int  # the configuration number
    shards: int  # the cluster's shard count
    taking_part: frozenset[int]  # the groups in the current configuration
    known: frozenset[int]  # the groups that have ever joined


@dataclass(frozen=True, slots=True, kw_only=True)
class ClusterView:
    """The complete input of the planner."""

    nodes: tuple[NodeView, ...]
    groups: tuple[GroupView, ...]
    uneven_seconds: float = 0.0  # how long `misplaced` has returned the same node
    since_transfer: float = float("inf")  # seconds since the last leadership transfer
    growth: GrowthView | None = None  # None if automatic scale-out is disabled
    new_seconds: float = 0.0  # how long `newcomers` has returned the same nodes
    crowded_seconds: float | None = None  # how long `crowded` has been true; None if it is false
    close_seconds: float = 0.0  # how long `poorly_spread_group` has returned the same move

    def node(self, name: str) -> NodeView | None:
        return next((node for node in self.nodes if node.node == name), None)

    def group(self, gid: int) -> GroupView | None:
        return next((group for group in self.groups if group.gid == gid), None)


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
    replication_factor: int  # the replication factor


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
    """A step that moves a replica off a draining node or out of a shared failure domain."""

    gid: int
    leader: str
    away: str
    replica: int  # the replica ID on `away`
    to: str
    reason: str


class CreateGroups(NamedTuple):
    """A step that creates groups on new nodes and assigns shards to them."""

    groups: tuple[GroupSpec, ...]
    number: int  # the configuration on which the decision was based


HealingStep: TypeAlias = (
    ReplaceReplica
    | AddVoters
    | AbortChange
    | LeaderTransfer
    | GatherLeaders
    | MoveReplica
    | CreateGroups
)


def gids_of(step: HealingStep) -> tuple[int, ...]:
    """Return the groups that a step affects."""
    if isinstance(step, GatherLeaders):
        return tuple([transfer.gid for transfer in step.transfers])
    if isinstance(step, CreateGroups):
        return tuple([group.gid for group in step.groups])
    return (step.gid,)


class Plan(NamedTuple):
    """The next step, if any, and one line for each problem that the planner found."""

    step: HealingStep | None
    why: tuple[str, ...]


def health(node: NodeView, view: ClusterView, policy: HealPolicy) -> Health:
    """Classify a node. It is never dead while some group's leader is in contact with it."""
    if node.silent_seconds < policy.suspect_seconds:
        return Health.ALIVE
    if node.silent_seconds < policy.dead_after or heard_by(node.node, view):
        return Health.SUSPECT
    return Health.DEAD


def heard_by(node: str, view: ClusterView) -> tuple[int, ...]:
    """Return the groups whose leaders are in contact with a node."""
    return tuple(group.gid for group in view.groups if group.leader and node in group.heard)


def plan(view: ClusterView, policy: HealPolicy) -> Plan:
    """Return the next self-healing step and the reasons behind it."""
    return _Planner(view, policy).plan()


def misplaced(view: ClusterView, policy: HealPolicy) -> str:
    """Return the node that should lead more groups, ignoring delays, or "" if there is none."""
    step = _Planner(view, policy).settling(ready=False)
    return "" if step is None else step.to


def newcomers(view: ClusterView, policy: HealPolicy) -> tuple[str, ...]:
    """Return the nodes that could get their own groups now, or () while other work is pending."""
    return _Planner(view, policy).newcomers()


def crowded(view: ClusterView, policy: HealPolicy, *, before: bool) -> bool:
    """Return whether there are spares while another node is full.

    Args:
        before: The result at the previous poll.
    """
    return _Planner(view, policy).crowded(before=before)


def poorly_spread_group(view: ClusterView, policy: HealPolicy) -> tuple[int, str, str]:
    """Return (group ID, source, target) of a move that improves spread, or (0, "", "") if none."""
    step = _Planner(view, policy).farther()
    return (0, "", "") if step is None else (step.gid, step.away, step.to)


def leader_counts(view: ClusterView) -> dict[str, int]:
    """Return the number of groups that each node leads."""
    counts = dict.fromkeys((node.node for node in view.nodes), 0)
    for group in view.groups:
        if group.leader in counts:
            counts[group.leader] += 1
    return counts


def describe(step: HealingStep) -> str:
    """Return a human-readable description of a step."""
    match step:
        case ReplaceReplica(gid, _, dead, _, to):
            return f"replace {name_of(gid)}'s replica on {dead} with a new one on {to}"
        case AddVoters(gid, _, to, replication_factor):
            return (
                f"add a replica of {name_of(gid)} on {' and '.join(to)}: the replication "
                f"factor is {replication_factor}"
            )
        case AbortChange(gid, _, replicas, reason, _):
            numbers = ", ".join(map(str, replicas))
            return f"cancel adding replica {numbers} to {name_of(gid)}: {reason}"
        case LeaderTransfer(gid, leader, to, _, reason):
            return f"transfer leadership of {name_of(gid)} from {leader} to {to}: {reason}"
        case GatherLeaders(to, transfers, reason):
            names = ", ".join(name_of(transfer.gid) for transfer in transfers)
            return f"transfer leadership of {names} to {to}: {reason}"
        case MoveReplica(gid, _, away, _, to, reason):
            return f"move {name_of(gid)}'s replica from {away} to {to}: {reason}"
        case CreateGroups(groups, _):
            places = "; ".join(f"{name_of(gid)} on {', '.join(nodes)}" for gid, nodes in groups)
            return f"create {places} to rebalance shards onto the new nodes"


class _Planner:
    """One planning pass. Iteration order is fixed, so the same view always gives the same plan."""

    def __init__(self, view: ClusterView, policy: HealPolicy) -> None:
        self._view, self._policy = view, policy
        self._nodes: Mapping[str, NodeView] = {node.node: node for node in view.nodes}
        self._health = {node.node: health(node, view, policy) for node in view.nodes}
        self._led = leader_counts(view)
        # Wire format: `shardkv explain` matches the group or node name that a line starts with, and
        # node names as whole words anywhere in a line.
        self._why: list[str] = []
        # Computed once per poll. Doing it per group would cost O(groups x nodes) every second.
        self._live_nodes = [
            node.node for node in view.nodes if node.running and self._alive(node.node)
        ]
        self._active = [node for node in self._live_nodes if self._is_active(node)]
        self._best: dict[int, list[Place]] = {}
        self._held = dict.fromkeys(self._nodes, 0)
        """The number of groups that have a member on each node."""
        for group in view.groups:
            for name in dict.fromkeys(member.node for member in group.members):
                if name in self._held:
                    self._held[name] += 1

    def plan(self) -> Plan:
        for node in self._view.nodes:
            self._report_silent(node)
            self._report_draining(node)
        for group in self._view.groups:
            self._report_weak(group)
            self._report_colocated(group)
        groups = list(self._groups())
        candidates: list[HealingStep | None] = [
            *[self._undo(group) for group in groups],
            *[self._replace(group) for group in groups],
            *[self._add(group) for group in groups],
            *[self._move_off_full_disk(group) for group in groups],
            *[self._drain(group) for group in groups],
            self._spread(),
            self._found(),
            self._when_stable(self.settling(ready=True)),
        ]
        step = next((candidate for candidate in candidates if candidate is not None), None)
        if not self._policy.heal:
            would = (
                f"otherwise it would {describe(step)}"
                if step is not None
                else "there is nothing to do"
            )
            self._why.append(f"self-healing is disabled (heal: false); {would}")
            step = None
        return Plan(step, tuple(self._why))

    def _groups(self) -> Iterator[GroupView]:
        """Yield the groups that have a leader, since self-healing cannot repair the others.

        A group in backoff is skipped so that it does not block the rest.
        """
        for group in self._view.groups:
            if group.leader and not group.in_backoff:
                yield group

    def _alive(self, node: str) -> bool:
        return self._health.get(node) is Health.ALIVE

    def _state(self, node: str) -> NodeState:
        return self._nodes[node].state if node in self._nodes else NodeState.ACTIVE

    def _is_active(self, node: str) -> bool:
        return self._state(node) is NodeState.ACTIVE

    def _is_back(self, node: str) -> bool:
        return self._alive(node) and self._nodes[node].running

    def _dead(self, node: str) -> bool:
        return self._health.get(node) is Health.DEAD

    def _is_gone(self, node: str) -> bool:
        """Return whether a node is dead and has been unresponsive for the whole grace period."""
        silent = self._nodes[node].silent_seconds if node in self._nodes else 0.0
        return self._dead(node) and silent >= self._policy.grace_seconds

    def _report_silent(self, node: NodeView) -> None:
        match self._health[node.node]:
            case Health.SUSPECT if groups := heard_by(node.node, self._view):
                names = ", ".join(map(name_of, groups))
                self._why.append(
                    f"{node.node} is not responding to the controller's leader, but is still "
                    f"in contact with {names}"
                )
            case Health.SUSPECT:
                self._why.append(f"{node.node} has not responded for {node.silent_seconds:.0f} s")
            case Health.DEAD:
                left = self._policy.grace_seconds - node.silent_seconds
                heals = self._policy.heal and left > 0 and self._could_be_replaced(node)
                self._why.append(
                    f"{node.node} is dead: no response for {node.silent_seconds:.0f} s"
                    + (f"; its replicas will be replaced in {left:.0f} s" if heals else "")
                )

    def _report_draining(self, node: NodeView) -> None:
        if node.state is NodeState.DRAINING:
            held = self._held[node.node]
            self._why.append(f"{node.node} is draining: {held} replica{'s'[: held != 1]} left")

    def _could_be_replaced(self, node: NodeView) -> bool:
        """Return whether the node holds a voter of a group with a leader, which can be replaced."""
        return any(
            member.node == node.node
            for group in self._view.groups
            if group.leader
            for member in group.voters
        )

    def _report_weak(self, group: GroupView) -> None:
        name = name_of(group.gid)
        if not group.leader:
            self._why.append(
                f"{name} has no leader: if it has lost its quorum, self-healing cannot repair "
                f"it. Run `shardkv ctl recover plan {group.gid}` to see which replicas survive"
            )
        elif not group.changing:
            voters = {member.node for member in group.voters}
            if len(voters) >= (group.replication_factor or COPIES):
                return
            if group.replication_factor:
                places = len(voters.union(self._free(group)))
                lack = under_replication_warning(
                    group.gid, len(voters), group.replication_factor, places
                )
                self._why.append(lack.partition(": `")[0])  # Drop the advice to run `ctl plan`.
            elif risk := too_few_voters_warning(len(voters), len(voters.union(self._active))):
                more = self._least_loaded(group) or "NODE"
                self._why.append(
                    f"{name}: {risk}; run `shardkv ctl add-replica {group.gid} {more}`"
                )

    def _report_colocated(self, group: GroupView) -> None:
        """Warn if a group has an avoidable single point of failure."""
        if len(group.voters) < COPIES or group.changing:
            return  # With fewer replicas, their number is the real problem.
        if risk := self._risk([member.node for member in group.voters]):
            where, nodes = risk
            self._why.append(
                f"{name_of(group.gid)}{STOPS_IF}{where} is lost: {' and '.join(nodes)} share "
                "that failure domain, but the replicas could be spread out"
            )

    def _risk(self, nodes: Sequence[str]) -> tuple[str, list[str]] | None:
        """Return an avoidable single point of failure and the nodes in it, or None."""
        there = [self._place(node) for node in nodes]
        if not all(there) or not (
            lost := avoidable_failure_domain(there, self._farthest(len(there)))
        ):
            return None
        within = [node for node in nodes if self._place(node)[: len(lost)] == lost]
        alone = lost[-1] == self._nodes[within[0]].machine
        return "one machine" if alone else "/".join(lost), within

    def _farthest(self, count: int) -> list[Place]:
        """Return the best-spread placement of `count` replicas on the usable nodes."""
        if count not in self._best:
            usable = [
                node for node in self._live_nodes if self._held[node] or self._is_active(node)
            ]
            where = {node: place for node in usable if (place := self._place(node))}
            self._best[count] = [where[node] for node in pick_spread_nodes(where, count)]
        return self._best[count]

    # Changes in progress

    def _undo(self, group: GroupView) -> AbortChange | None:
        """Return a step that cancels a change that should not or cannot finish.

        This applies only before any learner is promoted. A joint configuration is never rolled
        back; it completes automatically.
        """
        if not group.settled or group.outgoing or not group.promote:
            return None
        newcomers = [member for member in group.learners if member.replica in group.promote]
        ours = all(member.replica in group.ours for member in newcomers)
        leaving = [
            member.node
            for member in group.voters
            if member.replica in group.leaving and member.replica not in group.wiped
        ]
        reason = blamed = ""
        for member in newcomers:
            wait_seconds = self._policy.dead_after if ours else self._policy.grace_seconds
            state = self._state(member.node)
            if state.must_be_empty or (state.refuses_replicas and self._is_orphan(group, member)):
                reason = f"{member.node} is {state.label}"
            elif self._dead(member.node) if ours else self._is_gone(member.node):
                reason, blamed = f"{member.node} is dead", member.node
            elif dict(group.silent).get(member.node, 0.0) >= wait_seconds:
                # The node responds to the healer but not to the group's leader, which suggests a
                # wrong port or a firewall.
                reason = (
                    f"{group.leader} gets no response from {member.node}; check its peer address"
                )
                blamed = member.node
            elif self._is_orphan(group, member):
                reason, blamed = f"the replica was never created on {member.node}", member.node
        came_back = not group.spreads and bool(leaving) and all(map(self._is_back, leaving))
        if (
            not reason
            and ours
            and came_back
            and not any(self._state(n).must_be_empty for n in leaving)
        ):
            reason = named(leaving, "is back", "are back")
        if not reason:
            return None
        return AbortChange(group.gid, group.leader, group.promote, reason, blamed)

    def _is_orphan(self, group: GroupView, member: MemberStatus) -> bool:
        node = self._nodes.get(member.node)
        return (
            node is not None
            and node.running
            and self._alive(member.node)
            and (group.gid, member.replica) not in node.replicas
            and group.orphan_seconds >= self._policy.orphan_seconds
        )

    # Lost replicas

    def _replace(self, group: GroupView) -> ReplaceReplica | None:
        gone = [member for member in group.voters if self._is_lost(group, member)]
        if group.changing:
            where = [m.node for m in group.learners if m.replica in group.promote]
            what = (
                f"{named(where, 'is', 'are')} catching up"
                if where
                else "a membership change is in progress"
            )
            self._why.append(f"{name_of(group.gid)}: {what}")
            return None
        if not gone:
            return None
        name = name_of(group.gid)
        alive = [
            member.node
            for member in group.voters
            if self._alive(member.node) and member.replica not in group.wiped
        ]
        if 2 * len(alive) <= len(group.voters):
            self._why.append(
                f"{name} cannot be repaired yet: a membership change requires a quorum of live "
                "voters"
            )
            return None
        if self._is_busy(name):
            return None
        for dead in gone:  # A replica without a target must not block the others.
            to = self._previous_location(group, dead) or self._least_loaded(group, dead.node)
            if to is not None:
                return ReplaceReplica(group.gid, group.leader, dead.node, dead.replica, to)
            self._why.append(
                f"{name} cannot replace its replica on {dead.node}: every live node with free "
                f"space already has one or is ineligible; {self._remedy(group)}"
            )
        return None

    def _remedy(self, group: GroupView) -> str:
        """Return advice on how an operator can provide a target for a replica of the group."""
        members = {member.node for member in group.members}
        for node in self._live_nodes:
            if node not in members and not self._is_active(node):
                state = self._state(node).label
                return (
                    f"add a node, or return the {state} node {node} to service with `shardkv "
                    f"ctl uncordon {node}`"
                )
        return "add a node"

    def _is_busy(self, name: str) -> bool:
        """Return whether the limit on concurrent repairs has been reached."""
        repairs = sum(bool(other.ours and other.promote) for other in self._view.groups)
        if repairs < self._policy.changes_max:
            return False
        self._why.append(
            f"{name} is waiting: {self._policy.changes_max} groups are already being repaired"
        )
        return True

    def _add(self, group: GroupView) -> AddVoters | None:
        """Return a step that adds voters to a group that is below its replication factor."""
        voters = group.voters
        if group.changing or len(voters) >= group.replication_factor:
            return None
        if group.led_seconds < self._policy.led_seconds:
            return None
        if not all(self._alive(member.node) for member in voters) or group.wiped:
            return None  # Wait until the voter returns or is replaced, then count again.
        chosen: list[str] = []
        while len(voters) + len(chosen) < group.replication_factor and (
            free := self._free(group, "", chosen)
        ):
            chosen.append(free[0])
        count = len(voters) + len(chosen)
        if count < group.replication_factor and count % 2 == 0:
            chosen = chosen[:-1]
        if not chosen or self._is_busy(name_of(group.gid)):
            return None
        return AddVoters(group.gid, group.leader, tuple(chosen), group.replication_factor)

    def _is_lost(self, group: GroupView, member: MemberStatus) -> bool:
        """Return whether a voter has lost its data or its node's grace period has expired."""
        if member.replica in group.wiped:
            return group.wiped_seconds >= self._policy.orphan_seconds
        return self._is_gone(member.node)

    def _previous_location(self, group: GroupView, lost: MemberStatus) -> str | None:
        """Return the node that lost this replica, if it is back and can take a new one."""
        node = self._nodes.get(lost.node)
        if (
            node is not None
            and lost.replica in group.wiped
            and not node.state.refuses_replicas
            and node.running
            and node.has_disk_space
            and not node.avoided
            and group.gid not in dict(node.replicas)
        ):
            return lost.node
        return None

    def _least_loaded(self, group: GroupView, gone: str = "") -> str | None:
        return next(iter(self._free(group, gone)), None)

    def _free(self, group: GroupView, gone: str = "", coming: Sequence[str] = ()) -> list[str]:
        """Return the nodes that can take a missing replica of the group, the best first.

        These are the running, active nodes with free space and no replica of the group. They are
        ordered by distance from the other members, then by load. A node with far more replicas than
        the others comes late, because it may be alone in its zone. Implicitly drained nodes are
        returned only if there is no active one, not even one that may be restarting.

        Args:
            gone: A member to ignore when measuring distance.
            coming: Nodes to treat as members.
        """
        taken = [*[member.node for member in group.members], *coming]
        free = [
            node
            for node in self._live_nodes
            if node not in taken
            and (seen := self._nodes[node]).has_disk_space
            and not seen.avoided
            and not seen.state.refuses_replicas
            and group.gid not in dict(seen.replicas)
        ]
        if any(map(self._is_active, free)) or self._restarting(taken):
            free = [node for node in free if self._is_active(node)]
        there = [self._place(node) for node in taken if node != gone]
        many = 2 * min([self._held[node] for node in free], default=0) + 2
        return sorted(
            free,
            key=lambda node: (
                self._held[node] > many,
                added_closeness(self._place(node), there),
                self._held[node],
                self._led[node],
            ),
        )

    def _restarting(self, taken: Sequence[str]) -> list[str]:
        """Return the active nodes outside `taken` that are not running, but not dead either."""
        return [
            node
            for node in self._nodes
            if not (self._is_back(node) or self._dead(node) or node in taken)
            and self._is_active(node)
        ]

    def _place(self, node: str) -> Place:
        return self._nodes[node].place if node in self._nodes else ()

    # Draining nodes

    def _drain(self, group: GroupView) -> MoveReplica | AbortChange | None:
        """Return the next step that takes a member of the group off a draining node."""
        if group.changing:
            return None
        for learner in group.learners:
            if self._state(learner.node).must_be_empty:
                reason = f"{learner.node} is draining"
                return AbortChange(group.gid, group.leader, (learner.replica,), reason)
        departing = [member for member in group.voters if self._state(member.node).must_be_empty]
        if not departing:
            return None
        # An unresponsive voter goes first, to regain redundancy. The leader goes last, because it
        # needs a leadership transfer.
        away = min(departing, key=lambda m: (self._is_back(m.node), m.node == group.leader))
        to = self._drain_target(group, away.node)
        if to is None or any(map(self._is_copying_for_drain, self._view.groups)):
            return None
        if self._is_busy(name_of(group.gid)):
            return None
        reason = f"{away.node} is draining"
        return MoveReplica(group.gid, group.leader, away.node, away.replica, to, reason)

    def _drain_target(self, group: GroupView, away: str) -> str | None:
        """Choose the node that replaces `away`, or report why the drain has to wait."""
        members = [member.node for member in group.members]
        staying = [self._place(node) for node in members if not self._state(node).must_be_empty]
        free = [node for node in self._free(group, away) if self._is_active(node)]
        to = min(free, key=lambda node: added_closeness(self._place(node), staying), default=None)
        restarting = self._restarting(members)
        if to is not None:
            closer = added_closeness(self._place(to), staying) > added_closeness(
                self._place(away), staying
            )
            if not (closer and restarting):
                return to
        why = f"no active node with free space can take it; {self._remedy(group)}"
        if restarting:
            why = f"{named(restarting, 'is', 'are')} not running, but may come back and take it"
        self._why.append(
            f"{name_of(group.gid)} cannot move its replica off the draining node {away}: {why}"
        )
        return None

    def _is_copying_for_drain(self, group: GroupView) -> bool:
        leaving = [member.node for member in group.voters if member.replica in group.leaving]
        arriving = [member.node for member in group.learners if member.replica in group.promote]
        is_drain = any(self._state(node).must_be_empty for node in leaving)
        return is_drain and all(map(self._is_back, arriving))

    # Leadership

    def _successors(self, group: GroupView, *, need_rest: bool = True) -> Iterable[MemberStatus]:
        """Yield the voters that could take over as leader without delaying clients.

        Args:
            need_rest: Exclude nodes that restarted recently and may crash again.
        """
        lags = dict(group.lags)
        for member in group.voters:
            node = self._nodes.get(member.node)
            if (
                node is not None
                and member.node != group.leader
                and self._alive(member.node)
                and member.node in group.heard
                and node.running
                and node.has_disk_space
                and node.quick
                and (node.backoff_over or not need_rest)
                and lags.get(member.node, self._policy.lag_entries_max + 1)
                <= self._policy.lag_entries_max
            ):
                yield member

    def _move_off_full_disk(self, group: GroupView) -> LeaderTransfer | None:
        """Return a transfer away from a leader that rejects writes because its disk is full."""
        node = self._nodes.get(group.leader)
        if node is None or node.has_disk_space or group.changing:
            return None
        to = min(
            self._successors(group, need_rest=False),
            key=lambda m: (
                not self._is_active(m.node),
                not self._nodes[m.node].backoff_over,
                self._led[m.node],
            ),
            default=None,
        )
        reason = f"the disk of {group.leader} is full"
        if to is None:
            self._why.append(
                f"{name_of(group.gid)} is rejecting writes: {reason}, and no other voter can "
                "take over as leader"
            )
            return None
        return LeaderTransfer(group.gid, group.leader, to.node, to.replica, reason)

    def settling(self, *, ready: bool) -> LeaderTransfer | GatherLeaders | None:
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
                fit=node.running
                and node.has_disk_space
                and node.quick
                and self._is_active(node.node),
            )
            for node in self._view.nodes
            if self._alive(node.node)
        }
        found = next_leader_transfers(
            [self._led_by(group, ready) for group in self._groups()], loops
        )
        if found is None:
            return None
        transfers = tuple(
            LeaderTransfer(
                group.gid, group.leader, found.to, group.successors[found.to], found.reason
            )
            for group in found.groups
        )
        return (
            transfers[0]
            if len(transfers) == 1
            else GatherLeaders(found.to, transfers, found.reason)
        )

    def _led_by(self, group: GroupView, ready: bool) -> LedGroup:
        # Moving the controller group would discard this healer's record of manual transfers.
        placed = self._view.groups if group.gid == CONTROLLER else (group,)
        stays = (
            group.changing
            or any(one.placed_seconds < self._policy.by_hand_seconds for one in placed)
            or (ready and (group.moving or group.led_seconds < self._policy.led_seconds))
        )
        successors = [
            successor for successor in self._successors(group) if self._is_active(successor.node)
        ]
        return LedGroup(
            group.gid,
            group.leader,
            frozenset([member.node for member in group.voters]),
            {} if stays else {successor.node: successor.replica for successor in successors},
            group.work,
        )

    def _when_stable(
        self, step: LeaderTransfer | GatherLeaders | None
    ) -> LeaderTransfer | GatherLeaders | None:
        """Return the step if it has been stable long enough and the transfer pause has elapsed."""
        if step is None:
            return None
        policy, view = self._policy, self._view
        left = max(
            policy.uneven_seconds - view.uneven_seconds,
            policy.transfer_pause_seconds - view.since_transfer,
        )
        if left > 0:
            self._why.append(f"in {left:.0f}{IT_WILL}{describe(step)}")
            return None
        return step

    # Failure domains

    def farther(self, *, avoid_vacated: bool = True) -> MoveReplica | None:
        """Return the first move that spreads a group's replicas more widely.

        Args:
            avoid_vacated: Exclude the nodes that a replica of the group was recently moved off.
        """
        if any(group.changing or group.moving or group.in_backoff for group in self._view.groups):
            return None
        places = {node: self._place(node) for node in self._live_nodes}
        if len(dict.fromkeys(places.values())) <= 1:
            return None  # There is only one machine, or no node reports a place.
        silent = [node for node in places if not self._says_where(node)]
        if len(silent) not in (0, len(places)):  # A settings change or upgrade is rolling out.
            if avoid_vacated:
                self._why.append(
                    f"{named(silent, 'has', 'have')} no `location`, so replicas are not spread "
                    "across failure domains"
                )
            return None
        for group in self._groups():
            there = {member.node: self._place(member.node) for member in group.voters}
            now = closeness(there.values())
            if not all(there.values()):
                continue  # A node runs an older version that does not even report its machine.
            best = closeness(self._farthest(len(there)))
            if now <= best or group.learners or not self._is_well(group):
                continue
            is_at_risk = self._risk(list(there)) is not None
            # Try the leader last, because it would need a leadership transfer first.
            for member in sorted(group.voters, key=lambda member: member.node == group.leader):
                rest = [place for node, place in there.items() if node != member.node]
                before = added_closeness(there[member.node], rest)
                for to in self._free(group, member.node):
                    if not self._is_active(to) or (avoid_vacated and to in group.left):
                        continue
                    takes_it = self._held[to] <= self._held[member.node] or (
                        is_at_risk and self._nodes[to].filled < FULL_DISK
                    )
                    if takes_it and places[to] and added_closeness(places[to], rest) < before:
                        why = self._too_near(member.node, to, there)
                        return MoveReplica(
                            group.gid, group.leader, member.node, member.replica, to, why
                        )
        return None

    def _says_where(self, node: str) -> bool:
        seen = self._nodes[node]
        return seen.place not in ((), (seen.machine,))

    def _is_well(self, group: GroupView) -> bool:
        """Return whether every voter is alive and nearly caught up.

        Moving a replica then costs no redundancy, and the group survives another failure during the
        move.
        """
        lags = dict(group.lags)
        return not group.wiped and all(
            self._is_back(member.node)
            and (
                member.node == group.leader
                or (
                    member.node in group.heard
                    and lags.get(member.node, self._policy.lag_entries_max + 1)
                    <= self._policy.lag_entries_max
                )
            )
            for member in group.voters
        )

    def _too_near(self, node: str, to: str, there: Mapping[str, Place]) -> str:
        """Describe the failure domain that a replica shares now and would not share on `to`."""
        here = there[node]
        others = {name: place for name, place in there.items() if name != node}
        other = max(others, key=lambda name: common_depth(here, others[name]))
        left = max(common_depth(self._place(to), place) for place in others.values())
        common = here[: min(common_depth(here, others[other]), left + 1)]
        if common[-1] == self._nodes[node].machine:
            return f"{other} is on the same machine"
        return f"{other} is also in {'/'.join(common)}"

    def _spread(self) -> MoveReplica | None:
        own = self.farther()
        step = own or self.farther(avoid_vacated=False)
        if step is None:
            return None
        left = self._policy.close_seconds - self._view.close_seconds
        if self._view.growth is None or own is None:
            self._why.append(
                f"{name_of(step.gid)}'s replica on {step.away} shares a failure domain with "
                f"another: {step.reason}; run `shardkv ctl replace {step.gid}:{step.away} "
                f"{step.to}`"
            )
        elif left > 0:
            self._why.append(f"in {left:.0f}{IT_WILL}{describe(step)}")
        else:
            return step
        return None

    # New nodes

    def newcomers(self) -> tuple[str, ...]:
        """Return the sorted names of the nodes that could get their own groups now."""
        growth = self._view.growth
        if growth is None:
            return ()
        begun = {group.gid for group in self._begun(growth)}
        # A node that just lost a replica is left alone for a while, like the target of a move back.
        holding = {node for group in self._view.groups for node in group.left}
        for group in self._view.groups:
            if (
                not group.leader
                or group.changing
                or group.moving
                or group.in_backoff
                or group.wiped
            ):
                return ()
            if not all(self._is_back(member.node) for member in group.members):
                return ()
            if group.gid not in begun:
                holding |= {member.node for member in group.members}
        return tuple(
            node
            for node in sorted(self._active)
            if node not in holding
            and (seen := self._nodes[node]).has_disk_space
            and not seen.avoided
            and begun.issuperset(dict(seen.replicas))
        )

    def _begun(self, growth: GrowthView) -> tuple[UnjoinedGroup, ...]:
        """Return the groups whose creation was interrupted after bootstrap but before the join."""
        return tuple(
            UnjoinedGroup(group.gid, tuple([member.node for member in group.members]))
            for group in self._view.groups
            if group.leader and group.gid != CONTROLLER and group.gid not in growth.known
        )

    def crowded(self, *, before: bool) -> bool:
        """Return whether there are spares while another node is full."""
        new = self.newcomers()
        others = [
            self._fill(node) for node in self._live_nodes if self._held[node] and node not in new
        ]
        return bool(new) and is_crowded(min(map(self._fill, new)), others, before=before)

    def _fill(self, node: str) -> NodeUsage:
        seen = self._nodes[node]
        return NodeUsage(seen.filled, max(0.0, (seen.busy or 0.0) - seen.waited))

    def _share(
        self,
        growth: GrowthView,
        spares: Mapping[str, Place],
        begun: Sequence[UnjoinedGroup],
        first_gid: int,
    ) -> tuple[GroupSpec, ...]:
        """Return new groups that span the spares and existing nodes."""
        others = {
            node: seen.place
            for node in self._active
            if self._held[node]
            and node not in spares
            and (seen := self._nodes[node]).has_disk_space
            and seen.quick
            and not seen.avoided
        }
        groups = [
            [member.node for member in group.voters]
            for group in self._view.groups
            if group.gid in growth.taking_part
        ]
        return shared_groups(
            spares,
            others,
            groups,
            begun,
            copies=growth.copies,
            most=growth.shards // SHARDS_OF_GROUP,
            first_gid=first_gid,
        )

    def _found(self) -> CreateGroups | None:
        growth, new = self._view.growth, self.newcomers()
        if growth is None or not new:
            return None
        places = {node: self._nodes[node].place for node in new}
        held = Counter(
            member.node
            for group in self._view.groups
            if group.gid in growth.taking_part
            for member in group.voters
        )
        gids = [group.gid for group in self._view.groups]
        gids += [gid for node in self._view.nodes for gid, _ in node.replicas]
        begun, first = self._begun(growth), 1 + max([CONTROLLER, *gids, *growth.known])
        room = growth.shards // SHARDS_OF_GROUP - len(growth.taking_part)
        best, specs = self._farthest(growth.copies), tuple[GroupSpec, ...]()
        for each in range(max(held.values(), default=1), 0, -1):
            specs = next_groups(
                places, begun, copies=growth.copies, each=each, first_gid=first, best=best
            )
            if len(specs) <= room:
                break
        if room <= 0 and len(specs) > room:
            self._why.append(
                f"{named(new, 'remains a spare', 'remain spares')}: {growth.shards} shards are "
                "too few for more groups"
            )
            return None
        specs = specs[:room]
        left = self._policy.new_seconds - self._view.new_seconds
        if not specs:
            if (full_for := self._view.crowded_seconds) is None:
                self._report_unused(places, begun, growth.copies)
                return None
            specs = self._share(growth, places, begun, first)
            if not specs:
                self._why.append(
                    f"{named(new, 'remains a spare', 'remain spares')}: with so few new nodes, "
                    "additional groups would not relieve the fullest node"
                )
                return None
            left = max(left, self._policy.crowded_seconds - full_for)
        step = CreateGroups(specs, growth.number)
        if left > 0:
            self._why.append(f"in {left:.0f}{IT_WILL}{describe(step)}")
            return None
        return step

    def _report_unused(
        self, new: Mapping[str, Place], begun: Sequence[UnjoinedGroup], copies: int
    ) -> None:
        """Report why the new nodes get no group although there are enough of them."""
        for gid, nodes in begun:
            if len(nodes) >= copies and not new.keys().isdisjoint(nodes):
                self._why.append(
                    f"{name_of(gid)} was created but has no shards yet; run `shardkv ctl join "
                    f"{gid}={','.join(nodes)}`"
                )
                return
        if len(new) >= copies and (risk := self._risk(pick_spread_nodes(new, copies))):
            self._why.append(
                f"{named(list(new), 'remains a spare', 'remain spares')}: a group on them "
                f"would not survive the loss of {risk[0]}"
            )
