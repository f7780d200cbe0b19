"""Helpers that call a node's HTTP API without sockets, on a simulated cluster in virtual time."""

import asyncio
import json
import re
from collections.abc import Awaitable, Callable, Sequence
from dataclasses import dataclass, replace
from pathlib import Path
from random import Random
from typing import Any, cast

from labrpc.sim.chance import RngStreams
from labrpc.sim.loop import run
from shardctrler.types import View
from shardkv.access.rules import AccessRule
from shardkv.access.table import OPEN, UserIndex, UserTable
from shardkv.diagnosis.events import EventLog
from shardkv.group.server.request_metrics import node_load
from shardkv.http.app import App
from shardkv.http.authentication import RequestAuthenticator
from shardkv.http.context import HttpConfig, Warnings
from shardkv.http.message import Application, ClientGone, Header, Headers, Peer, Request
from shardkv.http.node_view import RunningNode, StartingNode
from shardkv.http.route import Route
from shardkv.http.routes import in_query
from shardkv.http.setup import NodeHttp
from shardkv.node.admin_service import AdminService
from shardkv.node.auth.authenticator import Authenticator
from shardkv.node.auth.logins import CredentialVerifier
from shardkv.node.event_log import EventRecorder
from shardkv.node.local_reads import NodeStore
from shardkv.protocol import admin
from shardkv.protocol.admin import NodeStatus, NodeStorage
from shardkv.protocol.monitoring import REPORT, NodeReport, ReportRequest
from shardkv.store.async_store import AsyncStore
from simulator.cluster import CLUSTER, SimCluster, SimNode
from tests.support.events import start_recorder

NODES = 3
SERIES = re.compile(r"^([a-z_]+)(?:\{(.*)\})? (\S+)$")
OCTETS = {"content-type": "application/octet-stream"}
JSON = {"content-type": "application/json"}


@dataclass(frozen=True, slots=True)
class Answer:
    """The response that a client received."""

    status: int
    headers: dict[str, str]
    body: bytes

    def json(self) -> Any:
        return json.loads(self.body)

    @property
    def problem(self) -> str:
        """Return the problem's name, checking that the response has the matching status."""
        assert self.headers["content-type"] == "application/problem+json", self
        document = self.json()
        assert document["status"] == self.status, self
        assert set(document) - {"operation", "deleted"} == {"type", "title", "status", "detail"}, (
            self
        )
        return str(document["type"]).removeprefix("/problems/")


async def run_inline[T](work: Callable[[], T]) -> T:
    """Run work on the loop instead of in a thread, so that it uses virtual time."""
    return work()


async def silent() -> None:
    """A controller that does not answer."""


def credential_verifier(
    table: UserTable = OPEN, clock: Callable[[], float] = lambda: 0.0
) -> CredentialVerifier:
    """Return the credential verifier for a node's endpoints."""
    return CredentialVerifier(
        Authenticator(UserIndex(1, table), silent), run_inline, clock, Random(3).randbytes
    )


def app_with(path: str, handler: Any, tracing: Any = None) -> App:
    """Return the application of a node that is starting, with one route for GET."""
    node, logins = StartingNode(*cast(Any, [None] * 6), tracing=tracing), credential_verifier()
    state = NodeHttp(HttpConfig("127.0.0.1", 7402), node, logins, clock=float, wall_clock=float)
    authenticator = RequestAuthenticator(logins, state.ui_sessions)
    route = Route("GET", path, "get", handler, AccessRule.USER, parameters=[in_query("after", "")])
    return App([route], state, authenticator)


class RecordingConnection:
    """A `Connection` without a socket, which keeps the response to one request."""

    def __init__(self, peer: Peer) -> None:
        self.peer = peer
        self.answer: Answer | None = None
        self.wants_input = asyncio.Event()

    def respond(
        self, request: Request, status: int, headers: Sequence[Header], body: bytes
    ) -> None:
        length = [] if status in (204, 304) else [(b"content-length", b"%d" % len(body))]
        self._record(status, [*headers, *length], body)

    def start_stream(self, request: Request, status: int, headers: Sequence[Header]) -> None:
        self._record(status, headers, b"")

    async def write_stream(self, request: Request, piece: bytes) -> None:
        assert self.answer is not None
        self.answer = replace(self.answer, body=self.answer.body + piece)

    def end_stream(self, request: Request) -> None:
        request.close()

    def want_input(self, request: Request) -> None:
        self.wants_input.set()

    def mark_authenticated(self) -> None:
        """Do nothing, because there is no port with a connection limit."""

    def _record(self, status: int, headers: Sequence[Header], body: bytes) -> None:
        assert self.answer is None, "a request gets one response"
        found = {name.decode(): value.decode("latin-1") for name, value in headers}
        self.answer = Answer(status, found, body)


async def answer_to(
    app: Application, target: bytes, lines: Sequence[Header] = (), peer: Peer | None = None
) -> Answer:
    """Return an application's response to a GET with exactly these headers."""
    connection = RecordingConnection(peer or Peer())
    path, _, query = target.partition(b"?")
    request = Request(connection, "GET", path, query, Headers(lines))
    request.feed_end()
    await app(request)
    assert connection.answer is not None
    return connection.answer


class HttpClient:
    """Passes requests to an application as the server would.

    Args:
        peer: The client's address.
    """

    def __init__(self, app: Application, peer: str = "127.0.0.1") -> None:
        self._app = app
        self._peer = peer
        self.certificate: Sequence[str] = ()
        """The names in the client's certificate."""

    async def ask(
        self,
        method: str,
        target: str,
        body: bytes | Sequence[bytes] = b"",
        headers: dict[str, str] | None = None,
        *,
        pieces_seconds: float = 0.0,
        read_seconds: float | None = None,
        half_close_seconds: float | None = None,
    ) -> Answer:
        """Send one request.

        Args:
            body: The body, whole or in pieces.
            pieces_seconds: The delay between two pieces.
            read_seconds: When the client disconnects, or None to read the whole response.
            half_close_seconds: When the client closes its sending side, or None for never.
        """
        pieces = [body] if isinstance(body, bytes) else list(body)
        client, server = (self._peer, 50000), ("127.0.0.1", 7402)
        connection = RecordingConnection(
            Peer(client, server, names=self.certificate, address=self._peer)
        )
        path, _, query = target.encode("latin-1").partition(b"?")
        named = {"host": "127.0.0.1:7402"} | {k.lower(): v for k, v in (headers or {}).items()}
        lines = [(k.encode(), v.encode("latin-1")) for k, v in named.items() if v]
        request = Request(connection, method, path, query, Headers(lines))

        async def send_pieces() -> None:
            """Send each piece when the application asks for it."""
            while pieces:
                await connection.wants_input.wait()
                connection.wants_input.clear()
                await asyncio.sleep(pieces_seconds)
                request.feed(pieces.pop(0))
            request.feed_end()

        sending = None
        if len(pieces) == 1 and not pieces_seconds:
            request.feed(pieces[0])
            request.feed_end()
        else:
            sending = asyncio.ensure_future(send_pieces())
        task = asyncio.ensure_future(self._app(request))
        try:
            if half_close_seconds is not None:
                await asyncio.sleep(half_close_seconds)
                request.feed_eof()
            if read_seconds is not None:
                await asyncio.sleep(read_seconds)
                request.close()
            await task
        finally:
            if sending is not None:
                sending.cancel()
        if connection.answer is None:
            raise ClientGone
        return connection.answer

    async def get(self, target: str, **headers: str) -> Answer:
        return await self.ask("GET", target, headers=_dashed(headers))

    async def put(self, target: str, value: str | bytes, **headers: str) -> Answer:
        if isinstance(value, str):
            body, kind = json.dumps({"value": value}).encode(), JSON
        else:
            body, kind = value, OCTETS
        return await self.ask("PUT", target, body, kind | _dashed(headers))

    async def act(self, action: str, **fields: Any) -> Answer:
        """Send an operator action with its confirmation."""
        body = json.dumps(fields).encode()
        return await self.ask(
            "POST", f"/cluster/{action}", body, JSON | {"shardkv-confirm": action}
        )


def _dashed(headers: dict[str, str]) -> dict[str, str]:
    return {name.replace("_", "-"): value for name, value in headers.items()}


class SimFront:
    """The HTTP front end of a simulated node."""

    def __init__(
        self,
        node: SimNode,
        directory: Path,
        table: UserTable = OPEN,
        warnings: Warnings = lambda _: (),
        seed: int = 1,
        recorder: EventRecorder | None = None,
        **settings: Any,
    ) -> None:
        loop = asyncio.get_running_loop()
        self.logins = credential_verifier(table, loop.time)
        assert node.transport is not None and node.assembly is not None and node.host is not None
        self.node = node
        self.state = "running"
        boot = node.host._boot
        self._admin = AdminService(
            self.details, boot, node.host, node.assembly, Random(2), (), self._add_statistics
        )
        if node._cluster.heal is None:
            self._admin.serve(node.transport)
        node.transport.serve(REPORT, admin.rpc_handler(ReportRequest, self._admin._report))
        self.is_creating_admin = False
        starting = StartingNode(
            node=str(node.name),
            directory=directory,
            transport=node.transport,
            status=self._admin.full_status,
            load=self.load,
            storage=self.storage,
            frames=lambda: {"sent": 2, "dropped": 1, "received": 2, "failed": 1},
            is_creating_admin=lambda: self.is_creating_admin,
        )
        start = 1_800_000_000.0
        self.front = NodeHttp(
            HttpConfig("127.0.0.1", 7402)._replace(**settings),
            starting,
            self.logins,
            clock=loop.time,
            wall_clock=lambda: start + loop.time(),
            warnings=warnings,
        )
        local = node.assembly.local_reads()
        clerk = NodeStore(node.transport, node.assembly.client, rng=Random(seed), local=local)
        self._runs = RunningNode(
            starting, clerk, node.host, node.assembly, event_recorder=recorder, healer=node.healer
        )
        self.front.run(self._runs)
        self.http = HttpClient(self.front.app)

    @property
    def clerk(self) -> AsyncStore | None:
        """None while the node is starting."""
        return self.front.node.store if self.front.node is not None else None

    @clerk.setter
    def clerk(self, clerk: AsyncStore | None) -> None:
        self.front.node = None if clerk is None else self._runs._replace(store=clerk)

    async def _add_statistics(self, report: NodeReport, request: ReportRequest) -> NodeReport:
        history = self.front.load_samples() if request.history else ()
        storage = await self.storage() if request.storage else None
        return report._replace(load=self.load(), storage=storage, history=history)

    async def storage(self) -> NodeStorage:
        return NodeStorage(memory_reads=3, table_reads=1, data_bytes=2000, log_bytes=100)

    def load(self) -> Any:
        if self.node.assembly is None or self.node.host is None:  # the node has crashed
            return node_load(0, None, 0, (0, 0))
        service = self.node.assembly.service
        measures = self.front.metrics
        return node_load(
            self.node.host._boot,
            service.metrics,
            service.operations,
            (measures.total, measures.errors),
        )

    def details(self) -> NodeStatus:
        assert self.node.assembly is not None and self.node.host is not None
        view = self.node.assembly.feed.view
        return NodeStatus(
            node=str(self.node.name), cluster=CLUSTER, version="sim", pid=1,
            boot=self.node.host._boot, uptime_ms=1000, client=self.node.address,
            peer=self.node.address, http="127.0.0.1:7402", nshards=self.node._cluster.nshards,
            state=self.state, config_number=view.config.number if view is not None else 0,
            known=(), replicas=(),
        )  # fmt: skip

    async def close(self) -> None:
        await self.front.close()
        if self.clerk is not None:
            await self.clerk.close()


def _knows(view: View | None, number: int) -> bool:
    """Return whether a node's view has the configuration and the addresses of all three nodes."""
    return view is not None and view.config.number >= number and len(view.directory.nodes) == NODES


class World:
    """A simulated cluster of three nodes and two groups, and HTTP on the first node."""

    def __init__(self, cluster: SimCluster, fronts: list[SimFront]) -> None:
        self.cluster = cluster
        self.fronts = fronts
        self.http = fronts[0].http


def with_world[T](
    directory: Path,
    scenario: Callable[[World], Awaitable[T]],
    *,
    fronts: int = 1,
    joined: int = 2,
    **settings: Any,
) -> T:
    """Run a scenario on a stable cluster, in virtual time."""

    async def main() -> T:
        cluster = SimCluster(RngStreams("http"), nodes=NODES, groups=2, replicas=3, nshards=4)
        await cluster.start()
        clerk, client = cluster.client()
        number = await client.join([cluster.joining(gid) for gid in cluster.gids[:joined]])
        async with asyncio.timeout(20):
            while not cluster.is_stable_at(number):  # noqa: ASYNC110 - nothing announces it
                await asyncio.sleep(0.01)
        nodes = list(cluster.nodes.values())[:fronts]
        recorders = [start_recorder(node, EventLog()) for node in nodes]
        doors = [
            SimFront(node, directory, recorder=recorder, **settings)
            for node, recorder in zip(nodes, recorders, strict=True)
        ]
        for node in nodes:
            assert node.assembly is not None
            async with asyncio.timeout(20):
                while not _knows(node.assembly.feed.view, number):  # noqa: ASYNC110
                    await asyncio.sleep(0.01)
        try:
            return await scenario(World(cluster, doors))
        finally:
            for service in (*doors, *recorders):
                await service.close()
            await clerk.close()
            await client.close()

    return run(main())


def series(text: bytes) -> dict[str, list[tuple[dict[str, str], float]]]:
    """Return all metric samples by name."""
    found: dict[str, list[tuple[dict[str, str], float]]] = {}
    for line in text.decode().splitlines():
        if not line.startswith("#"):
            match = SERIES.match(line)
            assert match is not None, line
            labels = dict(re.findall(r'(\w+)="([^"]*)"', match[2] or ""))
            found.setdefault(match[1], []).append((labels, float(match[3])))
    return found
