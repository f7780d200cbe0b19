"""Decides which new connections the HTTP server takes from its listener, and how many.

During a flood, the port takes only as many connections as keep the node busy. Their requests then
succeed in time, so their clients keep them open, and no work is spent on replacing them.
"""

import asyncio
import logging
import socket
import ssl
from collections.abc import Callable, Collection
from functools import partial
from typing import Final

from labrpc.admission.adoption import SocketAdopter
from labrpc.admission.limit import COST_MIN
from labrpc.admission.listener import HANDSHAKES_QUEUED_MAX
from labrpc.admission.pending_connections import URGENT
from labrpc.grpc.direct.tls_port import TlsPort, class_of_hello
from shardkv.http.admission import HttpAdmission, class_of_path
from shardkv.http.connection import HttpConnection, encode_problem
from shardkv.http.message import Application
from shardkv.http.problems import shed
from shardkv.http.server_state import ServerState

log = logging.getLogger("shardkv.http.wire")

CONNECTIONS_PER_TURN: Final = 4
"""Outside a flood, the most connections to take in one iteration of the event loop."""
GROWTH_PER_TURN: Final = 4
"""During a flood, how many connections a node with spare capacity adds at a time."""
PAUSE_SECONDS: Final = 0.15
"""The time between two additional connections of a flooded port whose requests are slow."""
WASTE_SECONDS: Final = 1.0
"""Handshakes keep that pace for this long after a client has left without a response.

A handshake costs as much as ten requests. Too many of them make every request time out, and each
timeout causes another handshake.
"""


class Acceptor:
    """Implements the listener's `ConnectionHandler`. `HttpServer` describes the arguments."""

    def __init__(
        self,
        app: Application,
        state: ServerState,
        tls: ssl.SSLContext | None,
        admission: Callable[[], HttpAdmission | None],
        urgent_paths: Collection[bytes],
    ) -> None:
        self._new_connection = partial(HttpConnection, app, state)
        self._state = state
        self._admission = admission
        self._urgent_paths = frozenset(urgent_paths)
        self._loop = asyncio.get_running_loop()
        self._tls: TlsPort | None = None
        if tls is not None:
            self._tls = TlsPort(self._new_connection, tls, handshakes_max=state.connections_max)
        self._allowed_at = float("-inf")
        self._plaintext = SocketAdopter(self._new_connection, log)
        self._rejection = self._rejection_date = b""

    def classify(self, head: bytes) -> int:
        if self._tls is not None:
            return class_of_hello(head)
        words = head.split(b" ", 2)
        path = words[1].partition(b"?")[0] if len(words) > 1 else b""
        return URGENT if path in self._urgent_paths else class_of_path(path)

    def allowance(self, is_flooded: bool) -> int:
        state, admission = self._state, self._admission()
        # Clients without keep-alive need their connections replaced, or the node would idle.
        vacated, state.vacated = state.vacated, 0
        if not is_flooded:
            # Taking a burst faster than necessary would only exhaust the connection limit.
            is_crowded = len(state.connections) > state.connections_max // 8
            is_loaded = admission is not None and (admission.is_busy or admission.is_slow)
            count = 1 if is_crowded or is_loaded else min(vacated + 2, CONNECTIONS_PER_TURN)
        elif admission is not None and admission.is_busy:
            count = vacated * 3 // 4
        elif admission is not None and admission.is_slow:
            # With few connections, small batches are what makes the requests slow.
            count = vacated
            if len(state.connections) < COST_MIN or self._has_paused():
                count += 1
        else:
            count = vacated + GROWTH_PER_TURN
        if is_flooded and admission is not None:
            admission.record_flood()
        if self._tls is not None:
            count = min(count, self._handshake_allowance(self._tls, is_flooded))
        if count:
            self._allowed_at = self._loop.time()
        return count

    def _has_paused(self) -> bool:
        return self._loop.time() - self._allowed_at >= PAUSE_SECONDS

    def _handshake_allowance(self, tls: TlsPort, is_flooded: bool) -> int:
        now = self._loop.time()
        if is_flooded and now - max(tls.failed_at, self._state.abandoned_at) < WASTE_SECONDS:
            return int(not tls.queued and self._has_paused())
        # Outside a flood the next turn follows at once, so a longer queue would gain nothing.
        return max(0, (HANDSHAKES_QUEUED_MAX if is_flooded else 2) - tls.queued)

    def serve(self, connection: socket.socket, waited: float) -> None:
        if self._tls is not None:
            self._tls.adopt(connection, self._new_connection)
        else:
            self._plaintext.adopt(connection, waited)

    def rejection(self, head: bytes) -> bytes:
        if self._tls is not None:
            return b""  # The client cannot have sent a request before the handshake.
        date = self._state.date_line()
        if head.startswith(b"HEAD "):
            return encode_problem(shed(), date, is_head=True)
        if date != self._rejection_date:
            self._rejection = encode_problem(shed(), date, is_head=False)
            self._rejection_date = date
        return self._rejection

    def on_dropped(self, has_left: bool) -> None:
        if (admission := self._admission()) is not None:
            admission.count_shed(has_left)

    async def close(self) -> None:
        """End the TLS handshakes, and wait until the other sockets have become connections."""
        if self._tls is not None:
            self._tls.close()
        await self._plaintext.wait()
