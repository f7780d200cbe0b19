"""A port's fixed limits on in-flight calls, and the tasks that execute the calls.

The limits only bound memory. Admission control (`labrpc/admission/`) decides which calls run.
Control calls have a reserve beyond each limit, so ordinary calls cannot lock them out.
"""

import asyncio
import logging
import secrets
from collections.abc import Coroutine, Iterator
from contextlib import contextmanager
from dataclasses import replace
from math import ceil
from typing import Final

from labrpc.errors import Refused
from labrpc.grpc.server.connections import PortConnections
from labrpc.limits import CLIENT, PortLimits

log = logging.getLogger("labrpc.grpc.work")

UNREAD_RESPONSE_FACTOR: Final = 4
"""Limit on a connection's unread responses, as a multiple of `connection_bytes_max`.

The size of a response is unknown when its request is admitted. Without this limit, a client could
exhaust memory by requesting a thousand large values and reading none of them.
"""
RETRY_SECONDS: Final = 0.1
RETRY_HINT: Final = f"retry in {RETRY_SECONDS * 1000:.0f} ms, or on another node"
RESERVE_SHARE: Final = 0.25
"""Control calls may exceed each limit by this share."""


class PortClosing(Exception):
    """The port is closing. The operation was not started and can be retried on another node."""

    def __init__(self) -> None:
        super().__init__("this node is shutting down")


class ConnectionInFlight:
    """The in-flight operations and bytes of one connection."""

    def __init__(self) -> None:
        self.operations = 0
        self.long_polls = 0  # included in `operations`
        self.bytes = 0  # request bodies, plus response bodies until they are written


class PortInFlight:
    """The in-flight operations and bytes of one port, and their limits."""

    def __init__(self, limits: PortLimits) -> None:
        self._limits = limits
        self._control_limits = _with_reserve(limits)
        self.control_methods: frozenset[str] = frozenset()
        """The methods whose calls are control calls, even if the caller states no priority."""
        self.long_poll_methods: frozenset[str] = frozenset()
        """The methods whose calls mostly wait. Their handlers limit their number."""
        self._tasks: set[asyncio.Task[None]] = set()
        self.operations = 0
        self.long_polls = 0  # included in `operations`
        self.bytes = 0  # the sum of `ConnectionInFlight.bytes` over all connections
        self.refused = 0
        self.closing = False
        self.clients = 0
        """The number of clients that have a call stream open."""
        self.connections = PortConnections(limits)

    @property
    def client_utilization(self) -> float:
        """The fraction of the connection limit that clients are using, from 0 to 1."""
        return self.clients / self._limits.connections_max

    @contextmanager
    def connection(self, name: str, peer: str) -> Iterator[None]:
        """Count a peer's call stream against the connection limit for the duration of the block.

        Args:
            name: The sender name in the stream's handshake.
            peer: The gRPC connection of the stream.

        Raises:
            Refused: The peer is a client and the limit is reached (RESOURCE_EXHAUSTED).
        """
        is_client = name == CLIENT
        if is_client and self.clients >= self._limits.connections_max:
            raise self.connections.reject()
        self.connections.begin(peer, is_client=is_client)
        if is_client:
            self.clients += 1
        try:
            yield
        finally:
            if is_client:
                self.clients -= 1
            self.connections.end(peer, is_client=is_client)

    def admit(self, usage: ConnectionInFlight, size: int, is_control: bool = False) -> None:
        """Admit an operation of `size` bytes, which counts against the limits until `release`.

        Raises:
            PortClosing: The port is closing.
            Refused: A limit is reached (RESOURCE_EXHAUSTED).
        """
        limits = self._control_limits if is_control else self._limits
        if self.closing:
            raise PortClosing
        if usage.operations - usage.long_polls >= limits.connection_operations_max:
            bound = f"{limits.connection_operations_max} in-flight operations per connection"
        elif usage.bytes + size > limits.connection_bytes_max and usage.operations:
            bound = f"{limits.connection_bytes_max} in-flight bytes per connection"
        elif self.operations - self.long_polls >= limits.node_operations_max:
            bound = f"{limits.node_operations_max} in-flight operations per node"
        elif self.bytes + size > limits.node_bytes_max and self.operations:
            bound = f"{limits.node_bytes_max} in-flight bytes per node"
        else:
            self.operations += 1
            self.bytes += size
            usage.operations += 1
            usage.bytes += size
            return
        self.refused += 1
        raise Refused("RESOURCE_EXHAUSTED", f"reached the limit of {bound}; {RETRY_HINT}")

    def reserve_response(
        self, usage: ConnectionInFlight, size: int, is_control: bool = False
    ) -> None:
        """Count a response of `size` bytes against the limits until `release`.

        Raises:
            Refused: A limit is reached. The code is INTERNAL, because the operation was executed.
        """
        limits = self._control_limits if is_control else self._limits
        unread_max = UNREAD_RESPONSE_FACTOR * limits.connection_bytes_max
        if usage.bytes + size > unread_max and usage.operations > 1:
            bound = (
                f"response dropped: reached the limit of {unread_max} unread bytes per connection"
            )
        elif self.bytes + size > limits.node_bytes_max and self.operations > 1:
            bound = (
                f"response dropped: reached the limit of {limits.node_bytes_max} in-flight "
                "bytes per node"
            )
        else:
            usage.bytes += size
            self.bytes += size
            return
        self.refused += 1
        raise Refused("INTERNAL", bound)

    def release(self, usage: ConnectionInFlight, size: int) -> None:
        """Stop counting an operation. `size` is the sum given to `admit` and `reserve_response`."""
        self.operations -= 1
        self.bytes -= size
        usage.operations -= 1
        usage.bytes -= size

    def start(self, job: Coroutine[object, object, None]) -> "asyncio.Task[None]":
        """Run a job in its own task. Only `drain` cancels it; a disconnecting caller does not."""
        task = asyncio.get_running_loop().create_task(job)
        self._tasks.add(task)
        task.add_done_callback(self._tasks.discard)
        return task

    def start_long_poll(
        self, usage: ConnectionInFlight, job: Coroutine[object, object, None]
    ) -> None:
        """Like `start`, for an admitted call that must not take the place of another."""

        def end(_: object) -> None:
            self.long_polls -= 1
            usage.long_polls -= 1

        self.long_polls += 1
        usage.long_polls += 1
        self.start(job).add_done_callback(end)

    def close(self) -> None:
        """Stop admitting operations."""
        self.closing = True

    async def drain(self, grace: float) -> None:
        """Stop admitting operations, and cancel the jobs still running after `grace` seconds."""
        self.close()
        if self._tasks:
            await asyncio.wait(self._tasks, timeout=grace)
        unfinished = list(self._tasks)
        for task in unfinished:
            task.cancel()
        await asyncio.gather(*unfinished, return_exceptions=True)


def _with_reserve(limits: PortLimits) -> PortLimits:
    factor = 1 + RESERVE_SHARE
    return replace(
        limits,
        connection_operations_max=ceil(factor * limits.connection_operations_max),
        connection_bytes_max=ceil(factor * limits.connection_bytes_max),
        node_operations_max=ceil(factor * limits.node_operations_max),
        node_bytes_max=ceil(factor * limits.node_bytes_max),
    )


def internal_error(what: str, error: BaseException) -> Refused:
    """Log an exception with a random ID, and return an error that reveals only that ID."""
    error_id = secrets.token_hex(4)
    log.error("error %s in %s", error_id, what, exc_info=error)
    return Refused("INTERNAL", f"internal error; search the server's log for {error_id}")
