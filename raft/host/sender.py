"""Batches the outgoing messages of all groups into one frame per peer node.

The cost of sending is mostly independent of size, so all messages that one turn produces for a node
are sent together, in frames of at most 1 MiB (or one larger message). Votes and heartbeats are
packed before appends, so that a burst of entries never delays them. Snapshots use a bulk channel
with its own connection.

A heartbeat reply is held if no read is waiting for it. It is sent with the next frame to that node,
usually this node's own heartbeats, or alone after one heartbeat interval. Two nodes that lead each
other's groups thus exchange one frame per interval in each direction instead of two. The delay is
well below the CheckQuorum timeout, which `RaftConfig` requires to be at least three intervals.
"""

import asyncio
from collections.abc import Callable
from typing import Final, Protocol

from raft.core.messages import AppendEntries, HeartbeatReply
from raft.host.envelope import Envelope
from raft.host.frames import FrameCodec
from raft.host.snapshot_stream import SnapshotChunk
from raft.ports import Outbox

FRAME_BYTES_MAX: Final = 1024 * 1024
MESSAGE_BYTES: Final = 64  # approximate size of a message without entries
ENTRY_BYTES: Final = 24  # approximate overhead per entry
TIMER_SLACK_SECONDS: Final = 0.001  # timers can fire early by the clock's resolution
SMALL_MESSAGES_MAX: Final = FRAME_BYTES_MAX // MESSAGE_BYTES  # entry-less messages per frame


class Sender(Protocol):
    """Collects envelopes during a turn and sends them at its end. The labs have their own."""

    def post(self, address: str, envelope: Envelope) -> None: ...

    def flush(self) -> None: ...

    def close(self) -> None: ...


class FrameSender:
    """The production `Sender`, which sends frames over channels.

    Args:
        dial: Returns the channel to an address, or the bulk channel if the second argument is true.
        codec: Encodes envelopes into frames that identify this node and its cluster.
        hold_seconds: How long to hold a non-urgent heartbeat reply. Use the heartbeat interval.
    """

    def __init__(
        self, dial: Callable[[str, bool], Outbox], codec: FrameCodec, hold_seconds: float = 0.1
    ) -> None:
        self._dial = dial
        self._codec = codec
        self._hold_seconds = hold_seconds
        self._held: dict[str, list[Envelope]] = {}  # non-urgent heartbeat replies, by address
        self._held_since: dict[str, float] = {}  # when the first of them was held
        self._held_timer: asyncio.TimerHandle | None = None
        self._urgent: dict[str, list[Envelope]] = {}
        self._entries: dict[str, list[Envelope]] = {}
        self.dropped = 0  # frames that a channel rejected

    def post(self, address: str, envelope: Envelope) -> None:
        content = envelope.content
        if isinstance(content, AppendEntries):
            self._entries.setdefault(address, []).append(envelope)
        elif isinstance(content, HeartbeatReply) and not content.urgent:
            self._hold(address, envelope)
        elif isinstance(content, SnapshotChunk):
            self._send(address, [envelope], bulk=True)
        else:
            self._urgent.setdefault(address, []).append(envelope)

    def _hold(self, address: str, envelope: Envelope) -> None:
        held = self._held.get(address)
        if held is not None:
            held.append(envelope)
            return
        loop = asyncio.get_running_loop()
        self._held[address], self._held_since[address] = [envelope], loop.time()
        if self._held_timer is None:
            self._held_timer = loop.call_later(self._hold_seconds, self._release_held)

    def _release_held(self) -> None:
        """Send the held replies whose time is up, and set a timer for the rest."""
        self._held_timer = None
        loop = asyncio.get_running_loop()
        held_since, hold = self._held_since, self._hold_seconds
        cutoff = loop.time() - hold + TIMER_SLACK_SECONDS
        for address in [a for a, since in held_since.items() if since <= cutoff]:
            self._urgent.setdefault(address, []).extend(self._pop_held(address))
        if held_since:  # these are due more than `TIMER_SLACK_SECONDS` from now
            self._held_timer = loop.call_at(min(held_since.values()) + hold, self._release_held)
        self.flush()

    def _pop_held(self, address: str) -> list[Envelope]:
        del self._held_since[address]
        return self._held.pop(address)

    def _cancel_timer(self) -> None:
        if self._held_timer is not None:
            self._held_timer.cancel()
            self._held_timer = None

    def close(self) -> None:
        """Discard the held replies and cancel their timer."""
        self._cancel_timer()
        self._held.clear()
        self._held_since.clear()

    def flush(self) -> None:
        if not self._urgent and not self._entries:
            return
        urgent, self._urgent = self._urgent, {}
        entries, self._entries = self._entries, {}
        if self._held:
            for address in [a for a in self._held if a in urgent or a in entries]:
                urgent.setdefault(address, []).extend(self._pop_held(address))
            if not self._held:
                self._cancel_timer()  # the common case: all were sent with this node's heartbeats
        for address, envelopes in entries.items():
            urgent.setdefault(address, []).extend(envelopes)
        for address, envelopes in urgent.items():
            fits_one_frame = address not in entries and len(envelopes) <= SMALL_MESSAGES_MAX
            if fits_one_frame or len(envelopes) == 1:
                self._send(address, envelopes, bulk=False)
            else:
                self._send_in_frames(address, envelopes)

    def _send_in_frames(self, address: str, envelopes: list[Envelope]) -> None:
        batch: list[Envelope] = []
        size = 0
        for envelope in envelopes:
            cost = _estimate_size(envelope)
            if batch and size + cost > FRAME_BYTES_MAX:
                self._send(address, batch, bulk=False)
                batch, size = [], 0
            batch.append(envelope)
            size += cost
        self._send(address, batch, bulk=False)

    def _send(self, address: str, envelopes: list[Envelope], *, bulk: bool) -> None:
        if not self._dial(address, bulk).send(self._codec.pack(envelopes)):
            self.dropped += 1


def _estimate_size(envelope: Envelope) -> int:
    content = envelope.content
    if isinstance(content, AppendEntries):
        return MESSAGE_BYTES + sum(len(entry.data) + ENTRY_BYTES for entry in content.entries)
    return MESSAGE_BYTES
