"""The output of a Redis connection: its replies, in the order of their requests."""

from collections import deque
from typing import Final

from shardkv.redis.admission import Turns
from shardkv.redis.data.replies import ErrorReply, Reply, encode
from shardkv.redis.flow_control import WAITING_BYTES_MAX, Endpoint, FlowControl
from shardkv.redis.pubsub import UNSENT_BYTES_MAX

IN_FLIGHT_MAX: Final = 256
IN_FLIGHT_MIN: Final = 4
"""Lower bound on a connection's window, which limits its batches; `IN_FLIGHT_MAX` is the upper.

The window shrinks as replies get longer, because a request of a few bytes can return a megabyte.
"""


class ReplySlot:
    """A position in the reply order, and the encoded reply once it is ready.

    A `protocol` of 0 means that the reply is suppressed.
    """

    __slots__ = ("data", "protocol", "started_at")

    def __init__(self, protocol: int, started_at: float) -> None:
        self.protocol = protocol
        self.started_at = started_at
        self.data: bytes | None = None


class ReplyQueue:
    """Sends replies in request order."""

    def __init__(self, conn: Endpoint, flow: FlowControl, turns: Turns) -> None:
        self._conn = conn
        self._gateway = conn.gateway
        self._flow = flow
        self._turns = turns
        self.slots: deque[ReplySlot] = deque()
        self.window = 16 * IN_FLIGHT_MIN  # The most replies that are computed before a flush.
        self.sent_at = 0.0

    def reserve(self) -> ReplySlot:
        slot = ReplySlot(self._conn.protocol, self._gateway.timer())
        if self._conn.replies_to_skip:
            self._conn.replies_to_skip -= 1
            slot.protocol = 0
        self.slots.append(slot)
        return slot

    def add(self, reply: Reply) -> None:
        self.fill(self.reserve(), reply)

    def fill(self, slot: ReplySlot, reply: Reply) -> None:
        if not slot.protocol or self._conn.phase.is_disconnected:
            slot.data = b""
            return
        try:
            slot.data = data = encode(reply, slot.protocol)
        except ErrorReply as too_long:
            slot.data = data = encode(too_long)
        if data and data[0] == 45:  # "-" starts an error reply.
            self._gateway.count_error(data)

    def push(self, message: Reply) -> None:
        """Send a push message. All earlier replies have already been written."""
        transport = self._conn.transport
        if not transport.is_closing():
            transport.write(encode(message, self._conn.protocol))
            if transport.get_write_buffer_size() > UNSENT_BYTES_MAX:
                transport.abort()

    def add_last(self, reply: Reply) -> None:
        self.add(reply)
        self._conn.close_gracefully()

    def flush(self) -> None:
        """Send the completed replies, up to the first one that is still pending."""
        ready: list[bytes] = []
        slots = self.slots
        now, observe = self._gateway.timer(), self._gateway.latency.observe
        while slots and (data := slots[0].data) is not None:
            ready.append(data)
            # Time spent blocked on a key does not count as latency.
            if started_at := slots.popleft().started_at:
                observe(now - started_at)
        if ready:
            self.sent_at = now
            if self._turns.running:
                self._turns.release_finished()
        transport, phase = self._conn.transport, self._conn.phase
        if phase.is_disconnected or phase.is_lingering or transport.is_closing():
            return
        if ready:
            self._flow.cancel_stall_timer()
            data = b"".join(ready)
            capacity = WAITING_BYTES_MAX * len(ready) // max(len(data), 1)
            self.window = max(min(capacity, 2 * self.window, IN_FLIGHT_MAX), IN_FLIGHT_MIN)
            transport.write(data)
        if self._conn.phase.is_closing and not slots:
            self._conn.close_transport()
