"""A connection pool that lends `BlockingConnection`s to threads.

The event loop opens, checks and retires the connections. Each belongs to an ordinary call stream,
so it has passed the same authentication and peer checks as any other, counts against the node's
connection limit, and is not used after that stream has closed.

`borrow` and `release` take no lock, because a signal handler may call the client while its thread
is inside either of them. Each is a single operation on a list, so a connection has at most one
holder. The pool keeps only a weak reference to a borrowed connection: if an interrupt makes its
holder drop it, the connection is closed and its slot becomes free.
"""

import asyncio
import logging
import os
import weakref
from collections.abc import Callable
from functools import partial
from typing import Final

from google.protobuf.message import DecodeError

from labrpc.backoff import Backoff
from labrpc.clock import monotonic
from labrpc.grpc import green_threads
from labrpc.grpc.client.blocking import BlockingConnection
from labrpc.grpc.client.blocking_dialer import open_blocking
from labrpc.grpc.client.blocking_grpc import BlockingGrpcConnection
from labrpc.grpc.client.dialer import CLOSE_GRACE_SECONDS, Stream, StreamLost, StreamOpener
from labrpc.grpc.direct.direct import DirectConnectFailed
from labrpc.limits import KEEPALIVE_TIMEOUT_SECONDS

CONNECTIONS_MAX: Final = 8
"""Maximum connections from one client to one node. Further threads use the event loop's."""
MISSES_PER_DIAL: Final = 4
"""Number of calls that must find no idle connection before another one is opened.

A process that makes only a few calls therefore opens none.
"""
IDLE_SECONDS: Final = 60.0
"""Idle time after which a connection is closed."""
BACKOFF_SECONDS_MIN: Final = 1.0
BACKOFF_SECONDS_MAX: Final = 60.0
"""Bounds of the backoff after a connection could not be opened."""
PING_SECONDS: Final = KEEPALIVE_TIMEOUT_SECONDS / 6
"""Interval at which the event loop answers the pings on idle gRPC connections."""

_Reference = weakref.ref[BlockingConnection]

log = logging.getLogger("labrpc.grpc.blocking_pool")


class _NodePool:
    """The connections to one address."""

    def __init__(self, opener: StreamOpener) -> None:
        self.opener = opener
        self.idle: list[BlockingConnection] = []  # the most recently used is last
        self.connections: dict[_Reference, Stream | None] = {}
        """All connections, idle or lent, with the gRPC stream of each direct one."""
        self.misses = 0
        self.dial_task: asyncio.Task[None] | None = None
        self.paused_until = 0.0
        self.backoff = Backoff(None, BACKOFF_SECONDS_MIN, BACKOFF_SECONDS_MAX)

    def retire(self, connection: BlockingConnection) -> None:
        """Never lend the connection again. It closes as soon as no thread holds it."""
        connection.is_retired = True
        self.remove_idle(connection)

    def remove_idle(self, connection: BlockingConnection) -> bool:
        """Take a connection out of the idle list, and return whether it was there."""
        try:
            self.idle.remove(connection)
        except ValueError:  # a thread holds it
            return False
        return True

    def grpc_connections(self) -> list[BlockingGrpcConnection]:
        found = (reference() for reference in self.connections)
        return [one for one in found if isinstance(one, BlockingGrpcConnection)]


class BlockingPool:
    """One transport's blocking connections.

    Args:
        opener: Returns the `StreamOpener` for call streams to an address.
    """

    def __init__(self, opener: Callable[[str], StreamOpener]) -> None:
        self._opener = opener
        self._nodes: dict[str, _NodePool] = {}
        self._pid = os.getpid()
        self._closed = False
        self._ping_timer: asyncio.TimerHandle | None = None

    # On any thread

    def borrow(self, address: str) -> BlockingConnection | None:
        """Take an idle connection for this thread's exclusive use, if there is one."""
        node = self._nodes.get(address)
        if node is None:
            return None
        try:
            return node.idle.pop()
        except IndexError:
            node.misses += 1
            return None

    def release(self, connection: BlockingConnection) -> None:
        """Return a borrowed connection. It is reused only if its last call received a reply."""
        node = self._nodes[connection.address]
        if not connection.is_reusable:
            connection.abort()
            return
        node.idle.append(connection)
        if connection.is_retired:  # checked last, because the loop may retire it at any moment
            node.remove_idle(connection)

    # On the event loop

    def maybe_grow(self, address: str) -> None:
        """Open another connection in the background if enough calls have found none idle."""
        node = self._nodes.get(address)
        if node is None:
            node = self._nodes[address] = _NodePool(self._opener(address))
            node.misses = 1
        if (
            node.misses >= MISSES_PER_DIAL
            and len(node.connections) < CONNECTIONS_MAX
            and node.dial_task is None
            and monotonic() >= node.paused_until
            and not self._closed
            # The program may have been patched since it connected.
            and not green_threads.is_monkey_patched()
        ):
            node.dial_task = asyncio.get_running_loop().create_task(self._dial(node))

    def drop_idle(self, address: str) -> None:
        """Close the idle connections to a node that has failed, so that no thread waits on one."""
        self._nodes[address].idle.clear()

    def retire_all(self, address: str) -> Callable[[], bool]:
        """Retire an address's connections. Return a function that tells if any is still open."""
        node = self._nodes.get(address)
        if node is None:
            return lambda: False
        references = list(node.connections)
        for reference in references:
            if (connection := reference()) is not None:
                node.retire(connection)
        return lambda: any(reference in node.connections for reference in references)

    def check_peers(self) -> None:
        """Close the connections whose peers have turned out to be the wrong nodes."""
        for node in self._nodes.values():
            for reference in list(node.connections):
                connection = reference()
                if connection is not None and node.opener.reject_if_wrong_peer(connection.peer):
                    self._close(node, reference, grace=0)

    def trim(self) -> None:
        """Close the connections that were idle for `IDLE_SECONDS` or would block greenlets.

        Also close those that speak gRPC when it is time to try direct connections again.
        """
        for node in self._nodes.values():
            node.misses = 0
            if node.opener.should_retry_direct:
                node.opener.cancel_direct_retry()
                for fallback in node.grpc_connections():
                    node.retire(fallback)
            for connection in list(node.idle):
                if (
                    monotonic() - connection.used_at > IDLE_SECONDS
                    or green_threads.is_monkey_patched()
                ):
                    node.retire(connection)

    async def close(self) -> None:
        """Close all connections. Threads that are waiting on one wake up with an error."""
        self._closed = True
        dials = [node.dial_task for node in self._nodes.values() if node.dial_task is not None]
        for dial in dials:
            dial.cancel()
        for node in self._nodes.values():
            for reference in list(node.connections):
                self._close(node, reference, grace=0)
        if self._ping_timer is not None:
            self._ping_timer.cancel()
        await asyncio.gather(*dials, return_exceptions=True)

    async def _dial(self, node: _NodePool) -> None:
        try:
            connection, stream = await open_blocking(node.opener)
        except (StreamLost, DirectConnectFailed, DecodeError) as error:
            log.debug("no blocking connection to %s: %s", node.opener.address, error)
            node.paused_until = monotonic() + node.backoff.next()
            return
        finally:
            node.dial_task, node.misses = None, 0
        node.backoff.reset()
        on_collected = partial(self._on_collected, asyncio.get_running_loop(), node)
        reference = weakref.ref(connection, on_collected)
        node.connections[reference] = stream
        node.idle.append(connection)
        if stream is not None:
            # A node that shuts down gracefully closes the stream while replies are in transit.
            stream.on_close(partial(self._close, node, reference, grace=CLOSE_GRACE_SECONDS))
        elif self._ping_timer is None:
            self._answer_pings()

    def _answer_pings(self) -> None:
        """Keep the idle gRPC connections alive, and repeat that as long as there are any."""
        self._ping_timer = None
        for node in self._nodes.values():
            for connection in node.grpc_connections():
                if self._ping_timer is None:
                    loop = asyncio.get_running_loop()
                    self._ping_timer = loop.call_later(PING_SECONDS, self._answer_pings)
                is_due = monotonic() - connection.used_at >= PING_SECONDS
                if is_due and node.remove_idle(connection) and connection.keep_alive():
                    node.idle.insert(0, connection)

    def _on_collected(
        self, loop: asyncio.AbstractEventLoop, node: _NodePool, reference: _Reference
    ) -> None:
        """Free the slot of a connection that has no references left. This may run on any thread."""
        if os.getpid() == self._pid and not loop.is_closed():
            loop.call_soon_threadsafe(self._close, node, reference, 0)

    def _close(self, node: _NodePool, reference: _Reference, grace: float) -> None:
        """Close a connection's stream now, and abort any call in flight on it after `grace`."""
        if reference not in node.connections:
            return
        if (stream := node.connections.pop(reference)) is not None:
            stream.cancel()
        if (connection := reference()) is not None:
            node.retire(connection)
            if grace:
                asyncio.get_running_loop().call_later(grace, connection.abort)
            else:
                connection.abort()
