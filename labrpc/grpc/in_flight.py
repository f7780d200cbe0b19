"""The work that a port has accepted: how much there is, and the tasks that do it."""

import asyncio
import logging
import secrets
from collections.abc import Coroutine, Iterator
from contextlib import contextmanager
from typing import Final

from labrpc.errors import Refused
from labrpc.limits import CLIENT, PortLimits

log = logging.getLogger("labrpc.grpc.work")

UNREAD_ANSWERS: Final = 4
"""Answers that wait to be read may take this many times `connection_bytes_max`, for a connection.
When a request is admitted, nobody knows how large its answer will be. So without this bound a
client could take all memory: it asks for a thousand large values at once, and reads none."""
RETRY_HINT: Final = "retry in 100 ms, or on another node"


class Stopping(Exception):
    """The port is closing: the operation was not begun, and may be repeated elsewhere."""

    def __init__(self) -> None:
        super().__init__("this node is shutting down")


class ConnectionInFlight:
    """What is in flight for one connection."""

    def __init__(self) -> None:
        self.operations = 0
        self.bytes = 0  # of request bodies, and of answers' bodies until they are written


class PortInFlight:
    """All that is in flight at one port, and the bounds that it must keep."""

    def __init__(self, limits: PortLimits) -> None:
        self._limits = limits
        self._tasks: set[asyncio.Task[None]] = set()
        self.operations = 0
        self.bytes = 0  # as `ConnectionInFlight.bytes`, of all connections
        self.refused = 0
        self.closing = False
        self.clients = 0
        """Clients that are connected for calls."""

    @property
    def client_share(self) -> float:
        """The share of the connection limit that clients are using, from 0 to 1."""
        return self.clients / self._limits.connections_max

    @contextmanager
    def partner(self, name: str) -> Iterator[None]:
        """Count a partner that is connected for calls, as long as the block lasts.

        Raises:
            Refused: it is a client, and there are too many (RESOURCE_EXHAUSTED).
        """
        is_client = name == CLIENT
        if is_client and self.clients >= self._limits.connections_max:
            self.refused += 1
            raise Refused(
                "RESOURCE_EXHAUSTED",
                f"this node has reached its limit of {self.clients} clients; share one client "
                "among the threads of a process, or raise the node's open file limit if it is "
                "below 65536",
            )
        self.clients += is_client
        try:
            yield
        finally:
            self.clients -= is_client

    def admit(self, share: ConnectionInFlight, size: int) -> None:
        """Accept an operation of `size` bytes; it counts until `release`.

        Raises:
            Stopping: the port is closing.
            Refused: a bound is met (RESOURCE_EXHAUSTED).
        """
        limits = self._limits
        if self.closing:
            raise Stopping
        if share.operations >= limits.connection_operations_max:
            bound = f"{limits.connection_operations_max} in-flight operations per connection"
        elif share.bytes + size > limits.connection_bytes_max and share.operations:
            bound = f"{limits.connection_bytes_max} in-flight bytes per connection"
        elif self.operations >= limits.node_operations_max:
            bound = f"{limits.node_operations_max} in-flight operations per node"
        elif self.bytes + size > limits.node_bytes_max and self.operations:
            bound = f"{limits.node_bytes_max} in-flight bytes per node"
        else:
            self.operations += 1
            self.bytes += size
            share.operations += 1
            share.bytes += size
            return
        self.refused += 1
        raise Refused("RESOURCE_EXHAUSTED", f"reached the limit of {bound}; {RETRY_HINT}")

    def keep(self, share: ConnectionInFlight, size: int) -> None:
        """Count an answer of `size` bytes, too, until `release`.

        Raises:
            Refused: a bound is met. The code is INTERNAL, because the operation was carried out.
        """
        limits = self._limits
        unread_max = UNREAD_ANSWERS * limits.connection_bytes_max
        if share.bytes + size > unread_max and share.operations > 1:
            bound = (
                f"response dropped: reached the limit of {unread_max} unread bytes per connection"
            )
        elif self.bytes + size > limits.node_bytes_max and self.operations > 1:
            bound = (
                f"response dropped: reached the limit of {limits.node_bytes_max} in-flight "
                "bytes per node"
            )
        else:
            share.bytes += size
            self.bytes += size
            return
        self.refused += 1
        raise Refused("INTERNAL", bound)

    def release(self, share: ConnectionInFlight, size: int) -> None:
        """Stop counting an operation. `size` is what was admitted and kept for it."""
        self.operations -= 1
        self.bytes -= size
        share.operations -= 1
        share.bytes -= size

    def start(self, job: Coroutine[object, object, None]) -> None:
        """Run a job in a task of its own. Only `drain` cancels it, not a caller that goes away."""
        task = asyncio.get_running_loop().create_task(job)
        self._tasks.add(task)
        task.add_done_callback(self._tasks.discard)

    def close(self) -> None:
        """Admit no more."""
        self.closing = True

    async def drain(self, grace: float) -> None:
        """Admit no more. Jobs that run get `grace` seconds to end, and then are cancelled."""
        self.close()
        if self._tasks:
            await asyncio.wait(self._tasks, timeout=grace)
        left = list(self._tasks)
        for task in left:
            task.cancel()
        await asyncio.gather(*left, return_exceptions=True)


def internal_error(what: str, error: BaseException) -> Refused:
    """Log an exception under a new number, and tell the caller only the number."""
    number = secrets.token_hex(4)
    log.error("error %s in %s", number, what, exc_info=error)
    return Refused("INTERNAL", f"internal error; search the server's log for {number}")
