"""The server side of direct connections (`direct.py`): offers, and the port that accepts them."""

import asyncio
import contextlib
import secrets
import socket
import ssl
from typing import Final

from labrpc.grpc.direct import KEY_BYTES, DirectConnection
from labrpc.grpc.tls_port import TlsPort
from labrpc.limits import CONNECTIONS_MAX, HANDSHAKE_SECONDS, MESSAGE_BYTES_MAX

_PORT_TRIES: Final = 8
_WILDCARD_HOSTS: Final = frozenset({"", "0.0.0.0", "::"})  # noqa: S104 - only compared with
"""Hosts for which gRPC listens on all IPv4 and IPv6 addresses of the machine."""


class Offer:
    """An offer of a direct connection to one peer."""

    def __init__(self, port: "DirectPort", key: bytes) -> None:
        self._port = port
        self.key = key
        self.number = port.number
        self.accepted: asyncio.Future[DirectConnection] = asyncio.get_running_loop().create_future()

    async def connection(self) -> DirectConnection:
        """Wait for the peer to present the key, and return the connection.

        Raises:
            TimeoutError: The peer did not present it within `HANDSHAKE_SECONDS`.
        """
        async with asyncio.timeout(HANDSHAKE_SECONDS):
            return await self.accepted

    def close(self) -> None:
        """Close the connection because its stream has ended. Call this exactly once."""
        self._port.release(self.key)
        if self.accepted.done() and not self.accepted.cancelled():
            self.accepted.result().close()
        self.accepted.cancel()


class DirectPort:
    """The listener for direct connections that accompanies one gRPC port, on an ephemeral port.

    Args:
        connections_max: The limit on direct connections, and separately on connections that have
            not yet presented a key. Without it, each of the many streams on a gRPC connection could
            cost this process a socket.
    """

    def __init__(
        self, tls: ssl.SSLContext | None, *, connections_max: int = CONNECTIONS_MAX
    ) -> None:
        self._tls, self._connections_max = tls, connections_max
        self._connections = 0  # offered or established, until their streams close
        self._server: asyncio.Server | TlsPort | None = None
        self._offers: dict[bytes, Offer] = {}
        self._unauthenticated: dict[DirectConnection, asyncio.Task[None]] = {}
        self._grpc_port = ""
        self.number = 0

    async def open(self, host: str, grpc_port: int) -> None:
        """Listen on the same port number on all addresses of the host, or raise `OSError`.

        If the host is in `_WILDCARD_HOSTS`, listen on all addresses of this machine.
        """
        loop = asyncio.get_running_loop()
        self._grpc_port = str(grpc_port)
        bind_host = None if host in _WILDCARD_HOSTS else host
        for tries_left in reversed(range(_PORT_TRIES)):
            with socket.create_server(("", 0)) as probe:
                number = probe.getsockname()[1]
            try:
                if self._tls is None:
                    self._server = await loop.create_server(self._new_connection, bind_host, number)
                else:
                    port = TlsPort(
                        self._new_connection, self._tls, handshakes_max=self._connections_max
                    )
                    await port.open(bind_host, number)
                    self._server = port
            except OSError:  # another socket has taken the port in the meantime
                if not tries_left:
                    raise
            else:
                self.number = number
                return

    def _new_connection(self) -> DirectConnection:
        """Create an unauthenticated connection, which may send nothing longer than a key."""
        return DirectConnection(self._on_connection, message_bytes_max=KEY_BYTES)

    @property
    def has_capacity(self) -> bool:
        """Whether another connection can be offered."""
        return self._connections < self._connections_max

    async def offer(self, dialed: str) -> Offer | None:
        """Offer a connection to a peer that dialed the address `dialed`.

        Return None if there is no capacity, or if the peer dialed a proxy, which a direct
        connection would bypass.
        """
        if not self.has_capacity or dialed.rpartition(":")[2] != self._grpc_port:
            return None
        self._connections += 1
        offer = Offer(self, secrets.token_bytes(KEY_BYTES))
        self._offers[offer.key] = offer
        return offer

    def release(self, key: bytes) -> None:
        """Withdraw an offer, or record that its connection has closed."""
        self._connections -= 1
        self._offers.pop(key, None)

    async def close(self) -> None:
        """Stop accepting connections. Authenticated ones stay open until their streams close."""
        if self._server is not None:
            self._server.close()
        for connection, task in self._unauthenticated.items():
            connection.abort()
            task.cancel()
        await asyncio.gather(*self._unauthenticated.values(), return_exceptions=True)

    def _on_connection(self, connection: DirectConnection) -> None:
        if len(self._unauthenticated) >= self._connections_max:
            connection.abort()
            return
        task = asyncio.get_running_loop().create_task(self._authenticate(connection))
        self._unauthenticated[connection] = task
        task.add_done_callback(lambda _: self._unauthenticated.pop(connection))

    async def _authenticate(self, connection: DirectConnection) -> None:
        """Match a connection to the offer whose key it presents, or abort it if there is none."""
        offer = None
        with contextlib.suppress(TimeoutError, ConnectionResetError):
            async with asyncio.timeout(HANDSHAKE_SECONDS):
                key = await connection.read()
                offer = self._offers.pop(key or b"", None)
                if offer is not None:
                    connection.message_bytes_max = MESSAGE_BYTES_MAX
                    await connection.write(b"")
        if offer is None or offer.accepted.done():
            connection.abort()
        else:
            offer.accepted.set_result(connection)
