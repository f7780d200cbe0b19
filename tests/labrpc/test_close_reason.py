"""Tests that a grpcio client learns why the server closed a stream, even if a write fails first."""

import asyncio
import select
from collections.abc import Awaitable, Callable

import pytest

from labrpc.grpc.client.client import EXCHANGE
from labrpc.grpc.client.dialer import Stream, StreamLost
from labrpc.grpc.direct.direct import DirectConnection
from labrpc.grpc.http2 import http2_frames as frames
from labrpc.limits import BODY_BYTES_MAX
from tests.support.wire import SOON, Wire, client, run, server, trailers

REASON = "the user was removed"


def close_unnoticed(proxy: Wire) -> None:
    """Close the stream, and block the event loop until gRPC's own threads have processed that."""
    ping = b"barrier!"
    proxy.inject(trailers("UNAUTHENTICATED", REASON) + frames.encode_frame(frames.PING, 0, 0, ping))
    (writer,) = proxy.clients
    received = b""
    with writer.get_extra_info("socket").dup() as connection:
        while ping not in received:
            assert select.select([connection], [], [], 6 * SOON)[0], "the ping was not answered"
            data = connection.recv(1 << 20)
            assert data, "the client disconnected"
            received += data


async def write_request(stream: Stream, proxy: Wire) -> None:
    close_unnoticed(proxy)
    await stream.write(b"request")


async def write_upgrade_marker(stream: Stream, proxy: Wire) -> None:
    async def connect() -> DirectConnection:
        close_unnoticed(proxy)
        return DirectConnection()

    stream.upgrade_when(connect, 0)
    await stream.for_each(pytest.fail)


async def write_beyond_the_window(stream: Stream, proxy: Wire) -> None:
    asyncio.get_running_loop().call_soon(close_unnoticed, proxy)
    while True:
        await stream.write(bytes(BODY_BYTES_MAX))


@pytest.mark.parametrize("write", [write_request, write_upgrade_marker, write_beyond_the_window])
def test_a_failed_write_does_not_hide_the_servers_reason(
    write: Callable[[Stream, Wire], Awaitable[None]],
) -> None:
    async def scenario() -> None:
        async with server() as peer, Wire(peer.address) as proxy, client() as me:
            opener = me._opener(EXCHANGE, proxy.address, bulk=False)
            stream = await opener.open(wait_for_ready=True)
            proxy.stall()

            with pytest.raises(StreamLost, match=f"^UNAUTHENTICATED: {REASON}$"):
                await write(stream, proxy)

    run(scenario())
