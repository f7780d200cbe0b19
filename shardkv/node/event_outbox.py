"""Deliver the events that only one node can observe to all other nodes.

Delivery is at least once while the sender runs, and the receiver's event log drops duplicates. A
node that is down or starting gets its events later, with their original times.
"""

import asyncio
import json
from collections import deque
from collections.abc import Callable, Iterable, Mapping
from typing import Final, NamedTuple

from labrpc.transport import Transport
from raft.host.background import wait_for_event
from shardkv.diagnosis.ask_nodes import CALL_SECONDS, try_call
from shardkv.diagnosis.events import Event, encode_event
from shardkv.protocol.admin import Ack
from shardkv.protocol.monitoring import SHARE_EVENTS, SharedEvent, SharedEvents

BACKLOG_MAX: Final = 100
RETRY_SECONDS: Final = 5.0
RETAIN_SECONDS: Final = 3600.0


class _Entry(NamedTuple):
    event: Event
    at: float
    expires_at: float
    waiting: set[str]  # the nodes that have not acknowledged the event


class EventOutbox:
    """The events that other nodes have yet to receive.

    Args:
        peers: Returns the client address of each other registered node, by name.
    """

    def __init__(self, transport: Transport, peers: Callable[[], Mapping[str, str]]) -> None:
        self._transport = transport
        self._peers = peers
        self._loop = asyncio.get_running_loop()
        self._entries: deque[_Entry] = deque(maxlen=BACKLOG_MAX)
        self._added = asyncio.Event()

    def add(self, event: Event, *, ago: float = 0.0, retain: float = RETAIN_SECONDS) -> None:
        """Queue an event from `ago` seconds ago, and stop trying after `retain` seconds."""
        now = self._loop.time()
        self._entries.append(_Entry(event, now - ago, now + retain, set(self._peers())))
        self._added.set()

    async def run(self) -> None:
        """Deliver events until canceled."""
        while True:
            await wait_for_event(self._added, RETRY_SECONDS if self._entries else None)
            self._added.clear()
            now, peers = self._loop.time(), self._peers()
            due = [e for e in self._entries if e.expires_at > now and e.waiting & peers.keys()]
            self._entries = deque(due, maxlen=BACKLOG_MAX)
            await asyncio.gather(*[self._send(node, to, due) for node, to in peers.items()])

    async def _send(self, node: str, to: str, due: list[_Entry]) -> None:
        entries = [entry for entry in due if node in entry.waiting]
        if not entries:
            return
        now = self._loop.time()
        if await send_events(self._transport, to, [(e.event, now - e.at) for e in entries]):
            for entry in entries:
                entry.waiting.discard(node)


async def send_events(transport: Transport, to: str, events: Iterable[tuple[Event, float]]) -> bool:
    """Send events, each with its age in seconds, and return whether they were acknowledged."""
    request = SharedEvents(tuple([_to_message(*pair) for pair in events]))
    reply = await try_call(transport, to, SHARE_EVENTS, Ack, request, seconds=CALL_SECONDS)
    return reply is not None


def _to_message(event: Event, ago: float) -> SharedEvent:
    key = tuple(map(str, event.key))
    return SharedEvent(key, event.kind, event.text, encode_event(event.details), int(ago * 1000))


def from_message(message: SharedEvent) -> Event:
    """Return the event that another node has sent.

    Raises:
        ValueError: Its details are not a JSON object.
    """
    details = json.loads(message.details)
    if not isinstance(details, dict):
        raise ValueError("the details of an event must be a JSON object")
    return Event(message.key, message.kind, message.text, details)
