"""Tests that a stream is replaced if its peer is silent, but not if it is idle or slow.

Heartbeats are fast here and pings are not, so pings detect nothing, as behind an HTTP/2 proxy.
"""

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from random import Random

import pytest

from labrpc.errors import Unknown, Unreachable
from labrpc.grpc import transport
from labrpc.grpc.client import channel, dialer
from labrpc.grpc.client import client as calls
from labrpc.grpc.server import servicers
from labrpc.limits import MIB, SILENT_INTERVALS_MAX
from labrpc.transport import Address
from tests.support.proxy import Link
from tests.support.wire import SOON, Fake, Wire, client, echo, run, server, until

INTERVAL = 0.1
SEVERAL_TIMEOUTS = 3 * SILENT_INTERVALS_MAX * INTERVAL

both_clients = pytest.mark.parametrize("calls_only", [True, False], ids=["built-in", "grpcio"])


@pytest.fixture(autouse=True)
def _fast_heartbeats(monkeypatch: pytest.MonkeyPatch) -> None:
    for module in (calls, channel, servicers):
        monkeypatch.setattr(module, "HEARTBEAT_SECONDS", INTERVAL)


@asynccontextmanager
async def slow_link(to: Address) -> AsyncIterator[Address]:
    """Yield an address to which 1 MiB takes `SEVERAL_TIMEOUTS`."""
    link = Link("client", "server", to, Random(0))
    link.bytes_per_second = int(MIB / SEVERAL_TIMEOUTS)
    try:
        yield await link.start()
    finally:
        await link.close()


@pytest.mark.long
@both_clients
def test_call_stream_is_kept_while_idle_and_replaced_when_silent(calls_only: bool) -> None:
    async def scenario() -> None:
        async with (
            server(echo=echo) as peer,
            Wire(peer.address) as wire,
            client(calls_only=calls_only) as me,
        ):
            await me.call(wire.address, "echo", b"1", timeout=SOON)
            await asyncio.sleep(SEVERAL_TIMEOUTS)
            assert me._calls[wire.address].is_active
            wire.stall()
            await until(lambda: not me._calls[wire.address].is_active)
            wire.flow()
            assert await me.call(wire.address, "echo", b"2", timeout=SOON) == b"2"
            assert wire.connections == 2

    run(scenario())


def test_a_long_call_does_not_keep_a_silent_stream_forever(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(calls, "HEARTBEAT_SECONDS", INTERVAL / 4)

    async def scenario() -> None:
        async with server(echo=echo) as peer, Wire(peer.address) as wire, client() as me:
            await me.call(wire.address, "echo", b"1", timeout=SOON)
            wire.stall()
            with pytest.raises(Unknown, match="stopped responding"):
                await me.call(wire.address, "echo", b"2", timeout=3600)

    run(scenario())


@pytest.mark.long
@both_clients
@pytest.mark.parametrize("waits", [True, False], ids=["expiry", "transport closed"])
def test_unanswered_handshake_is_held_while_a_new_connection_is_tried(
    calls_only: bool, waits: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Otherwise HAProxy gives the retry the same dead backend connection."""
    monkeypatch.setattr(dialer, "HELLO_SECONDS", INTERVAL)
    monkeypatch.setattr(dialer, "HOLD_SECONDS", SEVERAL_TIMEOUTS if waits else 3600.0)
    connections: set[str] = set()

    async def silent(_, context) -> None:
        connections.add(peer := context.peer())
        try:
            await asyncio.Event().wait()
        finally:
            connections.remove(peer)

    async def scenario() -> None:
        async with Fake(silent) as address:
            async with client(calls_only=calls_only) as me:
                for _ in range(2):
                    with pytest.raises(Unreachable, match="did not complete the handshake"):
                        await me.call(address, "echo", b"", timeout=SOON)
                await until(lambda: len(connections) == 2)
                if waits:
                    await until(lambda: not connections)
            await until(lambda: not connections)

    run(scenario())


@pytest.mark.long
@both_clients
def test_slow_request_and_response_arrive(calls_only: bool) -> None:
    async def scenario() -> None:
        body = bytes(MIB // 2)
        async with (
            server(echo=echo) as peer,
            slow_link(peer.address) as address,
            client(calls_only=calls_only) as me,
        ):
            assert await me.call(address, "echo", body, timeout=SOON) == body

    run(scenario())


@pytest.mark.long
@pytest.mark.parametrize("backlog", [0, 15], ids=["idle", "blocked write"])
def test_channel_is_kept_while_idle_and_replaced_when_silent(backlog: int) -> None:
    async def scenario() -> None:
        received: list[bytes] = []
        async with server() as peer, Wire(peer.address) as wire, client() as me:
            peer.listen(received.append)
            frames = me.channel(wire.address)
            frames.send(b"first")
            await until(lambda: received)
            await asyncio.sleep(SEVERAL_TIMEOUTS)
            assert frames.connected and wire.connections == 1
            wire.stall()
            for _ in range(backlog):
                frames.send(bytes(MIB))
            await until(lambda: wire.connections > 1)
            wire.flow()
            await until(lambda: frames.connected)
            frames.send(b"last")
            await until(lambda: b"last" in received)

    run(scenario())


def test_slow_frame_arrives_although_it_silences_a_call_stream(monkeypatch) -> None:
    monkeypatch.setattr(transport, "HOLD_SECONDS", 0.0)

    async def scenario() -> None:
        received: list[bytes] = []
        async with server(echo=echo) as peer, slow_link(peer.address) as address, client() as me:
            peer.listen(received.append)
            await me.call(address, "echo", b"", timeout=SOON)
            me.channel(address).send(bytes(MIB))
            await until(lambda: received)
            assert received == [bytes(MIB)]

    run(scenario())
