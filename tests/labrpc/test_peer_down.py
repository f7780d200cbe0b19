"""Tests that the gRPC transport reports a peer that has exited, and never a live one."""

import asyncio
from collections.abc import AsyncIterator, Callable
from contextlib import AsyncExitStack, asynccontextmanager
from pathlib import Path

import pytest

from labrpc.grpc.client import liveness
from labrpc.grpc.tls import Tls
from labrpc.grpc.transport import GrpcTransport
from labrpc.transport import Address
from tests.support import certs, wire
from tests.support.steady_loop import run_steadily


@pytest.fixture(scope="module", params=["plain", "tls"])
def tls(request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory) -> Tls | None:
    if request.param == "plain":
        return None
    authority = certs.Authority(tmp_path_factory.mktemp("ca"))
    return certs.tls(authority.sign("node", ["IP:127.0.0.1"]))


@pytest.fixture
def verdicts(monkeypatch: pytest.MonkeyPatch) -> list[bool]:
    """Record the result of each examination, so that tests can wait for it to finish."""
    found: list[bool] = []
    is_down = liveness.is_down

    async def recording(address: Address, is_connected: Callable[[], bool]) -> bool:
        found.append(verdict := await is_down(address, is_connected))
        return verdict

    monkeypatch.setattr(liveness, "is_down", recording)
    return found


@asynccontextmanager
async def pair(
    tls: Tls | None, *, direct: bool = True
) -> AsyncIterator[tuple[GrpcTransport, GrpcTransport, list[Address]]]:
    """Yield an observer, its peer, and the addresses that the observer reports as down."""
    async with AsyncExitStack() as stack:
        me, peer = (
            GrpcTransport(wire.CLUSTER, name, address=wire.LOOPBACK, tls=tls, direct=direct)
            for name in ("me", "peer")
        )
        for transport in (me, peer):
            await transport.start()
            stack.push_async_callback(transport.close)
        down: list[Address] = []
        me.on_peer_down(down.append)
        yield me, peer, down


async def connect(transport: GrpcTransport, to: Address) -> None:
    channel = transport.channel(to)
    channel.send(b"frame")
    await wire.until(lambda: channel.connected)


@pytest.mark.long_except("plain-False")
@pytest.mark.parametrize("direct", [True, False])
def test_a_peer_whose_port_has_closed_is_reported(tls: Tls | None, direct: bool) -> None:
    async def scenario() -> None:
        async with pair(tls, direct=direct) as (me, peer, down):
            await connect(me, peer.address)
            await connect(peer, me.address)

            await peer.close()

            await wire.until(lambda: down)
            assert down == [peer.address]

    wire.run(scenario())


def test_a_peer_that_ends_behind_a_proxy_is_reported(tls: Tls | None) -> None:
    async def scenario() -> None:
        async with pair(tls) as (me, peer, down), wire.Wire(peer.address) as proxy:
            await connect(me, proxy.address)

            await peer.close()

            await wire.until(lambda: down == [proxy.address])

    wire.run(scenario())


def test_resetting_both_connections_reports_nothing(tls: Tls | None, verdicts: list[bool]) -> None:
    async def scenario() -> None:
        async with (
            pair(tls) as (me, peer, down),
            wire.Wire(peer.address) as out,
            wire.Wire(me.address) as back,
        ):
            for resets in (1, 2, 3):
                await connect(me, out.address)
                await connect(peer, back.address)

                out.cut()
                back.cut()

                await wire.until(lambda: len(verdicts) >= resets)  # noqa: B023
            assert down == []

    wire.run(scenario())


def test_a_peer_whose_own_stream_is_open_is_not_reported(verdicts: list[bool]) -> None:
    """The proxy in front of the peer is down and refuses connections."""

    async def scenario() -> None:
        async with pair(None) as (me, peer, down):
            await connect(peer, me.address)
            async with wire.Wire(peer.address) as proxy:
                await connect(me, proxy.address)

            await wire.until(lambda: verdicts)
            assert down == []

    wire.run(scenario())


@pytest.mark.parametrize(("rejected", "is_down"), [(0, False), (1, False), (2, True)])
def test_two_probes_in_a_row_must_be_rejected(rejected: int, is_down: bool) -> None:
    async def scenario() -> None:
        accepted: list[asyncio.StreamWriter] = []

        def accept(_: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
            accepted.append(writer)
            if len(accepted) <= rejected:
                writer.transport.abort()

        async with await asyncio.start_server(accept, "127.0.0.1", 0) as server:
            address = Address(f"127.0.0.1:{server.sockets[0].getsockname()[1]}")
            assert await liveness.is_down(address, lambda: False) is is_down
            for writer in accepted:
                writer.transport.abort()

    wire.run(scenario())


def test_a_unix_socket_that_is_gone_is_down(tmp_path: Path) -> None:
    assert run_steadily(liveness.is_down(Address(f"unix:{tmp_path}/gone"), lambda: False))
