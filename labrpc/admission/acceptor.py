"""Decides how many new connections a server takes from its listener, and gives them a transport.

HTTP and Redis clients open a connection for each concurrent request. During a flood, a port
therefore takes only as many as keep its admission queues full. Their requests then succeed in time,
so their clients keep them open, and no work is spent on replacing them.
"""

import asyncio
import logging
import socket
import ssl
from collections.abc import Sequence
from functools import partial
from math import inf
from typing import Final, Protocol

from labrpc.admission.loop_lag import LoopLag
from labrpc.admission.queue import AdmissionQueue
from labrpc.grpc.direct.tls_port import TlsPort, class_of_hello

log = logging.getLogger(__name__)

CONNECTIONS_PER_TURN: Final = 4
"""The most connections that a server adds at a time. Each costs as much as several requests."""
REPLACED_SHARE: Final = 0.75
"""A flooded server without spare capacity replaces this share of the connections that close."""
HANDSHAKE_GAP_SECONDS: Final = 0.15
"""The pause between the TLS handshakes of a flooded server whose event loop lags.

A handshake costs as much as ten requests. Too many of them make every request time out, and each
timeout causes another handshake.
"""


class Service(Protocol):
    """The protocol that a port speaks."""

    def new_connection(self, waited: float = 0.0) -> asyncio.Protocol:
        """Create a connection whose first bytes have waited for this many seconds."""

    def queues(self) -> Sequence[AdmissionQueue]:
        """Return the queues of the port's reads and writes."""

    def take_vacated(self) -> int:
        """Return how many connections have closed after their last response since the last call."""

    def classify(self, head: bytes) -> int:
        """Return the class of a plaintext connection, given its first bytes."""

    def rejection(self, head: bytes) -> bytes:
        """Return the response for a plaintext connection that will not be served."""

    def on_dropped(self, has_left: bool) -> None:
        """Count a connection that was abandoned by its client, or else rejected."""


class Acceptor:
    """Implements the listener's `ConnectionHandler`. `TlsPort` describes `handshakes_max`."""

    def __init__(
        self, service: Service, tls: ssl.SSLContext | None, *, handshakes_max: int
    ) -> None:
        self._service = service
        self._loop = asyncio.get_running_loop()
        self._tls: TlsPort | None = None
        if tls is not None:
            self._tls = TlsPort(tls, handshakes_max=handshakes_max)
        self._lag = LoopLag()
        self._handshake_at = -inf
        self._connecting: dict[socket.socket, asyncio.Task[None]] = {}

    def classify(self, head: bytes) -> int:
        return self._service.classify(head) if self._tls is None else class_of_hello(head)

    def allowance(self, is_flooded: bool) -> int:
        queues = self._service.queues()
        is_busy = any(queue.is_busy for queue in queues)
        # Clients without keep-alive need their connections replaced, or the server would idle.
        vacated = self._service.take_vacated()
        is_lagging = is_flooded and self._lag.is_lagging()
        if not is_flooded:
            count = 1 if is_busy else min(vacated + 1, CONNECTIONS_PER_TURN)
        else:
            growth = 1 if is_lagging else CONNECTIONS_PER_TURN
            count = int(REPLACED_SHARE * vacated) if is_busy else vacated + growth
            for queue in queues:  # The excess never reaches them.
                queue.record_wait()
                queue.record_backpressure()
        if self._tls is None:
            return count
        if is_lagging:
            is_due = self._loop.time() - self._handshake_at >= HANDSHAKE_GAP_SECONDS
            count = min(count, int(is_due))
        # Further connections stay with the listener, which can still reorder them.
        return min(count, max(0, CONNECTIONS_PER_TURN - self._tls.queued))

    def serve(self, connection: socket.socket, waited: float) -> None:
        if self._tls is None:
            self._connecting[connection] = asyncio.create_task(self._connect(connection, waited))
        else:
            self._handshake_at = self._loop.time()
            self._tls.adopt(connection, self._service.new_connection)

    def rejection(self, head: bytes) -> bytes:
        # With TLS, the client cannot have sent a request before the handshake.
        return self._service.rejection(head) if self._tls is None else b""

    def on_dropped(self, has_left: bool) -> None:
        self._service.on_dropped(has_left)

    async def close(self) -> None:
        """End the TLS handshakes, and wait until the other sockets have become connections."""
        if self._tls is not None:
            self._tls.close()
        await asyncio.gather(*self._connecting.values())

    async def _connect(self, connection: socket.socket, waited: float) -> None:
        new_connection = partial(self._service.new_connection, waited)
        try:
            await self._loop.connect_accepted_socket(new_connection, connection)
        except OSError as error:
            log.debug("cannot serve a connection: %s", error)
            connection.close()
        finally:
            del self._connecting[connection]
