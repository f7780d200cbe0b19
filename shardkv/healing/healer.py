"""The cluster mends itself: the node that leads the controller's group looks, decides and acts.

Every node runs a `Healer`; all but one of them only ask themselves once a second whether they lead
group 0. That one asks every registered node for its beat (`protocol/health.py` says what it costs
and why), makes a `ClusterView` of the answers, and has `planner.plan` decide. One step a look.

What must hold, and why it does:

- *Silence outlives a leadership*, or nobody would ever be dead while leaders change often. Who
  looks tells the others now and then for how long somebody has been silent. Its successor goes on
  from there if that was a moment ago and this node does not answer it either; the time between the
  two does not count. All else that a healer saw dies with its leadership. A look that comes late
  (this process stood still) counts anew: it was this node that did not listen.
- *A healer that was deposed without knowing it does no harm.* It leads for at most E beyond its
  last majority, and whatever it asks for is judged again: a group's leader takes one change at a
  time through its own log, and a node creates a replica only under an id that the log has given.
- *Cut off anywhere, nothing is half done for ever.* What is under way is read off from what is
  there. A learner whose replica nobody made is struck after a while, whoever added it.
- *Nobody fights.* Steps are the ones that `shardkv ctl` takes (`replica_moves`, `operator`),
  refused while another change of the group is under way. Which changes are healing's own is known
  to the healer that began them and to nobody else: a successor lets them end, and undoes none.
"""

import asyncio
import logging
from collections import deque
from collections.abc import Callable, Mapping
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
from shardkv.admin.cordons import migrating, out_of_service
from shardkv.admin.operator import is_mismatch
from shardkv.admin.replication_factor import desired_replication
from shardkv.diagnosis.ask_nodes import answer_of, ask
from shardkv.errors import ShardKVError
from shardkv.healing import planner
from shardkv.healing.heartbeats import LocalNodeState, full_heartbeat, serve_heartbeats
from shardkv.healing.observations import BEAT_SECONDS, ClusterObserver, StartedChange
from shardkv.healing.planner import (
    AbortChange,
    AddVoters,
    ClusterView,
    GatherLeaders,
    GrowthView,
    HealingStep,
    HealPolicy,
    LeaderTransfer,
    MoveReplica,
    NodeView,
    Plan,
    ReplaceReplica,
    describe,
    gids_of,
)
from shardkv.healing.state_updates import state_updates
from shardkv.healing.steps import execute_step
from shardkv.limits import COPIES
from shardkv.protocol.admin import (
    BEAT,
    BEAT_2,
    HEALTH,
    SILENT,
    BadAdmin,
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
"""A look that comes so late was held up here: what it finds says nothing of the others."""
STEP_SECONDS_MAX: Final = 15.0
"""Longer than any step takes; one that took longer was held up here."""
DONE_MAX: Final = 20
TELL_SECONDS: Final = 5.0
"""How often the others hear who is silent, while somebody is."""
INHERIT_SECONDS: Final = 30.0
"""What was heard longer ago says nothing: the node may have been back."""
RECORD_AFTER_SECONDS: Final = 3.0
"""How long a new leader waits before it records node states. A controller that `ctl recover` has
just re-created must first be told the states that its survivor missed."""
RECORD_SECONDS: Final = 1.0
"""The timeout for recording node states. The next look retries."""


class Healer:
    """`start` it; it looks and acts until `close`.

    Args:
        host: Its replica of the controller's group says whether this node is the one to act.
        view: The newest configuration and directory known here.
        own: What this node knows of itself.
        moving: Whether shards of a group come or go on this node.
        controller: By which groups on new nodes get shards.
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
        self._done: deque[str] = deque(maxlen=DONE_MAX)
        self._task: asyncio.Task[None] | None = None
        self._told_at = float("-inf")  # when this node told the others, or was told
        self._told = SilentNodes(())
        """What it was told last, until it looks itself."""
        serve_heartbeats(transport, host, own, moving)
        transport.serve(HEALTH, rpc_handler(Nothing, self._report))
        transport.serve(SILENT, rpc_handler(SilentNodes, self._hear))

    def start(self) -> None:
        self._task = start_supervised_task(self._run, "self-healing has stopped on this node")

    async def close(self) -> None:
        await cancel_and_wait(self._task)

    @property
    def leads(self) -> bool:
        """Whether this node leads the controller's group, as far as it knows."""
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

    # Looking

    async def _look(self, view: View) -> None:
        directory = view.directory
        loop, nodes = asyncio.get_running_loop(), directory.nodes
        now = loop.time()
        watch = self._watch
        if watch is None or now - watch.looked_at > LATE_SECONDS:
            watch = self._watch = ClusterObserver(now)
            if now - self._told_at <= INHERIT_SECONDS:
                for silent in self._told.nodes:
                    watch.silent_since[silent.node] = now - silent.silent_ms / 1000
            self._told, self._told_at = SilentNodes(()), float("-inf")
        names = [str(node) for node in nodes]
        answers = await asyncio.gather(
            *(self._ask(str(node), addresses.client) for node, addresses in nodes.items())
        )
        began, now = now, loop.time()
        watch.looked_at = now
        if not self.leads or now - began > LATE_SECONDS:
            self._watch = None  # nobody listened here: whoever did not answer was not silent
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
                beats.setdefault(member.node, None)  # it died before it could register
        known = {int(gid): bytes(record.uuid) for gid, record in directory.groups.items()}
        wishes = desired_replication(directory)
        wished = {gid: wishes.of(gid) for gid in (CONTROLLER, *view.config.groups)}
        growth = _growth(view, wishes.every) if auto_grow_enabled(directory) else None
        emptied = [name for name, found in full.items() if not (found.new or found.beat.replicas)]
        inferred = migrating(directory, emptied)
        states = states_in(directory) | inferred
        self._seen = watch.view(beats, full, known, wished, growth, states, self._policy, now)
        await self._tell({str(node): found.client for node, found in nodes.items()}, beats, now)
        plan = self._plan = planner.plan(self._seen, self._policy)
        if now - watch.began >= RECORD_AFTER_SECONDS:
            await self._record_states(view, inferred)
            watch.looked_at = loop.time()
        if plan.step is not None:
            await self._act(plan.step, directory, watch, now)

    async def _act(
        self, step: HealingStep, directory: Directory, watch: ClusterObserver, now: float
    ) -> None:
        """Carry out the step that the look at time `now` decided on."""
        loop, nodes = asyncio.get_running_loop(), directory.nodes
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
        if isinstance(step, LeaderTransfer | GatherLeaders):
            watch.transferred_at = now
            watch.handed_on |= dict.fromkeys(gids_of(step), step.to)
        if isinstance(step, AbortChange) and step.blamed:
            watch.shunned_at[step.blamed] = now
        clients = {str(node): addresses.client for node, addresses in nodes.items()}
        try:
            await execute_step(
                step, self._transport, clients, self._controller, out_of_service(directory)
            )
            self._done.append(describe(step))
        except (ShardKVError, ShardCtrlerError) as error:  # what became of it the next look shows
            log.info("healing: %s: %s", describe(step), error)
            watch.failed_at |= dict.fromkeys(gids_of(step), loop.time())
        watch.looked_at = loop.time()
        if watch.looked_at - now > STEP_SECONDS_MAX:
            self._watch = None

    async def _record_states(self, view: View, inferred: Mapping[str, NodeState]) -> None:
        """Record finished drains, reset forgotten nodes and complete the migration.

        This moves nothing, so it also runs while healing is switched off.

        Args:
            view: The view that was read before the nodes were asked.
            inferred: The states that the migration assigns.
        """
        seen, policy, observed = self._seen, self._policy, view.directory
        updates = {**inferred, **state_updates(seen)}
        # The migration has to ask every empty node, so it waits for those that may be restarting.
        members = {member.node for group in seen.groups for member in group.members}
        migrated = is_migrated(observed) or all(
            node.running
            or node.node in members
            or planner.health(node, seen, policy) is planner.Health.DEAD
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
        """Tell those who answer for how long others have not."""
        silent = [
            SilentNode(node.node, int(node.silent_seconds * 1000))
            for node in self._seen.nodes
            if node.silent_seconds >= self._policy.suspect_seconds
        ]
        if not silent or now - self._told_at < TELL_SECONDS:
            return
        self._told_at = now
        there = [node for node, beat in beats.items() if beat is not None and node in clients]
        told = SilentNodes(tuple(silent))
        await asyncio.gather(
            *[
                ask(self._transport, clients[node], SILENT, Nothing, told, seconds=BEAT_SECONDS)
                for node in there
                if node != self._host.node
            ]
        )

    async def _hear(self, told: SilentNodes) -> Nothing:
        if not self.leads:
            self._told, self._told_at = told, asyncio.get_running_loop().time()
        return Nothing()

    async def _ask(self, node: str, client: str) -> Beat | FullBeat | None:
        """A node's beat; None: it is silent."""
        if node == self._host.node:
            return full_heartbeat(self._host, self._own(), self._moving)
        found: Beat | FullBeat
        try:
            found = await self._beat_of(client)
        except Refused as error:
            if is_mismatch(error) or error.code != "UNAVAILABLE":
                return None
            return Beat(node, 0, running=0, roomy=1, quick=1, replicas=(), led=())  # it starts
        except (RpcError, BadAdmin):
            return None
        name = found.beat.node if isinstance(found, FullBeat) else found.node
        return found if name == node else None  # else another one has its address now

    async def _beat_of(self, client: str) -> Beat | FullBeat:
        try:
            return await answer_of(self._transport, client, BEAT_2, FullBeat, seconds=BEAT_SECONDS)
        except Refused as error:
            if error.code != "UNIMPLEMENTED":
                raise
        return await answer_of(self._transport, client, BEAT, Beat, seconds=BEAT_SECONDS)

    # Telling

    @property
    def nodes(self) -> tuple[NodeView, ...]:
        """How all nodes are, as of the last look; () unless this node is the one that looks."""
        return self._seen.nodes if self._watch is not None and self.leads else ()

    def hears(self, node: str) -> bool:
        """Whether a node answered at the last look; False on nodes that do not look."""
        return any(found.node == node and not found.silent_seconds for found in self.nodes)

    def warnings(self) -> tuple[str, ...]:
        """What `/health` of the node that looks warns of."""
        return self.report().at_risk

    async def _report(self, _: Nothing) -> HealthReport:
        return self.report()

    def report(self) -> HealthReport:
        """What this node sees and would do; nothing, unless it leads the controller's group."""
        watch, policy, seen = self._watch, self._policy, self._seen
        grace_ms = int(policy.grace_seconds * 1000)
        if watch is None or not self.leads:
            return HealthReport(0, int(policy.heal), grace_ms, 0, (), "", (), tuple(self._done))
        now = asyncio.get_running_loop().time()
        led = planner.leader_counts(seen)
        return HealthReport(
            1,
            int(policy.heal),
            grace_ms,
            int((now - watch.began) * 1000),
            tuple(
                NodeHealth(
                    node.node,
                    planner.health(node, seen, policy).value,
                    int(node.silent_seconds * 1000),
                    int(node.roomy),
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
