"""Tests the overload benchmark's connections against scripted responses, in virtual time."""

import asyncio
from collections.abc import Callable
from functools import partial
from typing import Any, Final

import hpack
import pytest

from bench.overload.grpc_connection import CANCEL, GrpcConnection
from bench.overload.pool import Connection, HttpConnection, Pool, RedisConnection
from labrpc.grpc.http2 import http2_frames as frames
from labrpc.sim.loop import run

HTTP: Final = partial(HttpConnection, 5)
REDIS: Final = partial(RedisConnection, 5)
GRPC: Final = partial(GrpcConnection, 5, {":path": "/Get"})
HTTP_OK: Final = b"HTTP/1.1 200 OK\r\nContent-Length: 5\r\n\r\nvalue"
SETTINGS: Final = frames.encode_frame(frames.SETTINGS, 0, 0, b"")
MESSAGE: Final = frames.encode_frame(frames.DATA, 0, 1, b"\0\0\0\0\5value")


def trailers(status: int) -> bytes:
    block = hpack.Encoder().encode({"grpc-status": str(status)})
    return frames.encode_frame(frames.HEADERS, frames.END_STREAM | frames.END_HEADERS, 1, block)


class Wire(asyncio.Transport):
    def __init__(self, connection: Connection) -> None:
        self.connection = connection
        self.written = b""
        self.is_closed = False

    def write(self, data: Any) -> None:
        self.written += data

    def abort(self) -> None:
        self.is_closed = True

    def is_closing(self) -> bool:
        return self.is_closed

    async def respond(self, data: bytes) -> None:
        for byte in data:
            self.connection.data_received(bytes([byte]))
        await asyncio.sleep(0.01)


class ScriptedPool(Pool):
    def __init__(self, new: Callable[[], Connection]) -> None:
        super().__init__(new, port=0)
        self.wires: list[Wire] = []

    async def _open(self, connection: Connection) -> None:
        self.wires.append(Wire(connection))
        connection.connection_made(self.wires[-1])
        if isinstance(connection, GrpcConnection):
            connection.data_received(SETTINGS)

    async def start(self, request: bytes = b"request") -> asyncio.Task[str | None]:
        call = asyncio.create_task(self.call(request, 0.5))
        await asyncio.sleep(0.001)
        return call


@pytest.mark.parametrize(
    ("new", "response", "error"),
    [
        (HTTP, HTTP_OK, None),
        (HTTP, b"HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\n\r\n1\r\nv\r\n0\r\n\r\n", None),
        (HTTP, b"HTTP/1.1 200 OK\r\nContent-Length: 2\r\n\r\n{}", "no value"),
        (HTTP, HTTP_OK.replace(b"200 OK", b"503 Busy"), "HTTP 503"),
        (REDIS, b"$5\r\nvalue\r\n", None),
        (REDIS, b"$-1\r\n", "no value"),
        (REDIS, b"-TRYAGAIN later\r\n", "TRYAGAIN"),
        (partial(REDIS, 3), b"+OK\r\n+QUEUED\r\n*1\r\n+OK\r\n", None),
        (partial(REDIS, 3), b"+OK\r\n+QUEUED\r\n*1\r\n-OOM full\r\n", "OOM"),
        (partial(REDIS, login=b"AUTH"), b"+OK\r\n$5\r\nvalue\r\n", None),
        (partial(REDIS, login=b"AUTH"), b"-WRONGPASS no\r\n", "WRONGPASS"),
        (GRPC, MESSAGE + trailers(0), None),
        (GRPC, trailers(0), "no value"),
        (GRPC, MESSAGE + trailers(8), "RESOURCE_EXHAUSTED"),
        (GRPC, frames.encode_frame(frames.RESET, 0, 1, CANCEL), "RST_STREAM 8"),
        (GRPC, frames.encode_frame(frames.GO_AWAY, 0, 0, bytes(8)), "GOAWAY"),
    ],
)
def test_a_response_is_classified_once_it_is_complete(
    new: Callable[[], Connection], response: bytes, error: str | None
) -> None:
    async def main() -> None:
        pool = ScriptedPool(new)
        call = await pool.start()
        await pool.wires[0].respond(response[:-1])
        assert not call.done()
        await pool.wires[0].respond(response[-1:])
        assert await call == error

    run(main())


def test_the_pool_reuses_idle_connections_and_closes_those_that_time_out() -> None:
    async def main() -> None:
        pool = ScriptedPool(HTTP)
        answered, ignored = await pool.start(b"a"), await pool.start(b"b")
        await pool.wires[0].respond(HTTP_OK)
        assert (await answered, await ignored) == (None, "timeout")
        assert [wire.is_closed for wire in pool.wires] == [False, True]

        await asyncio.gather(await pool.start(b"c"), await pool.start(b"d"))
        assert [wire.written for wire in pool.wires] == [b"ac", b"b", b"d"]

    run(main())


def test_a_connection_that_the_server_closes_is_not_reused() -> None:
    async def main() -> None:
        pool = ScriptedPool(HTTP)
        call = await pool.start(b"a")
        await pool.wires[0].respond(HTTP_OK.replace(b"OK", b"OK\r\nConnection: close"))
        assert await call is None

        call = await pool.start(b"b")
        pool.wires[1].connection.connection_lost(None)
        assert await call == "connection closed"

    run(main())


def test_a_new_leader_replaces_the_idle_connections() -> None:
    async def main() -> None:
        pool = ScriptedPool(HTTP)
        call = await pool.start()
        await pool.wires[0].respond(HTTP_OK)
        await call
        for port, is_closed in ((0, False), (1, True)):
            pool.redirect(port)
            assert pool.wires[0].is_closed is is_closed

    run(main())


def test_grpc_calls_carry_a_deadline_and_are_cancelled_without_closing() -> None:
    async def main() -> None:
        pool = ScriptedPool(GRPC)
        errors = await asyncio.gather(*(pool.call(b"request", 0.5) for _ in range(101)))

        assert set(errors) == {"timeout"}
        assert [wire.written.count(b"grpc-timeout\x04500m") for wire in pool.wires] == [100, 1]
        assert frames.encode_frame(frames.RESET, 0, 1, CANCEL) in pool.wires[1].written
        assert not any(wire.is_closed for wire in pool.wires)

    run(main())


@pytest.mark.parametrize("streams", [(0, 1), (1, 0)])
def test_a_large_grpc_request_waits_for_both_windows(streams: tuple[int, int]) -> None:
    async def main() -> None:
        pool = ScriptedPool(GRPC)
        call = await pool.start(b"~" * 70_000)
        for stream in streams:
            assert pool.wires[0].written.count(b"~") == frames.INITIAL_WINDOW_BYTES
            await pool.wires[0].respond(frames.window_update(stream, 10_000))
        assert pool.wires[0].written.count(b"~") == 70_000
        await call

    run(main())
