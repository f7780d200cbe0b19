"""The state that the connections of one HTTP server share, including their limit."""

import asyncio
from collections.abc import Callable, Coroutine
from email.utils import formatdate
from typing import Any, Final, Protocol

from labrpc.admission.slow_readers import SlowReaders
from labrpc.system.resources import open_file_limit
from shardkv.http.limits import (
    CONNECTIONS_MAX,
    EVICTABLE_AFTER_SECONDS,
    UNSENT_BYTES_MAX,
)
from shardkv.node.open_files import connection_limits

CHECK_SECONDS: Final = 1.0
"""Interval for checking that clients are receiving their responses, while any are connected."""
SPARE_CONNECTIONS: Final = 32
"""Connections beyond `CONNECTIONS_MAX` that are reserved for health probes.

If a probe failed under overload, the node would be killed and all its clients would move to the
next node.
"""
UNAUTHENTICATED_SHARE_DIVISOR: Final = 8
"""With authentication, unauthenticated connections are guaranteed 1/N of the connection limit.

They may use more until the port is full, because every connection starts out unauthenticated.
"""


class ManagedConnection(Protocol):
    """What a server needs from each `HttpConnection`, which documents these members."""

    idle_since: float | None

    def is_silent(self, now: float) -> bool: ...

    def check_timeouts(self, now: float) -> None: ...

    def shutdown(self) -> None: ...

    def close(self) -> None: ...

    def abort(self) -> None: ...


class ServerState:
    """State shared by all connections of one server."""

    def __init__(self, loop: asyncio.AbstractEventLoop, wall_clock: Callable[[], float]) -> None:
        self._loop = loop
        self._wall_clock = wall_clock
        self._date_at = float("-inf")
        self._date_line = b""
        self._is_check_scheduled = False
        self.connections: dict[ManagedConnection, None] = {}
        self.connections_max = min(
            CONNECTIONS_MAX, connection_limits(open_file_limit(), tls=False).http
        )
        self.unauthenticated: dict[ManagedConnection, None] = {}
        """The connections on which no user has logged in, oldest first."""
        self.slow_readers = SlowReaders(UNSENT_BYTES_MAX)
        self.tasks: dict[asyncio.Task[None], None] = {}
        self.refused: dict[str, int] = {}
        self.is_protected: Callable[[], bool] = lambda: False
        self.on_full: Callable[[str], None] = lambda address: None
        """Called with the address of each request that the connection limit rejects."""
        self.vacated = 0
        """Connections that closed after their last response. The acceptor resets the count."""

    @property
    def is_out_of_spares(self) -> bool:
        """Whether there are more connections than the limit and the spare ones together."""
        return len(self.connections) > self.connections_max + SPARE_CONNECTIONS

    def start_task(self, serving: Coroutine[Any, Any, None]) -> "asyncio.Task[None]":
        """Start a connection's task. `HttpServer.close` waits for these tasks."""
        task = self._loop.create_task(serving)
        self.tasks[task] = None
        task.add_done_callback(self.tasks.pop)
        return task

    def count_refusal(self, name: str) -> None:
        self.refused[name] = self.refused.get(name, 0) + 1

    def evict_connection(self) -> None:
        """Evict a connection, if possible, to free a slot for a new one.

        If unauthenticated connections exceed their share, close the oldest of them. Otherwise close
        the connection that has been idle the longest, provided that it has been idle for at least
        `EVICTABLE_AFTER_SECONDS`. If even the spare connections are taken, a connection that has
        never sent anything goes first, so that such connections cannot lock out health probes.
        """
        if self.is_out_of_spares:
            now = self._loop.time()
            silent = next((each for each in self.connections if each.is_silent(now)), None)
            if silent is not None:
                del self.connections[silent]
                silent.close()
                return
        if (
            len(self.unauthenticated) > self.connections_max // UNAUTHENTICATED_SHARE_DIVISOR
            and self.is_protected()
        ):
            victim = next(iter(self.unauthenticated))
            del self.unauthenticated[victim]
            self.connections.pop(victim, None)
            victim.abort()
            self.count_refusal("stranger")
            return
        idle = {each: each.idle_since for each in self.connections if each.idle_since is not None}
        if idle:
            oldest = min(idle, key=idle.__getitem__)
            if self._loop.time() - idle[oldest] >= EVICTABLE_AFTER_SECONDS:
                del self.connections[oldest]
                oldest.close()

    def schedule_check(self) -> None:
        """Check all connections every `CHECK_SECONDS`, until there are none."""
        if not self._is_check_scheduled:
            self._is_check_scheduled = True
            self._loop.call_later(CHECK_SECONDS, self._check_connections)

    def _check_connections(self) -> None:
        self._is_check_scheduled = False
        now = self._loop.time()
        for connection in list(self.connections):
            connection.check_timeouts(now)
        if self.connections:
            self.schedule_check()

    def date_line(self) -> bytes:
        """Return the `Date` header, which is formatted at most once a second."""
        now = self._loop.time()
        if now - self._date_at >= 1.0:
            self._date_at = now
            self._date_line = f"date: {formatdate(self._wall_clock(), usegmt=True)}\r\n".encode()
        return self._date_line
