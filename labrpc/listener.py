"""A TCP listener that keeps a flood of new connections away from its server.

A client that times out closes its connection and retries on a new one. The kernel's listen queue is
first in, first out, so during a spike it delivers only connections that have been abandoned, and
health probes wait behind them. This listener empties that queue, and holds the sockets without a
transport or a TLS session until the server can take them.

Invariant: **the server has seen nothing of a connection that is dropped here,** so no request on it
had any effect.

- Urgent connections and those of light sources go first (`pending_connections.py`).
- A connection whose client has left is dropped.
- While clients keep waiting, the others are served in order and none is rejected, so bursts pass.
- Once many clients leave, the port is *flooded*. The newest connections then go first, as far as
  the server has capacity, and the oldest are rejected.
- Even dropping connections can take all of the CPU, so it gets only `TIME_SHARE`. Beyond that, a
  short listen queue makes the kernel ignore the excess, which may include probes.
"""

import asyncio
import logging
import socket
import time
from collections import deque
from collections.abc import Callable
from itertools import islice
from math import inf
from typing import Final, Protocol

from labrpc.pending_connections import PendingConnection, PendingConnections, Queue
from labrpc.system.accepting import accept, has_peer_left, send_farewell, to_socket

log = logging.getLogger(__name__)

FLOOD_DROPS: Final = 16
FLOOD_SECONDS: Final = 1.0
"""The port is flooded while `FLOOD_DROPS` connections were abandoned or displaced in this time."""
PATIENCE_SECONDS_MIN: Final = 0.05
"""A connection is not expected to be abandoned sooner than this."""
WAIT_SECONDS_MAX: Final = 2.0
"""A flooded port rejects a connection after this long."""
TIME_SHARE: Final = 0.45
TURN_SECONDS_MAX: Final = 0.05
POLL_SECONDS: Final = 0.005
BATCH: Final = 16
"""The number of connections that are handled between two readings of the clock."""
BACKLOG_SECONDS: Final = 0.3
"""The listen queue of a flooded port holds as many connections as are accepted in this time."""
BACKLOG_MIN: Final = 256
ACCEPT_RETRY_SECONDS: Final = 1.0


class ConnectionHandler(Protocol):
    """The server behind a `Listener`."""

    def classify(self, head: bytes) -> int:
        """Return the class of a connection, given its first bytes (`PendingConnections`)."""

    def allowance(self, is_flooded: bool) -> int:
        """Return how many ordinary connections to serve in this iteration of the event loop."""

    def serve(self, connection: socket.socket, waited: float) -> None:
        """Take over a connection whose first bytes have waited for this many seconds."""

    def rejection(self, head: bytes) -> bytes:
        """Return the response for a connection that will not be served, or b"" for none."""

    def on_dropped(self, has_left: bool) -> None:
        """Count a connection that was abandoned by its client, or else rejected."""


class Listener:
    """Accepts connections on all addresses of a host.

    Args:
        pending_max: The most sockets to hold. Further connections wait in the listen queue.
        half_close_seconds: See `has_peer_left`.
        clock: Returns monotonic time. Unlike uvloop's clock, it must advance during a callback.
    """

    def __init__(
        self,
        handler: ConnectionHandler,
        *,
        pending_max: int,
        half_close_seconds: float = 0.0,
        clock: Callable[[], float] = time.perf_counter,
    ) -> None:
        self.sockets: list[socket.socket] = []
        self._handler = handler
        self._pending_max = pending_max
        self._half_close_seconds = half_close_seconds
        self._clock = clock
        self._loop = asyncio.get_running_loop()
        self._families: dict[socket.socket, int] = {}
        self._pending = PendingConnections(handler.classify)
        self._dropped_at = deque([-inf] * FLOOD_DROPS, FLOOD_DROPS)
        self._is_flooded = False
        # Invariant: an open listener either has its next turn scheduled, or watches its sockets.
        self._next_turn: asyncio.Handle | None = None
        self._accept_after = -inf
        self._credit = TURN_SECONDS_MAX
        self._credited_at = self._resized_at = clock()
        self._backlog = 0
        self._accepted = 0  # Since `_resized_at`.

    async def open(self, host: str | None, port: int, *, backlog: int) -> None:
        """Listen on all addresses of `host` (None for this machine), or raise `OSError`."""
        self.sockets = await listen(host, port, backlog)
        self._families = {listening: int(listening.family) for listening in self.sockets}
        self._backlog = backlog
        self._watch_sockets()

    def close(self) -> None:
        """Stop listening, and close the connections that the server has not taken."""
        if self._next_turn is not None:
            self._next_turn.cancel()
        while self.sockets:
            listening = self.sockets.pop()
            self._loop.remove_reader(listening.fileno())
            listening.close()
        for connection in list(self._pending.all):
            self._pending.remove(connection)
            connection.socket.close()

    def record_refusal(self) -> None:
        """Record that the server has refused a connection, which is a sign of a flood too."""
        self._dropped_at.append(self._clock())

    def _watch_sockets(self) -> None:
        self._next_turn = None
        for listening in self.sockets:
            self._loop.add_reader(listening.fileno(), self._take_turn)

    def _take_turn(self) -> None:
        now = self._clock()
        self._credit = min(self._credit + TIME_SHARE * (now - self._credited_at), TURN_SECONDS_MAX)
        self._credited_at = now
        served = 0
        try:
            self._update_flood_state(now)
            until = now + (self._credit if self._is_flooded else TURN_SECONDS_MAX)
            while self._clock() < until:
                if max(self._drop_oldest(now), self._accept(now)) < BATCH:
                    break
            self._pending.sort_silent(now)
            if self._is_flooded:
                self._credit = max(self._credit - (self._clock() - now), -TURN_SECONDS_MAX)
            served = self._serve_next(now)
        finally:
            self._schedule_turn(now, served)

    def _schedule_turn(self, now: float, served: int) -> None:
        if not (self._pending.all or self._is_flooded or now < self._accept_after):
            if self._next_turn is not None:
                self._watch_sockets()
            return
        if self._next_turn is None:
            for listening in self.sockets:
                self._loop.remove_reader(listening.fileno())
        self._next_turn = self._loop.call_later(0 if served else POLL_SECONDS, self._take_turn)

    def _update_flood_state(self, now: float) -> None:
        """Decide whether the port is flooded, and size the listen queue accordingly."""
        is_flooded = now - self._dropped_at[0] < FLOOD_SECONDS
        seconds = now - self._resized_at
        if is_flooded != self._is_flooded:
            backlog = self._backlog
        elif is_flooded and seconds >= FLOOD_SECONDS:
            backlog = max(BACKLOG_MIN, int(BACKLOG_SECONDS * self._accepted / seconds))
        else:
            return
        self._is_flooded, self._resized_at, self._accepted = is_flooded, now, 0
        for listening in self.sockets:
            listening.listen(min(backlog, self._backlog))

    def _accept(self, now: float) -> int:
        """Accept a batch of connections from each socket, and return their number."""
        pending, before = self._pending, self._accepted
        for listening, family in self._families.items():
            for _ in range(BATCH):
                is_full = len(pending.all) >= self._pending_max
                if now < self._accept_after or (is_full and not self._is_flooded):
                    break
                try:
                    accepted, address = accept(listening, family)
                except (BlockingIOError, ConnectionAbortedError):
                    break
                except OSError as error:  # Probably out of file descriptors.
                    log.warning("cannot accept a connection: %s", error)
                    self._accept_after = now + ACCEPT_RETRY_SECONDS
                    break
                self._accepted += 1
                if is_full:
                    self._displace_oldest(now)
                pending.add(PendingConnection(accepted, address, now))
        return self._accepted - before

    def _displace_oldest(self, now: float) -> None:
        oldest = next(iter(self._pending.ordinary or self._pending.all))
        if not self._drop_if_abandoned(oldest, now):
            self._dropped_at.append(now)
            self._drop(oldest, has_left=False)

    def _drop_oldest(self, now: float) -> int:
        """Drop those of the oldest connections that are abandoned or overdue, and count them."""
        connections = self._pending.all
        before = len(connections)
        for connection in list(islice(connections, BATCH)):
            waited = now - connection.arrived_at
            if waited < PATIENCE_SECONDS_MIN:
                break
            if not self._drop_if_abandoned(connection, now):
                if not self._is_flooded or waited < WAIT_SECONDS_MAX:
                    break
                self._drop(connection, has_left=False)
        return before - len(connections)

    def _drop_if_abandoned(self, connection: PendingConnection, now: float) -> bool:
        if not has_peer_left(connection.socket, self._half_close_seconds):
            return False
        if connection.head:  # A TCP health check closes without sending anything.
            self._dropped_at.append(now)
        self._drop(connection, has_left=True)
        return True

    def _drop(self, connection: PendingConnection, *, has_left: bool) -> None:
        self._pending.remove(connection)
        # A client that seems to have left may still be reading, so answer it if there is time.
        should_answer = not (has_left and self._is_flooded)
        if should_answer and (response := self._handler.rejection(connection.head)):
            send_farewell(connection.socket, response)
        connection.socket.close()
        if connection.head:
            self._handler.on_dropped(has_left)

    def _serve_next(self, now: float) -> int:
        """Give the server this turn's connections, and return their number."""
        pending = self._pending
        served = 0
        if pending.urgent:
            served += self._serve(pending.urgent, BATCH, now)
        allowance = self._handler.allowance(self._is_flooded)
        if pending.light:
            served += self._serve(pending.light, max(1, allowance), now)
        others = pending.ordinary if self._is_flooded else pending.all
        return served + self._serve(others, allowance, now)

    def _serve(self, queue: Queue, count: int, now: float) -> int:
        newest_first = self._is_flooded and queue is self._pending.ordinary
        served = 0
        for _ in range(count + BATCH):
            if served == count or not queue:
                break
            connection = next(reversed(queue) if newest_first else iter(queue))
            if not self._drop_if_abandoned(connection, now):
                self._pending.remove(connection)
                waited = now - connection.arrived_at if connection.head else 0.0
                self._handler.serve(to_socket(connection.socket), waited)
                served += 1
        return served


async def listen(host: str | None, port: int, backlog: int) -> list[socket.socket]:
    """Return a non-blocking listening socket for each address of `host`, or raise `OSError`."""
    loop = asyncio.get_running_loop()
    found = await loop.getaddrinfo(
        host or None, port, type=socket.SOCK_STREAM, flags=socket.AI_PASSIVE
    )
    sockets: list[socket.socket] = []
    unsupported: OSError | None = None
    try:
        for family, _, _, _, address in dict.fromkeys(found):
            try:
                listening = socket.socket(family, socket.SOCK_STREAM)
            except OSError as error:  # A name may have an IPv6 address on a kernel without IPv6.
                unsupported = error
                continue
            sockets.append(listening)
            listening.setblocking(False)
            listening.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
            if family == socket.AF_INET6:
                listening.setsockopt(socket.IPPROTO_IPV6, socket.IPV6_V6ONLY, 1)
            listening.bind(address)
            listening.listen(backlog)
    except OSError:
        for listening in sockets:
            listening.close()
        raise
    if not sockets and unsupported is not None:
        raise unsupported
    return sockets
