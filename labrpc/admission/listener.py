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
- Even dropping connections can take all of the CPU, so it gets only `TIME_SHARE`. Beyond that, the
  kernel ignores most attempts from the flooding addresses (`flood.py`), including their probes.
"""

import asyncio
import contextlib
import errno
import logging
import os
import socket
import time
from collections.abc import Callable
from itertools import islice
from math import inf
from typing import Final, Protocol

from labrpc.admission.flood import FloodState
from labrpc.admission.pending_connections import PendingConnection, PendingConnections, Queue
from labrpc.grpc.addresses import resolve
from labrpc.system.accepting import accept, has_peer_left, send_farewell, to_socket
from labrpc.system.syn_filter import filter_syns

log = logging.getLogger(__name__)

PATIENCE_SECONDS_MIN: Final = 0.05
"""A connection is not expected to be abandoned sooner than this."""
FRESH_SECONDS: Final = 0.1
PATIENT_SECONDS: Final = 1.2
"""A flooded port serves no connection between these ages, since its client is about to leave."""
WAIT_SECONDS_MAX: Final = 2.0
"""A flooded port rejects a connection after this long."""
TIME_SHARE: Final = 0.15
CATCH_UP_TIME_SHARE: Final = 0.5
"""The share while throttling has just begun, because probes wait behind the earlier attempts."""
TURN_SECONDS_MAX: Final = 0.05
POLL_SECONDS: Final = 0.025
RETRY_SECONDS: Final = 0.001
"""Outside a flood, how soon a server that took no connection is asked again."""
BATCH: Final = 16
"""The number of connections that are handled between two readings of the clock."""
OVERRUN_BACKLOG: Final = 256
"""A short listen queue keeps its connections fresh even if the SYN filter misses the flood."""
ACCEPT_RETRY_SECONDS: Final = 1.0


class ConnectionHandler(Protocol):
    """The server behind a `Listener`."""

    def classify(self, head: bytes) -> int:
        """Return the class of a connection, given its first bytes (`PendingConnections`)."""

    def allowance(self, is_flooded: bool) -> int:
        """Return how many ordinary connections to serve now.

        It is called once per iteration of the event loop, or every `POLL_SECONDS` during a flood.
        """

    def serve(self, connection: socket.socket, waited: float) -> None:
        """Take over a connection whose first bytes have waited for this many seconds."""

    def rejection(self, head: bytes) -> bytes:
        """Return the response for a connection that will not be served, or b"" for none."""

    def on_dropped(self, has_left: bool) -> None:
        """Count a connection that was abandoned by its client, or else rejected."""


class Listener:
    """Accepts connections on all addresses of a host.

    Args:
        pending_max: The most sockets to hold. If this is less than the listen queue holds, the
            rest of a burst waits there. Otherwise, exceeding it is a flood too.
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
        self._flood = FloodState(clock())
        # Invariant: an open listener either has its next turn scheduled, or watches its sockets.
        self._next_turn: asyncio.Handle | None = None
        self._accept_after = -inf
        self._credit = TURN_SECONDS_MAX
        self._credited_at = clock()
        self._backlog = 0

    async def open(self, host: str | None, port: int, *, backlog: int) -> None:
        """Listen on all addresses of `host` (None for this machine), or raise `OSError`."""
        self.sockets = await _listen(host, port, backlog)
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

    def record_refusal(self, address: str) -> None:
        """Record that the server has refused a connection, which is a sign of a flood too."""
        self._flood.record_drop(address, self._clock())

    def _watch_sockets(self) -> None:
        self._next_turn = None
        for listening in self.sockets:
            self._loop.add_reader(listening.fileno(), self._take_turn)

    def _take_turn(self) -> None:
        now = self._clock()
        served = 0
        try:
            if self._flood.update(now):
                self._apply_throttling()
            self._drain_listen_queue(now)
            served = self._serve_next(now)
            self._flood.served += served
        finally:
            self._schedule_turn(now, served)

    def _drain_listen_queue(self, now: float) -> None:
        """Accept, sort and drop connections for as long as `TIME_SHARE` allows."""
        pending = self._pending
        time_share = CATCH_UP_TIME_SHARE if self._flood.is_catching_up else TIME_SHARE
        credit = min(self._credit + time_share * (now - self._credited_at), TURN_SECONDS_MAX)
        if credit <= 0 and not (pending.all or self._flood.is_flooded):
            self._accept(now)  # The server is waiting for these, so the time is not wasted.
        while self._clock() < now + credit:
            # Probes wait in the listen queue, so during a flood it is emptied first.
            has_more = self._accept(now) >= BATCH
            if pending.all and not (has_more and self._flood.is_flooded):
                has_more |= self._drop_oldest(now) == BATCH
            if not has_more:
                break
        pending.sort_silent(now)
        self._credit = max(credit - (self._clock() - now), -TURN_SECONDS_MAX)
        self._credited_at = now

    def _schedule_turn(self, now: float, served: int) -> None:
        if not (self._pending.all or self._flood.is_flooded or now < self._accept_after):
            if self._next_turn is not None:
                self._watch_sockets()
            return
        if self._next_turn is None:
            for listening in self.sockets:
                self._loop.remove_reader(listening.fileno())
        if self._flood.is_flooded or not self._pending.all:
            delay = POLL_SECONDS  # A flood is cheaper to handle in batches.
        else:
            delay = 0 if served else RETRY_SECONDS
        self._next_turn = self._loop.call_later(delay, self._take_turn)

    def _apply_throttling(self) -> None:
        share, addresses = self._flood.share, self._flood.heavy_addresses()
        backlog = min(self._backlog, OVERRUN_BACKLOG) if self._flood.is_overrun else self._backlog
        for listening in self.sockets:
            listening.listen(backlog)
            try:
                filter_syns(listening, addresses, share)
            except OSError as error:
                log.debug("cannot filter connection attempts: %s", error)

    def _accept(self, now: float) -> int:
        """Accept a batch of connections from each socket, and return their number."""
        pending, flood = self._pending, self._flood
        count = emptied = 0
        may_displace = flood.is_flooded or self._pending_max >= self._backlog
        for listening, family in self._families.items():
            for _ in range(BATCH):
                is_full = len(pending.all) >= self._pending_max
                if now < self._accept_after or (is_full and not may_displace):
                    break
                try:
                    accepted, address = accept(listening, family)
                except BlockingIOError, ConnectionAbortedError:
                    emptied += 1
                    break
                except OSError as error:  # Probably out of file descriptors.
                    log.warning("cannot accept a connection: %s", error)
                    self._accept_after = now + ACCEPT_RETRY_SECONDS
                    break
                count += 1
                if flood.share < 1 and has_peer_left(accepted, self._half_close_seconds):
                    accepted.close()
                    self._handler.on_dropped(has_left=True)
                    continue
                if is_full:
                    self._displace_oldest(now)
                pending.add(PendingConnection(accepted, address, now))
        flood.record_backlog(emptied < len(self._families), now)
        flood.accepted += count
        return count

    def _displace_oldest(self, now: float) -> None:
        oldest = next(iter(self._pending.ordinary or self._pending.all))
        if not self._drop_if_abandoned(oldest, now):
            self._flood.record_drop(oldest.address, now)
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
                if not self._flood.is_flooded or waited < WAIT_SECONDS_MAX:
                    break
                self._drop(connection, has_left=False)
        return before - len(connections)

    def _drop_if_abandoned(self, connection: PendingConnection, now: float) -> bool:
        if not has_peer_left(connection.socket, self._half_close_seconds):
            return False
        if connection.head:  # A TCP health check closes without sending anything.
            self._flood.record_drop(connection.address, now)
        self._drop(connection, has_left=True)
        return True

    def _drop(self, connection: PendingConnection, *, has_left: bool) -> None:
        self._pending.remove(connection)
        # A client that seems to have left may still be reading, so answer it if there is time.
        should_answer = not (has_left and self._flood.is_flooded)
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
        allowance = self._handler.allowance(self._flood.is_flooded)
        if pending.light:
            served += self._serve(pending.light, max(1, allowance), now)
        others = pending.ordinary if self._flood.is_flooded else pending.all
        return served + self._serve(others, allowance, now)

    def _serve(self, queue: Queue, count: int, now: float) -> int:
        newest_first = self._flood.is_flooded and queue is self._pending.ordinary
        served = 0
        for _ in range(count + BATCH):
            if served == count or not queue:
                break
            connection = next(reversed(queue) if newest_first else iter(queue))
            if newest_first and now - connection.arrived_at > FRESH_SECONDS:
                connection = next(iter(queue))
                if now - connection.arrived_at < PATIENT_SECONDS:
                    break
            if not self._drop_if_abandoned(connection, now):
                self._pending.remove(connection)
                waited = now - connection.arrived_at if connection.head else 0.0
                self._handler.serve(to_socket(connection.socket), waited)
                served += 1
        return served


async def _listen(host: str | None, port: int, backlog: int) -> list[socket.socket]:
    """Return a non-blocking listening socket for each address of `host`, or raise `OSError`."""
    sockets: list[socket.socket] = []
    with contextlib.ExitStack() as opened:
        for address in await resolve(host or None, port):
            try:
                listening = opened.enter_context(address.bind(socket.SOCK_STREAM))
            except OSError as error:
                if error.errno == errno.EAFNOSUPPORT:  # an IPv6 address on a kernel without IPv6
                    continue
                raise
            listening.setblocking(False)
            listening.listen(backlog)
            sockets.append(listening)
        if not sockets:
            raise OSError(errno.EAFNOSUPPORT, os.strerror(errno.EAFNOSUPPORT))
        opened.pop_all()
    return sockets
