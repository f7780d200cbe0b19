"""Tests for the listener that offers and accepts direct connections."""

import asyncio
import contextlib
import socket
from collections.abc import Callable, Coroutine
from typing import Any

import pytest
import uvloop

from labrpc.grpc import dialer
from labrpc.grpc.direct import KEY_BYTES, DirectConnection, NoDirectWay, connect
from labrpc.grpc.direct_port import DirectPort
from labrpc.grpc.transport import GrpcTransport
from labrpc.limits import PortLimits
from labrpc.transport import Address
from tests.support.direct import HOST, PATIENCE, offered
from tests.support.seeds import some
from tests.support.wire import (
    CLUSTER,
    LOOPBACK,
    SOON,
    Wire,
    client,
    run,
    server,
    until,
)

pytestmark = pytest.mark.retryable

Run = Callable[[Coroutine[Any, Any, None]], None]


@pytest.fixture(params=some([None, uvloop.new_event_loop]), ids=["asyncio", "uvloop"])
def go(request: pytest.FixtureRequest) -> Run:
    return lambda scenario: run(scenario, request.param)


@pytest.fixture
def taken(monkeypatch: pytest.MonkeyPatch) -> list[int]:
    """Record the ports to which direct connections were made."""
    ports: list[int] = []

    async def counted(host: str, port: int, *more: Any, **options: Any) -> DirectConnection:
        connection = await connect(host, port, *more, **options)
        ports.append(port)
        return connection

    monkeypatch.setattr(dialer, "connect", counted)
    return ports


async def echo(body: bytes) -> bytes:
    return body


@pytest.mark.slow
@pytest.mark.parametrize(
    "said", [b"", b"\0" * KEY_BYTES, b"\xff" * 4096, b"GET / HTTP/1.1\r\n\r\n"]
)
def test_connection_without_a_valid_key_is_dropped(said: bytes) -> None:
    async def scenario() -> None:
        async with offered() as (_, offer):
            reader, writer = await asyncio.open_connection(HOST, offer.number)
            writer.write(len(said).to_bytes(4, "big") + said)

            assert await reader.read() == b""

            writer.close()
            with pytest.raises(NoDirectWay, match="did not accept the key"):
                await connect(HOST, offer.number, bytes(KEY_BYTES), None, PATIENCE)
            assert not offer.accepted.done()

    run(scenario())


def test_oversized_key_message_is_dropped_before_buffering(go: Run) -> None:
    """Otherwise a thousand such connections could make the node buffer 4 GiB."""

    async def scenario() -> None:
        async with offered() as (_, offer):
            reader, writer = await asyncio.open_connection(HOST, offer.number)

            writer.write((KEY_BYTES + 1).to_bytes(4, "big"))  # only the length prefix

            async with asyncio.timeout(SOON / 2):
                assert await reader.read() == b""
            writer.close()

    go(scenario())


def test_closing_the_port_drops_unauthenticated_connections(go: Run) -> None:
    async def scenario() -> None:
        async with offered() as (port, offer):
            reader, writer = await asyncio.open_connection(HOST, offer.number)
            await until(lambda: port._unauthenticated)

            await port.close()

            async with asyncio.timeout(SOON):
                with contextlib.suppress(ConnectionResetError):
                    assert await reader.read() == b""
            writer.close()

    go(scenario())


def test_connection_key_is_single_use() -> None:
    async def scenario() -> None:
        async with offered() as (_, offer):
            first = await connect(HOST, offer.number, offer.key, None, PATIENCE)

            with pytest.raises(NoDirectWay):
                await connect(HOST, offer.number, offer.key, None, PATIENCE)

            assert not first.lost

    run(scenario())


def test_connections_over_the_direct_limit_fall_back_to_grpc(go: Run, taken: list[int]) -> None:
    """A gRPC connection has many streams, and each could cost the node a socket."""

    async def scenario() -> None:
        got: list[bytes] = []
        async with server(limits=PortLimits(connections_max=1), echo=echo) as peer, client() as me:
            peer.listen(got.append)
            assert await me.call(peer.address, "echo", b"abc", timeout=5) == b"abc"
            assert me.channel(peer.address).send(b"frame")
            await until(lambda: got)
            assert len(taken) == 1

        # A closed connection frees its slot.
        async with server(limits=PortLimits(connections_max=1), echo=echo) as peer:
            for _ in range(2):
                async with client() as me:
                    assert await me.call(peer.address, "echo", b"abc", timeout=5) == b"abc"
                await until(lambda: peer.server._wire.direct.has_capacity)
            assert len(taken) == 3

    go(scenario())


def speaks_ipv6() -> bool:
    try:
        with socket.create_server(("::1", 0), family=socket.AF_INET6):
            return True
    except OSError:
        return False


@pytest.mark.slow
@pytest.mark.skipif(not speaks_ipv6(), reason="this machine has no IPv6")
@pytest.mark.parametrize("everywhere", ["0.0.0.0:0", "[::]:0"])
def test_wildcard_bind_accepts_ipv4_and_ipv6(
    go: Run, taken: list[int], everywhere: Address
) -> None:
    async def scenario() -> None:
        peer = GrpcTransport(CLUSTER, "peer", address=LOOPBACK, bind=everywhere)
        peer.serve("echo", echo)
        await peer.start()
        number = peer.address.rpartition(":")[2]
        async with client() as me:
            for host in (HOST, "[::1]"):
                to = Address(f"{host}:{number}")
                assert await me.call(to, "echo", b"abc", timeout=5) == b"abc"
        await peer.close()

    go(scenario())
    assert len(taken) == 2


def test_proxied_client_gets_no_direct_connection(taken: list[int]) -> None:
    """A direct connection would bypass the proxy that the operator configured."""

    async def scenario() -> None:
        async with server(echo=echo) as peer, Wire(peer.address) as wire, client() as me:
            assert await me.call(wire.address, "echo", b"abc", timeout=5) == b"abc"

    run(scenario())
    assert taken == []


def test_failure_to_open_the_direct_port_is_logged_and_harmless(
    monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture, taken: list[int]
) -> None:
    async def full(self: DirectPort, *_: object) -> None:
        raise OSError("no port is free")

    monkeypatch.setattr(DirectPort, "open", full)

    async def scenario() -> None:
        async with server(echo=echo) as peer, client() as me:
            assert await me.call(peer.address, "echo", b"abc", timeout=5) == b"abc"

    run(scenario())
    assert taken == []
    assert "cannot open a port for direct connections: no port is free" in caplog.text
