"""Tests for the HTTP connection's checks of input that httptools accepts, on local sockets.

The tests patch the timeouts to keep waits short.
"""

import asyncio
import ctypes
import re
import socket
import struct
import time
import tracemalloc
from collections.abc import Awaitable, Callable
from contextlib import suppress
from types import SimpleNamespace
from typing import Any

import pytest

from shardctrler.types import ShardId
from shardkv.cli.nodes import SHARDS_MAX
from shardkv.client.engine.read_session import ReadSession
from shardkv.http.disconnects import CancelOnDisconnect
from shardkv.http.limits import PIPELINE_MAX, URL_BYTES_MAX
from shardkv.http.lingering import LingeringTransport
from shardkv.http.message import BUFFER_BYTES_MAX, CLOSE, ClientGone, Headers, Request
from shardkv.http.server import HttpServer
from shardkv.http.server_state import ServerState
from tests.support.platforms import needs_linux
from tests.support.steady_loop import run_steadily

SECONDS = 5.0
LARGE_BYTES = 16 * 1024 * 1024


async def app(request: Request) -> None:
    """Respond with the length of the request body.

    `/slow` never responds, `/flood` streams a long response, `/large` writes one at once, `/early`
    does not wait for the body, `/refused` closes the connection, and `/user` marks it as
    authenticated.
    """
    path, connection = request.path, request.connection
    if path == b"/user":
        connection.mark_authenticated()
    if path == b"/refused":
        connection.respond(request, 413, CLOSE, b"")
        return
    size, more = 0, path != b"/early"
    while more:
        try:
            size += len(await request.receive(SECONDS))
        except ClientGone:
            return
        more = not request.is_complete
    if path == b"/slow":
        await asyncio.sleep(60)
    if path != b"/flood":
        connection.respond(
            request, 200, (), bytes(LARGE_BYTES) if path == b"/large" else b"%d" % size
        )
        return
    connection.start_stream(request, 200, ())
    for _ in range(500):
        await connection.write_stream(request, bytes(65536))
        await asyncio.sleep(0)
    connection.end_stream(request)


@pytest.fixture(autouse=True)
def looks_often(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("shardkv.http.server_state.CHECK_SECONDS", 0.05)


def with_server(
    scenario: Callable[[HttpServer, int], Awaitable[None]],
    served: Any = app,
    seconds: float = SECONDS,
) -> None:
    async def main() -> None:
        server = HttpServer(served, time.time)
        await server.start("127.0.0.1", 0)
        assert server._server is not None
        port = server._server.sockets[0].getsockname()[1]  # type: ignore[attr-defined]
        try:
            async with asyncio.timeout(seconds):
                await scenario(server, port)
        finally:
            await server.close()
        assert server.connections == 0

    run_steadily(main())


async def exchange(port: int, data: bytes) -> bytes:
    """Send, and read until the server closes."""
    reader, writer = await asyncio.open_connection("127.0.0.1", port)
    writer.write(data)
    try:
        return await reader.read()
    except ConnectionResetError:
        return b""
    finally:
        writer.close()


async def until(condition: Callable[[], bool]) -> None:
    while not condition():  # noqa: ASYNC110 - nothing announces it
        await asyncio.sleep(0.01)


def status(answer: bytes) -> int:
    assert answer.startswith(b"HTTP/1.1 "), answer[:200]
    return int(answer.split()[1])


def statuses(answer: bytes) -> list[int]:
    return [int(found) for found in re.findall(rb"HTTP/1\.1 (\d{3}) ", answer)]


def bodies(answer: bytes) -> list[int]:
    """Return the body sizes that `app` reported in its responses."""
    return [int(found) for found in re.findall(rb"\r\n\r\n(\d+)", answer)]


REFUSED = {
    "random bytes": (b"\x16\x03\x01\x02\x00\x01\x00\x01\xfc\x03\x03 hello\r\n\r\n", 400),
    "another protocol": (b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n", 400),
    "no target": (b"GET\r\n\r\n", 400),
    "no path": (b"GET * HTTP/1.1\r\nHost: a\r\n\r\n", 400),
    "CONNECT": (b"CONNECT a:1 HTTP/1.1\r\nHost: a\r\n\r\n", 400),
    "CONNECT with a path": (b"CONNECT / HTTP/1.1\r\nHost: a\r\n\r\n", 400),
    "an upgrade offer with two lengths": (
        b"PUT / HTTP/1.1\r\nHost: a\r\nConnection: upgrade\r\nUpgrade: h2c\r\n"
        b"Content-Length: 3\r\nTransfer-Encoding: chunked\r\n\r\n",
        400,
    ),
    "a negative length": (b"PUT / HTTP/1.1\r\nHost: a\r\nContent-Length: -1\r\n\r\n", 400),
    "no length": (b"PUT / HTTP/1.1\r\nHost: a\r\nContent-Length: x\r\n\r\n", 400),
    "two lengths": (
        b"PUT / HTTP/1.1\r\nHost: a\r\nContent-Length: 1\r\nContent-Length: 2\r\n\r\nab",
        400,
    ),
    "a length and chunks": (
        b"PUT / HTTP/1.1\r\nHost: a\r\nContent-Length: 3\r\nTransfer-Encoding: chunked\r\n\r\n",
        400,
    ),
    "no host": (b"GET / HTTP/1.1\r\n\r\n", 400),
    "two hosts": (b"GET / HTTP/1.1\r\nHost: a\r\nHost: a\r\n\r\n", 400),
    "two hosts, HTTP/1.0": (b"GET / HTTP/1.0\r\nHost: a\r\nHost: b\r\n\r\n", 400),
    "a host that is none": (b"GET / HTTP/1.1\r\nHost: a/b\r\n\r\n", 400),
    "a host with a user": (b"GET http://me@a/ HTTP/1.1\r\nHost: a\r\n\r\n", 400),
    "HTTPS where there is none": (b"GET https://a/ HTTP/1.1\r\nHost: a\r\n\r\n", 421),
    "chunks of HTTP/1.0": (
        b"PUT / HTTP/1.0\r\nTransfer-Encoding: chunked\r\n\r\n1\r\na\r\n0\r\n\r\n",
        400,
    ),
    "HTTP/2 in words": (b"GET / HTTP/2.0\r\nHost: a\r\n\r\n", 505),
    "HTTP/0.9": (b"GET /\r\n\r\n", 505),
    "a length with a sign": (b"PUT / HTTP/1.1\r\nHost: a\r\nContent-Length: +1\r\n\r\na", 400),
    "a length in two parts": (b"PUT / HTTP/1.1\r\nHost: a\r\nContent-Length: 1, 1\r\n\r\na", 400),
    "a length past all bounds": (
        b"PUT / HTTP/1.1\r\nHost: a\r\nContent-Length: 18446744073709551617\r\n\r\na",
        400,
    ),
    "chunks below another coding": (
        b"PUT / HTTP/1.1\r\nHost: a\r\nTransfer-Encoding: gzip, chunked\r\n\r\n1\r\na\r\n0\r\n\r\n",
        501,
    ),
    "a coding that is none": (
        b"PUT / HTTP/1.1\r\nHost: a\r\nTransfer-Encoding: xchunked\r\n\r\n1\r\na\r\n0\r\n\r\n",
        501,
    ),
    "chunked in a name with a space": (
        b"PUT / HTTP/1.1\r\nHost: a\r\nTransfer-Encoding : chunked\r\nContent-Length: 1\r\n\r\na",
        400,
    ),
    "chunked twice": (
        b"PUT / HTTP/1.1\r\nHost: a\r\n" + b"Transfer-Encoding: chunked\r\n" * 2 + b"\r\n0\r\n\r\n",
        400,
    ),
    "a folded header": (b"GET / HTTP/1.1\r\nHost: a\r\nX: a\r\n b\r\n\r\n", 400),
    "lines without CR": (b"GET / HTTP/1.1\nHost: a\n\n", 400),
    "CR in a value": (b"GET / HTTP/1.1\r\nHost: a\r\nX: a\rb\r\n\r\n", 400),
    "NUL in a value": (b"GET / HTTP/1.1\r\nHost: a\r\nX: a\0b\r\n\r\n", 400),
    "an unknown method": (b"FOO / HTTP/1.1\r\nHost: a\r\n\r\n", 501),
    "a header without name": (b"GET / HTTP/1.1\r\n: x\r\n\r\n", 400),
    "a header with a space": (b"GET / HTTP/1.1\r\nA B: x\r\n\r\n", 400),
    "bytes that are no ASCII": (b"GET /\xff HTTP/1.1\r\nHost: a\r\n\r\n", 400),
    "a fragment": (b"DELETE /kv/a#b HTTP/1.1\r\nHost: a\r\n\r\n", 400),
    "a long URL": (b"GET /" + b"a" * 20_000 + b" HTTP/1.1\r\nHost: a\r\n\r\n", 414),
    "a URL without end": (b"GET /" + b"a" * 30_000, 414),
    "a long header": (b"GET / HTTP/1.1\r\nX: " + b"a" * 33_000 + b"\r\n\r\n", 431),
    "a header without end": (b"GET / HTTP/1.1\r\nX: " + b"a" * 50_000, 431),
    "many headers": (b"GET / HTTP/1.1\r\n" + b"X: 1\r\n" * 101 + b"\r\n", 431),
}


@pytest.mark.parametrize(("data", "expected"), REFUSED.values(), ids=REFUSED.keys())
def test_malformed_request_gets_one_error_and_a_close(data: bytes, expected: int) -> None:
    async def scenario(_: HttpServer, port: int) -> None:
        answer = await exchange(port, data)
        assert status(answer) == expected
        assert b"application/problem+json" in answer
        assert statuses(answer) == [expected]
        assert b"Traceback" not in answer
        assert answer.count(b"\r\ndate: ") == 1, "RFC 9110, section 6.6.1"

    with_server(scenario)


CHUNKED = b"PUT / HTTP/1.1\r\nHost: a\r\nTransfer-Encoding: chunked\r\n\r\n"
GET = b"GET / HTTP/1.1\r\nHost: a\r\n\r\n"


@pytest.mark.parametrize(
    "chunks",
    [
        b"zz\r\n\r\n",
        b"1\r\naXX0\r\n\r\n",
        b"fffffffffffffffff\r\na\r\n",
        b"-1\r\na\r\n",
        b"1;\n\r\na",
    ],
)
@pytest.mark.parametrize("apart", [False, True], ids=["in one piece", "in two"])
def test_malformed_chunk_gets_400_after_earlier_responses(chunks: bytes, apart: bool) -> None:
    """Responses stay in order, even if an earlier request is still being answered."""

    async def scenario(server: HttpServer, port: int) -> None:
        for before in (b"", GET, GET + GET):
            reader, writer = await asyncio.open_connection("127.0.0.1", port)
            writer.write(before + CHUNKED)
            if apart:
                await writer.drain()
                await asyncio.sleep(0.02)
            writer.write(chunks)
            answer = await reader.read()
            writer.close()
            assert statuses(answer) == [200] * before.count(b"GET") + [400], answer
        await until(lambda: server.connections == 0)

    with_server(scenario)


UPGRADE = b"Connection: Upgrade, HTTP2-Settings\r\nUpgrade: h2c\r\nHTTP2-Settings: AAMAAABk\r\n"


@pytest.mark.parametrize("apart", [False, True], ids=["in one piece", "in two"])
@pytest.mark.parametrize(
    ("length", "body"),
    [
        (b"Content-Length: %d\r\n" % len(GET), GET),
        (b"Transfer-Encoding: chunked\r\n", b"%x\r\n%b\r\n0\r\n\r\n" % (len(GET), GET)),
    ],
)
def test_body_of_an_upgrade_request_is_not_parsed_as_requests(
    length: bytes, body: bytes, apart: bool
) -> None:
    """`curl --http2` sends such requests. The parser alone would read the value as further
    requests."""

    async def scenario(_: HttpServer, port: int) -> None:
        reader, writer = await asyncio.open_connection("127.0.0.1", port)
        writer.write(b"PUT /x HTTP/1.1\r\nHost: a\r\n" + UPGRADE + length + b"\r\n")
        if apart:
            await writer.drain()
            await asyncio.sleep(0.02)
        writer.write(body)
        writer.write(b"PUT /x HTTP/1.1\r\nHost: a\r\nConnection: close\r\n\r\n")
        assert bodies(await reader.read()) == [len(GET), 0]
        writer.close()

    with_server(scenario)


@pytest.mark.parametrize("length", [b"", b"Content-Length: 0\r\n"])
def test_upgrade_request_without_a_body_is_served(
    length: bytes,
) -> None:
    async def scenario(server: HttpServer, port: int) -> None:
        reader, writer = await asyncio.open_connection("127.0.0.1", port)
        for request in (b"GET / HTTP/1.1\r\nHost: a\r\n" + UPGRADE + length + b"\r\n", GET):
            writer.write(request)
            assert status(await reader.readuntil(b"\r\n\r\n0")) == 200
        writer.close()
        await until(lambda: server.connections == 0)

    with_server(scenario)


@pytest.mark.parametrize("apart", [False, True], ids=["in one piece", "in two"])
def test_request_pipelined_after_an_upgrade_is_parsed_intact(apart: bool) -> None:
    """Otherwise the head of the PUT would be lost, and its value parsed as requests."""

    async def scenario(_: HttpServer, port: int) -> None:
        reader, writer = await asyncio.open_connection("127.0.0.1", port)
        writer.write(b"GET / HTTP/1.1\r\nHost: a\r\n" + UPGRADE + b"\r\n")
        writer.write(b"PUT /x HTTP/1.1\r\nHost: a\r\nContent-Length: %d\r\n\r\n" % len(GET))
        if apart:
            await writer.drain()
            await asyncio.sleep(0.02)
        writer.write(GET)
        writer.write_eof()
        assert bodies(await reader.read()) == [0, len(GET)]
        writer.close()

    with_server(scenario)


PUT = b"PUT /x HTTP/1.1\r\nHost: a\r\nContent-Length: 2\r\n\r\nhi"


@pytest.mark.parametrize(
    ("data", "sizes"),
    [
        pytest.param(b"", [], id="nothing"),
        pytest.param(PUT, [2], id="one request"),
        pytest.param(PUT + GET + PUT, [2, 0, 2], id="a pipeline"),
        pytest.param(PUT[:-1], [], id="an incomplete body"),
        pytest.param(PUT + PUT[:-1], [2], id="a request and an incomplete body"),
        pytest.param(PUT + PUT[:20], [2], id="a request and an incomplete head"),
    ],
)
def test_a_half_closed_client_gets_a_response_to_each_complete_request(
    data: bytes, sizes: list[int]
) -> None:
    async def delayed(request: Request) -> None:
        await asyncio.sleep(0.01)  # As with the store, the end of input arrives first.
        await app(request)

    async def scenario(server: HttpServer, port: int) -> None:
        reader, writer = await asyncio.open_connection("127.0.0.1", port)
        writer.write(data)
        writer.write_eof()
        assert bodies(await reader.read()) == sizes
        await until(lambda: server.connections == 0)
        writer.close()

    with_server(scenario, delayed)


def test_early_response_to_expect_100_closes_the_connection() -> None:
    """Otherwise the next request would be read as the body that was never sent."""

    async def scenario(_: HttpServer, port: int) -> None:
        head = b"PUT /early HTTP/1.1\r\nHost: a\r\nContent-Length: 99\r\n"
        answer = await exchange(port, head + b"Expect: 100-continue\r\n\r\n")
        assert statuses(answer) == [200]
        assert b"connection: close" in answer.lower()

    with_server(scenario)


def test_body_sent_after_100_continue_keeps_the_connection() -> None:
    async def scenario(server: HttpServer, port: int) -> None:
        reader, writer = await asyncio.open_connection("127.0.0.1", port)
        for _ in range(3):
            head = b"PUT /x HTTP/1.1\r\nHost: a\r\nContent-Length: 2\r\n"
            writer.write(head + b"Expect: 100-continue\r\n\r\n")
            assert status(await reader.readuntil(b"\r\n\r\n")) == 100
            writer.write(b"ab")
            answer = await reader.readuntil(b"\r\n\r\n2")
            assert status(answer) == 200 and b"close" not in answer
        writer.close()
        await until(lambda: server.connections == 0)

    with_server(scenario)


def test_trailers_are_not_merged_into_headers() -> None:
    seen: list[Any] = []

    async def noting(request: Request) -> None:
        await request.receive(SECONDS)
        await asyncio.sleep(0.01)
        seen.append(dict(request.headers))
        request.connection.respond(request, 200, (), b"")

    async def main() -> None:
        server = HttpServer(noting, time.time)
        await server.start("127.0.0.1", 0)
        assert server._server is not None
        port = server._server.sockets[0].getsockname()[1]  # type: ignore[attr-defined]
        reader, writer = await asyncio.open_connection("127.0.0.1", port)
        writer.write(CHUNKED + b"1\r\na\r\n0\r\nIf-Match: 3\r\n\r\n")
        assert status(await reader.readuntil(b"\r\n\r\n")) == 200
        writer.close()
        await server.close()

    run_steadily(main())
    assert [b"if-match" in headers for headers in seen] == [False]


@pytest.mark.parametrize("raw", [b"\xc3\xa9", b"\t"])
def test_unencoded_target_gets_400_with_an_encoding_hint(raw: bytes) -> None:
    """curl sends the query as it was typed."""

    async def scenario(_: HttpServer, port: int) -> None:
        answer = await exchange(port, b"GET /get?key=" + raw + b"a HTTP/1.1\r\nHost: a\r\n\r\n")
        assert status(answer) == 400
        assert b"percent-encode other bytes" in answer

    with_server(scenario)


def test_too_many_pipelined_requests_get_503() -> None:
    """A queued request takes a hundred times more memory than its size on the wire."""

    async def scenario(server: HttpServer, port: int) -> None:
        answers = statuses(await exchange(port, GET * 3 * PIPELINE_MAX))
        assert answers[-1] == 503
        assert set(answers[:-1]) == {200}
        await until(lambda: server.connections == 0)

    with_server(scenario)


def test_garbage_after_a_complete_request_does_not_drop_its_response() -> None:
    async def scenario(_: HttpServer, port: int) -> None:
        one = b"PUT /x HTTP/1.1\r\nHost: a\r\nContent-Length: 1\r\n\r\na"
        answer = await exchange(port, one + b"GARBAGE\r\n\r\n")
        assert statuses(answer) == [200, 400], answer

    with_server(scenario)


def test_keep_alive_pipelining_and_maximum_request_head() -> None:
    async def scenario(_: HttpServer, port: int) -> None:
        largest = b"GET /" + b"a" * 16_000 + b" HTTP/1.1\r\nHost: a\r\n"
        largest += b"X: " + b"b" * 32_000 + b"\r\n"
        one = b"PUT /x HTTP/1.1\r\nHost: a\r\nContent-Length: 3\r\n\r\nabc"
        last = b"GET / HTTP/1.1\r\nHost: a\r\nConnection: close\r\n\r\n"
        answer = await exchange(port, largest + b"\r\n" + one * 3 + last)
        assert answer.count(b"HTTP/1.1 200 OK") == 5
        assert answer.count(b"date: ") == 5

    with_server(scenario)


def test_largest_session_token_fits_the_header_limit() -> None:
    session = ReadSession(bytes(16))
    for shard in range(SHARDS_MAX):
        session.note(ShardId(shard), 70_000, 5_000_000_000)

    async def scenario(_: HttpServer, port: int) -> None:
        head = b"GET / HTTP/1.1\r\nHost: a\r\nConnection: close\r\nShardkv-Session: "
        assert status(await exchange(port, head + str(session).encode() + b"\r\n\r\n")) == 200

    with_server(scenario)


def test_slow_headers_get_408(monkeypatch: pytest.MonkeyPatch) -> None:
    """One client sends a byte at a time indefinitely, and another sends nothing."""
    monkeypatch.setattr("shardkv.http.connection.HEADERS_SECONDS", 0.3)

    async def drip(port: int) -> bytes:
        reader, writer = await asyncio.open_connection("127.0.0.1", port)
        reading = asyncio.ensure_future(reader.read())
        for byte in b"GET /" + b"a" * 1000:
            if reading.done():
                break
            writer.write(bytes([byte]))
            await asyncio.sleep(0.02)
        writer.close()
        return await reading

    async def scenario(_: HttpServer, port: int) -> None:
        dripped, silent = await asyncio.gather(drip(port), exchange(port, b""))
        assert (status(dripped), status(silent)) == (408, 408)

    with_server(scenario)


def test_slow_second_request_gets_408(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("shardkv.http.connection.HEADERS_SECONDS", 0.3)

    async def scenario(_: HttpServer, port: int) -> None:
        reader, writer = await asyncio.open_connection("127.0.0.1", port)
        writer.write(b"GET / HTTP/1.1\r\nHost: a\r\n\r\n")
        assert b"200 OK" in await reader.readuntil(b"\r\n\r\n0")
        await asyncio.sleep(0.5)  # an idle connection outlives the header timeout
        writer.write(b"GET / HT")
        assert status(await reader.read()) == 408
        writer.close()

    with_server(scenario)


def test_a_client_that_does_not_read_is_cut_off(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("shardkv.http.connection.SEND_SECONDS", 0.3)

    async def scenario(server: HttpServer, port: int) -> None:
        _, writer = await asyncio.open_connection("127.0.0.1", port, limit=1024)
        writer.write(b"GET /flood HTTP/1.1\r\nHost: a\r\n\r\n")
        await asyncio.sleep(0.1)
        assert server.connections == 1
        await until(lambda: server.connections == 0)
        writer.close()

    with_server(scenario)


def test_a_client_that_does_not_read_is_cut_off_when_the_transport_has_no_socket(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """A TLS transport reports no socket from the moment that its connection is lost."""
    initialize = LingeringTransport.__init__

    def without_socket(self: LingeringTransport, transport: Any, sends: Any) -> None:
        initialize(self, transport, sends)
        self.get_extra_info = lambda name, default=None: (
            None if name == "socket" else transport.get_extra_info(name, default)
        )

    monkeypatch.setattr(LingeringTransport, "__init__", without_socket)

    test_a_client_that_does_not_read_is_cut_off(monkeypatch)


async def disconnect_of(request: Request) -> None:
    """Wait as the application does while a stream is silent."""
    request.discard_body()
    with suppress(ClientGone), CancelOnDisconnect(request, 0):
        await asyncio.Event().wait()


def test_disconnect_ends_a_stream_with_a_pipelined_request_behind_it() -> None:
    ended: list[str] = []

    async def stream(request: Request) -> None:
        request.connection.start_stream(request, 200, ())
        await request.connection.write_stream(request, b"news")
        await disconnect_of(request)
        ended.append("disconnected")

    async def scenario(server: HttpServer, port: int) -> None:
        reader, writer = await asyncio.open_connection("127.0.0.1", port)
        writer.write(GET + GET)
        await reader.readuntil(b"news")
        writer.close()
        await until(lambda: ended == ["disconnected"])

    with_server(scenario, stream)


def vanish(client: socket.socket) -> None:
    """Make the kernel drop all incoming packets for this socket without acknowledging them."""
    attach_filter, returns = 26, 6  # Linux's SO_ATTACH_FILTER and BPF_RET
    keep_nothing = ctypes.create_string_buffer(struct.pack("HBBI", returns, 0, 0, 0))
    program = struct.pack("HP", 1, ctypes.addressof(keep_nothing))
    client.setsockopt(socket.SOL_SOCKET, attach_filter, program)


@needs_linux("TCP_INFO")
@needs_linux("TCP_INFO")
def test_stream_ends_when_the_client_host_stops_responding(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """This releases a watch's slot. The kernel alone would give up only after 15 minutes."""
    monkeypatch.setattr("shardkv.http.connection.DEAD_CLIENT_SECONDS", 0.1)
    monkeypatch.setattr("shardkv.http.connection.SEND_SECONDS", 3600.0)
    has_vanished, ended = asyncio.Event(), asyncio.Queue[str]()

    async def stream(request: Request) -> None:
        request.connection.start_stream(request, 200, ())
        await request.connection.write_stream(request, b"ready")
        await has_vanished.wait()
        await request.connection.write_stream(request, b"still here")
        await disconnect_of(request)
        ended.put_nowait("disconnected")

    async def scenario(server: HttpServer, port: int) -> None:
        reader, writer = await asyncio.open_connection("127.0.0.1", port)
        try:
            writer.write(GET)
            await reader.readuntil(b"ready")
            vanish(writer.get_extra_info("socket"))
            has_vanished.set()

            assert await ended.get() == "disconnected"
            assert server.connections == 0
        finally:
            writer.close()

    with_server(scenario, stream, 4 * SECONDS)


def test_a_client_that_reads_again_is_not_cut_off(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("shardkv.http.connection.SEND_SECONDS", 1.0)

    async def scenario(server: HttpServer, port: int) -> None:
        reader, writer = await asyncio.open_connection("127.0.0.1", port, limit=1024)
        writer.write(b"GET /flood HTTP/1.1\r\nHost: a\r\n\r\n")
        await asyncio.sleep(0.1)
        assert server.connections == 1
        tail = b""
        while not tail.endswith(b"\r\n0\r\n\r\n"):
            tail = (tail + await reader.read(1 << 20))[-16:]
        await asyncio.sleep(1.2)
        writer.write(b"GET / HTTP/1.1\r\nHost: a\r\nConnection: close\r\n\r\n")
        assert status(await reader.read()) == 200
        writer.close()

    with_server(scenario)


@pytest.mark.long
@needs_linux("TCP_INFO")
def test_slow_reader_receives_the_whole_response(monkeypatch: pytest.MonkeyPatch) -> None:
    """At first the client drains only the kernel's send buffer, which can hold megabytes."""
    monkeypatch.setattr("shardkv.http.connection.SEND_SECONDS", 0.3)

    async def scenario(server: HttpServer, port: int) -> None:
        client = socket.socket()
        client.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 32 * 1024)
        client.connect(("127.0.0.1", port))
        reader, writer = await asyncio.open_connection(sock=client, limit=1024)
        writer.write(b"GET /large HTTP/1.1\r\nHost: a\r\nConnection: close\r\n\r\n")
        began, size = time.monotonic(), 0
        while piece := await reader.read(1 << 20):
            size += len(piece)
            if time.monotonic() - began < 1.2:
                await asyncio.sleep(0.02)
        assert size > LARGE_BYTES
        writer.close()

    with_server(scenario)


@pytest.mark.parametrize(
    "data",
    [
        pytest.param(GET.replace(b"/", b"/slow", 1) + b"GET / HTTP/1.1\r\nX: ", id="a next header"),
        pytest.param(CHUNKED + b"0\r\nX: ", id="a trailer"),
    ],
)
def test_parser_buffering_is_bounded(data: bytes) -> None:
    async def scenario(server: HttpServer, port: int) -> None:
        _, writer = await asyncio.open_connection("127.0.0.1", port)
        writer.write(data)
        for _ in range(20):
            writer.write(bytes(b"a" * 4096))
            await asyncio.sleep(0.01)
        await until(lambda: server.refused == {"headers-too-long": 1})
        writer.close()

    with_server(scenario)


def test_unread_body_is_not_parsed_as_the_next_request() -> None:
    async def scenario(server: HttpServer, port: int) -> None:
        reader, writer = await asyncio.open_connection("127.0.0.1", port)
        writer.write(b"PUT /early HTTP/1.1\r\nHost: a\r\nContent-Length: 200000\r\n\r\n")
        await reader.readuntil(b"\r\n\r\n0")
        for _ in range(20):
            writer.write(bytes(10_000))
            await asyncio.sleep(0.01)
        writer.write(GET)
        assert status(await reader.readuntil(b"\r\n\r\n0")) == 200
        writer.close()
        await until(lambda: server.connections == 0)

    with_server(scenario)


HOST = b" HTTP/1.1\r\nHost: a\r\n"


@pytest.mark.parametrize(
    ("head", "expected"),
    [
        pytest.param(b"PUT /refused" + HOST + b"Content-Length: %d\r\n\r\n", 413, id="a body"),
        pytest.param(b"GET /" + HOST + b"X-Long-%d: ", 431, id="a header"),
        pytest.param(b"GET /?%d=", 414, id="a URL"),
    ],
)
def test_client_that_is_still_sending_receives_the_error(head: bytes, expected: int) -> None:
    """The client reads only after it has sent everything, which would fail if the socket were
    already closed."""

    async def scenario(server: HttpServer, port: int) -> None:
        reader, writer = await asyncio.open_connection("127.0.0.1", port)
        writer.write(head % LARGE_BYTES)
        for _ in range(LARGE_BYTES // 65536):
            writer.write(b"a" * 65536)
            await writer.drain()
        assert status(await reader.read()) == expected
        writer.close()
        await until(lambda: server.connections == 0)

    with_server(scenario)


def test_rejected_client_that_keeps_sending_is_disconnected(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr("shardkv.http.lingering.LINGER_SECONDS", 0.3)

    async def scenario(server: HttpServer, port: int) -> None:
        reader, writer = await asyncio.open_connection("127.0.0.1", port)
        writer.write(b"PUT /refused" + HOST + b"Content-Length: 99999999\r\n\r\n")
        assert status(await reader.read()) == 413
        assert server.connections == 1
        await until(lambda: server.connections == 0)
        writer.close()

    with_server(scenario)


@pytest.mark.parametrize("came", [b"abc", b"a"])
def test_idle_timeout_applies_when_a_body_arrives_after_its_response(
    came: bytes, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Otherwise the connection would stay open forever and count toward the limit."""
    monkeypatch.setattr("shardkv.http.connection.KEEP_ALIVE_SECONDS", 0.3)

    async def scenario(server: HttpServer, port: int) -> None:
        reader, writer = await asyncio.open_connection("127.0.0.1", port)
        writer.write(b"PUT /early HTTP/1.1\r\nHost: a\r\nContent-Length: 3\r\n\r\n")
        await reader.readuntil(b"\r\n\r\n0")
        writer.write(came)
        assert await reader.read() == b""
        writer.close()

    with_server(scenario)


def test_url_limit_applies_to_a_fragmented_target() -> None:
    async def scenario(server: HttpServer, port: int) -> None:
        reader, writer = await asyncio.open_connection("127.0.0.1", port)
        writer.write(b"GET /" + b"a" * (URL_BYTES_MAX - 100))
        await asyncio.sleep(0.1)
        writer.write(b"a" * 200 + b" HTTP/1.1\r\nHost: a\r\n\r\n")
        assert status(await reader.read()) == 414
        writer.close()

    with_server(scenario)


def test_connections_above_the_limit_get_503(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("shardkv.http.server_state.CONNECTIONS_MAX", 2)

    async def scenario(server: HttpServer, port: int) -> None:
        held = [await asyncio.open_connection("127.0.0.1", port) for _ in range(2)]
        await until(lambda: server.connections == 2)
        refused = await exchange(port, b"GET / HTTP/1.0\r\n\r\n")
        assert (status(refused), b"retry-after: 1\r\n" in refused) == (503, True)
        for probe in (b"/livez", b"/readyz?verbose"):
            alive = await exchange(port, b"GET %s HTTP/1.1\r\nHost: a\r\n\r\n" % probe)
            assert status(alive) == 200, "a failed probe would get a busy node killed"
        monkeypatch.setattr("shardkv.http.server_state.SPARE_CONNECTIONS", 0)
        assert status(await exchange(port, b"")) == 503
        for _, writer in held:
            writer.close()
        await until(lambda: server.connections == 0)
        assert status(await exchange(port, b"GET / HTTP/1.0\r\n\r\n")) == 200

    with_server(scenario)


def test_unauthenticated_connections_cannot_lock_out_users(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("shardkv.http.server_state.CONNECTIONS_MAX", 8)

    async def scenario(server: HttpServer, port: int) -> None:
        server._state.is_protected = lambda: True
        held = [await asyncio.open_connection("127.0.0.1", port) for _ in range(8)]
        await until(lambda: server.connections == 8)

        received = []
        for _ in range(8):
            reader, writer = await asyncio.open_connection("127.0.0.1", port)
            held.append((reader, writer))
            writer.write(b"GET /user HTTP/1.1\r\nHost: a\r\n\r\n")
            received.append(status(await reader.readline()))
        for _, writer in held:
            writer.close()

        assert received == [200] * 7 + [503], (
            "anonymous clients keep an eighth, and users are not evicted"
        )

    with_server(scenario)


def test_a_stop_does_not_wait_for_a_request_that_never_ends(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr("shardkv.http.server.STOP_SECONDS", 0.2)

    async def scenario(server: HttpServer, port: int) -> None:
        slow = asyncio.ensure_future(exchange(port, b"GET /slow HTTP/1.1\r\nHost: a\r\n\r\n"))
        idle = asyncio.ensure_future(exchange(port, b""))
        await until(lambda: server.connections == 2)
        await asyncio.sleep(0.05)
        begun = asyncio.get_running_loop().time()
        await server.close()
        assert asyncio.get_running_loop().time() - begun < 2
        await asyncio.gather(slow, idle)

    with_server(scenario)


def test_cached_date_header_is_at_most_a_second_old() -> None:
    """The age is measured on a monotonic clock, and the header is computed only on demand."""
    clock, wall = SimpleNamespace(now=100.0), SimpleNamespace(now=0.0)
    clock.time = lambda: clock.now
    state = ServerState(clock, lambda: wall.now)  # type: ignore[arg-type]

    def date(seconds: float) -> bytes:
        clock.now, wall.now = 100.0 + seconds, seconds
        name, _, value = state.date_line().removesuffix(b"\r\n").partition(b": ")
        assert name == b"date"
        return value

    assert [date(seconds)[-12:] for seconds in (0.0, 0.9, 1.0, 1.9, 5.0)] == [
        b"00:00:00 GMT", b"00:00:00 GMT", b"00:00:01 GMT", b"00:00:01 GMT", b"00:00:05 GMT",
    ]  # fmt: skip


def test_a_stop_waits_for_the_requests_in_flight() -> None:
    begun, may_end = asyncio.Event(), asyncio.Event()

    async def held(request: Request) -> None:
        begun.set()
        await may_end.wait()
        request.connection.respond(request, 200, (), b"done")

    async def scenario(server: HttpServer, port: int) -> None:
        asking = asyncio.ensure_future(exchange(port, GET + GET))
        await begun.wait()
        closing = asyncio.ensure_future(server.close())
        await asyncio.sleep(0)
        may_end.set()
        await closing
        answer = await asking
        assert statuses(answer) == [200, 200]
        assert answer.endswith(b"connection: close\r\n\r\ndone")

    with_server(scenario, held)


def test_a_request_may_be_split_at_any_byte() -> None:
    put = b"PUT /x HTTP/1.1\r\nHost: a\r\nContent-Length: 3\r\n\r\nabc"

    async def scenario(server: HttpServer, port: int) -> None:
        reader, writer = await asyncio.open_connection("127.0.0.1", port)
        for at in range(1, len(put)):
            writer.write(put[:at])
            await asyncio.sleep(0.001)
            writer.write(put[at:])
            assert statuses(await reader.readuntil(b"\r\n\r\n3")) == [200]
        writer.close()

    with_server(scenario)


@pytest.mark.parametrize("value", [b"a\r\nset-cookie: b", b"a\nb", b"a\0b"])
def test_a_response_header_with_a_control_character_is_never_sent(
    value: bytes, caplog: pytest.LogCaptureFixture
) -> None:
    async def careless(request: Request) -> None:
        request.connection.respond(request, 200, [(b"etag", value)], b"")

    async def scenario(_: HttpServer, port: int) -> None:
        answer = await exchange(port, GET)
        assert statuses(answer) == [500]
        assert b"etag" not in answer

    with_server(scenario, careless)
    assert "control character" in caplog.text


@pytest.mark.parametrize("piece", [b"ab", b"abcd"], ids=["shorter", "longer"])
def test_stream_with_a_wrong_content_length_closes_the_connection(piece: bytes) -> None:
    """Otherwise the client would take parts of one response for the next one."""

    async def careless(request: Request) -> None:
        request.connection.start_stream(request, 200, [(b"content-length", b"3")])
        await request.connection.write_stream(request, piece)
        request.connection.end_stream(request)

    async def scenario(_: HttpServer, port: int) -> None:
        answer = await exchange(port, GET + GET)
        assert statuses(answer) == [200]
        assert len(answer.partition(b"\r\n\r\n")[2]) < 3

    with_server(scenario, careless)


def test_other_work_runs_between_pipelined_requests() -> None:
    events: list[str] = []

    async def quick(request: Request) -> None:
        events.append("request")
        asyncio.get_running_loop().call_soon(events.append, "other")
        request.connection.respond(request, 200, (), b"")

    async def scenario(_: HttpServer, port: int) -> None:
        await exchange(port, GET * 2 + b"GET / HTTP/1.0\r\n\r\n")
        assert events == ["request", "other"] * 3

    with_server(scenario, quick)


def test_a_handler_whose_awaited_task_is_cancelled_gets_an_error_response(
    caplog: pytest.LogCaptureFixture,
) -> None:
    async def abandoned(request: Request) -> None:
        shared = asyncio.create_task(asyncio.sleep(SECONDS))
        shared.cancel()
        await shared

    async def scenario(_: HttpServer, port: int) -> None:
        assert statuses(await exchange(port, GET)) == [500]

    with_server(scenario, abandoned)
    assert "CancelledError" in caplog.text


def test_a_small_chunk_does_not_copy_the_buffered_body() -> None:
    """One read can hold thousands of chunks, and Raft waits while they are buffered."""
    request = Request(SimpleNamespace(), "PUT", b"/", b"", Headers())
    assert request.feed(bytes(BUFFER_BYTES_MAX - 1))
    assert request.feed(b"\0")  # The buffer may grow here, with room to spare.
    tracemalloc.start()
    try:
        has_capacity = request.feed(b"x")
        _, allocated = tracemalloc.get_traced_memory()
    finally:
        tracemalloc.stop()
    assert allocated < BUFFER_BYTES_MAX // 2
    assert not has_capacity
    request.feed_end()
    assert asyncio.run(request.receive(SECONDS)) == bytes(BUFFER_BYTES_MAX) + b"x"
    assert request.feed(b"y"), "receiving empties the buffer"
