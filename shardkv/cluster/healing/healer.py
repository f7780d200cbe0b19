"""The self-healing control loop, which runs on the leader of the controller group.

Every node runs a `Healer`, but all except one only check once a second whether they lead group 0.
The leader polls every registered node for a heartbeat (`protocol/heartbeats.py` has the cost),
builds a `ClusterView` from the responses and calls `planner.plan`. It executes at most one step per
poll.

Invariants:

- *A node's downtime survives a leader change.* Otherwise no node would ever be declared dead while
  leaders change often. Each poll therefore tells the other nodes how long each node has been
  unresponsive. A successor continues from that value if it is recent and the node does not respond
  to the successor either; the time between the two leaders does not count. All other observations
  are discarded with the leadership. If a poll is late because this process was paused, the count
  restarts, since it was this node that was not listening.
- *A healer that does not know it was deposed does no harm.* It remains leader for at most the
  maximum election timeout (E) after it last heard from a quorum, and each of its requests is
  validated again: a group's leader accepts one change at a time through its own log, and a node
  creates a replica only with an ID that the log assigned.
- *An interruption never leaves a change permanently half done.* Changes in progress are derived
  from the observed state. A learner whose replica was never created is removed after a while,
  regardless of which process added it.
- *Self-healing does not conflict with operators.* It uses the same steps as `shardkv ctl`
  (`replica_moves`, `operator`), which are rejected while another change of the group is in
  progress. Only the healer that started a change knows that it is its own, so a successor lets such
  changes finish and does not cancel them.
"""

import asyncio
import logging
from collections import deque
from collections.abc import Callable, Mapping, Sequence
from dataclasses import replace
from typing import Final

from labrpc.transport import Transport
from raft.host.host import Host
from shardctrler.client import ControllerClient
from shardctrler.errors import ShardCtrlerError
from shardctrler.setting_types import NodeState
from shardctrler.settings import is_migrated, record_of, set_states_command, states_in
from shardctrler.types import CONTROLLER, Directory, View
from shardkv.cluster.admin.cordons import states_after_migration
from shardkv.cluster.healing import planner
from shardkv.cluster.healing.cluster_view import (
    ClusterView,
    HealPolicy,
    Health,
    NodeView,
    node_health,
)
from shardkv.cluster.healing.context import PlanningContext
from shardkv.cluster.healing.decision_events import DecisionEvents
from shardkv.cluster.healing.draining import proposed_drain_move, state_updates
from shardkv.cluster.healing.growth import serving_groups
from shardkv.cluster.healing.heartbeats import add_replicas, fetch_heartbeat
from shardkv.cluster.healing.observations import ClusterObserver
from shardkv.cluster.healing.overflows import Overflows
from shardkv.cluster.healing.peer_links import LinkBroken, PeerLinks
from shardkv.cluster.healing.planner import Plan
from shardkv.cluster.healing.preconditions import objections, required_links
from shardkv.cluster.healing.shard_samples import ShardSamples, measure_shards
from shardkv.cluster.healing.step_types import (
    HealingStep,
    MoveShards,
    describe,
    gids_of,
)
from shardkv.cluster.healing.steps import execute_step
from shardkv.cluster.healing.summaries import balance_report, plan_summary
from shardkv.diagnosis.health_checks import LINK_SECONDS
from shardkv.errors import ShardKVError
from shardkv.protocol.admin import (
    HEALTH,
    BalanceReport,
    Empty,
    HealthReport,
    NodeHealth,
    rpc_handler,
)
from shardkv.protocol.heartbeats import HEARTBEAT, Heartbeat, HeartbeatRequest, PackedHeartbeat
from shardkv.protocol.placement import CHECK_DRAIN_MOVE, DrainMove, DrainMoveResult

log = logging.getLogger("shardkv.healing")

POLL_SECONDS: Final = 1.0
LATE_SECONDS: Final = 3.0
"""A poll delayed by this much was held up locally, so it says nothing about other nodes."""
STEP_SECONDS_MAX: Final = 15.0
"""An upper bound on the duration of a step. A longer step means this process was paused."""
STEP_HISTORY_MAX: Final = 20
INHERIT_SECONDS: Final = 30.0
"""The maximum age of an inherited report. After that, the node may have been back in between."""
RECORD_AFTER_SECONDS: Final = 3.0
"""How long a new leader waits before it records node states.

A controller that `ctl recover` has just re-created must first receive the states that its survivor
missed.
"""
RECORD_SECONDS: Final = 3.0
"""The timeout for recording node states. The next poll retries."""


class Healer:
    """The self-healing loop of one node.

    Args:
        host: The Raft host. The healer acts only while the host leads the controller group.
        view: Returns the newest configuration and directory known to this node.
        own: Returns this node's heartbeat without its replicas.
        moving: Returns whether shards of a group are migrating to or from this node.
        controller: The client used to assign shards to new groups and to record node states.
    """

    def __init__(
        self,
        host: Host,
        transport: Transport,
        *,
        view: Callable[[], View | None],
        own: Callable[[], Heartbeat],
        moving: Callable[[int], bool],
        controller: ControllerClient,
        policy: HealPolicy,
    ) -> None:
        self.decisions = DecisionEvents(host.node, lambda _: None, asyncio.get_running_loop().time)
        """Reports the steps. A node that has an event log replaces it."""
        self._host = host
        self._transport = transport
        self._directory = view
        self._own = own
        self._moving = moving
        self._controller = controller
        self._policy = policy
        self._observer: ClusterObserver | None = None
        self._cluster_view = ClusterView(nodes=(), groups=())
        self._plan = Plan(None, ())
        self._balance: BalanceReport | None = None
        self._samples = ShardSamples(policy)
        self._overflows = Overflows()  # outlasts a leadership, which a full disk can end
        self._links = PeerLinks(transport)
        self._step_history: deque[str] = deque(maxlen=STEP_HISTORY_MAX)
        self._inherited = HeartbeatRequest()
        """The last report of unresponsive nodes, retained until this node starts polling."""
        self._inherited_at = float("-inf")
        transport.serve(HEARTBEAT, rpc_handler(HeartbeatRequest, self._handle_heartbeat))
        transport.serve(HEALTH, rpc_handler(Empty, self._handle_health))
        transport.serve(CHECK_DRAIN_MOVE, rpc_handler(DrainMove, self._handle_drain_move))

    @property
    def leads(self) -> bool:
        """Whether this node believes that it leads the controller group."""
        replica = self._host.replicas.get(CONTROLLER)
        return replica is not None and replica.is_leader

    async def run(self) -> None:
        while True:
            view = self._directory()
            if self.leads and view is not None:
                await self._poll(view)
            else:
                self._observer = None
            await asyncio.sleep(POLL_SECONDS)

    # Polling

    async def _poll(self, view: View) -> None:
        directory = view.directory
        loop = asyncio.get_running_loop()
        clients = directory.client_addresses()
        now = loop.time()
        observer = self._observer
        if observer is None or now - observer.polled_at > LATE_SECONDS:
            observer = self._observer = ClusterObserver(now, self._overflows)
            if now - self._inherited_at <= INHERIT_SECONDS:
                for node, silent_ms in self._inherited.silent_ms:
                    observer.silent_since[node] = now - silent_ms / 1000
            self._inherited_at = float("-inf")
        silent = [
            (node, int(1000 * (now - since)))
            for node, since in observer.silent_since.items()
            if node in clients and now - since >= self._policy.suspect_seconds
        ]
        answers = await asyncio.gather(*(self._poll_node(*at, silent) for at in clients.items()))
        began, now = now, loop.time()
        observer.polled_at = now
        if not self.leads or now - began > LATE_SECONDS:
            # This node was not listening, so missing responses prove nothing.
            self._observer = None
            return
        replies = dict(zip(clients, answers, strict=True))
        for led in [led for beat in answers if beat is not None for led in beat.led]:
            for member in (*led.voters, *led.outgoing, *led.learners):
                # The node may have died before it could register.
                replies.setdefault(member.node, None)
        emptied = [
            beat.node
            for beat in answers
            if beat and beat.running and not (beat.new or beat.replicas)
        ]
        inferred = states_after_migration(directory, emptied)
        states = states_in(directory) | inferred
        seen = observer.view(replies, view, states, self._links.broken, self._policy, now)
        self._cluster_view = replace(seen, measurements=self._samples.observe(seen.owners, now))
        self._balance = None
        plan = self._plan = planner.plan(self._cluster_view, self._policy)
        if now - observer.started_at >= RECORD_AFTER_SECONDS:
            await self._record_states(view, inferred)
            observer.polled_at = loop.time()
        if plan.step is not None:
            await self._execute(plan.step, view, observer, now)
        elif seen.growth is not None and self._samples.is_due(now):
            await self._sample_shards(directory, now)
            observer.polled_at = loop.time()
        began = loop.time()
        await self._links.recheck([node.node for node in seen.nodes if node.running], clients)
        observer.polled_at += min(loop.time() - began, LINK_SECONDS)  # The rest was a pause.

    async def _sample_shards(self, directory: Directory, now: float) -> None:
        """Measure the shards, unless all groups have the same nodes, where no move would help."""
        groups = serving_groups(self._cluster_view)
        nodes = {node for group in groups for node in group.nodes}
        clients = {str(n): found.client for n, found in directory.nodes.items() if n in nodes}
        if any(0 < len(group.nodes) < len(nodes) for group in groups):
            measured = await measure_shards(self._transport, clients, self._cluster_view, groups)
            self._samples.add(*measured, now)

    async def _execute(
        self, step: HealingStep, view: View, observer: ClusterObserver, now: float
    ) -> None:
        """Execute the step chosen by the poll at time `now`."""
        loop = asyncio.get_running_loop()
        log.info("healing: %s", describe(step))
        decisions = self.decisions
        decisions.on_start(step)
        seen = self._cluster_view
        try:
            links = required_links(PlanningContext(seen, self._policy), step)
            await self._links.require(links, view.directory.client_addresses())
            observer.record_step(step, seen, now)
            if isinstance(step, MoveShards) and not (seen.growth and seen.growth.filling):
                self._samples.record_plan(now)
            await execute_step(step, self._transport, view, self._controller)
            self._step_history.append(describe(step))
            decisions.on_end(step, None)
        except (ShardKVError, ShardCtrlerError) as error:  # The next poll shows the outcome.
            log.info("healing: %s: %s", describe(step), error)
            decisions.on_end(step, error)
            observer.failed_at |= dict.fromkeys(gids_of(step), loop.time())
        observer.polled_at = loop.time()
        if observer.polled_at - now > STEP_SECONDS_MAX:
            self._observer = None

    async def _record_states(self, view: View, inferred: Mapping[str, NodeState]) -> None:
        """Record finished drains, reset forgotten nodes and complete the migration.

        This moves nothing, so it also runs while self-healing is disabled.

        Args:
            view: The view that was read before the nodes were polled.
            inferred: The states that the migration assigns.
        """
        seen = self._cluster_view
        policy = self._policy
        observed = view.directory
        updates = {**inferred, **state_updates(seen)}
        # The migration has to query every empty node, so it waits for those that may be restarting.
        members = {member.node for group in seen.groups for member in group.members}
        migrated = is_migrated(observed) or all(
            node.running or node.node in members or node_health(node, seen, policy) is Health.DEAD
            for node in seen.nodes
        )
        if set_states_command(view, updates, migrated=migrated) is None:
            return

        def decide(directory: Directory) -> dict[str, NodeState]:
            """Leave out the nodes whose state an operator has changed in the meantime."""
            return {
                node: state
                for node, state in updates.items()
                if node in directory.nodes
                and record_of(directory, node) == record_of(observed, node)
            }

        try:
            after = await self._controller.set_node_states(
                decide, migrated=migrated, timeout=RECORD_SECONDS
            )
        except ShardCtrlerError as error:
            log.info("failed to record node states, will retry: %s", error)
            return
        for node, state in states_in(after).items():
            if updates.get(node) is state:
                log.info("node %s is now %s", node, state.label)

    async def _poll_node(
        self, node: str, client: str, silent: Sequence[tuple[str, int]]
    ) -> Heartbeat | None:
        if node == self._host.node:
            return self.heartbeat()
        request = HeartbeatRequest(tuple(silent)) if silent else ()
        return await fetch_heartbeat(self._transport, node, client, request)

    def heartbeat(self) -> Heartbeat:
        """Return this node's own heartbeat."""
        return add_replicas(self._own(), self._host, self._moving)

    async def _handle_heartbeat(self, request: HeartbeatRequest) -> PackedHeartbeat:
        if request.silent_ms and not self.leads:
            self._inherited, self._inherited_at = request, asyncio.get_running_loop().time()
        return self.heartbeat().pack()

    async def _handle_drain_move(self, move: DrainMove) -> DrainMoveResult:
        """Apply the preconditions to a target that `ctl drain` has chosen."""
        view = self._directory()
        proposed = proposed_drain_move(self._cluster_view, self._policy, move)
        if self._observer is None or view is None or proposed is None:
            return DrainMoveResult("")
        if found := objections(*proposed):
            # An objection that no other move can resolve comes first.
            first = min(found, key=lambda objection: objection.is_about_spread)
            return DrainMoveResult(first.reason, int(first.is_about_spread))
        try:
            await self._links.require(required_links(*proposed), view.directory.client_addresses())
        except LinkBroken as error:
            return DrainMoveResult(str(error))
        return DrainMoveResult("")

    # Reporting

    @property
    def nodes(self) -> tuple[NodeView, ...]:
        """The state of all nodes at the last poll, or () if this node is not the active healer."""
        return self._cluster_view.nodes if self._observer is not None and self.leads else ()

    def is_responding(self, node: str) -> bool:
        """Return whether a node responded to the last poll. Always False on an inactive healer."""
        return any(found.node == node and not found.silent_seconds for found in self.nodes)

    def warnings(self) -> tuple[str, ...]:
        """Return the warnings for the active healer's `/health` endpoint."""
        return self._plan.summary.at_risk if self.nodes else ()

    async def _handle_health(self, _: Empty) -> HealthReport:
        return self.health_report()

    def balance_report(self) -> BalanceReport | None:
        """Return how even the cluster is, or None unless this healer is active."""
        if self._observer is None or not self.leads:
            return None
        if self._balance is None:  # This repeats much of the planning, so do it once per poll.
            self._balance = balance_report(self._cluster_view, self._policy)
        return self._balance

    def health_report(self) -> HealthReport:
        """Return the observations and plan, which are empty unless this healer is active."""
        observer, policy, seen = self._observer, self._policy, self._cluster_view
        grace_ms = int(policy.grace_seconds * 1000)
        if observer is None or not self.leads:
            history = tuple(self._step_history)
            return HealthReport(0, int(policy.heal), grace_ms, 0, (), "", (), history)
        now = asyncio.get_running_loop().time()
        context = PlanningContext(seen, policy)
        return HealthReport(
            1,
            int(policy.heal),
            grace_ms,
            int((now - observer.started_at) * 1000),
            tuple(
                NodeHealth(
                    node.node,
                    context.health[node.node].value,
                    int(node.silent_seconds * 1000),
                    int(node.has_disk_space),
                    int(node.is_disk_fast),
                    context.leader_counts[node.node],
                    context.held[node.node],
                )
                for node in seen.nodes
            ),
            describe(self._plan.step) if self._plan.step is not None else "",
            self._plan.reasons,
            tuple(self._step_history),
            plan_summary(seen, self._plan),
            self.balance_report(),
        )
