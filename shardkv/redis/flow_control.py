"""The input of a Redis connection: buffering, parsing and backpressure.

If a client sends faster than it is served, the gateway pauses reading. The exception is a *stuck*
connection, one that is not reading its replies or is blocked on a key. The gateway keeps reading
from it, up to a limit, because the client may send its whole pipeline before it reads, or may
disconnect while it is blocked.
"""

import asyncio
import logging
from collections import deque
from typing import Final, Protocol

from shardkv.common.limits import KIB, MIB
from shardkv.redis.data.replies import ErrorReply
from shardkv.redis.disconnects import Phase, Trigger
from shardkv.redis.parsing import MalformedRequest, Parser
from shardkv.redis.pubsub import Subscriber, time_subscriptions
from shardkv.redis.server_commands import Caller

log = logging.getLogger("shardkv.redis")

WAITING_MAX: Final = 1_024
"""Number of queued requests on a connection at which the gateway pauses reading."""
WAITING_BYTES_MAX: Final = 4 * MIB
AHEAD_BYTES_MAX: Final = 64 * MIB
"""Read-ahead limit for one stuck connection."""
ALL_AHEAD_BYTES_MAX: Final = 128 * MIB
"""Read-ahead limit for all stuck connections together."""
STUCK_SECONDS: Final = 30.0
"""A stuck connection at its read-ahead limit is closed after reading no replies for this long.

This is also how long the commands of a disconnected client keep running.
"""
PARSED_BYTES_MAX: Final = 256 * KIB
"""Maximum amount of read-ahead input that is parsed in one event loop iteration."""


class Endpoint(Caller, Protocol):
    """A `Connection`, as its flow control, reply queue and dispatcher see it."""

    transport: asyncio.Transport
    phase: Phase
    subscriber: Subscriber

    def advance(self, trigger: Trigger) -> None: ...
    def check_authenticated(self, name: str) -> None: ...
    def close_transport(self) -> None: ...
    def disconnect(self, reason: Exception) -> None: ...
    def release(self) -> None: ...


class FlowControl:
    """Buffers and parses a connection's input, and pauses reading when there is too much.

    Input keeps its order: `requests`, then the partial request in `parser`, then `unparsed`.
    Every change of `buffered_bytes` is also applied to the gateway's `held_bytes`.
    """

    def __init__(self, conn: Endpoint) -> None:
        self._conn = conn
        self._gateway = conn.gateway
        self.parser = Parser()
        self.requests: deque[list[bytes]] = deque()
        self.unparsed = bytearray()
        # The size of `unparsed`, plus the input received since the queue was last empty.
        self.buffered_bytes = 0
        self.stall_timer: asyncio.TimerHandle | None = None  # See `STUCK_SECONDS`.
        self.is_write_paused = False  # The client is not reading.
        self.is_blocked = False  # The command in flight is waiting for a key.
        self.drained = asyncio.Event()  # Set when writing resumes.
        self.protocol_error = ErrorReply("ERR Protocol error")  # The final reply after bad input.

    def receive(self, data: bytes) -> None:
        self.add_buffered_bytes(len(data))
        if self.is_backlogged:
            self.unparsed += data
        else:
            self.parse(data)

    def parse(self, data: bytes) -> None:
        """Parse `data` and queue the requests that it completes."""
        requests: list[list[bytes]] = []
        try:
            if self._gateway.is_overfull:
                raise MalformedRequest("the gateway's request buffers are full")
            if self.parser.stalled and self._conn.needs_auth and not data:
                raise MalformedRequest(self.parser.stalled)
            self.parser.is_unauthenticated = self._conn.needs_auth
            self.parser.feed(data, requests)
        except MalformedRequest as error:
            requests.append([])  # An empty request marks the protocol error.
            self.protocol_error = ErrorReply(f"ERR Protocol error: {error}")
        else:
            time_subscriptions(requests, self._gateway.clock)
        self.requests.extend(requests)

    def parse_buffered(self) -> None:
        """Parse the next part of the read-ahead buffer. The request queue must be empty."""
        self.count_only_unparsed()
        data = bytes(self.unparsed[:PARSED_BYTES_MAX])
        del self.unparsed[:PARSED_BYTES_MAX]
        self.parse(data)

    @property
    def is_backlogged(self) -> bool:
        """Whether new input is buffered instead of being parsed immediately."""
        return bool(
            self.unparsed
            or len(self.requests) > WAITING_MAX
            or (self.requests and self.buffered_bytes > WAITING_BYTES_MAX)
            or self.parser.stalled
        )

    @property
    def _can_read_ahead(self) -> bool:
        if self._conn.user is None or self._gateway.held_bytes >= ALL_AHEAD_BYTES_MAX:
            return False
        return self.buffered_bytes < AHEAD_BYTES_MAX

    def update(self) -> None:
        """Pause or resume reading."""
        transport = self._conn.transport
        if self._conn.phase.is_eof or self._conn.phase.is_lingering or transport.is_closing():
            return
        is_stuck = self.is_write_paused or self.is_blocked
        if not self.is_backlogged:
            if is_stuck or not self.requests:
                transport.resume_reading()
        elif is_stuck and self._can_read_ahead:
            transport.resume_reading()
        else:
            transport.pause_reading()
            if is_stuck:
                self.stall_timer = self.stall_timer or asyncio.get_running_loop().call_later(
                    STUCK_SECONDS, self._abort_if_stalled, transport.get_write_buffer_size()
                )
                return
        self.cancel_stall_timer()

    def _abort_if_stalled(self, unsent: int) -> None:
        """Abort the connection if its `unsent` output has not drained, which indicates a deadlock.

        No reply has been written since the timer started, so an unchanged buffer size means that
        the client and the gateway are waiting for each other.
        """
        self.stall_timer = None
        if self._can_read_ahead or self._conn.transport.get_write_buffer_size() != unsent:
            self.update()
            return
        log.warning(
            "closing the connection of %s: it has pipelined %d bytes of requests and is not "
            "reading replies",
            self._conn.address.decode(),
            self.buffered_bytes,
        )
        self._conn.abort()

    def cancel_stall_timer(self) -> None:
        if self.stall_timer is not None:
            self.stall_timer.cancel()
            self.stall_timer = None

    def add_buffered_bytes(self, count: int) -> None:
        self.buffered_bytes += count
        self._gateway.held_bytes += count

    def count_only_unparsed(self) -> None:
        """Count only the input that is not yet a complete request."""
        unparsed = self.parser.held_bytes + len(self.unparsed)
        self.add_buffered_bytes(unparsed - self.buffered_bytes)
