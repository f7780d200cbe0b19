"""Records cluster events on every node, whether or not an operator is watching.

An idle node must not poll its peers for this, so it uses information that it receives anyway:

- The local replicas know their groups' leaders and voters, and whether they have stopped.
- The controller's directory shows which nodes have joined or were removed.
- The controller's leader requests a heartbeat from every node each second (`healing/healer.py`), so
  it knows which nodes are unresponsive and which disks are full or slow. It sends changes to each
  other node in one RPC. A new leader sends the state of all nodes, because a change may have gone
  unreported.
- Without a controller leader, no such reports arrive. A node then polls the others itself,
  infrequently, starting a few seconds after one of its groups has lost its leader.

A node sends the events that others cannot observe to all of them (`event_outbox.py`): its own join
or restart, the changes in its replicas, the decisions of its healer (`healing/decision_events.py`)
and the outcome of migrations (`migration_monitor.py`). Nothing else writes to the event log.

The recorder also detects possible changes in the node's readiness. The gRPC health check must agree
with `/readyz`, and unlike `/readyz`, it has to be updated explicitly.
"""

import asyncio
import itertools
from collections.abc import Awaitable, Callable, Iterable, Mapping, Sequence
from typing import Any, Final, NamedTuple

from labrpc.errors import Refused
from labrpc.transport import Transport
from raft.host.background import cancel_and_wait, start_supervised_task
from raft.host.host import Host
from raft.host.replica import Replica
from shardctrler.types import CONTROLLER
from shardkv.cluster.healing.cluster_view import NodeView
from shardkv.cluster.healing.decision_events import DecisionEvents
from shardkv.common.version import __version__
from shardkv.diagnosis.events import (
    Event,
    EventLog,
    LocalGroupView,
    local_events,
    restarted_event,
    state_event,
)
from shardkv.diagnosis.health import LAG_ENTRIES_MAX, STALL_SECONDS
from shardkv.diagnosis.survey import Survey, survey
from shardkv.group.server.config_feed import ConfigFeed
from shardkv.node.event_outbox import RETAIN_SECONDS, EventOutbox, from_message, send_events
from shardkv.node.migration_monitor import MigrationMonitor
from shardkv.protocol.admin import Ack, NodeLocation, rpc_handler
from shardkv.protocol.monitoring import SHARE_EVENTS, SharedEvents

POLL_SECONDS: Final = 1.0
UNRESPONSIVE_SECONDS: Final = 3.0
"""How long a node must be unresponsive before it is reported. It may only be restarting."""
HEALTH_POLL_SECONDS: Final = 10.0
"""Interval at which the nodes are polled while a group has no leader."""
LEADERLESS_SECONDS: Final = 2.0
"""How long a node tries to tell the others that a group has no leader.

If it cannot reach them, it is probably the only node that has lost contact with the leader.
"""


class NodeCondition(NamedTuple):
    """The aspects of a node's health that produce events."""

    silent: bool
    full: bool
    slow: bool


class RecorderContext(NamedTuple):
    """What the event recorder needs from its node."""

    node: str
    host: Host
    feed: ConfigFeed
    nodes: Callable[[], Sequence[NodeView]]
    """Returns the health of all nodes if this node leads the controller, otherwise ()."""
    transport: Transport
    format_time: Callable[[float], str]
    """Formats the time that was the given number of seconds ago."""
    boot: int
    """A random ID of this process."""
    locations: Callable[[], Iterable[NodeLocation]] = tuple


class EventRecorder:
    """Maintains a node's event log from `start` until `close`.

    Args:
        check_readiness: Called when the node's readiness may have changed.
        save: Persists the whole log after a change. If it returns False, it is called again later.
    """

    def __init__(
        self,
        context: RecorderContext,
        events: EventLog,
        *,
        check_readiness: Callable[[], Awaitable[None]],
        save: Callable[[Sequence[Mapping[str, Any]]], bool] = lambda _: True,
    ) -> None:
        self.events = events
        self.synced_groups: set[int] = set()
        """The groups whose local replica has been up to date at least once since startup."""
        self.survey: Survey | None = None
        """The result of the last poll of all nodes, while a group has no leader."""
        self._context = context
        self._check_readiness = check_readiness
        self._save = save
        self._loop = asyncio.get_running_loop()
        self._local: dict[int, LocalGroupView] = {}
        self._condition: tuple[object, ...] = ()
        self._node_conditions: dict[str, NodeCondition] = {}
        self._keys = itertools.count()
        self._leaderless_since: float | None = None
        self._requested_at = float("-inf")
        self._last_saved = events.last
        self._created_at = self._loop.time()
        self._registered: frozenset[str] | None = None
        self._outbox = EventOutbox(context.transport, self._peers)
        self._migrations = MigrationMonitor(
            context.feed, context.transport, events, leads=self._leads, record=self._publish
        )
        self.decisions = DecisionEvents(
            f"{context.node}/{context.boot:x}", self._publish, self._loop.time
        )
        """The listener for the steps of this node's healer."""
        self._tasks: list[asyncio.Task[None]] = []

    def serve(self) -> None:
        """Register the RPC that receives events from other nodes."""
        self._context.transport.serve(SHARE_EVENTS, rpc_handler(SharedEvents, self._handle_shared))

    def start(self) -> None:
        self._tasks = [
            start_supervised_task(self._run, "the event recorder failed"),
            start_supervised_task(self._outbox.run, "sending events to other nodes failed"),
            start_supervised_task(self._migrations.run, "the migration monitor failed"),
        ]

    async def close(self) -> None:
        await cancel_and_wait(*self._tasks)

    async def _run(self) -> None:
        while True:
            self._check_directory()
            if self._check_local_state():
                await self._check_readiness()
            await self._broadcast_health_changes()
            if self._leaderless_since is not None:
                await self._poll_node_health(self._leaderless_since)
            if self._last_saved != self.events.last and self._save(self.events.after(0)):
                self._last_saved = self.events.last
            await asyncio.sleep(POLL_SECONDS)

    # Events that are shared between nodes

    def _publish(self, event: Event, ago: float = 0.0, retain: float = RETAIN_SECONDS) -> None:
        """Record an event and, if it is new, send it to the other nodes."""
        if self.events.add([event], self._context.format_time(ago)):
            self._outbox.add(event, ago=ago, retain=retain)

    async def _handle_shared(self, shared: SharedEvents) -> Ack:
        try:
            events = [(from_message(message), message.ago_ms) for message in shared.events]
        except ValueError as error:
            raise Refused("INVALID_ARGUMENT", f"invalid event: {error}") from None
        for event, ago_ms in events:
            ago = min(ago_ms / 1000, 2 * RETAIN_SECONDS)
            self.events.add([event], self._context.format_time(ago))
        return Ack()

    def _peers(self) -> dict[str, str]:
        view = self._context.feed.view
        addresses = {} if view is None else view.directory.client_addresses()
        return {node: to for node, to in addresses.items() if to and node != self._context.node}

    def _leads(self) -> bool:
        replica = self._context.host.replicas.get(CONTROLLER)
        return replica is not None and replica.is_leader

    # Events from the controller's directory

    def _check_directory(self) -> None:
        """Record the nodes that have joined or were removed since this process first asked.

        A node registers only after it has read the directory, so it always observes its own join,
        and a process that finds its name there has restarted.
        """
        context = self._context
        first, view = context.feed.first_view, context.feed.view
        if first is None or view is None:
            return
        if self._registered is None:
            self._registered = frozenset(first.directory.nodes)
            if context.node in self._registered:
                restarted = restarted_event(context.node, __version__, context.boot)
                self._publish(restarted, ago=self._loop.time() - self._created_at)
        before, self._registered = self._registered, frozenset(view.directory.nodes)
        version = view.directory.version
        joined = [state_event(node, "seen", version) for node in sorted(self._registered - before)]
        gone = [
            state_event(node, "forgotten", version) for node in sorted(before - self._registered)
        ]
        self.events.add([*joined, *gone], context.format_time(0.0))
        if context.node in self._registered - before:  # for the nodes that are down
            self._outbox.add(state_event(context.node, "seen", version))

    # Events from the local replicas

    def _check_local_state(self) -> bool:
        """Record local changes, and return whether the node's readiness may have changed."""
        context = self._context
        view = context.feed.view
        number = 0 if view is None else int(view.config.number)
        version = 0 if view is None else view.directory.version
        condition: list[object] = [number, version]
        before, self._local = self._local, {}
        for gid, replica in sorted(context.host.replicas.items()):
            self._local[gid] = _local_group_view(replica, before.get(gid))
            behind = replica.core.commit - replica.applied > LAG_ENTRIES_MAX
            current = not behind and replica.lag_seconds <= STALL_SECONDS
            if current and self._local[gid].leader:
                self.synced_groups.add(gid)
            leaderless = not self._local[gid].leader
            stalled = replica.is_leader and replica.measure_log_wait() > STALL_SECONDS
            condition.append((gid, leaderless, replica.stop_reason, current, stalled))
        if self._local != before:
            updated = [one for gid, one in self._local.items() if before.get(gid) != one]
            for event in local_events(context.node, updated, 0, before):
                self._record_local(event)
        if self._condition[:1] != (number,):
            self.events.add(local_events(context.node, (), number), context.format_time(0.0))
        if any(not one.leader and not one.stopped for one in self._local.values()):
            self._leaderless_since = self._leaderless_since or self._loop.time()
        else:
            self._leaderless_since = self.survey = None
        changed, self._condition = self._condition != tuple(condition), tuple(condition)
        return changed

    def _record_local(self, event: Event) -> None:
        """Record an event about a local replica, and share it unless the replica may be lagging."""
        if event.kind == "leaderless":
            self._publish(event, retain=LEADERLESS_SECONDS)
        elif (
            event.kind == "replica"
            or self._local[event.details["gid"]].leader == self._context.node
        ):
            self._publish(event)
        else:
            self.events.add([event], self._context.format_time(0.0))

    # Events from the controller's leader

    async def _broadcast_health_changes(self) -> None:
        """Send changes in node health to the other nodes if this node leads the controller."""
        nodes = self._context.nodes()
        if not nodes:
            self._node_conditions.clear()  # report all nodes again after regaining leadership
            return
        events: list[tuple[Event, float]] = []
        key = self._next_key()
        for node in nodes:
            if 0 < node.silent_seconds < UNRESPONSIVE_SECONDS:
                continue
            before = self._node_conditions.get(node.node)
            condition = NodeCondition(
                node.silent_seconds > 0, not node.has_disk_space, not node.is_disk_fast
            )
            if condition.silent and before is not None:
                condition = before._replace(silent=True)
            self._node_conditions[node.node] = condition
            events += _health_events(node, before, condition, key)
        for event, ago in events:
            self.events.add([event], self._context.format_time(ago))
        if events:  # They are not retried, because a late one could undo a newer leader's report.
            transport = self._context.transport
            await asyncio.gather(
                *(send_events(transport, to, events) for to in self._peers().values())
            )

    def _next_key(self) -> tuple[int, int]:
        """Return a key that tells a change in a node's health from its earlier occurrences."""
        return self._context.boot, next(self._keys)

    # Events without a controller

    async def _poll_node_health(self, since: float) -> None:
        now = self._loop.time()
        if now - since < UNRESPONSIVE_SECONDS or now - self._requested_at < HEALTH_POLL_SECONDS:
            return
        self._requested_at = now
        view = self._context.feed.view
        known = [] if view is None else [at.client for at in view.directory.nodes.values()]
        locations = tuple(self._context.locations())
        found = await survey(self._context.transport, filter(None, known), locations)
        if self._leaderless_since is None:
            return  # all groups have a leader again
        self.survey = found
        key = self._next_key()
        events = [state_event(n, "back" if up else "silent", *key) for n, up in found.seen.items()]
        self.events.add(events, self._context.format_time(0.0))


def _local_group_view(replica: Replica, before: LocalGroupView | None) -> LocalGroupView:
    core = replica.core
    leader = replica.leader if replica.has_leader_contact else None
    at = core.log.membership_index
    if before is not None and before.membership_at == at:
        voters = before.voters
    else:
        voters = tuple(str(member.node) for member in core.membership.voters)
    return LocalGroupView(
        replica.gid,
        core.term,
        "" if leader is None else str(leader.node),
        replica.stop_reason or "",
        voters,
        at,
    )


def _health_events(
    node: NodeView, before: NodeCondition | None, now: NodeCondition, key: Sequence[int]
) -> list[tuple[Event, float]]:
    """Return the events for a change in a node's health, each with its age in seconds.

    A node that was not observed before is reported in full, because the previous leader may not
    have reported everything.
    """
    found = []
    if before is None or before.silent != now.silent:
        event = state_event(node.node, "silent" if now.silent else "back", *key)
        found.append((event, node.silent_seconds))
    if now.silent:
        return found  # assume that its disk is unchanged
    if before is None or before.full != now.full:
        found.append((state_event(node.node, "full" if now.full else "roomy", *key), 0.0))
    if before is None or before.slow != now.slow:
        found.append((state_event(node.node, "slow" if now.slow else "quick", *key), 0.0))
    return found
