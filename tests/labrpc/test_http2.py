"""Tests for the built-in HTTP/2 client, which connects without the gRPC library.

Direct connections are disabled here, so all messages use HTTP/2. `test_grpc_calls.py` covers the
remaining behavior with both clients.
"""

import asyncio
import socket
import threading
from pathlib import Path
from random import Random

import grpc
import pytest

from labrpc.errors import Refused, Unreachable
from labrpc.grpc import resolver, tls
from labrpc.grpc.client.discovery import fetch_cluster_info
from labrpc.grpc.http2 import http2
from labrpc.grpc.status import StatusCode
from labrpc.grpc.transport import GrpcTransport
from labrpc.limits import BODY_BYTES_MAX, PortLimits
from labrpc.transport import Address
from tests.support.certs import Authority
from tests.support.platforms import needs_linux
from tests.support.steady_loop import run_steadily
from tests.support.wire import CLUSTER, LOOPBACK, SOON, Wire, client, echo, run, server, until


@pytest.fixture(autouse=True)
def _without_the_library(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(tls, "can_use_grpcio", lambda: False)


@pytest.mark.long
def test_messages_larger_than_the_flow_control_window_arrive_intact() -> None:
    """Each message is larger than the flow control window and than an HTTP/2 frame."""
    # Unread responses count against the server's limit too, so it must fit all eight messages.
    limits = PortLimits(connection_bytes_max=9 * BODY_BYTES_MAX)

    async def scenario() -> None:
        bodies = [Random(n).randbytes(BODY_BYTES_MAX - n) for n in range(4)]
        async with server(echo=echo, limits=limits) as peer, client(direct=False) as me:
            calls = (me.call(peer.address, "echo", body, timeout=SOON) for body in bodies)
            assert await asyncio.gather(*calls) == bodies
            for n in range(200):  # more than one window in total
                assert await me.call(peer.address, "echo", bytes(n * 300), timeout=SOON) is not None

    run(scenario())


def test_http2_client_supports_tls(tmp_path: Path) -> None:
    files = Authority(tmp_path).sign("n1", ("n1", "IP:127.0.0.1"))

    async def scenario() -> None:
        port = GrpcTransport(CLUSTER, "n1", address=LOOPBACK, tls=files.dialling())
        port.serve("echo", echo)
        await port.start()
        async with client(tls=files.dialling(), direct=False) as me:
            assert await me.call(port.address, "echo", b"hello", timeout=SOON) == b"hello"
        with pytest.raises(Refused, match="the peer uses TLS but this process does not"):
            await fetch_cluster_info(port.address, timeout=SOON)
        await port.close()

    run(scenario())


def test_call_cancelled_before_connecting_opens_no_stream() -> None:
    """Nothing would ever close that stream."""

    async def scenario() -> None:
        async with server(echo=echo) as peer, http2.Channel(peer.address, None) as channel:
            call = channel.stream_stream("/labrpc.v1.Calls/Exchange")()
            call.cancel()
            await asyncio.gather(*channel._starting)
            assert channel._http is not None and not channel._http._calls
            assert await call.code() is StatusCode.CANCELLED

    run(scenario())


def test_keepalive_drops_a_silent_peer(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(http2, "KEEPALIVE_SECONDS", 0.1)
    monkeypatch.setattr(http2, "KEEPALIVE_TIMEOUT_SECONDS", 0.3)

    async def scenario() -> None:
        async with (
            server(echo=echo) as peer,
            Wire(peer.address) as wire,
            client(direct=False) as me,
        ):
            await me.call(wire.address, "echo", b"1", timeout=SOON)
            await asyncio.sleep(0.6)  # a ping has been sent and answered
            assert wire.connections == 1
            wire.stall()
            await until(lambda: not me._calls[wire.address].is_active)
            wire.flow()
            assert await me.call(wire.address, "echo", b"2", timeout=SOON) == b"2"

    run(scenario())


@pytest.mark.long
@pytest.mark.parametrize(
    "said",
    [
        pytest.param(b"HTTP/1.1 400 Bad Request\r\n\r\n", id="another protocol"),
        pytest.param(b"\0\0\0\4\0\0\0\0\0\0\0\1\1\4\0\0\0\1\x7f", id="headers cut short"),
        pytest.param(b"\0\0\0\4\0\0\0\0\0\0\0\1\0\x08\0\0\0\1\1", id="padding that is not there"),
    ],
)
def test_protocol_violation_by_the_server_fails_the_call(said: bytes) -> None:
    async def greet(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        await reader.read(1)
        writer.write(said)
        await reader.read(-1)
        writer.close()

    async def scenario() -> None:
        async with await asyncio.start_server(greet, "127.0.0.1", 0) as listening:
            address = Address(f"127.0.0.1:{listening.sockets[0].getsockname()[1]}")
            with pytest.raises((Refused, Unreachable)):
                await fetch_cluster_info(address, timeout=SOON)

    run(scenario())


def test_status_codes_match_those_of_the_library() -> None:
    assert {c.name: c.value for c in StatusCode} == {c.name: c.value[0] for c in grpc.StatusCode}


def test_a_slow_connection_attempt_outlasts_the_calls_that_give_up_on_it(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(http2, "WAIT_SECONDS", 0.01)
    monkeypatch.setattr(http2, "CONNECT_SECONDS", SOON)

    async def scenario() -> None:
        async with server(echo=echo) as peer, Wire(peer.address) as wire:
            wire.stall()
            async with http2.Channel(wire.address, None) as channel:
                start = channel.stream_stream("/no.such/Method")
                for _ in range(3):
                    assert "timed out" in await start().details()
                wire.flow()
                await until(lambda: channel._http is not None)
                assert await start().code() is StatusCode.UNIMPLEMENTED
                assert wire.connections == 1

    run(scenario())


def resolves_to(monkeypatch: pytest.MonkeyPatch, *addresses: str) -> None:
    found = [(socket.AF_INET, socket.SOCK_STREAM, 0, "", (address, 0)) for address in addresses]
    monkeypatch.setattr(socket, "getaddrinfo", lambda *_, **__: found)


@needs_linux("several loopback addresses")
def test_each_address_of_a_host_is_tried(monkeypatch: pytest.MonkeyPatch) -> None:
    """The first address refuses, and the second accepts but never answers."""
    monkeypatch.setattr(resolver, "NEXT_ADDRESS_SECONDS", 0.01)
    monkeypatch.setattr(http2, "WAIT_SECONDS", SOON)
    monkeypatch.setattr(http2, "CONNECT_SECONDS", 10 * SOON)

    async def scenario() -> None:
        async with server(echo=echo) as peer:
            port = int(peer.address.rpartition(":")[2])
            with socket.create_server(("127.0.0.3", port)):
                resolves_to(monkeypatch, "127.0.0.2", "127.0.0.3", "127.0.0.1")
                async with http2.Channel(f"node.test:{port}", None) as channel:
                    call = channel.stream_stream("/no.such/Method")()
                    assert await call.code() is StatusCode.UNIMPLEMENTED

    run(scenario())


@needs_linux("several loopback addresses")
def test_a_host_whose_addresses_all_refuse_is_reported_briefly(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    with socket.socket() as closed:
        closed.bind(("127.0.0.1", 0))
        resolves_to(monkeypatch, "127.0.0.1", "127.0.0.2")
        address = Address(f"node.test:{closed.getsockname()[1]}")

        with pytest.raises(Unreachable, match=r"cannot be reached: Connection refused$"):
            run_steadily(fetch_cluster_info(address, timeout=SOON))


def test_a_hanging_name_lookup_does_not_delay_the_end_of_the_loop(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    released, finished = threading.Event(), threading.Event()

    def hang(*_: object, **__: object) -> list[object]:
        released.wait(SOON)
        finished.set()
        return []

    monkeypatch.setattr(socket, "getaddrinfo", hang)

    with pytest.raises(TimeoutError):
        asyncio.run(asyncio.wait_for(resolver.resolve("node.test"), 0.01))

    assert not finished.is_set()
    released.set()
