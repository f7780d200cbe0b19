"""Keep a port's reserved connections free for nodes and operators.

gRPC accepts connections until the port is full, without knowing who is calling. Two rules keep
clients out of the reserve:

1. At most `connections_max` client connections may be *in use*, that is, have a call or stream
   running. A call on a further connection is rejected, which leaves that connection idle. Health
   checks and reflection do not count as use.
2. While the port has more than `connections_max` connections, idle ones are closed, starting with
   the one that has been idle the longest. A gRPC channel reconnects on its next call.

A connection that is in use is never closed. A call that is sent just as its connection closes fails
as it would after any other loss of the connection.
"""

import asyncio
import contextlib
import logging
import math
import time
from collections.abc import Callable, Collection
from typing import Final

from labrpc.errors import Refused
from labrpc.grpc.accepted_sockets import AcceptedSockets, canonical_peer
from labrpc.limits import PortLimits

CHECK_SECONDS: Final = 1.0
"""Interval between checks for idle connections, because gRPC does not announce new ones."""
CHECK_SECONDS_MIN: Final = 0.05
"""Minimum interval between checks when new clients keep arriving."""
CHECK_TIME_FACTOR: Final = 10
"""The pause after a check lasts at least this many times as long as the check did."""
FIRST_CALL_SECONDS: Final = 1.0
"""Time that a new connection, which may be an operator's, has to start its first call."""
QUIET_SECONDS: Final = 0.1
"""How long no data must have moved on a connection before it is closed.

gRPC may be receiving a request that it has not yet announced, or still be sending a response.
"""
REPORT_SECONDS: Final = 300.0
"""How long the limit is reported after it was last reached. It is logged once in this time."""

_ADVICE: Final = (
    "share one client among the threads of a process, or raise the node's open file limit if it is "
    "below 65536"
)

log = logging.getLogger("labrpc.grpc.connections")


class PortConnections:
    """The use of one port's connections, each named by the `peer()` of its gRPC calls."""

    def __init__(self, limits: PortLimits) -> None:
        self._clients_max = limits.connections_max
        # A port without a reserve serves only nodes. It keeps a quarter free of idle connections.
        headroom = 0 if limits.reserved_connections else limits.connections_max // 4
        self._open_max = limits.connections_max - headroom
        self._clients: dict[str, int] = {}  # the running calls and streams of clients
        self._others: dict[str, int] = {}  # those that do not count against the limit
        self._used_at: dict[str, float] | None = None  # None unless idle connections are closed
        self._first_seen: dict[str, float] = {}  # by canonical peer
        self._is_crowded = asyncio.Event()
        self._reached_at = self._logged_at = -math.inf
        self.evict: Callable[[], bool] = lambda: False
        """Starts to close a connection that its client can do without, if there is one."""
        self.rejected = 0
        """The number of calls and streams that were rejected at the limit."""
        self.closed = 0
        """The number of idle connections that were closed."""

    @property
    def utilization(self) -> float:
        """The fraction of `connections_max` that clients have in use."""
        return len(self._clients) / self._clients_max

    def calls_of(self, peer: str) -> int:
        """Return the number of client calls and streams that are running on a connection."""
        return self._clients.get(peer, 0)

    @property
    def with_streams(self) -> Collection[str]:
        """The connections that have a stream, or a call that counts as no client."""
        return self._others.keys()

    def begin(self, peer: str, *, is_client: bool) -> None:
        """Mark a connection as in use until `end` is called with the same arguments.

        Raises:
            Refused: The caller is a client and the limit is reached (RESOURCE_EXHAUSTED).
        """
        running = self._clients if is_client else self._others
        count = running.get(peer, 0)
        if is_client and not count and len(running) >= self._clients_max and not self.evict():
            self._mark_used(peer)
            raise self.reject()
        running[peer] = count + 1

    def end(self, peer: str, *, is_client: bool) -> None:
        """Record that a call or stream has ended."""
        running = self._clients if is_client else self._others
        count = running.pop(peer) - 1
        if count:
            running[peer] = count
        else:
            self._mark_used(peer)

    def reject(self) -> Refused:
        """Record that a client is rejected at the limit, and return its error."""
        self.rejected += 1
        self._report()
        return Refused(
            "RESOURCE_EXHAUSTED",
            f"this node has reached its limit of {self._clients_max} clients; {_ADVICE}",
        )

    @property
    def warning(self) -> str:
        """A sentence for operators if the limit was reached recently, and "" otherwise."""
        if time.monotonic() - self._reached_at >= REPORT_SECONDS:
            return ""
        return (
            f"a gRPC port has reached its limit of {self._clients_max} connections (since startup, "
            f"calls rejected: {self.rejected}, idle connections closed: {self.closed}); {_ADVICE}"
        )

    async def close_idle(self, sockets: AcceptedSockets) -> None:
        """Close idle connections whenever the port has too many, until canceled."""
        used_at = self._used_at = {}
        has_failed = False
        while True:
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(CHECK_SECONDS):
                    await self._is_crowded.wait()
            self._is_crowded.clear()
            began = time.monotonic()
            try:
                await self._check(sockets, used_at)
            except OSError as error:
                if not has_failed:
                    log.warning("cannot look for idle gRPC connections: %s", error)
                has_failed = True
                used_at.clear()
            pause = CHECK_TIME_FACTOR * (time.monotonic() - began)
            await asyncio.sleep(min(max(pause, CHECK_SECONDS_MIN), CHECK_SECONDS))

    async def _check(self, sockets: AcceptedSockets, used_at: dict[str, float]) -> None:
        began = time.monotonic()
        # `used_at` also holds connections that have closed, and only a search reveals which.
        must_search = len(used_at) > self._open_max
        found = await sockets.find(if_more_than=0 if must_search else self._open_max)
        if found is None:
            self._first_seen.clear()
            return
        # There is no await below, so no call can begin on a connection that was found idle.
        now = time.monotonic()
        self._first_seen = {one.peer: self._first_seen.get(one.peer, now) for one in found}
        idle_since = {peer: at + FIRST_CALL_SECONDS for peer, at in self._first_seen.items()}
        for peer, at in list(used_at.items()):
            if (name := canonical_peer(peer)) in idle_since:
                idle_since[name] = at
            elif at < began:
                del used_at[peer]
        excess = len(found) - self._open_max
        if excess <= 0:
            return
        in_use = {canonical_peer(peer) for peer in (*self._clients, *self._others)}
        idle = [one for one in found if one.peer not in in_use and idle_since[one.peer] <= now]
        closed = 0
        for one in sorted(idle, key=lambda one: idle_since[one.peer]):
            closed += sockets.close_if_quiet(one, QUIET_SECONDS)
            if closed == excess:
                break
        if closed:
            self.closed += closed
            self._report()
        if closed < min(excess, len(idle)):  # the others will soon be quiet
            self._is_crowded.set()

    def _mark_used(self, peer: str) -> None:
        used_at = self._used_at
        if used_at is not None:
            if len(used_at) >= self._open_max and peer not in used_at:
                self._is_crowded.set()
            used_at[peer] = time.monotonic()

    def _report(self) -> None:
        now = self._reached_at = time.monotonic()
        if now - self._logged_at >= REPORT_SECONDS:
            self._logged_at = now
            log.warning("%s", self.warning)
