"""A node's HTTP/1.1 server, which runs on the node's event loop."""

import asyncio
import ssl
from collections.abc import Callable, Collection
from typing import Final

from labrpc.admission.listener import Listener
from labrpc.system.resources import open_file_limit
from shardkv.http.acceptor import Acceptor
from shardkv.http.admission import HttpAdmission
from shardkv.http.app import PROBE_PATHS
from shardkv.http.limits import (
    HALF_CLOSE_SECONDS,
    STOP_SECONDS,
)
from shardkv.http.message import Application
from shardkv.http.server_state import ServerState
from shardkv.node.open_files import pending_http_limit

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
        admission: Returns the admission queues of the application, if it has any.
        urgent_paths: The paths whose new connections do not wait behind others.
    """

    def __init__(
        self,
        app: Application,
        wall_clock: Callable[[], float],
        is_protected: Callable[[], bool] = lambda: False,
        admission: Callable[[], HttpAdmission | None] = lambda: None,
        urgent_paths: Collection[bytes] = PROBE_PATHS,
    ) -> None:
        self._app = app
        self._loop = asyncio.get_running_loop()
        self._state = ServerState(self._loop, wall_clock)
        self._state.is_protected = is_protected
        self._server: Listener | None = None
        self._acceptor: Acceptor | None = None
        self._admission = admission
        self._urgent_paths = urgent_paths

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
        acceptor = Acceptor(self._app, self._state, tls, self._admission, self._urgent_paths)
        listener = Listener(
            acceptor,
            pending_max=pending_http_limit(open_file_limit()),
            half_close_seconds=HALF_CLOSE_SECONDS if tls is None else 0.0,
        )
        await listener.open(host, port, backlog=BACKLOG)
        self._state.on_full = listener.record_refusal
        self._server, self._acceptor = listener, acceptor

    async def close(self) -> None:
        """Stop accepting connections, wait briefly for in-flight requests, and abort the rest."""
        if self._server is None or self._acceptor is None:
            return
        self._server.close()
        await self._acceptor.close()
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
