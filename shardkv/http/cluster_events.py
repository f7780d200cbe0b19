"""Looks at the cluster while somebody watches, and tells all watchers the same.

While nobody watches, a node asks no other one, so an idle cluster stays idle; and the log of events
is kept all the same (`shardkv/node/event_log.py`). With watchers it looks at all nodes once a
second, for all watchers together. While shards move it looks four times a second, so that the
phases of a move are seen.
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
"""The time between two looks while shards move."""
CLOSELY_SECONDS: Final = 3.0
"""How long to look that often after a new configuration: its moves may begin a little later."""
ASK_SECONDS: Final = 0.8
"""A node that does not answer within this time is shown as silent."""
LINGER_SECONDS: Final = 3.0
"""How long to go on looking after the last watcher has left: a page may only be reloading."""
LATE_SECONDS: Final = 10.0
"""A stream that has had no news for this long is ended. The browser then connects again."""
FRESH_SECONDS: Final = 1.5
"""How old the answer of `/cluster` may be."""


class MonitorContext(NamedTuple):
    """What watching needs of its node."""

    node: str
    status: Callable[[], NodeStatus]
    load: Callable[[], NodeLoad]
    storage: Callable[[], Awaitable[NodeStorage]]
    replicas: Callable[[], Iterable[LocalGroupView]]
    view: Callable[[], View | None]
    transport: Transport
    events: EventLog | None = None
    """The node's log; None: one of its own, for as long as it watches."""
    homes: Callable[[], Iterable[NodeLocation]] = tuple
    kept: Callable[[], HintQueueStatus | None] = lambda: None


class NodeReport(NamedTuple):
    """A node's answers; None where it did not answer."""

    status: NodeStatus | None
    load: NodeLoad | None
    storage: NodeStorage | None
    kept: HintQueueStatus | None


class WallClock(Protocol):
    """Gives the present time, as people read it."""

    def __call__(self) -> str: ...


class ClusterMonitor:
    """Watches the cluster for one node's clients."""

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
        """The samples of the last second, since rates are always computed over at least that."""
        self._last_seen: dict[str, float] = {}
        self._number = 0
        self._document: dict[str, Any] = {}
        self._text = b""
        self._news: asyncio.Future[None] = self._loop.create_future()
        self._looking: asyncio.Task[None] | None = None
        self._task: asyncio.Task[None] | None = None
        self._closed = False

    def start(self) -> None:
        self._task = start_supervised_task(
            self._run, "the cluster monitor on this node has stopped"
        )

    async def close(self) -> None:
        self._closed = True
        self._tell()
        await cancel_and_wait(self._task, self._looking)

    async def document(self) -> dict[str, Any]:
        """The cluster's document, at most `FRESH_SECONDS` old."""
        sample = self._sample
        if sample is None or self._loop.time() - sample.at > FRESH_SECONDS:
            await self._look()
        return self._document

    async def stream(self, after: int) -> AsyncIterator[bytes]:
        """Server-sent events: `log` for each event after number `after`, and `cluster` for each new
        document."""
        self.watchers += 1
        told, number = after, -1
        try:
            yield b"retry: %d\n\n" % RETRY_MS
            await self.document()
            while not self._closed:
                pieces = []
                for document in self.events.after(told):
                    told = document["number"]
                    pieces.append(_message("log", _json(document), told))
                told = min(told, self.events.last)  # `after` may be from before a restart
                if self._number != number:
                    number = self._number
                    pieces.append(_message("cluster", self._text))
                yield b"".join(pieces) or b": still here\n\n"
                news = self._news
                async with asyncio.timeout(LATE_SECONDS):
                    await asyncio.shield(news)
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
            if news := self._local_events():
                self.events.add(local_events(around.node, news, 0), self._when())
            now = self._loop.time()
            if number != self._config:
                self.events.add(local_events(around.node, (), number), self._when())
                self._config, self._closely_until = number, now + CLOSELY_SECONDS
            wanted = self.watchers or now - self._last_wanted < LINGER_SECONDS
            pause = CLOSE_LOOK_SECONDS if now < self._closely_until else LOOK_SECONDS
            if wanted and (
                self._sample is None or now - self._sample.at > pause - CLOSE_LOOK_SECONDS / 2
            ):
                await self._look()
            # More often than it looks, so that watchers see a new configuration soon.
            await asyncio.sleep(CLOSE_LOOK_SECONDS if wanted else LOOK_SECONDS)

    def _local_events(self) -> list[LocalGroupView]:
        """The node's own replicas that have changed since the last call."""
        before, self._local = self._local, {one.gid: one for one in self._around.replicas()}
        return [one for one in self._local.values() if before.get(one.gid) != one]

    async def _look(self) -> None:
        """Look at all nodes. Calls that come meanwhile share the same look."""
        if self._looking is None or self._looking.done():
            self._looking = self._loop.create_task(self._take())
        await asyncio.shield(self._looking)

    async def _take(self) -> None:
        around, view = self._around, self._around.view()
        places = (
            {home.node: home.client for home in around.homes()} if view is None else _places(view)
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
        for name, told in zip(others, answers, strict=True):
            seen[name], loads[name], storage[name], kept[name] = told
            if (status := seen[name]) is not None and status.node != name:
                # Another node has taken over the address, so this one is silent.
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
        self._tell()

    def _base(self, now: float) -> Sample | None:
        """The sample to begin rates at: the newest that is about a second old, or the oldest."""
        least = now - LOOK_SECONDS + CLOSE_LOOK_SECONDS / 2
        while len(self._earlier) > 1 and self._earlier[1].at <= least:
            self._earlier.popleft()
        return self._earlier[0] if self._earlier else None

    async def _health(self, places: Mapping[str, str]) -> HealthReport | None:
        """What the controller's leader says about each node; None if it does not answer."""
        found = leader_of(CONTROLLER, self._sample.seen) if self._sample is not None else None
        to = places.get(found[0]) if found is not None else None
        if to is None:
            return None
        report = await ask(self._around.transport, to, HEALTH, HealthReport, seconds=ASK_SECONDS)
        return report if report is not None and report.leads else None

    def _tell(self) -> None:
        news, self._news = self._news, self._loop.create_future()
        if not news.done():
            news.set_result(None)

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


def _places(view: View) -> dict[str, str]:
    nodes: Mapping[Any, Any] = view.directory.nodes
    return {str(node): addresses.client for node, addresses in nodes.items()}


def _json(document: dict[str, Any]) -> bytes:
    return json.dumps(document, ensure_ascii=False, separators=(",", ":")).encode()


def _message(kind: str, data: bytes, number: int | None = None) -> bytes:
    """One server-sent event. Its data is JSON, so it has no line ends."""
    named = b"" if number is None else b"id: %d\n" % number
    return b"event: %b\n%bdata: %b\n\n" % (kind.encode(), named, data)
