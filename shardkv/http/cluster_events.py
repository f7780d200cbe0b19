"""The cluster monitor, which polls all nodes and broadcasts the results to `/events` clients.

Without clients, the monitor does not poll other nodes, so an idle cluster stays idle. The event log
is maintained regardless (`shardkv/node/event_log.py`). With clients, the monitor polls all nodes
once per second, and all clients share the result. During a shard migration it polls 4 times per
second, so that the migration's phases are visible.
"""

import asyncio
import json
import logging
from collections import deque
from collections.abc import AsyncIterator, Awaitable, Callable, Iterable, Mapping
from typing import Any, Final, NamedTuple, Protocol

from labrpc.transport import Transport
from raft.host.background import cancel_and_wait, start_supervised_task
from shardctrler.types import CONTROLLER, View
from shardkv.diagnosis.ask_nodes import ask
from shardkv.diagnosis.balance import fetch_balance
from shardkv.diagnosis.events import EventLog, LocalGroupView, events_between, local_events
from shardkv.http.cluster import Sample, cluster_document
from shardkv.http.replies import RETRY_MS
from shardkv.protocol import admin
from shardkv.protocol.admin import (
    HEALTH,
    LOAD,
    STORAGE,
    HealthReport,
    NodeLoad,
    NodeStatus,
    NodeStorage,
    leader_of,
)
from shardkv.protocol.data_directories import NodeLocation
from shardkv.protocol.hinted_handoff import ABOUT, HintQueueStatus

log = logging.getLogger("shardkv.http.watching")

LOOK_SECONDS: Final = 1.0
CLOSE_LOOK_SECONDS: Final = 0.25
"""Polling interval while shards are migrating."""
CLOSELY_SECONDS: Final = 3.0
"""How long to poll at the fast rate after a new configuration, whose migrations may start late."""
ASK_SECONDS: Final = 0.8
"""A node that does not respond within this time is reported as `silent`."""
LINGER_SECONDS: Final = 3.0
"""How long to keep polling after the last client disconnects, in case a page is reloading."""
LATE_SECONDS: Final = 10.0
"""A stream is closed after this long without an update. The browser then reconnects."""
FRESH_SECONDS: Final = 1.5
"""Maximum age of the snapshot that `/cluster` returns."""


class MonitorContext(NamedTuple):
    """The parts of the node that the monitor uses."""

    node: str
    status: Callable[[], NodeStatus]
    load: Callable[[], NodeLoad]
    storage: Callable[[], Awaitable[NodeStorage]]
    replicas: Callable[[], Iterable[LocalGroupView]]
    view: Callable[[], View | None]
    transport: Transport
    events: EventLog | None = None
    """The node's event log. If None, the monitor keeps a private log for its own lifetime."""
    homes: Callable[[], Iterable[NodeLocation]] = tuple
    kept: Callable[[], HintQueueStatus | None] = lambda: None


class NodeReport(NamedTuple):
    """A node's replies to one poll. A field is None if its RPC got no reply."""

    status: NodeStatus | None
    load: NodeLoad | None
    storage: NodeStorage | None
    kept: HintQueueStatus | None


class WallClock(Protocol):
    """Returns the current time in human-readable form."""

    def __call__(self) -> str: ...


class ClusterMonitor:
    """Polls the cluster on behalf of one node's HTTP clients."""

    def __init__(self, around: MonitorContext, when: WallClock) -> None:
        self.events = around.events if around.events is not None else EventLog()
        self.watchers = 0
        self._around = around
        self._when = when
        self._loop = asyncio.get_running_loop()
        self._last_wanted = float("-inf")
        self._closely_until = float("-inf")
        self._config = 0
        self._local: dict[int, LocalGroupView] = {}
        self._sample: Sample | None = None
        self._earlier: deque[Sample] = deque()
        """The samples of the last second, because rates are computed over at least 1 second."""
        self._last_seen: dict[str, float] = {}
        self._number = 0
        self._document: dict[str, Any] = {}
        self._text = b""
        self._changed: asyncio.Future[None] = self._loop.create_future()
        self._looking: asyncio.Task[None] | None = None
        self._task: asyncio.Task[None] | None = None
        self._closed = False

    def start(self) -> None:
        self._task = start_supervised_task(
            self._run, "the cluster monitor on this node has stopped"
        )

    async def close(self) -> None:
        self._closed = True
        self._notify()
        await cancel_and_wait(self._task, self._looking)

    async def document(self) -> dict[str, Any]:
        """Return a snapshot of the cluster that is at most `FRESH_SECONDS` old."""
        sample = self._sample
        if sample is None or self._loop.time() - sample.at > FRESH_SECONDS:
            await self._poll()
        return self._document

    async def stream(self, after: int) -> AsyncIterator[bytes]:
        """Yield server-sent events until the monitor closes.

        The stream has a `log` event for each event numbered above `after`, and a `cluster` event
        for each new snapshot.
        """
        self.watchers += 1
        sent, number = after, -1
        try:
            yield b"retry: %d\n\n" % RETRY_MS
            await self.document()
            while not self._closed:
                pieces = []
                for document in self.events.after(sent):
                    sent = document["number"]
                    pieces.append(_message("log", _json(document), sent))
                sent = min(sent, self.events.last)  # `after` may predate a restart.
                if self._number != number:
                    number = self._number
                    pieces.append(_message("cluster", self._text))
                yield b"".join(pieces) or b": still here\n\n"
                changed = self._changed
                async with asyncio.timeout(LATE_SECONDS):
                    await asyncio.shield(changed)
        except TimeoutError:
            log.warning("closing an event stream because the cluster poll timed out")
        finally:
            self.watchers -= 1
            self._last_wanted = self._loop.time()

    async def _run(self) -> None:
        around = self._around
        while True:
            view = around.view()
            number = 0 if view is None else int(view.config.number)
            if events := self._local_events():
                self.events.add(local_events(around.node, events, 0), self._when())
            now = self._loop.time()
            if number != self._config:
                self.events.add(local_events(around.node, (), number), self._when())
                self._config, self._closely_until = number, now + CLOSELY_SECONDS
            wanted = self.watchers or now - self._last_wanted < LINGER_SECONDS
            pause = CLOSE_LOOK_SECONDS if now < self._closely_until else LOOK_SECONDS
            if wanted and (
                self._sample is None or now - self._sample.at > pause - CLOSE_LOOK_SECONDS / 2
            ):
                await self._poll()
            # Wake more often than the polling interval, so that clients see a new configuration
            # promptly.
            await asyncio.sleep(CLOSE_LOOK_SECONDS if wanted else LOOK_SECONDS)

    def _local_events(self) -> list[LocalGroupView]:
        """Return the local replicas whose state has changed since the last call."""
        before, self._local = self._local, {one.gid: one for one in self._around.replicas()}
        return [one for one in self._local.values() if before.get(one.gid) != one]

    async def _poll(self) -> None:
        """Poll all nodes. Concurrent callers share a single poll."""
        if self._looking is None or self._looking.done():
            self._looking = self._loop.create_task(self._collect_sample())
        await asyncio.shield(self._looking)

    async def _collect_sample(self) -> None:
        around, view = self._around, self._around.view()
        places = (
            {home.node: home.client for home in around.homes()}
            if view is None
            else _client_addresses(view)
        )
        others = {name: place for name, place in places.items() if name != around.node}
        answers, health, stored = await asyncio.gather(
            asyncio.gather(*(self._ask(to) for to in others.values())),
            self._health(places),
            around.storage(),
        )
        now = self._loop.time()
        seen: dict[str, NodeStatus | None] = {around.node: around.status()}
        loads: dict[str, NodeLoad | None] = {around.node: around.load()}
        storage: dict[str, NodeStorage | None] = {around.node: stored}
        kept = {around.node: around.kept()}
        for name, reply in zip(others, answers, strict=True):
            seen[name], loads[name], storage[name], kept[name] = reply
            if (status := seen[name]) is not None and status.node != name:
                # Another node has taken over the address, so this node counts as unresponsive.
                seen[name] = loads[name] = storage[name] = kept[name] = None
        names = sorted(seen)
        for name in names:
            if seen[name] is not None:
                self._last_seen[name] = now
        sample = Sample(
            now,
            {name: seen[name] for name in names},
            {name: loads[name] for name in names},
            {name: at for name, at in self._last_seen.items() if name in seen},
            health,
            storage,
            kept,
            await fetch_balance(around.transport, seen, ASK_SECONDS),
        )
        if self._sample is not None:
            self.events.add(events_between(self._sample.seen, sample.seen), self._when())
        self._sample = sample
        self._number += 1
        self._document = cluster_document(
            around.node,
            view,
            self._base(now),
            sample,
            when=self._when(),
            number=self._number,
            homes=around.homes(),
        )
        self._earlier.append(sample)
        if any(shard["phase"] == "moving" for shard in self._document["shards"]):
            self._closely_until = max(self._closely_until, now + LOOK_SECONDS)
        self._text = _json(self._document)
        self._notify()

    def _base(self, now: float) -> Sample | None:
        """Return the baseline for rates: the newest sample about 1 second old, or the oldest."""
        least = now - LOOK_SECONDS + CLOSE_LOOK_SECONDS / 2
        while len(self._earlier) > 1 and self._earlier[1].at <= least:
            self._earlier.popleft()
        return self._earlier[0] if self._earlier else None

    async def _health(self, places: Mapping[str, str]) -> HealthReport | None:
        """Return the health report of the controller's leader, or None if it is unavailable."""
        found = leader_of(CONTROLLER, self._sample.seen) if self._sample is not None else None
        to = places.get(found[0]) if found is not None else None
        if to is None:
            return None
        report = await ask(self._around.transport, to, HEALTH, HealthReport, seconds=ASK_SECONDS)
        return report if report is not None and report.leads else None

    def _notify(self) -> None:
        changed, self._changed = self._changed, self._loop.create_future()
        if not changed.done():
            changed.set_result(None)

    async def _ask(self, to: str) -> NodeReport:
        transport = self._around.transport
        return NodeReport(
            *await asyncio.gather(
                ask(transport, to, admin.STATUS, NodeStatus, seconds=ASK_SECONDS),
                ask(transport, to, LOAD, NodeLoad, seconds=ASK_SECONDS),
                ask(transport, to, STORAGE, NodeStorage, seconds=ASK_SECONDS),
                ask(transport, to, ABOUT, HintQueueStatus, seconds=ASK_SECONDS),
            )
        )


def _client_addresses(view: View) -> dict[str, str]:
    nodes: Mapping[Any, Any] = view.directory.nodes
    return {str(node): addresses.client for node, addresses in nodes.items()}


def _json(document: dict[str, Any]) -> bytes:
    return json.dumps(document, ensure_ascii=False, separators=(",", ":")).encode()


def _message(kind: str, data: bytes, number: int | None = None) -> bytes:
    """Encode one server-sent event. `data` is JSON, so it contains no line breaks."""
    named = b"" if number is None else b"id: %d\n" % number
    return b"event: %b\n%bdata: %b\n\n" % (kind.encode(), named, data)
