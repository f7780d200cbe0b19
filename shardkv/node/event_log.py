"""Records cluster events on every node, whether or not an operator is watching.

An idle node must not poll its peers for this, so it uses information that it receives anyway:

- The local replicas know their groups' leaders and voters, and whether they have stopped.
- The controller's leader requests a heartbeat from every node each second (`healing/healer.py`), so
  it knows which nodes are unresponsive and which disks are full or slow. It sends changes to each
  other node in one RPC. A new leader sends the state of all nodes, because a change may have gone
  unreported.
- Without a controller leader, no such reports arrive. A node then polls the others itself,
  infrequently, starting a few seconds after one of its groups has lost its leader.

The recorder also detects possible changes in the node's readiness. The gRPC health check must agree
with `/readyz`, and unlike `/readyz`, it has to be updated explicitly.
"""

import asyncio
import json
import logging
from collections.abc import Awaitable, Callable, Iterable, Mapping, Sequence
from typing import Any, Final, NamedTuple

from labrpc.errors import RpcError
from labrpc.transport import Address, Transport
from raft.host.background import cancel_and_wait, start_supervised_task
from raft.host.host import Host
from raft.host.replica import Replica
from shardctrler.types import View
from shardkv.diagnosis.events import (
    Event,
    EventLog,
    LocalGroupView,
    back_event,
    disk_event,
    local_events,
    silent_event,
)
from shardkv.diagnosis.readiness import LAG_ENTRIES_MAX, OLD_MS
from shardkv.diagnosis.survey import Survey, survey
from shardkv.healing.cluster_view import NodeView
from shardkv.protocol import admin
from shardkv.protocol.admin import Done, Nothing, rpc_handler
from shardkv.protocol.data_directories import NodeLocation
from shardkv.protocol.events import EVENTS, RECENT_EVENTS, Events, NodeEvent, RecentEvents

log = logging.getLogger("shardkv.noticing")

LOOK_SECONDS: Final = 1.0
SILENT_SECONDS: Final = 3.0
"""How long a node must be unresponsive before it is reported. It may only be restarting."""
ASK_AGAIN_SECONDS: Final = 10.0
"""Interval at which the nodes are polled while a group has no leader."""
TELL_SECONDS: Final = 1.0


class NodeCondition(NamedTuple):
    """The aspects of a node's health that produce events."""

    silent: bool
    full: bool
    slow: bool


class RecorderContext(NamedTuple):
    """What the event recorder needs from its node."""

    node: str
    host: Host
    view: Callable[[], View | None]
    nodes: Callable[[], Sequence[NodeView]]
    """Returns the health of all nodes if this node leads the controller, otherwise ()."""
    transport: Transport
    when: Callable[[float], str]
    """Formats the time that was the given number of seconds ago."""
    homes: Callable[[], Iterable[NodeLocation]] = tuple


class EventRecorder:
    """Maintains a node's event log from `start` until `close`.

    Args:
        check_readiness: Called when the node's readiness may have changed.
        keep: Persists the whole log after a change. If it returns False, it is called again later.
    """

    def __init__(
        self,
        around: RecorderContext,
        events: EventLog,
        *,
        check_readiness: Callable[[], Awaitable[None]],
        keep: Callable[[Sequence[Mapping[str, Any]]], bool] = lambda _: True,
    ) -> None:
        self.events = events
        self.well: set[int] = set()
        """The groups whose local replica has been up to date at least once since startup."""
        self.survey: Survey | None = None
        """The result of the last poll of all nodes, while a group has no leader."""
        self._around = around
        self._check_readiness, self._keep = check_readiness, keep
        self._loop = asyncio.get_running_loop()
        self._local: dict[int, LocalGroupView] = {}
        self._condition: tuple[object, ...] = ()
        self._ways: dict[str, NodeCondition] = {}
        self._leaderless_since: float | None = None
        self._requested_at = float("-inf")
        self._kept = events.last
        self._task: asyncio.Task[None] | None = None

    def serve(self) -> None:
        """Register the RPCs that receive events from the controller and list them."""

        async def receive_events(recent: RecentEvents) -> Done:
            self._note(recent.notices)
            return Done()

        async def events(_: Nothing) -> Events:
            return Events(tuple(map(_text, self.events.after(0))))

        self._around.transport.serve(RECENT_EVENTS, rpc_handler(RecentEvents, receive_events))
        self._around.transport.serve(EVENTS, rpc_handler(Nothing, events))

    def start(self) -> None:
        self._task = start_supervised_task(self._run, "the event recorder failed")

    async def close(self) -> None:
        await cancel_and_wait(self._task)

    async def _run(self) -> None:
        while True:
            if self._check_local_state():
                await self._check_readiness()
            await self._poll_cluster()
            if self._leaderless_since is not None:
                await self._poll_node_health(self._leaderless_since)
            if self._kept != self.events.last and self._keep(self.events.after(0)):
                self._kept = self.events.last
            await asyncio.sleep(LOOK_SECONDS)

    # Events from the local replicas

    def _check_local_state(self) -> bool:
        """Record local changes, and return whether the node's readiness may have changed."""
        around = self._around
        view = around.view()
        number = 0 if view is None else int(view.config.number)
        version = 0 if view is None else view.directory.version
        condition: list[object] = [number, version]
        before, self._local = self._local, {}
        for gid, replica in sorted(around.host.replicas.items()):
            self._local[gid] = _local(replica, before.get(gid))
            behind = replica.core.commit - replica.applied > LAG_ENTRIES_MAX
            current = not behind and replica.behind_seconds * 1000 <= OLD_MS
            if current and self._local[gid].leader:
                self.well.add(gid)
            leaderless = not self._local[gid].leader
            condition.append((gid, leaderless, replica.stopped_because, current))
        if self._local != before:
            receive_events = [one for gid, one in self._local.items() if before.get(gid) != one]
            self.events.add(local_events(around.node, receive_events, 0, before), around.when(0.0))
        if self._condition[:1] != (number,):
            self.events.add(local_events(around.node, (), number), around.when(0.0))
        if any(not one.leader and not one.stopped for one in self._local.values()):
            self._leaderless_since = self._leaderless_since or self._loop.time()
        else:
            self._leaderless_since = self.survey = None
        changed, self._condition = self._condition != tuple(condition), tuple(condition)
        return changed

    # Events from the controller's leader

    async def _poll_cluster(self) -> None:
        """Send changes in node health to the other nodes if this node leads the controller."""
        nodes = self._around.nodes()
        if not nodes:
            self._ways.clear()  # report all nodes again after regaining leadership
            return
        notices: list[NodeEvent] = []
        for node in nodes:
            if 0 < node.silent_seconds < SILENT_SECONDS:
                continue
            before = self._ways.get(node.node)
            way = NodeCondition(node.silent_seconds > 0, not node.has_disk_space, not node.quick)
            if way.silent and before is not None:
                way = before._replace(silent=True)
            self._ways[node.node] = way
            notices += _changes(node, before, way)
        view = self._around.view()
        if not notices or view is None:
            return
        self._note(notices)
        body = admin.encode(RecentEvents(tuple(notices)))
        others = [
            at.client for name, at in view.directory.nodes.items() if name != self._around.node
        ]
        await asyncio.gather(*(self._tell(Address(to), body) for to in others if to))

    async def _tell(self, to: Address, body: bytes) -> None:
        try:
            await self._around.transport.call(to, RECENT_EVENTS, body, timeout=TELL_SECONDS)
        except RpcError as error:  # the node is down or runs an older version
            log.debug("failed to send events to %s: %s", to, error)

    def _note(self, notices: Iterable[NodeEvent]) -> None:
        for notice in notices:
            self.events.add(
                [_event(notice, self.events.last)], self._around.when(notice.ago_ms / 1000)
            )

    # Events without a controller

    async def _poll_node_health(self, since: float) -> None:
        now = self._loop.time()
        if now - since < SILENT_SECONDS or now - self._requested_at < ASK_AGAIN_SECONDS:
            return
        self._requested_at = now
        view = self._around.view()
        known = [] if view is None else [at.client for at in view.directory.nodes.values()]
        homes = tuple(self._around.homes())
        found = await survey(self._around.transport, filter(None, known), homes)
        if self._leaderless_since is None:
            return  # all groups have a leader again
        self.survey = found
        for name, status in found.seen.items():
            what = "silent" if status is None else "back"
            self._note([NodeEvent(name, what, 0)])


def missing_replicas(node: str, host: Host, view: View) -> list[int]:
    """Return the groups whose directory entry lists `node` but that have no replica there.

    Either the node has lost its data, or the replica is about to be created, or its removal has not
    reached the controller yet.
    """
    return [
        gid
        for gid, group in sorted(view.directory.groups.items())
        if gid not in host.replicas and any(member.node == node for member in group.members)
    ]


def _local(replica: Replica, before: LocalGroupView | None) -> LocalGroupView:
    core = replica.core
    leader = replica.leader if replica.hears_leader else None
    at = core.log.membership_index
    same = before is not None and before.membership_at == at
    return LocalGroupView(
        replica.gid,
        core.term,
        "" if leader is None else str(leader.node),
        replica.stopped_because or "",
        before.voters
        if same and before is not None
        else tuple(str(member.node) for member in core.membership.voters),
        at,
    )


def _changes(node: NodeView, before: NodeCondition | None, now: NodeCondition) -> list[NodeEvent]:
    """Return the events for a change in a node's health.

    A node that was not observed before is reported in full, because the previous leader may not
    have reported everything.
    """
    found = []
    if before is None or before.silent != now.silent:
        ago = int(node.silent_seconds * 1000)
        found.append(NodeEvent(node.node, "silent" if now.silent else "back", ago))
    if now.silent:
        return found  # assume that its disk is unchanged
    if before is None or before.full != now.full:
        found.append(NodeEvent(node.node, "full" if now.full else "roomy", 0))
    if before is None or before.slow != now.slow:
        found.append(NodeEvent(node.node, "slow" if now.slow else "quick", 0))
    return found


def _event(notice: NodeEvent, number: int) -> Event:
    """Convert a node notification to an event.

    Args:
        number: The number of the last event, which distinguishes repeated occurrences.
    """
    match notice.what:
        case "silent":
            return silent_event(notice.node, number)
        case "full" | "roomy" | "slow" | "quick":
            return disk_event(notice.node, notice.what, number)
        case _:
            return back_event(notice.node, number)


def _text(document: Mapping[str, Any]) -> str:
    """Encode an event as JSON, omitting its list of shards if that makes it too long."""
    text = json.dumps(document, ensure_ascii=False)
    if len(text) <= admin.TEXT_CHARACTERS_MAX:
        return text
    return json.dumps({key: value for key, value in document.items() if key != "shards"})
