"""Tests that unauthenticated TLS connections are limited and cannot block the event loop."""

import asyncio
import contextlib
import socket
import ssl
from pathlib import Path
from typing import Any, cast

import pytest
import uvloop

from labrpc.grpc.direct import tls_port
from labrpc.grpc.direct.tls_port import TlsPort
from tests.support import certs
from tests.support.certs import Authority
from tests.support.platforms import needs_linux
from tests.support.steady_loop import SteadyLoop


class Echo(asyncio.Protocol):
    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self.transport = cast(asyncio.Transport, transport)  # uvloop's transport is not a subclass

    def data_received(self, data: bytes) -> None:
        self.transport.write(data)


@pytest.fixture(params=[SteadyLoop, uvloop.new_event_loop], ids=["asyncio", "uvloop"])
def runner(request: pytest.FixtureRequest) -> asyncio.Runner:
    return asyncio.Runner(loop_factory=request.param)


class ListeningPort(TlsPort):
    """A `TlsPort` that adopts every connection to a socket of its own."""

    def listen(self) -> int:
        self._listening = socket.create_server(("127.0.0.1", 0), backlog=100)
        self._listening.setblocking(False)
        self._spawn(self._accept())
        return cast(int, self._listening.getsockname()[1])

    async def _accept(self) -> None:
        while True:
            accepted, _ = await asyncio.get_running_loop().sock_accept(self._listening)
            self.adopt(accepted, Echo)

    def close(self) -> None:
        super().close()
        self._listening.close()


async def listening(directory: Path, handshakes_max: int) -> tuple[TlsPort, int, ssl.SSLContext]:
    files = Authority(directory).sign("node", ["localhost", "IP:127.0.0.1"])
    port = ListeningPort(certs.server_context(files), handshakes_max=handshakes_max)
    return port, port.listen(), certs.client_context(files)


async def says(number: int, context: ssl.SSLContext, what: bytes) -> bytes:
    reader, writer = await asyncio.open_connection(
        "127.0.0.1", number, ssl=context, server_hostname="localhost"
    )
    writer.write(what)
    heard = await reader.read(len(what))
    writer.close()
    return heard


def test_idle_handshakes_are_bounded_and_do_not_block_clients(
    runner: asyncio.Runner, tmp_path: Path
) -> None:
    """Each connection costs a socket, so it must be counted before its handshake completes."""

    async def main() -> None:
        port, number, context = await listening(tmp_path, 4)
        silent = [await asyncio.open_connection("127.0.0.1", number) for _ in range(3)]
        assert await says(number, context, b"hello") == b"hello"
        silent += [await asyncio.open_connection("127.0.0.1", number) for _ in range(20)]
        async with asyncio.timeout(5):
            while sum(reader.at_eof() for reader, _ in silent) < len(silent) - 4:
                await asyncio.gather(
                    *(asyncio.wait_for(asyncio.shield(_end(r)), 0.1) for r, _ in silent),
                    return_exceptions=True,
                )
        assert port.handshakes <= 4
        for _, writer in silent:
            writer.close()
        async with asyncio.timeout(5):
            while port.handshakes:  # noqa: ASYNC110 - nothing announces it
                await asyncio.sleep(0.01)
        assert await says(number, context, b"again") == b"again"
        port.close()

    with runner:
        runner.run(main())


async def _end(reader: asyncio.StreamReader) -> bytes:
    try:
        return await reader.read()
    except ConnectionResetError:
        return b""


@pytest.mark.long_except("uvloop-3-partial")
@pytest.mark.parametrize("sent", [b"", b"\x16\x03\x01"], ids=["silent", "partial"])
@pytest.mark.parametrize("turns", [0, 1, 2, 3, 5, 8, 50])
def test_close_ends_pending_handshakes_and_keeps_established_connections(
    runner, tmp_path, monkeypatch, sent, turns
):
    monkeypatch.setattr(tls_port, "HANDSHAKE_SECONDS", 120.0)

    async def main():
        port, number, context = await listening(tmp_path, 8)
        reader, writer = await asyncio.open_connection(
            "127.0.0.1", number, ssl=context, server_hostname="localhost"
        )
        writer.write(b"a")
        assert await reader.read(1) == b"a"
        pending = [socket.create_connection(("127.0.0.1", number)) for _ in range(3)]
        for connection in pending:
            connection.sendall(sent)
            connection.setblocking(False)
        while port.handshakes < len(pending):  # noqa: ASYNC110 - nothing announces it
            await asyncio.sleep(0)
        for _ in range(turns):
            await asyncio.sleep(0)

        port.close()

        async with asyncio.timeout(5):
            for connection in pending:
                with connection, contextlib.suppress(ConnectionResetError):
                    assert await asyncio.get_running_loop().sock_recv(connection, 1) == b""
        writer.write(b"b")
        assert await reader.read(1) == b"b"
        writer.close()
        await writer.wait_closed()

    with runner:
        runner.run(main())


def test_silent_connections_give_way_to_a_client(runner, tmp_path, monkeypatch):
    monkeypatch.setattr(tls_port, "HANDSHAKE_SECONDS", 120.0)
    monkeypatch.setattr(tls_port, "SILENT_SECONDS", 0.0)

    async def main():
        port, number, context = await listening(tmp_path, 2)
        silent = [await asyncio.open_connection("127.0.0.1", number) for _ in range(2)]

        assert await says(number, context, b"hello") == b"hello"

        async with asyncio.timeout(5):
            assert await _end(silent[0][0]) == b""
        assert not silent[1][0].at_eof()
        for _, writer in silent:
            writer.close()
        port.close()

    with runner:
        runner.run(main())


def test_slow_handshake_is_disconnected(
    runner: asyncio.Runner, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(tls_port, "HANDSHAKE_SECONDS", 0.1)

    async def main() -> None:
        port, number, _ = await listening(tmp_path, 4)
        for said in (b"", b"\x16\x03\x01", b"GET / HTTP/1.1\r\n\r\n"):
            reader, writer = await asyncio.open_connection("127.0.0.1", number)
            writer.write(said)
            async with asyncio.timeout(5):
                await _end(reader)
            writer.close()
        async with asyncio.timeout(5):
            while port.handshakes:  # noqa: ASYNC110 - nothing announces it
                await asyncio.sleep(0.01)
        port.close()

    with runner:
        runner.run(main())


@pytest.mark.long
def test_one_handshake_starts_per_loop_iteration(
    runner: asyncio.Runner, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Starting all of them at once would block the loop for longer than an election takes."""
    monkeypatch.setattr(tls_port, "HANDSHAKE_SECONDS", 120.0)  # a busy machine needs longer

    async def main() -> None:
        port, number, context = await listening(tmp_path, 200)
        begun = 0
        handshake = asyncio.get_running_loop().connect_accepted_socket

        async def counted(*args: Any, **more: Any) -> Any:
            nonlocal begun
            begun += 1
            return await handshake(*args, **more)

        port._connect = counted
        crowd = [asyncio.create_task(says(number, context, b"%d" % at)) for at in range(100)]
        before, most = 0, 0
        while not all(task.done() for task in crowd):
            await asyncio.sleep(0)
            most, before = max(most, begun - before), begun
        assert [task.result() for task in crowd] == [b"%d" % at for at in range(100)]
        assert (begun, most) == (100, 1)
        port.close()

    with runner:
        runner.run(main())


def client_hello(context: ssl.SSLContext) -> bytes:
    output = ssl.MemoryBIO()
    with pytest.raises(ssl.SSLWantReadError):
        context.wrap_bio(ssl.MemoryBIO(), output, server_hostname="localhost").do_handshake()
    return output.read()


@needs_linux("TCP_INFO")
@pytest.mark.long
def test_a_client_that_has_left_gets_no_handshake(runner, tmp_path):
    async def main():
        port, number, context = await listening(tmp_path, 4)
        with socket.create_connection(("127.0.0.1", number)) as client:
            client.sendall(client_hello(context))
            client.shutdown(socket.SHUT_WR)
            client.setblocking(False)
            with pytest.raises(ConnectionResetError):
                await asyncio.get_running_loop().sock_recv(client, 1)
        port.close()

    with runner:
        runner.run(main())


def test_the_class_of_a_hello_depends_on_the_program_and_not_on_the_connection():
    plain, with_alpn = (ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT) for _ in range(2))
    with_alpn.set_alpn_protocols(["http/1.1"])
    first, second, other = (
        tls_port.class_of_hello(client_hello(context)) for context in (plain, plain, with_alpn)
    )

    assert first == second != other
