"""A node's HTTP/1.1 server, which runs on the node's event loop."""

import asyncio
import ssl
from collections.abc import Callable, Collection, Sequence
from typing import Final

from labrpc.admission.acceptor import Acceptor
from labrpc.admission.listener import Listener
from labrpc.admission.pending_connections import URGENT
from labrpc.admission.queue import AdmissionQueue
from labrpc.system.resources import open_file_limit
from shardkv.http.admission import HttpAdmission, class_of_path
from shardkv.http.connection import HttpConnection, encode_problem
from shardkv.http.limits import HALF_CLOSE_SECONDS, PROBE_PATHS, STOP_SECONDS
from shardkv.http.message import Application
from shardkv.http.problems import shed
from shardkv.http.server_state import ServerState
from shardkv.node.open_files import pending_http_limit

BACKLOG: Final = 4096
"""Size of the listen backlog; the kernel may cap it at a lower value.

If the backlog overflows, a client may consider its connection open although it is never served.
"""


class HttpServer:
    """Serves HTTP until it is closed. It handles no signals, and sets no timer without clients.

    It implements `labrpc.admission.acceptor.Service`.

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
        self._admission = admission
        self._urgent_paths = frozenset(urgent_paths)
        self._rejection = self._rejection_date = b""
        self._state = ServerState(asyncio.get_running_loop(), wall_clock)
        self._state.is_protected = is_protected
        self._server: Listener | None = None
        self._acceptor: Acceptor | None = None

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
        acceptor = Acceptor(self, tls, handshakes_max=self._state.connections_max)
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

    def new_connection(self, waited: float = 0.0) -> HttpConnection:
        return HttpConnection(self._app, self._state, waited)

    def queues(self) -> Sequence[AdmissionQueue]:
        admission = self._admission()
        return () if admission is None else (admission.reads, admission.writes)

    def take_vacated(self) -> int:
        vacated, self._state.vacated = self._state.vacated, 0
        return vacated

    def classify(self, head: bytes) -> int:
        words = head.split(b" ", 2)
        path = words[1].partition(b"?")[0] if len(words) > 1 else b""
        return URGENT if path in self._urgent_paths else class_of_path(path)

    def rejection(self, head: bytes) -> bytes:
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
