"""Tests for the blocking connections to a node that has no direct connection."""

import asyncio
from contextlib import AsyncExitStack, asynccontextmanager
from pathlib import Path

import pytest

from labrpc.errors import Refused, Unknown
from labrpc.grpc import options
from labrpc.grpc.client import blocking_pool, dialer
from labrpc.grpc.client.blocking import BlockingConnection
from labrpc.grpc.client.blocking_dialer import open_blocking
from labrpc.grpc.client.blocking_grpc import BlockingGrpcConnection
from labrpc.grpc.client.client import EXCHANGE
from labrpc.grpc.direct.direct import DirectConnectFailed
from labrpc.grpc.server.servicers import WireServices
from labrpc.grpc.transport import GrpcTransport
from labrpc.limits import BODY_BYTES_MAX, CLIENT, PortLimits
from tests.support.certs import Authority, tls
from tests.support.grpc_services import Shelf
from tests.support.wire import CLUSTER, LOOPBACK, SOON, Gate, Wire, borrow, client, echo, run, until


@asynccontextmanager
async def node(*, direct: bool = False, **settings):
    transport = GrpcTransport(
        CLUSTER, "n1", address=LOOPBACK, direct=direct, close_grace_seconds=2, **settings
    )
    transport.serve("echo", echo)
    transport.serve_kv(Shelf())
    await transport.start()
    try:
        yield transport
    finally:
        await transport.close()


async def call(connection: BlockingConnection, body: bytes, method: str = "echo") -> bytes:
    return await asyncio.to_thread(connection.call, method, body, SOON)


@pytest.mark.parametrize("has_tls", [False, True], ids=["plaintext", "TLS"])
def test_bodies_of_all_sizes_pass_flow_control(tmp_path: Path, has_tls: bool) -> None:
    files = Authority(tmp_path).sign("n1", ("n1", "IP:127.0.0.1"))
    security = {"tls": tls(files)} if has_tls else {}

    async def scenario() -> None:
        async with node(**security) as peer, client(**security) as me:
            connection = await borrow(me, peer.address)
            assert isinstance(connection, BlockingGrpcConnection)

            for size in (0, 1, 16_384, 65_536, BODY_BYTES_MAX, 7, BODY_BYTES_MAX, BODY_BYTES_MAX):
                body = bytes([size % 251]) * size
                assert await call(connection, body) == body
            with pytest.raises(Refused, match="unknown method"):
                await call(connection, b"", "nothing")
            assert await call(connection, b"again") == b"again"

    run(scenario())


@pytest.mark.long
@pytest.mark.parametrize("state", ["idle", "waiting"])
@pytest.mark.timing
def test_the_connection_answers_keepalive_pings(
    monkeypatch: pytest.MonkeyPatch, state: str
) -> None:
    """gRPC's own threads send the pings, so this test has to wait in real time."""
    often = {"grpc.keepalive_time_ms": 100, "grpc.keepalive_timeout_ms": 700}
    monkeypatch.setattr(options, "_COMMON", tuple((dict(options._COMMON) | often).items()))
    monkeypatch.setattr(blocking_pool, "PING_SECONDS", 0.05)

    async def scenario() -> None:
        gate = Gate()
        async with node() as peer, client(calls_only=True) as me:
            peer.serve("hold", gate)
            connection = await borrow(me, peer.address)
            asyncio.get_running_loop().call_later(2, gate.open.set)
            if state == "idle":
                me.blocking_pool().release(connection)
                await gate.open.wait()
                assert me.blocking_pool().borrow(peer.address) is connection

            assert await call(connection, b"abc", "hold") == b"abc"

    run(scenario())


def test_a_node_that_stops_gracefully_still_replies() -> None:
    async def scenario() -> None:
        gate = Gate()
        async with node() as peer, client() as me:
            peer.serve("hold", gate)
            calling = asyncio.create_task(call(await borrow(me, peer.address), b"abc", "hold"))
            await until(lambda: gate.begun)

            closing = asyncio.create_task(peer.close())
            await until(lambda: peer.server.in_flight.closing)
            gate.open.set()

            assert await calling == b"abc"
            await closing

    run(scenario())


def test_it_goes_through_a_proxy_and_a_cut_leaves_the_outcome_unknown() -> None:
    async def scenario() -> None:
        gate = Gate()
        async with node(direct=True) as peer, Wire(peer.address) as proxy, client() as me:
            peer.serve("hold", gate)
            connection = await borrow(me, proxy.address)
            calling = asyncio.create_task(call(connection, b"", "hold"))
            await until(lambda: gate.begun)

            proxy.cut()

            with pytest.raises(Unknown):
                await calling
            assert not connection.is_reusable
            gate.open.set()

    run(scenario())


def test_a_blocked_direct_port_is_tried_again_later(monkeypatch: pytest.MonkeyPatch) -> None:
    async def blocked(*_: object) -> None:
        raise DirectConnectFailed("timed out")

    async def scenario() -> None:
        async with node(direct=True) as peer, client() as me:
            pool = me.blocking_pool()
            with monkeypatch.context() as patch:
                patch.setattr(BlockingConnection, "present_key", blocked)
                patch.setattr(dialer, "FALLBACK_SECONDS", 0)
                fallback = await borrow(me, peer.address)
            assert isinstance(fallback, BlockingGrpcConnection)
            assert await call(fallback, b"abc") == b"abc"
            pool.release(fallback)

            pool.trim()

            assert type(await borrow(me, peer.address)) is BlockingConnection

    run(scenario())


@pytest.mark.parametrize("is_built_in", [True, False], ids=["built-in client", "grpcio client"])
@pytest.mark.parametrize("direct_port", ["disabled", "blocked", "known to be blocked"])
def test_the_probe_stream_frees_its_slot_before_the_connection_needs_it(
    monkeypatch: pytest.MonkeyPatch, direct_port: str, is_built_in: bool
) -> None:
    serve_calls = WireServices._serve_calls

    async def release_probe_late(services, context, caller, slot) -> None:
        try:
            await serve_calls(services, context, caller, slot)
        finally:
            if caller.hello.additional and caller.hello.upgrade:
                await asyncio.sleep(0.05)

    async def blocked(*_: object) -> None:
        raise DirectConnectFailed("timed out")

    monkeypatch.setattr(WireServices, "_serve_calls", release_probe_late)
    monkeypatch.setattr(BlockingConnection, "present_key", blocked)

    async def scenario() -> None:
        async with (
            node(direct=direct_port != "disabled", limits=PortLimits(connections_max=2)) as peer,
            AsyncExitStack() as stack,
        ):
            me = GrpcTransport(CLUSTER, CLIENT, calls_only=is_built_in)
            stack.push_async_callback(me.close)
            await me.call(peer.address, "echo", b"", timeout=SOON)
            opener = me._opener(EXCHANGE, peer.address, bulk=False)
            if direct_port == "known to be blocked":
                opener.on_direct_failed("timed out")

            connection, _ = await open_blocking(opener)
            stack.callback(connection.abort)

            assert isinstance(connection, BlockingGrpcConnection)
            assert await call(connection, b"abc") == b"abc"
            assert peer.server.in_flight.clients == 2

    run(scenario())


def test_it_gives_way_to_a_caller_of_the_typed_service_at_the_connection_limit() -> None:
    async def scenario() -> None:
        async with node(limits=PortLimits(connections_max=3)) as peer:
            me, connections = GrpcTransport(CLUSTER, CLIENT), peer.server.in_flight.connections
            await me.call(peer.address, "echo", b"", timeout=SOON)
            pooled = await borrow(me, peer.address)
            await call(pooled, b"")  # The node can evict a stream only once it reads from it.
            assert peer.server.in_flight.clients == 2

            connections.begin("ipv4:192.0.2.1:1", is_client=True)
            connections.begin("ipv4:192.0.2.1:2", is_client=True)

            await until(lambda: not pooled.keep_alive())
            with pytest.raises(Refused, match="limit of 3 clients"):
                connections.begin("ipv4:192.0.2.1:3", is_client=True)
            assert await me.call(peer.address, "echo", b"abc", timeout=SOON) == b"abc"
            await me.close()

    run(scenario())
