"""Decides which new connections the gateway takes from its listener, and how many.

During a flood, the gateway takes only as many connections as keep it busy. Their commands then
succeed in time, so their clients keep them open, and no work is spent on replacing them.
"""

import logging
import socket
import ssl
from functools import partial
from typing import Final

from labrpc.admission.adoption import SocketAdopter
from labrpc.admission.listener import HANDSHAKES_QUEUED_MAX
from labrpc.admission.loop_lag import LoopLag
from labrpc.admission.pending_connections import URGENT
from labrpc.grpc.direct.tls_port import TlsPort, class_of_hello
from shardkv.redis.admission import class_of_key
from shardkv.redis.connection import Connection
from shardkv.redis.gateway import CONNECTIONS_MAX, Gateway

log = logging.getLogger("shardkv.redis")

CONNECTIONS_PER_TURN: Final = 4
"""The most connections a gateway with spare capacity takes in one iteration of its event loop."""
HANDSHAKE_GAP_SECONDS: Final = 0.2
"""The pause between handshakes while a flooded gateway lacks the CPU time to finish them."""
URGENT_COMMANDS: Final = frozenset({b"PING", b"INFO"})
# Wire format: redis-py compares the whole text, and treats it as a failure to connect.
REJECTION: Final = b"-ERR max number of clients reached\r\n"
_MULTI: Final = b"*1\r\n$5\r\nMULTI\r\n"


class Acceptor:
    """Implements `labrpc.admission.listener.ConnectionHandler`."""

    def __init__(self, gateway: Gateway, tls: ssl.SSLContext | None) -> None:
        self._gateway = gateway
        self._admission = gateway.admission
        self._new_connection = partial(Connection, gateway)
        self._tls: TlsPort | None = None
        if tls is not None:
            self._tls = TlsPort(self._new_connection, tls, handshakes_max=CONNECTIONS_MAX)
        self._plaintext = SocketAdopter(self._new_connection, log)
        self._lag = LoopLag()
        self._next_handshake_at = 0.0

    def classify(self, head: bytes) -> int:
        if self._tls is not None:
            return class_of_hello(head)
        if head.startswith(b"*"):
            words = head.removeprefix(_MULTI).split(b"\r\n", 5)[2::2]
        else:
            words = head.split(maxsplit=2)
        if words and words[0].upper() in URGENT_COMMANDS:
            return URGENT
        return class_of_key(words[1]) if len(words) > 1 else 0

    def allowance(self, is_flooded: bool) -> int:
        # Clients without a pool need their connections replaced, or the gateway would idle.
        vacated, self._gateway.connections_vacated = self._gateway.connections_vacated, 0
        if is_flooded:
            self._admission.writes.record_backpressure()
            count = vacated * 3 // 4 if self._admission.is_busy else vacated + 1
        else:
            count = min(vacated + 1, CONNECTIONS_PER_TURN)
        if self._tls is not None:
            count = min(count, max(0, HANDSHAKES_QUEUED_MAX - self._tls.queued))
            if is_flooded and self._lag.is_lagging():
                is_due = self._admission.loop.time() >= self._next_handshake_at
                count = min(count, int(is_due))
        return count

    def serve(self, connection: socket.socket, waited: float) -> None:
        if self._tls is not None:
            self._next_handshake_at = self._admission.loop.time() + HANDSHAKE_GAP_SECONDS
            self._tls.adopt(connection, self._new_connection)
        else:
            self._plaintext.adopt(connection, waited)

    def rejection(self, head: bytes) -> bytes:
        return REJECTION if self._tls is None else b""

    def on_dropped(self, has_left: bool) -> None:
        if has_left:
            self._admission.record_abandoned()
        else:
            self._admission.rejected["overloaded"] += 1
            self._gateway.connections_refused += 1

    async def close(self) -> None:
        """End the TLS handshakes, and wait until the other sockets have become connections."""
        if self._tls is not None:
            self._tls.close()
        await self._plaintext.wait()
