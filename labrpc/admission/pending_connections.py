"""The connections that a listener has accepted but not yet given to its server."""

import socket
from collections import OrderedDict
from collections.abc import Callable
from typing import Final

from labrpc.system.accepting import peek
from labrpc.system.sockets import READABLE, new_poll

PEEK_BYTES: Final = 256
URGENT: Final = -1
"""The class of connections that never wait, such as health probes."""
CLASSES: Final = 61
"""The most sources that one IP address can appear to be."""
LIGHT_FACTOR: Final = 4
"""A source is light if the average source has this many times as many pending connections."""


class PendingConnection:
    """An accepted socket. `head` is the start of its input, which arrived by `arrived_at`."""

    __slots__ = ("address", "arrived_at", "head", "queue", "socket", "source")

    queue: "Queue"

    def __init__(self, accepted: socket.SocketType, address: str, now: float) -> None:
        self.socket = accepted
        self.address = address
        self.arrived_at = now
        self.head = b""
        self.source: tuple[str, int] | None = None


Queue = OrderedDict[PendingConnection, None]


class PendingConnections:
    """Sorts connections by their first bytes. Every queue has its oldest connection first.

    Invariant: each connection is in `all` and in exactly one other queue.

    Args:
        classify: Returns `URGENT`, or a hash that tells the programs at one address apart.
    """

    def __init__(self, classify: Callable[[bytes], int]) -> None:
        self.all = Queue()
        self.urgent = Queue()
        self.light = Queue()
        self.ordinary = Queue()
        self._silent = Queue()
        self._classify = classify
        self._counts: dict[tuple[str, int], int] = {}
        self._poll = new_poll()
        self._polled: dict[int, PendingConnection] = {}

    def add(self, connection: PendingConnection) -> None:
        self.all[connection] = None
        head = peek(connection.socket, PEEK_BYTES)
        if head is None:
            descriptor = connection.socket.fileno()
            self._poll.register(descriptor, READABLE)
            self._polled[descriptor] = connection
            connection.queue = self._silent
        else:
            connection.head = head
            connection.queue = self._choose_queue(connection)
        connection.queue[connection] = None

    def remove(self, connection: PendingConnection) -> None:
        """Remove a connection, whose socket must still be open."""
        del self.all[connection], connection.queue[connection]
        if connection.queue is self._silent:
            descriptor = connection.socket.fileno()
            self._poll.unregister(descriptor)
            del self._polled[descriptor]
        elif connection.source is not None:
            self._counts[connection.source] -= 1
            if not self._counts[connection.source]:
                del self._counts[connection.source]

    def sort_silent(self, now: float) -> None:
        """Sort the connections whose first bytes have arrived since they were added."""
        if self._polled:
            for descriptor, _ in self._poll.poll(0):
                connection = self._polled[descriptor]
                self.remove(connection)
                connection.arrived_at = now
                self.add(connection)

    def _choose_queue(self, connection: PendingConnection) -> Queue:
        found = self._classify(connection.head)
        if found == URGENT:
            return self.urgent
        source = connection.source = connection.address, found % CLASSES
        count = self._counts[source] = self._counts.get(source, 0) + 1
        is_light = LIGHT_FACTOR * count * len(self._counts) <= len(self.ordinary)
        return self.light if is_light else self.ordinary
