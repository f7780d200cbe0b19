"""Notes what happens in the cluster, on each node, whether anybody looks or not.

An idle node must not ask around for that. So it listens to what it hears anyway:

- Its own replicas know who leads their groups, who votes there, and whether they stopped.
- The controller's leader asks every node for a beat each second (`healing/healer.py`). So it knows
  who is silent and whose disk is full or slow. What changes, it tells the other nodes, in one call
  each. A new leader tells how all are: perhaps nobody was there to note a change.
- Without a controller nobody does that. Then a node asks the others itself, some seconds after its
  group lost its leader, and seldom.

It also notices when the node may have become ready: gRPC's health check and `/readyz` must say the
same, and only the first has to be told.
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
from shardkv.healing.planner import NodeView
from shardkv.protocol import admin
from shardkv.protocol.admin import Done, Nothing, rpc_handler
from shardkv.protocol.data_directories import NodeLocation
from shardkv.protocol.events import EVENTS, NEWS, Events, NodeEvent, RecentEvents

log = logging.getLogger("shardkv.noticing")

LOOK_SECONDS: Final = 1.0
SILENT_SECONDS: Final = 3.0
"""A node that is silent for less is not said to be: it may just have been started again."""
ASK_AGAIN_SECONDS: Final = 10.0
"""How often the nodes are asked while a group has no leader."""
TELL_SECONDS: Final = 1.0


class NodeCondition(NamedTuple):
    """How a node is, as far as events tell."""

    silent: bool
    full: bool
    slow: bool


class RecorderContext(NamedTuple):
    """What noticing needs of its node."""

    node: str
    host: Host
    view: Callable[[], View | None]
    nodes: Callable[[], Sequence[NodeView]]
    """How all nodes are, on the node that leads the controller's group; else ()."""
    transport: Transport
    when: Callable[[float], str]
    """The time so many seconds ago, as people read it."""
    homes: Callable[[], Iterable[NodeLocation]] = tuple


class EventRecorder:
    """Keeps a node's event log. `start` it.

    Args:
        judge: Called when the node may have become ready, or ceased to be.
        keep: Given the whole log when it has changed; False: it will be asked again.
    """

    def __init__(
        self,
        around: RecorderContext,
        events: EventLog,
        *,
        judge: Callable[[], Awaitable[None]],
        keep: Callable[[Sequence[Mapping[str, Any]]], bool] = lambda _: True,
    ) -> None:
        self.events = events
        self.well: set[int] = set()
        """Groups whose replica here was up to date once since the node started."""
        self.survey: Survey | None = None
        """How all nodes are, while a group has no leader."""
        self._around = around
        self._judge, self._keep = judge, keep
        self._loop = asyncio.get_running_loop()
        self._local: dict[int, LocalGroupView] = {}
        self._condition: tuple[object, ...] = ()
        self._ways: dict[str, NodeCondition] = {}
        self._leaderless_since: float | None = None
        self._asked_at = float("-inf")
        self._kept = events.last
        self._task: asyncio.Task[None] | None = None

    def serve(self) -> None:
        """Answer the controller's leader, and operators."""

        async def news(told: RecentEvents) -> Done:
            self._note(told.notices)
            return Done()

        async def events(_: Nothing) -> Events:
            return Events(tuple(map(_text, self.events.after(0))))

        self._around.transport.serve(NEWS, rpc_handler(RecentEvents, news))
        self._around.transport.serve(EVENTS, rpc_handler(Nothing, events))

    def start(self) -> None:
        self._task = start_supervised_task(self._run, "the event recorder failed")

    async def close(self) -> None:
        await cancel_and_wait(self._task)

    async def _run(self) -> None:
        while True:
            if self._check_local_state():
                await self._judge()
            await self._poll_cluster()
            if self._leaderless_since is not None:
                await self._poll_node_health(self._leaderless_since)
            if self._kept != self.events.last and self._keep(self.events.after(0)):
                self._kept = self.events.last
            await asyncio.sleep(LOOK_SECONDS)

    # What the node's own replicas know

    def _check_local_state(self) -> bool:
        """Note what has changed; returns whether the node may be ready now, or no longer."""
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
            news = [one for gid, one in self._local.items() if before.get(gid) != one]
            self.events.add(local_events(around.node, news, 0, before), around.when(0.0))
        if self._condition[:1] != (number,):
            self.events.add(local_events(around.node, (), number), around.when(0.0))
        if any(not one.leader and not one.stopped for one in self._local.values()):
            self._leaderless_since = self._leaderless_since or self._loop.time()
        else:
            self._leaderless_since = self.survey = None
        changed, self._condition = self._condition != tuple(condition), tuple(condition)
        return changed

    # What the controller's leader hears

    async def _poll_cluster(self) -> None:
        """Tell the others what has changed with any node, if this node is the one that looks."""
        nodes = self._around.nodes()
        if not nodes:
            self._ways.clear()  # the next leadership tells how all are
            return
        notices: list[NodeEvent] = []
        for node in nodes:
            if 0 < node.silent_seconds < SILENT_SECONDS:
                continue
            before = self._ways.get(node.node)
            way = NodeCondition(node.silent_seconds > 0, not node.roomy, not node.quick)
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
            await self._around.transport.call(to, NEWS, body, timeout=TELL_SECONDS)
        except RpcError as error:  # it is away, or older
            log.debug("failed to send events to %s: %s", to, error)

    def _note(self, notices: Iterable[NodeEvent]) -> None:
        for notice in notices:
            self.events.add(
                [_event(notice, self.events.last)], self._around.when(notice.ago_ms / 1000)
            )

    # Without a controller

    async def _poll_node_health(self, since: float) -> None:
        now = self._loop.time()
        if now - since < SILENT_SECONDS or now - self._asked_at < ASK_AGAIN_SECONDS:
            return
        self._asked_at = now
        view = self._around.view()
        known = [] if view is None else [at.client for at in view.directory.nodes.values()]
        homes = tuple(self._around.homes())
        found = await survey(self._around.transport, filter(None, known), homes)
        if self._leaderless_since is None:
            return  # somebody leads again
        self.survey = found
        for name, status in found.seen.items():
            what = "silent" if status is None else "back"
            self._note([NodeEvent(name, what, 0)])


def missing_replicas(node: str, host: Host, view: View) -> list[int]:
    """Groups that have a member on a node by the controller's directory, and have no replica there.

    Either the node has lost its data, or the replica is about to be created, or the controller has
    yet to hear that it was removed.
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
    """What is to be told of a node. Of one that was not looked at before everything: whoever
    looked until then may not have told all."""
    found = []
    if before is None or before.silent != now.silent:
        ago = int(node.silent_seconds * 1000)
        found.append(NodeEvent(node.node, "silent" if now.silent else "back", ago))
    if now.silent:
        return found  # its disk is as it was, as far as is known
    if before is None or before.full != now.full:
        found.append(NodeEvent(node.node, "full" if now.full else "roomy", 0))
    if before is None or before.slow != now.slow:
        found.append(NodeEvent(node.node, "slow" if now.slow else "quick", 0))
    return found


def _event(notice: NodeEvent, number: int) -> Event:
    """Args:
    number: Of the last event: the same may happen to a node again.
    """
    match notice.what:
        case "silent":
            return silent_event(notice.node, number)
        case "full" | "roomy" | "slow" | "quick":
            return disk_event(notice.node, notice.what, number)
        case _:
            return back_event(notice.node, number)


def _text(document: Mapping[str, Any]) -> str:
    """An event as JSON. A list of shards that is too long for a message is left out."""
    text = json.dumps(document, ensure_ascii=False)
    if len(text) <= admin.TEXT_CHARACTERS_MAX:
        return text
    return json.dumps({key: value for key, value in document.items() if key != "shards"})
