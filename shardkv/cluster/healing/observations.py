"""The healer's observations, and how long each condition has lasted.

`ClusterObserver.view` turns one poll of all nodes into the input of `planner.py`. This module
performs no I/O.
"""

from collections import Counter
from collections.abc import Collection, Mapping, Sequence
from dataclasses import replace
from math import inf
from typing import Final, NamedTuple

from raft.types import GroupId
from shardctrler.setting_types import NodeState
from shardctrler.settings import auto_grow_enabled, is_filling
from shardctrler.types import CONTROLLER, RETIRED, ShardConfig, View
from shardkv.cluster.admin.replica_placement import Place, place_of
from shardkv.cluster.healing import failure_domains, leadership
from shardkv.cluster.healing.cluster_view import (
    ClusterView,
    GroupView,
    GrowthView,
    HealPolicy,
    Link,
    NodeView,
)
from shardkv.cluster.healing.context import PlanningContext
from shardkv.cluster.healing.growth import usable_nodes
from shardkv.cluster.healing.heartbeats import BEAT_SECONDS
from shardkv.cluster.healing.leader_placement import SATURATED
from shardkv.cluster.healing.overflows import Overflows
from shardkv.cluster.healing.step_types import (
    AbortChange,
    AddVoters,
    CreateGroups,
    DiscardGroups,
    GatherLeaders,
    HealingStep,
    LeaderTransfer,
    MoveReplica,
    ReplaceReplica,
    gids_of,
)
from shardkv.common.limits import SAFE_REPLICAS
from shardkv.diagnosis.replication import desired_replication
from shardkv.protocol.admin import MemberStatus
from shardkv.protocol.heartbeats import Heartbeat, LedGroup

CONTACT_SECONDS: Final = 2.0
"""A replica is in contact with its leader if it has responded within this time."""
AVOID_SECONDS: Final = 60.0
"""How long a node is not chosen as a target after creating a replica on it failed."""
BACKOFF_SECONDS: Final = 5.0
"""The backoff for a group after a step failed, so that it does not block other groups."""
RELIEF_SECONDS: Final = 60.0
"""A node that needs relief this soon after it was given a leadership counts as slow."""
SLOW_SECONDS: Final = 600.0
"""How long it counts as slow the first time."""
CREATION_BACKOFF_SECONDS: Final = 2.0
CREATION_BACKOFF_SECONDS_MAX: Final = 3600.0
"""Each discard doubles the pause before the next creation, because each attempt uses up IDs."""


class StartedChange(NamedTuple):
    """A membership change that this healer started."""

    to: tuple[str, ...]
    leaving: tuple[int, ...]  # the replicas being replaced
    next_id: int  # a lower bound on the new replicas' IDs
    moves_live_voter: bool = False  # whether the change moves a live replica


class _Leader(NamedTuple):
    node: str
    term: int
    since: float


class ClusterObserver:
    """The observations of one leadership of the controller group, discarded when it ends."""

    def __init__(self, now: float, overflows: Overflows | None = None) -> None:
        self.started_at = now
        self.silent_since: dict[str, float] = {}
        self.leaders: dict[int, _Leader] = {}
        self.started_changes: dict[int, StartedChange] = {}
        self._conditions: dict[str, tuple[object, float]] = {}  # each value, and since when
        self.avoided_at: dict[str, float] = {}  # when creating a replica last failed on each node
        self.failed_at: dict[int, float] = {}  # when a step last failed for each group
        self.transferred_at = float("-inf")
        self.transferred_to: dict[int, str] = {}  # the healer's last transfer target for each group
        # When each group's leadership was last transferred by something other than this healer. The
        # controller group may have just been transferred here.
        self.placed_at: dict[int, float] = {CONTROLLER: now}
        self.voters: dict[int, frozenset[str]] = {}  # each group's voters at the last poll
        # when a voter was removed from a running node
        self.left_at: dict[tuple[int, str], float] = {}
        self._removing: dict[int, str] = {}  # the voter of each group that this healer is removing
        self._places: dict[str, Place] = {}  # remembered while a node is down
        self._given_at: dict[str, float] = {}  # when the healer last gave each node a leadership
        self._slow_seconds: dict[str, float] = {}
        self._slow_until: dict[str, float] = {}
        self._unjoined_since: dict[int, float] = {}
        self._used: dict[str, set[int]] = {}  # the groups in which each node may hold data
        self._next_creation_at = now
        self._creation_backoff = CREATION_BACKOFF_SECONDS
        self._overflows = overflows or Overflows()
        self.polled_at = now

    def view(
        self,
        replies: Mapping[str, Heartbeat | None],
        cluster: View,
        states: Mapping[str, NodeState],
        broken_links: frozenset[Link],
        policy: HealPolicy,
        now: float,
    ) -> ClusterView:
        """Return the cluster view for one poll, including the duration of each condition.

        Args:
            cluster: The configuration and the directory, as read before the poll.
            states: The placement state of each registered node.
        """
        for name, found in replies.items():
            if found is None:
                self.silent_since.setdefault(name, now - BEAT_SECONDS)
            elif found.running:
                self.silent_since.pop(name, None)
            # Otherwise the node is starting. Its timer keeps running, because a node that never
            # finishes starting is no better than an unresponsive one.
        responses = {name: found for name, found in replies.items() if found is not None}
        # An out-of-service node is protected by its state, and uncordoning takes effect
        # immediately.
        active = {name for name, state in states.items() if state is NodeState.ACTIVE}
        self.left_at = {which: at for which, at in self.left_at.items() if which[1] in active}
        groups = self._group_views(responses, cluster, active, policy, now)
        view = ClusterView(
            nodes=tuple(
                self._node_view(name, found, now)._replace(state=states.get(name, NodeState.ACTIVE))
                for name, found in replies.items()
            ),
            groups=groups,
            since_transfer=now - self.transferred_at,
            growth=_growth_view(cluster),
            creation_backoff_seconds=self._next_creation_at - now,
            config_number=cluster.config.number,
            owners=tuple(map(int, cluster.config.shards)),
            shard_bytes=_shard_bytes(len(cluster.config.shards), groups),
            broken_links=broken_links,
        )
        return self._with_durations(view, policy, now)

    def record_step(self, step: HealingStep, view: ClusterView, now: float) -> None:
        """Note a step that the healer is about to execute, so that its effects count as its own."""
        match step:
            case AddVoters(gid, _, nodes, _):
                self.started_changes[gid] = StartedChange(nodes, (), _next_id(view, gid))
            case ReplaceReplica(gid, _, source, replica, to) | MoveReplica(
                gid, _, source, replica, to, _
            ):
                is_live = isinstance(step, MoveReplica)
                change = StartedChange((to,), (replica,), _next_id(view, gid), is_live)
                self.started_changes[gid], self._removing[gid] = change, source
            case LeaderTransfer() | GatherLeaders():
                if isinstance(step, LeaderTransfer):
                    self._note_relief(view.node(step.leader), now)
                self._given_at[step.to] = now
                self.transferred_at = now
                self.transferred_to |= dict.fromkeys(gids_of(step), step.to)
            case AbortChange(blamed=blamed) if blamed:
                self.avoided_at[blamed] = now
            case DiscardGroups():
                if now - self._next_creation_at > CREATION_BACKOFF_SECONDS_MAX:
                    self._creation_backoff = CREATION_BACKOFF_SECONDS
                self._next_creation_at = now + self._creation_backoff
                self._creation_backoff = min(
                    2 * self._creation_backoff, CREATION_BACKOFF_SECONDS_MAX
                )
            case CreateGroups():
                # If a group's first node dies unseen, its ID must still not be used again.
                self._unjoined_since = dict.fromkeys(gids_of(step), now) | self._unjoined_since

    def _note_relief(self, source: NodeView | None, now: float) -> None:
        """Mark a node as slow if it is saturated so soon after it was given a leadership."""
        if source is None or source.busy < SATURATED:
            return
        if now - self._given_at.pop(source.node, -inf) < RELIEF_SECONDS:
            seconds = self._slow_seconds.get(source.node, SLOW_SECONDS / 2) * 2
            self._slow_seconds[source.node], self._slow_until[source.node] = seconds, now + seconds

    def _group_views(
        self,
        responses: Mapping[str, Heartbeat],
        cluster: View,
        active: set[str],
        policy: HealPolicy,
        now: float,
    ) -> tuple[GroupView, ...]:
        known = {int(gid): bytes(record.uuid) for gid, record in cluster.directory.groups.items()}
        leaders: dict[int, tuple[str, LedGroup]] = {}
        for name, found in responses.items():
            for led in found.led:
                if known.get(led.gid, led.uuid) != led.uuid:
                    continue  # This leader belongs to a superseded incarnation of the group.
                best = leaders.get(led.gid)
                # The leader with the highest term wins.
                if best is None or led.term > best[1].term:
                    leaders[led.gid] = (name, led)
        held = {n: frozenset(one.replicas) for n, one in responses.items() if one.running}
        seen = {gid for replicas in held.values() for gid, _ in replicas}.union(leaders)
        self._unjoined_since = {
            gid: self._unjoined_since.get(gid, now)
            for gid in seen.union(self._unjoined_since) - {CONTROLLER, *known}
        }
        for name, replicas in held.items():  # A node that goes silent keeps its last report.
            self._used[name] = {gid for gid, _ in replicas}.difference(responses[name].unused)
        factors, groups = desired_replication(cluster.directory), []
        vacated_since = now - policy.manual_transfer_seconds
        existing = [gid for gid in known if known[gid] != RETIRED]
        for gid in sorted({CONTROLLER, *existing, *self._unjoined_since}):
            group = GroupView(gid)
            if gid in leaders:
                node, led = leaders[gid]
                is_joined = gid == CONTROLLER or gid in cluster.config.groups
                group = self._group_view(node, led, held, now)._replace(
                    replication_factor=factors.of(gid) if is_joined else 0,
                    vacated=self._vacated_nodes(led, active & held.keys(), vacated_since, now),
                )
                group = _with_load_and_size(group, responses[node], cluster.config)
            if (since := self._unjoined_since.get(gid)) is not None:
                is_used = any(gid in self._used.get(name, ()) for name in cluster.directory.nodes)
                group = group._replace(
                    is_unjoined=True, may_hold_data=is_used, unjoined_seconds=now - since
                )
            groups.append(group)
        return tuple(groups)

    def _with_durations(self, view: ClusterView, policy: HealPolicy, now: float) -> ClusterView:
        """Return the view with how long each delayed step has been called for."""
        context = PlanningContext(view, policy)
        transfer = leadership.placement_transfers(context, ready=False)
        move = failure_domains.spreading_move(context)
        holders = Counter(at for g in view.groups if g.is_migrating for at, _ in g.shard_bytes)

        def with_transfers(group: GroupView) -> GroupView:
            moving = [pair for pair in group.shard_bytes if holders[pair[0]] > 1]
            incoming = [
                (at, n)
                for at, n in moving
                if view.owners[at] == group.gid or n < view.shard_bytes[at]
            ]
            stalled = self._duration(f"import/{group.gid}", incoming or now, now)
            group = group._replace(stalled_seconds=stalled)
            return group._replace(overflowed=self._overflows.observe(group, context.nodes, now))

        return replace(
            view,
            groups=tuple([with_transfers(group) for group in view.groups]),
            uneven_seconds=self._duration("leaders", transfer and transfer.to, now),
            stable_seconds=self._duration("nodes", usable_nodes(context), now),
            colocated_seconds=self._duration(
                "spread", move and (move.gid, move.source, move.to), now
            ),
        )

    def _duration(self, name: str, value: object, now: float) -> float:
        """Return for how long a condition has had this value."""
        if name not in self._conditions or self._conditions[name][0] != value:
            self._conditions[name] = value, now
        return now - self._conditions[name][1]

    def _node_view(self, node: str, beat: Heartbeat | None, now: float) -> NodeView:
        if beat is None:
            silent = now - self.silent_since[node]
            return NodeView(node, silent, running=False, place=self._places.get(node, ()))
        if beat.running:  # A node that is starting reports nothing.
            self._places[node] = place_of(beat.location, beat.work.machine)
        return NodeView(
            node,
            0.0,
            beat.replicas,
            has_disk_space=bool(beat.has_disk_space),
            is_disk_fast=bool(beat.is_disk_fast),
            running=bool(beat.running),
            backoff_over=beat.running != 2,
            avoided=now - self.avoided_at.get(node, -inf) < AVOID_SECONDS,
            busy=beat.work.busy / 1000,
            waited=beat.work.waited / 1000,
            is_slow=now < self._slow_until.get(node, -inf),
            machine=beat.work.machine,
            place=self._places.get(node, ()),
            volume=beat.volume,
            full_seconds=self._duration(
                f"full/{node}", (beat.has_disk_space, len(beat.replicas)), now
            ),
            is_new=bool(beat.new),
        )

    def _group_view(
        self,
        node: str,
        led: LedGroup,
        held: Mapping[str, frozenset[tuple[int, int]]],
        now: float,
    ) -> GroupView:
        """Return the view of a group as reported by its leader.

        Args:
            held: The (group ID, replica ID) pairs that each running node reports.
        """
        newcomers = [member for member in led.learners if member.replica in led.promote]
        orphans = _missing_replicas(led.gid, newcomers, held)
        wiped = _missing_replicas(led.gid, led.voters, held)
        return GroupView(
            led.gid,
            node,
            led.uuid,
            led_seconds=now - self._led_since(node, led, held, now),
            placed_seconds=now - self.placed_at.get(led.gid, float("-inf")),
            voters=led.voters,
            outgoing=led.outgoing,
            learners=led.learners,
            promote=led.promote,
            leaving=led.leaving,
            next_id=led.next_id,
            settled=bool(led.settled),
            is_migrating=bool(led.moving),
            lags=tuple((follower.node, follower.lag) for follower in led.followers),
            in_contact=tuple(
                follower.node
                for follower in led.followers
                if follower.silent_ms <= CONTACT_SECONDS * 1000
            ),
            silent=tuple((follower.node, follower.silent_ms / 1000) for follower in led.followers),
            own_learners=(ours := self._added_by_healer(led, newcomers)),
            moves_live_voter=bool(ours) and self.started_changes[led.gid].moves_live_voter,
            in_backoff=now - self.failed_at.get(led.gid, float("-inf")) < BACKOFF_SECONDS,
            orphan_seconds=self._duration(f"orphans/{led.gid}", "some" if orphans else now, now),
            wiped=wiped,
            wiped_seconds=self._duration(f"wiped/{led.gid}", wiped, now),
        )

    def _led_since(self, node: str, led: LedGroup, running: Collection[str], now: float) -> float:
        """Return when the current leader was first observed, and record manual transfers.

        If the previous leader is still running and the healer did not request the transfer, the
        transfer is assumed to be deliberate.
        """
        before = self.leaders.get(led.gid)
        if before is not None and before.node != node:
            ours = self.transferred_to.pop(led.gid, "") == node
            if before.node in running and not ours:
                self.placed_at[led.gid] = now
            else:
                self.placed_at.pop(led.gid, None)
        if before is None or (before.node, before.term) != (node, led.term):
            before = self.leaders[led.gid] = _Leader(node, led.term, now)
        return before.since

    def _vacated_nodes(
        self, led: LedGroup, running: Collection[str], since: float, now: float
    ) -> tuple[str, ...]:
        """Return the nodes whose voter an operator removed while they ran, at or after `since`."""
        voters = frozenset([member.node for member in led.voters])
        for node in self.voters.get(led.gid, voters) - voters:
            if self._removing.get(led.gid) == node:
                del self._removing[led.gid]
            elif node in running:
                self.left_at[led.gid, node] = now
        self.voters[led.gid] = voters
        self.left_at = {which: at for which, at in self.left_at.items() if at >= since}
        return tuple(sorted([node for gid, node in self.left_at if gid == led.gid]))

    def _added_by_healer(self, led: LedGroup, newcomers: Sequence[MemberStatus]) -> tuple[int, ...]:
        """Return the new replicas that this healer added."""
        ours = self.started_changes.get(led.gid)
        if ours is None:
            return ()
        if not newcomers and not led.outgoing:
            # The change finished or never started. An identical later change is not this healer's.
            del self.started_changes[led.gid]
            return ()
        return tuple(
            member.replica
            for member in newcomers
            if member.node in ours.to
            and member.replica >= ours.next_id
            and led.leaving == ours.leaving
        )


def _growth_view(view: View) -> GrowthView | None:
    config, directory = view
    if not auto_grow_enabled(directory):
        return None
    known = frozenset([int(gid) for gid in directory.groups])
    joined = frozenset(map(int, config.groups))
    filling = frozenset([gid for gid in joined if is_filling(directory, gid)])
    replication_factor = desired_replication(directory).default or SAFE_REPLICAS
    return GrowthView(replication_factor, len(config.shards), joined, known, filling)


def _with_load_and_size(group: GroupView, leader: Heartbeat, config: ShardConfig) -> GroupView:
    group = group._replace(work=dict(leader.work.groups).get(group.gid, 0) / 1000)
    if (sizes := dict(leader.sizes).get(group.gid)) is None:
        return group
    # A group that has not applied the configuration yet does not know that shards are coming.
    lacks_shards = not dict(sizes).keys() >= set(config.shards_of(GroupId(group.gid)))
    return group._replace(shard_bytes=sizes, is_migrating=group.is_migrating or lacks_shards)


def _shard_bytes(shards: int, groups: Sequence[GroupView]) -> tuple[int, ...]:
    """Return the size of the largest copy of each shard, or () if no leader reports sizes."""
    largest = [0] * shards
    for shard, size in (pair for group in groups for pair in group.shard_bytes):
        largest[shard] = max(largest[shard], size)
    return tuple(largest) if any(group.shard_bytes for group in groups) else ()


def _next_id(view: ClusterView, gid: int) -> int:
    group = view.group(gid)
    assert group is not None, "a step must refer to an observed group"
    return group.next_id


def _missing_replicas(
    gid: int, members: Sequence[MemberStatus], held: Mapping[str, frozenset[tuple[int, int]]]
) -> tuple[int, ...]:
    """Return the members whose node is running but does not hold their replica."""
    return tuple(
        member.replica
        for member in members
        if member.node in held and (gid, member.replica) not in held[member.node]
    )
