"""Tests for compliance with RFC 9110 and RFC 9112, as seen by a client on real sockets."""

import asyncio
import time

import pytest

from shardkv.http import connection, server_state
from shardkv.http.message import Request
from shardkv.http.server import HttpServer
from tests.support.steady_loop import run_steadily

SECONDS = 5.0
H = b"Host: a:7402\r\n"


async def app(request: Request) -> None:
    """Echo the request in pieces. Responses under `/whole` have a Content-Length."""
    await request.receive(SECONDS)
    hosts = b" ".join(request.headers.values(b"host"))
    echo = b"%b %b?%b %b" % (request.method.encode(), request.path, request.query, hosts)
    headers = []
    if request.path.startswith(b"/whole"):
        headers = [(b"content-length", b"%d" % (len(echo) + 1))]
    request.connection.start_stream(request, 200, headers)
    await request.connection.write_stream(request, echo)
    await request.connection.write_stream(request, b".")
    request.connection.end_stream(request)


def responses_to(*requests: bytes) -> list[tuple[bytes, bytes]]:
    """Send each request on its own connection, and return the response's head and its body up to
    the server's close."""

    async def main() -> list[tuple[bytes, bytes]]:
        server = HttpServer(app, time.time)
        await server.start("127.0.0.1", 0)
        found = []
        try:
            async with asyncio.timeout(SECONDS):
                for request in requests:
                    reader, writer = await asyncio.open_connection("127.0.0.1", port_of(server))
                    writer.write(request)
                    head, _, body = (await reader.read()).partition(b"\r\n\r\n")
                    writer.close()
                    found.append((head.lower(), body))
        finally:
            await server.close()
        return found

    return run_steadily(main())


def port_of(server: HttpServer) -> int:
    assert server._server is not None
    port: int = server._server.sockets[0].getsockname()[1]  # type: ignore[attr-defined]
    return port


@pytest.mark.parametrize("more", [b"", b"Connection: keep-alive\r\n"])
def test_http_1_0_gets_no_chunks(more: bytes) -> None:
    """RFC 9112, section 6.1: an HTTP/1.0 client would take the chunk sizes for part of the
    value."""
    pieces, whole, head = responses_to(
        b"GET /kv HTTP/1.0\r\n" + more + b"\r\n",
        b"GET /whole HTTP/1.0\r\n" + more + b"\r\n",
        b"HEAD /kv HTTP/1.0\r\n" + more + b"\r\n",
    )

    assert (pieces[1], whole[1], head[1]) == (b"GET /kv? .", b"GET /whole? .", b"")
    for answer, _ in (pieces, whole, head):
        assert b"transfer-encoding" not in answer
        assert b"connection: close" in answer
    assert b"content-length: 13" in whole[0] and b"content-length" not in pieces[0]


def test_http_1_0_gets_no_100_continue() -> None:
    """RFC 9110, section 10.1.1."""
    ((head, body),) = responses_to(
        b"PUT /whole HTTP/1.0\r\nExpect: 100-continue\r\nContent-Length: 1\r\n\r\na"
    )

    assert head.startswith(b"http/1.1 200 ") and body == b"PUT /whole? ."


CLOSE = H + b"Connection: close\r\n\r\n"


@pytest.mark.parametrize(
    ("target", "expected"),
    [
        (b"http://b:1/whole/x?y=1", b"GET /whole/x?y=1 b:1"),
        (b"HTTP://b/whole", b"GET /whole? b"),
        (b"http://b", b"GET /? b"),
        (b"http://b?y", b"GET /?y b"),
        (b"/whole//http://c", b"GET /whole//http://c? a:7402"),
    ],
)
def test_absolute_form_target_overrides_the_host_header(target: bytes, expected: bytes) -> None:
    """RFC 9112, section 3.2.2: clients use this form with proxies, and `Host` is then ignored."""
    ((_, body),) = responses_to(b"GET " + target + b" HTTP/1.1\r\n" + CLOSE)

    assert expected in body


def test_options_asterisk_is_routed_to_the_root() -> None:
    ((head, body),) = responses_to(b"OPTIONS * HTTP/1.1\r\n" + CLOSE)

    assert head.startswith(b"http/1.1 200 ") and b"OPTIONS /? a:7402" in body


def test_error_response_to_head_has_no_body() -> None:
    """RFC 9110, section 9.3.2."""
    refused, long = responses_to(
        b"HEAD / HTTP/1.1\r\n\r\n", b"HEAD /" + b"a" * 20_000 + b" HTTP/1.1\r\n" + CLOSE
    )

    assert refused[0].startswith(b"http/1.1 400 ") and refused[1] == b""
    assert long[0].startswith(b"http/1.1 414 ") and long[1] == b""


def test_keep_alive_outlasts_load_balancer_idle_timeouts() -> None:
    """Envoy waits an hour, and AWS up to 4,000 s. A request that raced with our close would get
    502."""
    assert connection.KEEP_ALIVE_SECONDS > 4000


def test_longest_idle_connection_is_evicted_at_the_limit(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """A connection that is in use is never evicted."""
    monkeypatch.setattr(server_state, "CONNECTIONS_MAX", 3)
    monkeypatch.setattr(server_state, "EVICTABLE_AFTER_SECONDS", 0.1)

    async def main() -> None:
        server = HttpServer(app, time.time)
        await server.start("127.0.0.1", 0)
        port = port_of(server)

        async def asked() -> tuple[asyncio.StreamReader, asyncio.StreamWriter]:
            reader, writer = await asyncio.open_connection("127.0.0.1", port)
            writer.write(b"GET /whole HTTP/1.1\r\n" + H + b"\r\n")
            assert (await reader.readuntil(b"a:7402.")).startswith(b"HTTP/1.1 200 ")
            return reader, writer

        async with asyncio.timeout(SECONDS):
            busy = await asyncio.open_connection("127.0.0.1", port)
            busy[1].write(b"PUT /whole HTTP/1.1\r\n" + H + b"Content-Length: 1\r\n\r\n")
            oldest, newer = await asked(), await asked()
            refused = await asyncio.open_connection("127.0.0.1", port)
            refused[1].write(b"GET /whole HTTP/1.1\r\n" + H + b"\r\n")
            assert (await refused[0].read()).startswith(b"HTTP/1.1 503 "), (
                "no connection has been idle for long enough"
            )
            await asyncio.sleep(0.15)
            newest = await asked()
            assert await oldest[0].read() == b"", "the oldest idle connection must be closed"
            for reader, writer in (newer, newest):
                writer.write(b"GET /whole HTTP/1.1\r\n" + H + b"\r\n")
                assert await reader.readuntil(b"a:7402.")
            busy[1].write(b"x")
            assert await busy[0].readuntil(b"a:7402.")
            for _, writer in (busy, oldest, newer, refused, newest):
                writer.close()
        await server.close()

    run_steadily(main())


def test_silent_connections_do_not_lock_out_health_probes(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(server_state, "CONNECTIONS_MAX", 2)
    monkeypatch.setattr(server_state, "SPARE_CONNECTIONS", 1)
    monkeypatch.setattr(connection, "SILENT_SECONDS", 0.0)

    async def main() -> None:
        server = HttpServer(app, time.time)
        await server.start("127.0.0.1", 0)
        opened = []

        async def connect(sent: bytes) -> asyncio.StreamReader:
            opened.append(await asyncio.open_connection("127.0.0.1", port_of(server)))
            opened[-1][1].write(sent)
            return opened[-1][0]

        async with asyncio.timeout(SECONDS):
            used = await connect(b"GET /whole HTTP/1.1\r\n" + H + b"\r\n")
            await used.readuntil(b"a:7402.")
            silent = [await connect(b"") for _ in range(2)]

            probe = await connect(b"GET /readyz HTTP/1.1\r\n" + H + b"\r\n")

            assert (await probe.readline()).startswith(b"HTTP/1.1 200 ")
            assert await silent[0].read() == b""
            assert not used.at_eof() and not silent[1].at_eof()
        for _, writer in opened:
            writer.close()
        await server.close()

    run_steadily(main())
