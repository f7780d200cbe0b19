"""A node's HTTP/1.1 server, which runs on the node's event loop."""

import asyncio
import ssl
from collections.abc import Callable
from typing import Final

from labrpc.grpc.direct.tls_port import TlsPort
from shardkv.http.connection import HttpConnection
from shardkv.http.limits import (
    STOP_SECONDS,
)
from shardkv.http.message import Application
from shardkv.http.server_state import ServerState

BACKLOG: Final = 4096
"""Size of the listen backlog; the kernel may cap it at a lower value.

If the backlog overflows, a client may consider its connection open although it is never served.
"""


class HttpServer:
    """Serves HTTP until it is closed. It handles no signals, and sets no timer without clients.

    Args:
        app: Handles the requests.
        wall_clock: Returns seconds since the epoch, for `Date`.
        is_protected: Returns whether the cluster currently requires authentication.
    """

    def __init__(
        self,
        app: Application,
        wall_clock: Callable[[], float],
        is_protected: Callable[[], bool] = lambda: False,
    ) -> None:
        self._app = app
        self._loop = asyncio.get_running_loop()
        self._state = ServerState(self._loop, wall_clock)
        self._state.is_protected = is_protected
        self._server: asyncio.AbstractServer | TlsPort | None = None

    @property
    def connections(self) -> int:
        return len(self._state.connections)

    @property
    def refused(self) -> dict[str, int]:
        """The number of rejected connections, by problem name."""
        return self._state.refused

    async def start(self, host: str, port: int, tls: ssl.SSLContext | None = None) -> None:
        """Open the port, with HTTPS if `tls` is given.

        Raises:
            OSError: The port cannot be opened.
        """
        if tls is None:
            self._server = await self._loop.create_server(
                self._new_connection, host=host, port=port, backlog=BACKLOG
            )
        else:
            server = TlsPort(self._new_connection, tls, handshakes_max=self._state.connections_max)
            await server.open(host, port, backlog=BACKLOG)
            self._server = server

    def _new_connection(self) -> HttpConnection:
        return HttpConnection(self._app, self._state)

    async def close(self) -> None:
        """Stop accepting connections, wait briefly for in-flight requests, and abort the rest."""
        if self._server is None:
            return
        self._server.close()
        for connection in list(self._state.connections):
            connection.shutdown()
        tasks = list(self._state.tasks)
        if tasks:
            await asyncio.wait(tasks, timeout=STOP_SECONDS)
        for task in list(self._state.tasks):
            task.cancel()
        for connection in list(self._state.connections):
            connection.abort()
        await asyncio.gather(*tasks, return_exceptions=True)
        await asyncio.sleep(0)  # Let the event loop run the `connection_lost` callbacks.
        self._server = None
