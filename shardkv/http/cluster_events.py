"""The cluster monitor, which polls all nodes and broadcasts the results to `/events` clients.

Without clients, the monitor does not poll other nodes, so an idle cluster stays idle. With clients,
it polls all nodes once per second, and all clients share the result. During a shard migration it
polls 4 times per second, so that the migration's phases are visible.

The monitor only reads the event log (`shardkv/node/event_log.py`), so the log is the same whether
or not a client is connected.
"""

import asyncio
import logging
from collections import deque
from collections.abc import AsyncIterator, Callable, Iterable
from typing import Any, Final, NamedTuple

from labrpc.transport import Transport
from raft.host.background import cancel_and_wait, start_supervised_task, wait_shielded
from shardctrler.types import View
from shardkv.diagnosis.events import EventLog
from shardkv.diagnosis.reports import fetch_health_report, fetch_node_reports
from shardkv.diagnosis.self_checks import peek_self_checks
from shardkv.diagnosis.survey import call_nodes
from shardkv.errors import Unavailable
from shardkv.http.cluster import Sample, cluster_document
from shardkv.http.replies import RETRY_MS, encode_json
from shardkv.protocol.admin import STATUS, NodeLoad, NodeLocation, NodeStatus
from shardkv.protocol.hinted_handoff import HINT_STATUS, HintQueueStatus
from shardkv.protocol.monitoring import DETAILS, NodeDetails, ReportRequest

log = logging.getLogger("shardkv.http.watching")


POLL_SECONDS: Final = 1.0
FAST_POLL_SECONDS: Final = 0.25
"""Polling interval while shards are migrating."""
FAST_PERIOD_SECONDS: Final = 3.0
"""How long to poll at the fast rate after a new configuration, whose migrations may start late."""
RPC_SECONDS: Final = 0.8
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
    view: Callable[[], View | None]
    transport: Transport
    events: EventLog
    locations: Callable[[], Iterable[NodeLocation]] = tuple


class ClusterMonitor:
    """Polls the cluster on behalf of one node's HTTP clients.

    Args:
        when: Returns the current time in human-readable form.
    """

    def __init__(self, context: MonitorContext, when: Callable[[], str]) -> None:
        self.events = context.events
        self.watchers = 0
        self._context = context
        self._timestamp = when
        self._loop = asyncio.get_running_loop()
        self._last_wanted = float("-inf")
        self._fast_poll_until = float("-inf")
        self._config = 0
        self._sample: Sample | None = None
        self._recent_samples: deque[Sample] = deque()
        """The samples of the last second, because rates are computed over at least 1 second."""
        self._last_seen: dict[str, float] = {}
        self._number = 0
        self._document: dict[str, Any] = {}
        self._text = b""
        self._changed: asyncio.Future[None] = self._loop.create_future()
        self._poll_task: asyncio.Task[None] | None = None
        self._task: asyncio.Task[None] | None = None
        self._closed = False

    def start(self) -> None:
        self._task = start_supervised_task(
            self._run, "the cluster monitor on this node has stopped"
        )

    async def close(self) -> None:
        self._closed = True
        self._notify()
        await cancel_and_wait(self._task, self._poll_task)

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

        Raises:
            Unavailable: The monitor has closed, or its poll timed out. The stream has no other end.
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
                    pieces.append(_encode_event("log", encode_json(document), sent))
                sent = min(sent, self.events.last)  # `after` may predate a restart.
                if self._number != number:
                    number = self._number
                    pieces.append(_encode_event("cluster", self._text))
                yield b"".join(pieces) or b": still here\n\n"
                changed = self._changed
                async with asyncio.timeout(LATE_SECONDS):
                    await wait_shielded(changed)
        except TimeoutError:
            log.warning("closing an event stream because the cluster poll timed out")
            raise Unavailable("timed out polling the cluster; reconnect") from None
        else:
            raise Unavailable("this node is shutting down; reconnect")
        finally:
            self.watchers -= 1
            self._last_wanted = self._loop.time()

    async def _run(self) -> None:
        context = self._context
        while True:
            view = context.view()
            number = 0 if view is None else int(view.config.number)
            now = self._loop.time()
            if number != self._config:
                self._config, self._fast_poll_until = number, now + FAST_PERIOD_SECONDS
            wanted = self.watchers or now - self._last_wanted < LINGER_SECONDS
            pause = FAST_POLL_SECONDS if now < self._fast_poll_until else POLL_SECONDS
            if wanted and (
                self._sample is None or now - self._sample.at > pause - FAST_POLL_SECONDS / 2
            ):
                await self._poll()
            # Wake more often than the polling interval, so that clients see a new configuration
            # promptly.
            await asyncio.sleep(FAST_POLL_SECONDS if wanted else POLL_SECONDS)

    async def _poll(self) -> None:
        """Poll all nodes. Concurrent callers share a single poll."""
        if self._poll_task is None or self._poll_task.done():
            self._poll_task = self._loop.create_task(self._collect_sample())
        await wait_shielded(self._poll_task)

    async def _collect_sample(self) -> None:
        context, view = self._context, self._context.view()
        transport, own = context.transport, context.status()
        others = (
            {location.node: location.client for location in context.locations()}
            if view is None
            else view.directory.client_addresses()
        )
        others.pop(context.node, None)
        nodes = {**others, context.node: own.client}
        statuses, (reports, _), hint_queues, details = await asyncio.gather(
            call_nodes(transport, others, STATUS, NodeStatus, RPC_SECONDS),
            fetch_node_reports(transport, nodes, ReportRequest(storage=1), RPC_SECONDS),
            call_nodes(transport, nodes, HINT_STATUS, HintQueueStatus, RPC_SECONDS),
            call_nodes(transport, nodes, DETAILS, NodeDetails, RPC_SECONDS),
        )
        now = self._loop.time()
        # A node whose address another node has taken over counts as unresponsive.
        up = {name: one for name, one in statuses.items() if one.node == name} | {context.node: own}
        seen = {name: up.get(name) for name in sorted(nodes)}
        self._last_seen |= dict.fromkeys(up, now)
        health, self_checks = await asyncio.gather(
            fetch_health_report(transport, seen, RPC_SECONDS),
            peek_self_checks(transport, seen, RPC_SECONDS),
        )
        sample = Sample(
            now,
            seen,
            {name: report for name, report in reports.items() if name in up},
            {name: at for name, at in self._last_seen.items() if name in seen},
            health,
            {name: queue for name, queue in hint_queues.items() if name in up},
            tuple(name for name, one in details.items() if one.alarms),
            self_checks,
        )
        self._sample = sample
        self._number += 1
        self._document = cluster_document(
            context.node,
            view,
            self._baseline_sample(now),
            sample,
            when=self._timestamp(),
            number=self._number,
            locations=context.locations(),
        )
        self._recent_samples.append(sample)
        if any(shard["phase"] == "moving" for shard in self._document["shards"]):
            self._fast_poll_until = max(self._fast_poll_until, now + POLL_SECONDS)
        self._text = encode_json(self._document)
        self._notify()

    def _baseline_sample(self, now: float) -> Sample | None:
        """Return the baseline for rates: the newest sample about 1 second old, or the oldest."""
        cutoff = now - POLL_SECONDS + FAST_POLL_SECONDS / 2
        while len(self._recent_samples) > 1 and self._recent_samples[1].at <= cutoff:
            self._recent_samples.popleft()
        return self._recent_samples[0] if self._recent_samples else None

    def _notify(self) -> None:
        changed, self._changed = self._changed, self._loop.create_future()
        if not changed.done():
            changed.set_result(None)


def _encode_event(kind: str, data: bytes, number: int | None = None) -> bytes:
    """Encode one server-sent event. `data` is JSON, so it contains no line breaks."""
    id_line = b"" if number is None else b"id: %d\n" % number
    return b"event: %b\n%bdata: %b\n\n" % (kind.encode(), id_line, data)
