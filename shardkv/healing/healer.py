"""The self-healing control loop, which runs on the leader of the controller group.

Every node runs a `Healer`, but all except one only check once a second whether they lead group 0.
The leader polls every registered node for a heartbeat (`protocol/admin.py` explains the cost),
builds a `ClusterView` from the responses and calls `planner.plan`. It executes at most one step per
poll.

Invariants:

- *A node's downtime survives a leader change.* Otherwise no node would ever be declared dead while
  leaders change often. The leader periodically tells the other nodes how long each node has been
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
from collections.abc import Callable, Mapping
from dataclasses import replace
from typing import Final

from labrpc.errors import Refused, RpcError
from labrpc.transport import Transport
from raft.host.background import cancel_and_wait, start_supervised_task
from raft.host.host import Host
from shardctrler.client import ControllerClient
from shardctrler.errors import ShardCtrlerError
from shardctrler.growth import auto_grow_enabled
from shardctrler.node_states import NodeState, is_migrated, record_of, set_states_command, states_in
from shardctrler.replication_factor import is_metadata_record
from shardctrler.types import CONTROLLER, Directory, View
from shardkv.admin.cordons import migrating
from shardkv.admin.operator import is_mismatch
from shardkv.admin.replication_factor import desired_replication
from shardkv.diagnosis.ask_nodes import answer_of, ask
from shardkv.errors import ShardKVError
from shardkv.healing import planner
from shardkv.healing.balance_report import balance_report
from shardkv.healing.cluster_view import (
    ClusterView,
    GrowthView,
    HealPolicy,
    Health,
    NodeView,
    health,
    leader_counts,
)
from shardkv.healing.growth import serving_groups
from shardkv.healing.heartbeats import LocalNodeState, full_heartbeat, serve_heartbeats
from shardkv.healing.observations import BEAT_SECONDS, ClusterObserver, StartedChange
from shardkv.healing.planner import Plan
from shardkv.healing.shard_samples import ShardSamples, measure_shards
from shardkv.healing.state_updates import state_updates
from shardkv.healing.step_types import (
    AbortChange,
    AddVoters,
    GatherLeaders,
    HealingStep,
    LeaderTransfer,
    MoveReplica,
    MoveShards,
    ReplaceReplica,
    describe,
    gids_of,
)
from shardkv.healing.steps import execute_step
from shardkv.limits import COPIES
from shardkv.protocol.admin import (
    BALANCE,
    BEAT,
    BEAT_2,
    HEALTH,
    SILENT,
    BadAdmin,
    BalanceReport,
    Beat,
    FullBeat,
    HealthReport,
    NodeHealth,
    Nothing,
    SilentNode,
    SilentNodes,
    rpc_handler,
)

log = logging.getLogger("shardkv.healing")

LOOK_SECONDS: Final = 1.0
LATE_SECONDS: Final = 3.0
"""A poll delayed by this much was held up locally, so it says nothing about other nodes."""
STEP_SECONDS_MAX: Final = 15.0
"""An upper bound on the duration of a step. A longer step means this process was paused."""
DONE_MAX: Final = 20
TELL_SECONDS: Final = 5.0
"""How often the leader reports unresponsive nodes to the others, while there are any."""
INHERIT_SECONDS: Final = 30.0
"""The maximum age of an inherited report. After that, the node may have been back in between."""
RECORD_AFTER_SECONDS: Final = 3.0
"""How long a new leader waits before it records node states.

A controller that `ctl recover` has just re-created must first receive the states that its survivor
missed.
"""
RECORD_SECONDS: Final = 1.0
"""The timeout for recording node states. The next poll retries."""


class Healer:
    """The self-healing loop of one node, which runs from `start` until `close`.

    Args:
        host: The Raft host. The healer acts only while the host leads the controller group.
        view: Returns the newest configuration and directory known to this node.
        own: Returns this node's local state.
        moving: Returns whether shards of a group are migrating to or from this node.
        controller: The client used to assign shards to new groups and to record node states.
    """

    def __init__(
        self,
        host: Host,
        transport: Transport,
        *,
        view: Callable[[], View | None],
        own: Callable[[], LocalNodeState],
        moving: Callable[[int], bool],
        controller: ControllerClient,
        policy: HealPolicy,
    ) -> None:
        self._host = host
        self._transport = transport
        self._directory = view
        self._own = own
        self._moving = moving
        self._controller = controller
        self._policy = policy
        self._watch: ClusterObserver | None = None
        self._seen = ClusterView(nodes=(), groups=())
        self._plan = Plan(None, ())
        self._samples = ShardSamples(policy)
        self._done: deque[str] = deque(maxlen=DONE_MAX)
        self._task: asyncio.Task[None] | None = None
        self._reported_at = float("-inf")  # when this node last sent or received a report
        self._reported = SilentNodes(())
        """The last report received, kept until this node starts polling."""
        serve_heartbeats(transport, host, own, moving)
        transport.serve(HEALTH, rpc_handler(Nothing, self._report))
        transport.serve(BALANCE, rpc_handler(Nothing, self._balance))
        transport.serve(SILENT, rpc_handler(SilentNodes, self._hear))

    def start(self) -> None:
        self._task = start_supervised_task(self._run, "self-healing has stopped on this node")

    async def close(self) -> None:
        await cancel_and_wait(self._task)

    @property
    def leads(self) -> bool:
        """Whether this node believes that it leads the controller group."""
        replica = self._host.replicas.get(CONTROLLER)
        return replica is not None and replica.leads

    async def _run(self) -> None:
        while True:
            view = self._directory()
            if self.leads and view is not None:
                await self._look(view)
            else:
                self._watch = None
            await asyncio.sleep(LOOK_SECONDS)

    # Polling

    async def _look(self, view: View) -> None:
        directory = view.directory
        loop, nodes = asyncio.get_running_loop(), directory.nodes
        now = loop.time()
        watch = self._watch
        if watch is None or now - watch.looked_at > LATE_SECONDS:
            watch = self._watch = ClusterObserver(now)
            if now - self._reported_at <= INHERIT_SECONDS:
                for silent in self._reported.nodes:
                    watch.silent_since[silent.node] = now - silent.silent_ms / 1000
            self._reported, self._reported_at = SilentNodes(()), float("-inf")
        names = [str(node) for node in nodes]
        answers = await asyncio.gather(
            *(self._ask(str(node), addresses.client) for node, addresses in nodes.items())
        )
        began, now = now, loop.time()
        watch.looked_at = now
        if not self.leads or now - began > LATE_SECONDS:
            self._watch = None  # This node was not listening, so missing responses prove nothing.
            return
        beats = {
            name: found.beat if isinstance(found, FullBeat) else found
            for name, found in zip(names, answers, strict=True)
        }
        full = {
            name: found
            for name, found in zip(names, answers, strict=True)
            if isinstance(found, FullBeat)
        }
        for led in [
            led for found in list(beats.values()) if found is not None for led in found.led
        ]:
            for member in (*led.voters, *led.outgoing, *led.learners):
                # The node may have died before it could register.
                beats.setdefault(member.node, None)
        known = {int(gid): bytes(record.uuid) for gid, record in directory.groups.items()}
        factors = desired_replication(directory)
        replication_factor = {gid: factors.of(gid) for gid in (CONTROLLER, *view.config.groups)}
        growth = _growth(view, factors.every) if auto_grow_enabled(directory) else None
        emptied = [name for name, found in full.items() if not (found.new or found.beat.replicas)]
        inferred = migrating(directory, emptied)
        states = states_in(directory) | inferred
        seen = watch.view(beats, full, known, replication_factor, growth, states, self._policy, now)
        owners = tuple(map(int, view.config.shards))
        self._seen = replace(seen, owners=owners, measurements=self._samples.observe(owners, now))
        await self._tell({str(node): found.client for node, found in nodes.items()}, beats, now)
        plan = self._plan = planner.plan(self._seen, self._policy)
        if now - watch.began >= RECORD_AFTER_SECONDS:
            await self._record_states(view, inferred)
            watch.looked_at = loop.time()
        if plan.step is not None:
            await self._act(plan.step, view, watch, now)
        elif growth is not None and self._samples.is_due(now):
            await self._sample(directory, now)
            watch.looked_at = loop.time()

    async def _sample(self, directory: Directory, now: float) -> None:
        """Measure the shards, unless all groups have the same nodes, where no move would help."""
        groups = serving_groups(self._seen)
        nodes = {node for group in groups for node in group.nodes}
        clients = {str(n): found.client for n, found in directory.nodes.items() if n in nodes}
        if any(0 < len(group.nodes) < len(nodes) for group in groups):
            measured = await measure_shards(self._transport, clients, self._seen.owners, groups)
            self._samples.add(*measured, now)

    async def _act(self, step: HealingStep, view: View, watch: ClusterObserver, now: float) -> None:
        """Execute the step chosen by the poll at time `now`."""
        loop = asyncio.get_running_loop()
        log.info("healing: %s", describe(step))
        if isinstance(step, ReplaceReplica | AddVoters | MoveReplica):
            group = self._seen.group(step.gid)
            assert group is not None, "a step must refer to an observed group"
            watch.ours[step.gid] = (
                StartedChange(step.to, (), group.next_id)
                if isinstance(step, AddVoters)
                else StartedChange(
                    (step.to,), (step.replica,), group.next_id, isinstance(step, MoveReplica)
                )
            )
        if isinstance(step, MoveReplica):
            watch.moved_off.add((step.gid, step.away))
        if isinstance(step, MoveShards):
            self._samples.planned(now)
        if isinstance(step, LeaderTransfer | GatherLeaders):
            watch.transferred_at = now
            watch.handed_on |= dict.fromkeys(gids_of(step), step.to)
        if isinstance(step, AbortChange) and step.blamed:
            watch.avoided_at[step.blamed] = now
        try:
            await execute_step(step, self._transport, view, self._controller)
            self._done.append(describe(step))
        except (ShardKVError, ShardCtrlerError) as error:  # The next poll shows the outcome.
            log.info("healing: %s: %s", describe(step), error)
            watch.failed_at |= dict.fromkeys(gids_of(step), loop.time())
        watch.looked_at = loop.time()
        if watch.looked_at - now > STEP_SECONDS_MAX:
            self._watch = None

    async def _record_states(self, view: View, inferred: Mapping[str, NodeState]) -> None:
        """Record finished drains, reset forgotten nodes and complete the migration.

        This moves nothing, so it also runs while self-healing is disabled.

        Args:
            view: The view that was read before the nodes were polled.
            inferred: The states that the migration assigns.
        """
        seen, policy, observed = self._seen, self._policy, view.directory
        updates = {**inferred, **state_updates(seen)}
        # The migration has to query every empty node, so it waits for those that may be restarting.
        members = {member.node for group in seen.groups for member in group.members}
        migrated = is_migrated(observed) or all(
            node.running or node.node in members or health(node, seen, policy) is Health.DEAD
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

    async def _tell(
        self, clients: Mapping[str, str], beats: Mapping[str, Beat | None], now: float
    ) -> None:
        """Report to the responding nodes how long the others have been unresponsive."""
        silent = [
            SilentNode(node.node, int(node.silent_seconds * 1000))
            for node in self._seen.nodes
            if node.silent_seconds >= self._policy.suspect_seconds
        ]
        if not silent or now - self._reported_at < TELL_SECONDS:
            return
        self._reported_at = now
        there = [node for node, beat in beats.items() if beat is not None and node in clients]
        report = SilentNodes(tuple(silent))
        await asyncio.gather(
            *[
                ask(self._transport, clients[node], SILENT, Nothing, report, seconds=BEAT_SECONDS)
                for node in there
                if node != self._host.node
            ]
        )

    async def _hear(self, report: SilentNodes) -> Nothing:
        if not self.leads:
            self._reported, self._reported_at = report, asyncio.get_running_loop().time()
        return Nothing()

    async def _ask(self, node: str, client: str) -> Beat | FullBeat | None:
        """Return a node's heartbeat, or None if it does not respond."""
        if node == self._host.node:
            return full_heartbeat(self._host, self._own(), self._moving)
        found: Beat | FullBeat
        try:
            found = await self._beat_of(client)
        except Refused as error:
            if is_mismatch(error) or error.code != "UNAVAILABLE":
                return None
            # The node is starting.
            return Beat(node, 0, running=0, has_disk_space=1, quick=1, replicas=(), led=())
        except (RpcError, BadAdmin):
            return None
        name = found.beat.node if isinstance(found, FullBeat) else found.node
        return found if name == node else None  # Another node may have taken over the address.

    async def _beat_of(self, client: str) -> Beat | FullBeat:
        try:
            return await answer_of(self._transport, client, BEAT_2, FullBeat, seconds=BEAT_SECONDS)
        except Refused as error:
            if error.code != "UNIMPLEMENTED":
                raise
        return await answer_of(self._transport, client, BEAT, Beat, seconds=BEAT_SECONDS)

    # Reporting

    @property
    def nodes(self) -> tuple[NodeView, ...]:
        """The state of all nodes at the last poll, or () if this node is not the active healer."""
        return self._seen.nodes if self._watch is not None and self.leads else ()

    def hears(self, node: str) -> bool:
        """Return whether a node responded to the last poll. Always False on an inactive healer."""
        return any(found.node == node and not found.silent_seconds for found in self.nodes)

    def warnings(self) -> tuple[str, ...]:
        """Return the warnings for the active healer's `/health` endpoint."""
        return self.report().at_risk

    async def _report(self, _: Nothing) -> HealthReport:
        return self.report()

    async def _balance(self, _: Nothing) -> BalanceReport:
        return self.balance()

    def balance(self) -> BalanceReport:
        """Return how even the cluster is. The report is empty unless this healer is active."""
        if self._watch is None or not self.leads:
            return BalanceReport(0, 0, (), ())
        return balance_report(self._seen, self._policy)

    def report(self) -> HealthReport:
        """Return the observations and plan, which are empty unless this healer is active."""
        watch, policy, seen = self._watch, self._policy, self._seen
        grace_ms = int(policy.grace_seconds * 1000)
        if watch is None or not self.leads:
            return HealthReport(0, int(policy.heal), grace_ms, 0, (), "", (), tuple(self._done))
        now = asyncio.get_running_loop().time()
        led = leader_counts(seen)
        return HealthReport(
            1,
            int(policy.heal),
            grace_ms,
            int((now - watch.began) * 1000),
            tuple(
                NodeHealth(
                    node.node,
                    health(node, seen, policy).value,
                    int(node.silent_seconds * 1000),
                    int(node.has_disk_space),
                    int(node.quick),
                    led[node.node],
                    sum(
                        any(member.node == node.node for member in group.members)
                        for group in seen.groups
                    ),
                )
                for node in seen.nodes
            ),
            describe(self._plan.step) if self._plan.step is not None else "",
            self._plan.why,
            tuple(self._done),
        )


def _growth(view: View, copies: int) -> GrowthView:
    known = frozenset([int(gid) for gid in view.directory.groups if not is_metadata_record(gid)])
    config = view.config
    taking_part = frozenset(map(int, config.groups))
    return GrowthView(copies or COPIES, config.number, len(config.shards), taking_part, known)
