"""Assembly of a node's HTTP stack: the route handlers, the application and the server."""

import logging
import math
import ssl
from collections.abc import Callable
from datetime import UTC, datetime
from functools import partial
from typing import NamedTuple, TypeVar

from labrpc.admission.time_slice import TimeSlice
from labrpc.errors import CannotListen
from labrpc.grpc.addresses import check_bindable, listen_when_free
from labrpc.transport import Address
from shardkv.frontend.authorized_store import Store
from shardkv.frontend.principal import Principal
from shardkv.http.actions import ActionHandlers
from shardkv.http.admission import HttpAdmission
from shardkv.http.app import App
from shardkv.http.authentication import RequestAuthenticator
from shardkv.http.cluster_events import ClusterMonitor
from shardkv.http.deletes import DeleteHandlers
from shardkv.http.files import FileHandlers
from shardkv.http.key_watches import KeyWatches
from shardkv.http.keys import KeyHandlers
from shardkv.http.listing import ListHandler
from shardkv.http.load_history import LoadHistory
from shardkv.http.login import UiSessions
from shardkv.http.metrics import HttpMetrics, HttpStats, NodeMetrics
from shardkv.http.node_view import RunningNode, StartingNode
from shardkv.http.openapi import OpenApiHandlers
from shardkv.http.page import WebUiHandlers
from shardkv.http.problems import not_ready
from shardkv.http.routes import ROUTES, URGENT_PATHS, bind_routes
from shardkv.http.server import HttpServer
from shardkv.http.siblings import SiblingHandlers
from shardkv.http.status import StatusHandlers, Warnings, no_warnings
from shardkv.http.transactions import TransactionHandlers
from shardkv.http.ttl_keys import TtlHandlers
from shardkv.http.usage import UsageHandlers
from shardkv.node.auth.logins import CredentialVerifier
from shardkv.protocol.monitoring import LoadSample
from shardkv.settings.table import NodeConfig
from shardkv.settings.values import host_of, is_loopback

log = logging.getLogger("shardkv.http.front")

T = TypeVar("T")


class HttpConfig(NamedTuple):
    """A node's HTTP settings."""

    host: str
    port: int
    get_writes: bool = False
    actions: str = "loopback"
    any_host: bool = False  # Accept any `Host`, because other machines can reach the port.

    @property
    def address(self) -> Address:
        host = f"[{self.host}]" if ":" in self.host else self.host
        return Address(f"{host}:{self.port}")

    @classmethod
    def of(cls, settings: NodeConfig) -> "HttpConfig":
        """Extract the HTTP settings from a node's settings. HTTP must be enabled."""
        bound = settings.bind_address(settings.http)
        return cls(
            host_of(bound),
            int(bound.rpartition(":")[2]),
            settings.http_get_writes,
            settings.http_actions,
            not is_loopback(host_of(bound)),
        )


class NodeHttp:
    """A node's HTTP service.

    Call `start` early. Until `run` is called, the service reports that the node is starting.

    Args:
        clock: Returns monotonic time in seconds, with enough resolution to time a single call.
        wall_clock: Returns seconds since the epoch.
        tls: The TLS context for HTTPS, or None for plain HTTP.
        warnings: See `StatusHandlers`.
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
        warnings: Warnings = no_warnings,
    ) -> None:
        self.start_node = node
        self.node: RunningNode | None = None
        self.metrics = HttpMetrics(clock)
        self._config = config
        self._wall_clock = wall_clock
        self._tls = tls
        self._logins = logins
        self._monitor: ClusterMonitor | None = None
        self._history: LoadHistory | None = None
        self._server: HttpServer | None = None
        self._watches = KeyWatches(self._clerk)
        pages = UiSessions(logins, config.port, is_secure=tls is not None)
        metrics = NodeMetrics(node, lambda: self.node, self._stats)
        encoding = TimeSlice(clock, wait_seconds_max=math.inf)
        handlers = (
            KeyHandlers(
                self._clerk,
                get_writes=config.get_writes,
                wait_for_change=self._watches.wait_for_change,
            ),
            TransactionHandlers(self._clerk, encoding),
            TtlHandlers(self._clerk),
            DeleteHandlers(self._clerk),
            FileHandlers(self._clerk, wall_clock),
            ListHandler(self._clerk, encoding),
            SiblingHandlers(self._clerk),
            UsageHandlers(self._clerk),
            self._watches,
            StatusHandlers(
                node.status,
                lambda: self.node,
                lambda: _require_started(self._monitor),
                lambda: _require_started(self._history),
                metrics.render,
                warnings,
            ),
            ActionHandlers(lambda: _require_started(self.node), config.actions),
            OpenApiHandlers(ROUTES),
            WebUiHandlers(),
            pages,
        )
        self.app = App(
            bind_routes(ROUTES, handlers),
            self.metrics,
            RequestAuthenticator(logins, pages),
            host=None if config.any_host else config.host,
            tracing=node.tracing,
        )

    async def start(self) -> None:
        """Open the port.

        Raises:
            AddressInUse: Another process is listening on the address.
            CannotListen: The port cannot be opened for any other reason.
        """
        await check_bindable(self._config.address)
        server = HttpServer(
            self.app, self._wall_clock, self._is_protected, lambda: self.app.admission, URGENT_PATHS
        )
        listen = partial(server.start, self._config.host, self._config.port, self._tls)
        try:
            await listen_when_free(self._config.address, listen)
        except OSError as error:
            raise CannotListen(self._config.address, str(error)) from error
        self._server = server
        log.debug("HTTP server started", extra={"address": str(self._config.address)})

    def run(self, node: RunningNode) -> None:
        """Start serving all routes, now that the node is running."""
        self.node = node
        self.app.admission = HttpAdmission(node.assembly.service.metrics)
        context = node.monitor_context()
        self._monitor = ClusterMonitor(context, self._timestamp)
        self._monitor.start()
        self._history = LoadHistory(context, self._wall_clock)
        self._history.start()

    def load_samples(self) -> tuple[LoadSample, ...]:
        """Return the load history of this node alone."""
        return () if self._history is None else self._history.local_samples()

    async def close(self) -> None:
        await self._watches.close()
        if self._history is not None:
            await self._history.close()
        if self._monitor is not None:
            await self._monitor.close()
        if self._server is not None:
            await self._server.close()

    def _clerk(self, principal: Principal) -> Store:
        return principal.store(_require_started(self.node).clerk)

    def _is_protected(self) -> bool:
        authenticator = self._logins.authenticator
        return authenticator.has_table and authenticator.users.is_protected

    def _timestamp(self) -> str:
        now = datetime.fromtimestamp(self._wall_clock(), UTC)
        return now.isoformat(timespec="milliseconds").replace("+00:00", "Z")

    def _stats(self) -> HttpStats:
        server, monitor = self._server, self._monitor
        return HttpStats(
            self.metrics,
            server.connections if server is not None else 0,
            server.refused if server is not None else {},
            monitor.watchers if monitor is not None else 0,
        )


def _require_started(part: T | None) -> T:
    """Return a component of the node, or raise `Problem` if the node is still starting."""
    if part is None:
        raise not_ready("the node is starting")
    return part
