"""Assembly of a node's HTTP stack: the handlers' state, the application and the server."""

import asyncio
import logging
import ssl
from collections.abc import Callable
from datetime import UTC, datetime
from functools import partial

from labrpc.errors import CannotListen
from labrpc.grpc.addresses import check_bindable, listen_when_free
from raft.host.background import cancel_and_wait, start_supervised_task
from shardkv.http.admission import HttpAdmission
from shardkv.http.app import App
from shardkv.http.authentication import RequestAuthenticator
from shardkv.http.cluster_events import ClusterMonitor
from shardkv.http.context import HttpConfig, HttpState, Warnings
from shardkv.http.load_history import LoadHistory
from shardkv.http.login import UiSessions
from shardkv.http.node_view import RunningNode, StartingNode
from shardkv.http.routes import ROUTES, URGENT_PATHS
from shardkv.http.server import HttpServer
from shardkv.node.auth.logins import CredentialVerifier
from shardkv.protocol.monitoring import LoadSample

log = logging.getLogger("shardkv.http.front")


class NodeHttp(HttpState):
    """A node's HTTP service.

    Call `start` early. Until `run` is called, the service reports that the node is starting.

    Args:
        clock: Returns monotonic time in seconds, with enough resolution to time a single call.
        wall_clock: Returns seconds since the epoch.
        tls: The TLS context for HTTPS, or None for plain HTTP.
        warnings: Returns the warnings that `/health` shows in addition to those of `RunningNode`.
    """

    def __init__(
        self,
        config: HttpConfig,
        node: StartingNode,
        logins: CredentialVerifier,
        *,
        clock: Callable[[], float],
        wall_clock: Callable[[], float],
        tls: ssl.SSLContext | None = None,
        warnings: Warnings = lambda _: (),
    ) -> None:
        ui_sessions = UiSessions(logins, config.port, is_secure=tls is not None)
        super().__init__(config, node, ui_sessions, clock, wall_clock, warnings)
        self._tls = tls
        self._logins = logins
        self._sampling: asyncio.Task[None] | None = None
        self.app = App(ROUTES, self, RequestAuthenticator(logins, ui_sessions))

    async def start(self) -> None:
        """Open the port.

        Raises:
            AddressInUse: Another process is listening on the address.
            CannotListen: The port cannot be opened for any other reason.
        """
        await check_bindable(self.config.address)
        server = HttpServer(
            self.app, self.wall_clock, self._is_protected, lambda: self.app.admission, URGENT_PATHS
        )
        listen = partial(server.start, self.config.host, self.config.port, self._tls)
        try:
            await listen_when_free(self.config.address, listen)
        except OSError as error:
            raise CannotListen(self.config.address, str(error)) from error
        self.server = server
        log.debug("HTTP server started", extra={"address": str(self.config.address)})

    def run(self, node: RunningNode) -> None:
        """Start serving all routes, now that the node is running."""
        self.node = node
        self.app.admission = HttpAdmission(node.assembly.service.metrics)
        context = node.monitor_context()
        self.monitor = ClusterMonitor(context, self._timestamp)
        self.monitor.start()
        self.history = LoadHistory(context, self.wall_clock)
        self._sampling = start_supervised_task(self.history.run, "the load history has stopped")

    def load_samples(self) -> tuple[LoadSample, ...]:
        """Return the load history of this node alone."""
        return () if self.history is None else self.history.local_samples()

    async def close(self) -> None:
        for watch in list(self.open_watches):  # Shutdown must not wait for their streams.
            await watch.aclose()
        await cancel_and_wait(self._sampling)
        if self.monitor is not None:
            await self.monitor.close()
        if self.server is not None:
            await self.server.close()

    def _is_protected(self) -> bool:
        authenticator = self._logins.authenticator
        return authenticator.has_table and authenticator.users.is_protected

    def _timestamp(self) -> str:
        now = datetime.fromtimestamp(self.wall_clock(), UTC)
        return now.isoformat(timespec="milliseconds").replace("+00:00", "Z")
