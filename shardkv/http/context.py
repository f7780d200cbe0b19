"""What a handler works with: its request, and the state that all requests of a node share."""

import asyncio
import math
import re
from collections.abc import Callable, Mapping
from contextlib import ExitStack
from typing import Any, Final, NamedTuple

from labrpc.admission.time_slice import TimeSlice
from labrpc.transport import Address
from shardkv.client.engine.read_session import ReadSession
from shardkv.client.watches import Watch
from shardkv.frontend.authorized_store import Store
from shardkv.frontend.limits import STREAMS_MAX, ConcurrencyLimit, StreamLimits
from shardkv.frontend.principal import Principal
from shardkv.http.cluster_events import ClusterMonitor
from shardkv.http.limits import (
    LISTINGS_MAX,
    SCANS_MAX,
    TIMEOUT_SECONDS_DEFAULT,
    TIMEOUT_SECONDS_MIN,
)
from shardkv.http.load_history import LoadHistory
from shardkv.http.login import UiSessions
from shardkv.http.message import Request
from shardkv.http.metrics import HttpMetrics, HttpStats
from shardkv.http.node_view import RunningNode, StartingNode
from shardkv.http.problems import not_ready
from shardkv.http.requests import (
    JSON,
    Body,
    decode_text,
    expect_json,
    header,
    negotiate_media_type,
    parse_json,
    parse_timeout,
    percent_decoded,
)
from shardkv.http.server import HttpServer
from shardkv.protocol.commands import check_key
from shardkv.settings.table import NodeConfig
from shardkv.settings.values import host_of, is_loopback

SESSION: Final = b"shardkv-session"
"""Header with `new` or an earlier response's token. A session's reads never go back in time."""
Warnings = Callable[[bool], tuple[str, ...]]
"""Returns warnings for `/health`. Its argument says whether they may mention keys."""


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


class HttpState(StreamLimits):
    """The state that all requests of a node share. `NodeHttp` describes the arguments.

    Attributes:
        node: None while the node is starting, as are `monitor` and `history`.
        encoding: The time for encoding responses that may be large.
        open_watches: The watches of the streams, which shutdown ends.
    """

    def __init__(
        self,
        config: HttpConfig,
        start_node: StartingNode,
        ui_sessions: UiSessions,
        clock: Callable[[], float],
        wall_clock: Callable[[], float],
        warnings: Warnings,
    ) -> None:
        super().__init__()
        self.config = config
        self.start_node = start_node
        self.ui_sessions = ui_sessions
        self.wall_clock = wall_clock
        self.warnings = warnings
        self.metrics = HttpMetrics(clock)
        self.server: HttpServer | None = None
        self.node: RunningNode | None = None
        self.monitor: ClusterMonitor | None = None
        self.history: LoadHistory | None = None
        self.encoding = TimeSlice(clock, wait_seconds_max=math.inf)
        self.open_watches: dict[Watch, None] = {}
        self.event_streams = ConcurrencyLimit(STREAMS_MAX, "event streams")
        self.listings = ConcurrencyLimit(LISTINGS_MAX, "streamed lists")
        self.scans = ConcurrencyLimit(SCANS_MAX, "size scans")

    def http_stats(self) -> HttpStats:
        server = self.server
        connections, refused = (0, {}) if server is None else (server.connections, server.refused)
        return HttpStats(self.metrics, connections, refused, self.event_streams.count)


def require_started[T](part: T | None) -> T:
    """Return a component of the node, or raise `Problem` if the node is still starting."""
    if part is None:
        raise not_ready("the node is starting")
    return part


class RequestContext:
    """A request as the application passes it to a handler.

    Args:
        rest: The part of the raw path after the route's prefix.
        query: The query parameters, all of which the route declares.

    Attributes:
        client: The source address.
        timeout: The `timeout` parameter in seconds, or the default.
        session: The result of `open_session`. The application adds its token to the response.
        cleanup: None until `until_end` is called.
    """

    session: ReadSession | None = None
    cleanup: ExitStack | None = None

    def __init__(
        self,
        state: HttpState,
        request: Request,
        rest: bytes,
        query: Mapping[str, bytes],
        body: Body,
        principal: Principal,
    ) -> None:
        self.state = state
        self.raw = request
        self.method = request.method
        self.headers = request.headers
        self.client = request.connection.peer.address
        self.rest = rest
        self.query = query
        self.timeout = parse_timeout(query) if query else TIMEOUT_SECONDS_DEFAULT
        self.body = body
        self.principal = principal

    def key(self) -> bytes:
        """Return the key in the path. Raise an error if it is empty, too long or badly encoded."""
        key = percent_decoded(self.rest)
        check_key(key)
        return key

    @property
    def remaining(self) -> float:
        """What the wait for admission has left of `timeout`. Use it after reading the body."""
        waited = self.raw.waited
        return max(self.timeout - waited, TIMEOUT_SECONDS_MIN) if waited else self.timeout

    @property
    def store(self) -> Store:
        """The caller's client. It reaches all groups, so any node can serve any key."""
        return self.principal.store(require_started(self.state.node).store)

    def open_session(self) -> ReadSession | None:
        """Return the session that the request's header asks for, or None if it has none."""
        token = header(self.headers, SESSION)
        if token is not None:
            text = None if token == b"new" else decode_text(token, "the session token")
            self.session = self.store.session(text)
        return self.session

    def until_end(self) -> ExitStack:
        """Return a stack that is closed when the response has ended, even if that is a stream."""
        if self.cleanup is None:
            self.cleanup = ExitStack()
        return self.cleanup

    async def read_json(
        self,
        bytes_max: int,
        fields: Mapping[str, Callable[[object, str], Any]],
        needed: str = "",
        scan_pattern: re.Pattern[bytes] | None = None,
    ) -> dict[str, Any]:
        """Return the body's fields (see `parse_json`). The media types are validated first.

        Args:
            scan_pattern: If the body contains this, the request waits for admission as a scan. It
                is parsed afterward, so that it holds no more than its bytes meanwhile.
        """
        negotiate_media_type(self.headers, JSON)
        expect_json(self.headers)
        body = await self.body.read(bytes_max)
        admit_scan = self.body.admit_scan
        if scan_pattern is not None and admit_scan is not None and scan_pattern.search(body):
            await admit_scan()
        return parse_json(body, fields, needed)


class Deadline:
    """Tracks the remaining time of a request that takes several steps."""

    def __init__(self, seconds: float) -> None:
        self._loop = asyncio.get_running_loop()
        self._at = self._loop.time() + seconds

    @property
    def remaining(self) -> float:
        return self._at - self._loop.time()
