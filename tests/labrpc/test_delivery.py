"""Tests that a call is reported as having had no effect only if its handler never runs.

Callers retry such a call without deduplication, or tell the user that nothing was written. Each
kind of client meets each way in which a stream can end, with calls at each moment around the end.
"""

import asyncio
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager
from functools import partial
from typing import NoReturn

import grpc.aio
import pytest

from labrpc.errors import Refused, Unknown, Unreachable
from labrpc.grpc import wire_pb2 as wire
from labrpc.grpc.client import blocking, blocking_pool, dialer
from labrpc.grpc.client.blocking import LENGTH, BlockingConnection
from labrpc.grpc.client.blocking_grpc import BlockingGrpcConnection
from labrpc.grpc.direct.direct import DirectConnection
from labrpc.grpc.http2 import http2_frames as frames
from labrpc.grpc.kv_pb2 import PutRequest
from labrpc.grpc.local import LocalFirstTransport
from labrpc.grpc.server.kv import ERROR_TYPE, KV_SERVICE
from labrpc.grpc.transport import GrpcTransport
from labrpc.limits import PortLimits
from tests.support.wire import (
    CLUSTER,
    LOOPBACK,
    SOON,
    Wire,
    borrow,
    client,
    outcome,
    run,
    server,
    trailers,
    until,
)

CLIENTS = [
    f"{kind} {path}" for kind in ("grpcio", "built-in", "blocking") for path in ("grpc", "direct")
]


@pytest.fixture(autouse=True)
def short_waits(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(dialer, "CLOSE_GRACE_SECONDS", 0.005)
    monkeypatch.setattr(blocking_pool, "CLOSE_GRACE_SECONDS", 0.005)
    monkeypatch.setattr(blocking, "RECHECK_SECONDS", -1)


class Link:
    """A client and a server with a proxy on their gRPC connections, and a record of their calls."""

    def __init__(self, kind: str, me: GrpcTransport, peer: GrpcTransport, proxy: Wire) -> None:
        self.is_blocking, self.is_direct = "blocking" in kind, "direct" in kind
        self.me, self.peer, self.proxy = me, peer, proxy
        self.started: list[bytes] = []
        self.calls: dict[bytes, asyncio.Task[object]] = {}
        self.may_reply = asyncio.Event()
        self.idle: list[BlockingConnection] = []
        self._services = peer.server.wire
        peer.serve("hold", self._hold)
        if self.is_direct:  # A server offers no direct connection to a client behind a proxy.
            offer = self._services.direct.offer
            self._services.direct.offer = lambda _, caller: offer(peer.address, caller)

    async def _hold(self, name: bytes) -> bytes:
        self.started.append(name)
        await self.may_reply.wait()
        return name

    async def connect(self, calls: int) -> None:
        """Open the stream or, for a blocking client, one connection for each call."""
        if self.is_blocking:
            self.idle = [await borrow(self.me, self.proxy.address) for _ in range(calls)]
            assert isinstance(self.idle[0], BlockingGrpcConnection) != self.is_direct
        else:
            await self.round_trip()
        if self.is_direct:
            await until(lambda: self.direct_connections() and self._are_streams_writable())

    def _are_streams_writable(self) -> bool:
        return all(stream.is_writable for stream in self._services._upgrades)

    async def round_trip(self) -> None:
        call = self.me.call(self.proxy.address, "nothing", b"", timeout=SOON)
        assert await outcome(call) == "UNIMPLEMENTED"

    def call(self, name: bytes, timeout: float = 60, method: str = "hold") -> asyncio.Task[object]:
        """Start a call. The default timeout outlasts the scenario."""
        if self.is_blocking:
            call = asyncio.to_thread(self.idle.pop().call, method, name, timeout)
        else:
            call = self.me.call(self.proxy.address, method, name, timeout=timeout)
        self.calls[name] = asyncio.create_task(outcome(call))
        return self.calls[name]

    def direct_connections(self) -> list[DirectConnection]:
        return [one._direct.result() for one in self._services._upgrades if one.is_upgraded]

    def send(self, message: bytes, missing_bytes: int = 0) -> None:
        """Send a message, or the start of one, to the client as if the server had sent it."""
        data = LENGTH.pack(len(message) + missing_bytes) + message
        for connection in self.direct_connections():
            connection._connection.write(data)
        if not self.is_direct:
            self.proxy.inject(frames.encode_frame(frames.DATA, 0, 1, b"\0" + data))

    def disconnect(self) -> None:
        """Close the connections that carry the messages."""
        for connection in self.direct_connections():
            connection.abort()
        if not self.is_direct:
            self.proxy.cut()

    def disconnect_within_a_reply(self) -> None:
        self.send(b"\x12", missing_bytes=9)
        self.disconnect()

    def evict(self) -> None:
        for reader in self._services._readers:
            reader.cancel()

    def end_with_status(self, code: str) -> None:
        self.proxy.inject(trailers(code, "closed by the test"))

    def send_frame(self, kind: int, stream: int, *numbers: int) -> None:
        payload = b"".join(map(frames.NUMBER.pack, numbers))
        self.proxy.inject(frames.encode_frame(kind, 0, stream, payload))

    def go_away(self) -> None:
        """Claim that no stream was processed, and close the gRPC connections."""
        self.send_frame(frames.GO_AWAY, 0, 0, 0)
        self.proxy.cut()

    def find_wrong_peer(self) -> None:
        self.me.book.mismatch = lambda *_: "another node has this address"
        self.me._check_peers()


@asynccontextmanager
async def checked_link(kind: str, limits: PortLimits | None = None) -> AsyncIterator[Link]:
    """Yield a link, and check the outcomes of its calls once no further handler can start."""
    async with (
        server(close_grace_seconds=0.005, limits=limits) as peer,
        Wire(peer.address) as proxy,
        client(calls_only="grpcio" not in kind) as me,
    ):
        link = Link(kind, me, peer, proxy)
        yield link
        link.may_reply.set()
        outcomes = {name: await call for name, call in link.calls.items()}
    for name, result in outcomes.items():
        runs = link.started.count(name)
        if isinstance(result, bytes):
            assert (result, runs) == (name, 1)
        elif result in (Unknown, "INTERNAL"):
            assert runs <= 1, f"{name} ran {runs} times"
        else:
            assert not runs, f"{name} ran, but failed with {result}"


REFUSED_STREAM = 7
"""The HTTP/2 error code with which a server claims that it has not processed a stream."""

ENDINGS: dict[str, Callable[[Link], object]] = {
    "connection lost": Link.disconnect,
    "truncated reply": Link.disconnect_within_a_reply,
    "malformed reply": lambda link: link.send(b"\xff"),
    "eviction": Link.evict,
    "RST_STREAM": lambda link: link.send_frame(frames.RESET, 1, REFUSED_STREAM),
    "GOAWAY": Link.go_away,
    "wrong peer": Link.find_wrong_peer,
    "server shutdown": lambda link: link.peer.close(),
    "client shutdown": lambda link: link.me.close(),
} | {
    code: partial(Link.end_with_status, code=code)
    for code in ("UNAUTHENTICATED", "FAILED_PRECONDITION")
}


@pytest.mark.long_except(
    "grpcio grpc-RST_STREAM",
    "built-in grpc-truncated reply",
    "built-in grpc-GOAWAY",
    "built-in direct-malformed reply",
    "built-in direct-RST_STREAM",
    "blocking grpc-truncated reply",
    "blocking grpc-server shutdown",
    "blocking grpc-client shutdown",
    "blocking direct-wrong peer",
)
@pytest.mark.parametrize("ending", ENDINGS)
@pytest.mark.parametrize("kind", CLIENTS)
def test_calls_around_the_end_of_a_stream(kind: str, ending: str) -> None:
    async def scenario() -> None:
        async with checked_link(kind) as link:
            await link.connect(calls=3)
            link.idle.reverse()  # The injected frames end the stream that was opened first.
            running = link.call(b"running")
            await until(lambda: link.started)
            if not link.is_blocking:
                for step in range(3):  # These calls are sent, being written, and queued.
                    link.call(b"before %d" % step)
                    await asyncio.sleep(0)

            link.call(b"during")
            if asyncio.iscoroutine(closing := ENDINGS[ending](link)):
                await closing

            assert await running is Unknown
            link.call(b"after")

    run(scenario())


@pytest.mark.parametrize("kind", CLIENTS)
def test_a_call_that_times_out_while_its_handler_runs_is_unknown(kind: str) -> None:
    async def scenario() -> None:
        async with checked_link(kind) as link:
            await link.connect(calls=1)
            call = link.call(b"slow", timeout=0.005 if link.is_blocking else SOON)
            await until(lambda: link.started)
            asyncio.get_running_loop().advance(SOON)

            assert await call is Unknown

    run(scenario())


@pytest.mark.parametrize("kind", ["grpcio grpc", "built-in grpc"])
def test_a_call_that_times_out_during_the_handshake_is_never_sent(kind: str) -> None:
    async def scenario() -> None:
        async with checked_link(kind) as link:
            link.proxy.stall()
            assert await link.call(b"early", timeout=0.005) is Unreachable
            link.proxy.flow()
            await link.round_trip()

    run(scenario())


@pytest.mark.parametrize("kind", CLIENTS)
def test_the_server_rejects_only_calls_that_it_has_not_started(kind: str) -> None:
    async def scenario() -> None:
        async with checked_link(kind, PortLimits(node_bytes_max=100)) as link:

            async def reply_too_much(name: bytes) -> bytes:
                link.started.append(name)
                return bytes(101)

            link.peer.serve("large", reply_too_much)
            await link.connect(calls=4)
            running = link.call(b"running")
            await until(lambda: link.started)

            assert await link.call(bytes(101)) == "RESOURCE_EXHAUSTED"
            assert await link.call(b"large reply", method="large") == "INTERNAL"
            link.peer.server.in_flight.close()
            assert await link.call(b"late") is Unreachable
            link.may_reply.set()
            assert await running == b"running"

    run(scenario())


@pytest.mark.parametrize("kind", ["blocking grpc", "blocking direct"])
def test_the_rejection_of_another_request_says_nothing_about_a_blocking_call(kind: str) -> None:
    async def scenario() -> None:
        async with checked_link(kind) as link:
            await link.connect(calls=1)
            running = link.call(b"running")
            await until(lambda: link.started)
            link.send(wire.Answers(answers=[{"id": 9, "stopping": True}]).SerializeToString())

            assert await running is Unknown

    run(scenario())


@pytest.mark.parametrize("is_local", [False, True], ids=["remote", "local"])
def test_the_failure_of_a_handlers_own_call_is_not_passed_on(is_local: bool) -> None:
    errors = [Unreachable("another node is down"), TimeoutError(), asyncio.CancelledError()]

    async def fail(_: bytes) -> bytes:
        raise errors.pop()

    async def scenario() -> None:
        async with server(fail=fail) as peer, client() as remote:
            me = LocalFirstTransport(remote, peer.server, ["fail"]) if is_local else remote
            while errors:
                with pytest.raises(Refused, match=r"^INTERNAL"):
                    await me.call(peer.address, "fail", b"", timeout=SOON)

    run(scenario())


class FailingStore:
    """A typed service whose writes start, and then fail or outlast the server's time limit."""

    def __init__(self, error: Exception | None) -> None:
        self._error = error

    async def authorize(self, *_: object) -> object:
        return self

    async def put(self, request: PutRequest, timeout: float) -> NoReturn:
        if self._error is None:
            asyncio.get_running_loop().advance(timeout + 1)
            await asyncio.Event().wait()
        raise self._error


@pytest.mark.parametrize(
    ("error", "error_type"),
    [(None, "outcome-unknown"), (Unknown(), "outcome-unknown"), (OSError(), "internal-error")],
)
def test_a_typed_write_that_has_started_is_not_reported_as_unavailable(
    error: Exception | None, error_type: str
) -> None:
    async def scenario() -> None:
        peer = GrpcTransport(CLUSTER, "n1", address=LOOPBACK, close_grace_seconds=0.005)
        peer.serve_kv(FailingStore(error))
        try:
            async with grpc.aio.insecure_channel(await peer.start()) as channel:
                call = channel.unary_unary(f"/{KV_SERVICE}/Put")(b"", timeout=4 * SOON)
                assert (await call.trailing_metadata())[ERROR_TYPE] == error_type
        finally:
            await peer.close()

    run(scenario())
