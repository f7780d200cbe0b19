"""Tests for direct connections, an optional alternative to gRPC that is used when available."""

import asyncio
import contextlib
import logging
import socket
from collections.abc import Callable, Coroutine
from typing import Any

import pytest

from labrpc.errors import Unknown, Unreachable
from labrpc.grpc.client import diagnosis, dialer
from labrpc.grpc.direct import direct
from labrpc.grpc.direct.direct import KEY_BYTES, DirectConnectFailed, DirectConnection, connect
from labrpc.grpc.direct.direct_port import DirectPort
from labrpc.limits import MESSAGE_BYTES_MAX
from tests.support.direct import HOST, pair
from tests.support.platforms import needs_linux
from tests.support.wire import (
    SOON,
    Fake,
    client,
    outcome,
    run,
    server,
    until,
)

Run = Callable[[Coroutine[Any, Any, None]], None]


async def echo(body: bytes) -> bytes:
    return body


def test_calls_and_frames_take_a_connection_each(go: Run, taken: list[int]) -> None:
    async def scenario() -> None:
        got: list[bytes] = []
        async with server(echo=echo) as peer, client() as me:
            peer.listen(got.append)

            assert await me.call(peer.address, "echo", b"abc", timeout=5) == b"abc"
            assert me.channel(peer.address).send(b"frame")
            assert me.channel(peer.address, bulk=True).send(b"bulk")
            await until(lambda: sorted(got) == [b"bulk", b"frame"])

            await until(lambda: len(taken) == 3)

    go(scenario())


def test_abort_is_harmless_after_a_close_that_had_to_flush(go: Run) -> None:
    async def scenario() -> None:
        async with pair() as (here, there):
            message = bytes(1 << 20)
            for _ in range(24):  # more than the kernel buffers
                here.send(message)
            here.close()
            while await there.read() is not None:
                pass
            assert here.lost
            here.abort()

    go(scenario())


def test_messages_of_all_sizes_arrive_whole_and_in_order(go: Run) -> None:
    async def scenario() -> None:
        loop = asyncio.get_running_loop()
        async with pair() as (here, there):
            sent = [bytes([n % 251]) * (n * n * 7 % 300_000) for n in range(200)]

            async def write() -> None:
                for message in sent:
                    await here.write(message)
                here.close()

            writing = loop.create_task(write())
            got = []
            while (message := await there.read()) is not None:
                got.append(message)
            await writing

            assert got == sent

    go(scenario())


def test_unread_messages_apply_backpressure(go: Run) -> None:
    """Like a gRPC stream's flow control window, this bounds the unread data in memory."""

    async def scenario() -> None:
        async with pair() as (here, there):
            sent = 0

            async def write() -> None:
                nonlocal sent
                while True:
                    await here.write(bytes(64 * 1024))
                    sent += 1

            writing = asyncio.create_task(write())
            await until(lambda: there._paused)
            for _ in range(1000):
                await asyncio.sleep(0)
            waiting = there._unread_bytes
            stood_at = sent
            for _ in range(1000):
                await asyncio.sleep(0)

            assert waiting < 2 * direct.UNREAD_BYTES_MAX
            assert sent == stood_at
            while sent == stood_at:
                assert await there.read() == bytes(64 * 1024)
            here.abort()
            with pytest.raises(ConnectionResetError):
                await writing

    go(scenario())


@pytest.mark.long
def test_unread_empty_messages_are_bounded(go: Run) -> None:
    async def scenario() -> None:
        async with pair() as (here, there):
            heads = bytes(4 * direct.UNREAD_BYTES_MAX)  # length prefixes of empty messages
            here._connection.write(heads)

            await until(lambda: there._paused)
            assert len(there._messages) * 4 < 2 * direct.UNREAD_BYTES_MAX

    go(scenario())


def test_write_buffer_is_bounded_when_the_peer_does_not_read(go: Run) -> None:
    """Data that the kernel does not accept is buffered in this process's memory."""

    async def scenario() -> None:
        async with pair() as (here, _):
            async with asyncio.timeout(SOON):
                while here.is_writable:
                    here.send(bytes(64 * 1024))
                    await asyncio.sleep(0)

            assert here._connection.get_write_buffer_size() < 1024 * 1024

    go(scenario())


def test_connect_to_a_silent_listener_times_out_and_closes(go: Run) -> None:
    """The listener is another program, or a stalled peer."""

    async def scenario() -> None:
        ended = asyncio.Event()

        async def silent(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
            with contextlib.suppress(ConnectionResetError):
                await reader.read()
            writer.close()
            ended.set()

        listener = await asyncio.start_server(silent, HOST, 0)
        number = listener.sockets[0].getsockname()[1]

        with pytest.raises(DirectConnectFailed, match="TimeoutError"):
            await connect(HOST, number, bytes(KEY_BYTES), None, 0.25)

        async with asyncio.timeout(SOON):
            await ended.wait()
        listener.close()

    go(scenario())


def test_oversized_message_closes_the_connection() -> None:
    async def scenario() -> None:
        async with pair() as (here, there):
            here._connection.write((MESSAGE_BYTES_MAX + 1).to_bytes(4, "big"))

            assert await there.read() is None

    run(scenario())


def test_blocked_direct_port_falls_back_to_grpc(
    go: Run, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    """A firewall blocks the direct port. Waiting calls must be sent exactly once."""
    caplog.set_level(logging.INFO)
    closed: list[int] = []

    async def refused(host: str, port: int, *_: Any, **__: Any) -> DirectConnection:
        closed.append(port)
        raise DirectConnectFailed("Connection refused")

    monkeypatch.setattr(dialer, "connect", refused)

    async def scenario() -> None:
        got: list[bytes] = []

        async def count(body: bytes) -> bytes:
            got.append(body)
            return body

        async with server(count=count) as peer, client() as me:
            peer.listen(got.append)
            answers = await asyncio.gather(
                *(me.call(peer.address, "count", bytes([n]), timeout=5) for n in range(10))
            )
            assert answers == [bytes([n]) for n in range(10)]
            assert me.channel(peer.address).send(b"frame")
            await until(lambda: b"frame" in got)

            assert len(got) == 11
            await until(lambda: len(closed) == 2)  # one attempt per stream

    go(scenario())
    assert "falling back to gRPC: Connection refused" in caplog.text


def test_failed_direct_connection_is_retried_later(
    go: Run, monkeypatch: pytest.MonkeyPatch
) -> None:
    """One lost packet can fail the attempt, and a stream may last for weeks."""
    missed = 0

    async def lossy(*args: Any) -> DirectConnection:
        nonlocal missed
        if missed < 2:
            missed += 1
            raise DirectConnectFailed("a packet was lost")
        return await connect(*args)

    monkeypatch.setattr(dialer, "connect", lossy)
    monkeypatch.setattr(dialer, "FALLBACK_SECONDS", 0.2)
    monkeypatch.setattr(diagnosis, "CHECK_SECONDS", 0.05)

    async def scenario() -> None:
        got: list[bytes] = []
        async with server(echo=echo) as peer, server() as me:
            peer.listen(got.append)
            assert await me.call(peer.address, "echo", b"a", timeout=SOON) == b"a"

            def delivers() -> bool:  # A stream that is replaced may lose a frame.
                me.channel(peer.address).send(b"frame")
                return b"frame" in got

            await until(delivers)
            await until(lambda: missed == 2)

            def is_direct() -> bool:
                ends = me._calls[peer.address], me._channels[peer.address, False]
                me.channel(peer.address).send(b"frame")
                return all(end._stream is not None and end._stream._direct for end in ends)

            async with asyncio.timeout(SOON):
                while not is_direct():
                    await asyncio.sleep(0.02)
                    assert await me.call(peer.address, "echo", b"b", timeout=SOON) == b"b"

    go(scenario())


def test_handshake_times_out_without_a_hello(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """The peer's machine may have dropped the connection while the network was down."""
    monkeypatch.setattr(dialer, "HELLO_SECONDS", 0.1)

    async def silent(_requests: object, _context: object) -> None:
        await asyncio.Event().wait()

    async def scenario() -> None:
        async with Fake(silent) as address, client() as me:
            with pytest.raises(Unreachable, match="did not complete the handshake"):
                await me.call(address, "echo", b"", timeout=SOON)

    run(scenario())


def test_slow_peer_still_gets_a_direct_connection(
    go: Run, monkeypatch: pytest.MonkeyPatch, taken: list[int]
) -> None:
    """A peer may be slow because it has just started. A fallback to gRPC would last for its
    lifetime."""
    greet = DirectPort._authenticate

    async def late(self: DirectPort, connection: DirectConnection) -> None:
        await asyncio.sleep(0.45)
        await greet(self, connection)

    monkeypatch.setattr(DirectPort, "_authenticate", late)

    async def scenario() -> None:
        async with server(echo=echo) as peer, client() as me:
            assert await me.call(peer.address, "echo", b"abc", timeout=5) == b"abc"
            await until(lambda: taken)

    go(scenario())


def test_no_direct_connection_if_disabled_or_on_a_unix_socket(
    taken: list[int], tmp_path: Any
) -> None:
    async def scenario() -> None:
        async with server(echo=echo) as peer, client(direct=False) as me:
            assert await me.call(peer.address, "echo", b"abc", timeout=5) == b"abc"
        async with server(address=f"unix:{tmp_path}/s", echo=echo) as peer, client() as me:
            assert await me.call(peer.address, "echo", b"abc", timeout=5) == b"abc"

    run(scenario())
    assert taken == []


def test_an_empty_frame_that_waits_is_not_overtaken(go: Run) -> None:
    async def scenario() -> None:
        got: list[bytes] = []
        async with server() as peer, client() as me:
            peer.listen(got.append)
            channel = me.channel(peer.address)
            channel.send(b"first")
            await until(lambda: got and channel._stream.is_writable and channel._stream._direct)
            way = channel._stream._direct

            way.pause_writing()
            channel.send(b"")
            way.resume_writing()
            channel.send(b"last")

            await until(lambda: len(got) == 3)
            assert got == [b"first", b"", b"last"]

    go(scenario())


@pytest.fixture
def made(monkeypatch: pytest.MonkeyPatch) -> list[DirectConnection]:
    """Record the direct connections that were dialed."""
    connections: list[DirectConnection] = []

    async def kept(*values: Any, **options: Any) -> DirectConnection:
        connections.append(await connect(*values, **options))
        return connections[-1]

    monkeypatch.setattr(dialer, "connect", kept)
    return connections


def test_every_frame_counts_as_sent_or_as_dropped(go: Run, made: list[DirectConnection]) -> None:
    async def scenario() -> None:
        async with server() as peer, client() as me:
            channel = me.channel(peer.address)
            channel.send(b"first")
            await until(lambda: made and channel._stream.is_writable)

            made[0].abort()
            channel.send(b"in vain")
            await until(lambda: not channel.connected)

            assert (channel.frames_sent, channel.frames_dropped) == (1, 1)

    go(scenario())


def test_a_call_to_a_broken_connection_was_not_sent(go: Run, made: list[DirectConnection]) -> None:
    """The stream takes a moment to end, while the transport asks gRPC for the reason."""

    async def scenario() -> None:
        async with server(echo=echo) as peer, client() as me:
            assert await me.call(peer.address, "echo", b"abc", timeout=5) == b"abc"
            await until(lambda: made)

            made[0].abort()

            assert await outcome(me.call(peer.address, "echo", b"", timeout=5)) is Unreachable

    go(scenario())


def test_broken_connection_ends_its_stream_and_next_call_redials(
    go: Run, made: list[DirectConnection]
) -> None:
    async def scenario() -> None:
        arrived = asyncio.Event()

        async def hold(_: bytes) -> bytes:
            arrived.set()
            return await asyncio.Event().wait() and b""

        async with server(hold=hold, echo=echo) as peer, client() as me:
            calling = asyncio.create_task(outcome(me.call(peer.address, "hold", b"", timeout=5)))
            await arrived.wait()
            await until(lambda: made)

            made[0].abort()

            assert await calling is Unknown  # it was sent
            assert await me.call(peer.address, "echo", b"again", timeout=5) == b"again"
            await until(lambda: len(made) == 2)

    go(scenario())


def test_closing_peer_delivers_pending_responses(go: Run) -> None:
    """The gRPC stream can end while the last responses are in flight on the direct connection."""

    async def scenario() -> None:
        begun = asyncio.Event()

        async def slow(body: bytes) -> bytes:
            begun.set()
            await asyncio.sleep(0.05)
            return body * 1000

        async with client() as me:
            async with server(slow=slow, close_grace_seconds=2) as peer:
                calls = [
                    asyncio.create_task(me.call(peer.address, "slow", b"x" * 1000, timeout=5))
                    for _ in range(20)
                ]
                await begun.wait()
            assert await asyncio.gather(*calls) == [b"x" * 1_000_000] * 20
            assert await outcome(me.call(peer.address, "slow", b"", timeout=0.5)) is Unreachable

    go(scenario())


@needs_linux("TCP_KEEPIDLE")
def test_direct_connections_enable_tcp_keepalive() -> None:
    async def scenario() -> None:
        async with pair() as (here, there):
            for connection in (here, there):
                kernel: socket.socket = connection._connection.get_extra_info("socket")
                assert kernel.getsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE)
                assert kernel.getsockopt(socket.IPPROTO_TCP, socket.TCP_KEEPIDLE) == 1
                assert kernel.getsockopt(socket.IPPROTO_TCP, socket.TCP_KEEPCNT) == 2

    run(scenario())
