"""Tests the built-in HTTP/2 client frame by frame, with responses that only proxies send."""

import asyncio

import hpack
import pytest

from labrpc.grpc.http2 import http2
from labrpc.grpc.http2 import http2_frames as frames
from labrpc.grpc.status import StatusCode
from labrpc.limits import KEEPALIVE_SECONDS, KEEPALIVE_TIMEOUT_SECONDS, MIB
from tests.support.one_node import in_virtual_time
from tests.support.wire import trailers

MESSAGE = frames.encode_frame(frames.DATA, 0, 1, b"\0\0\0\0\2hi")


class Server:
    """The other end of a channel's connection. It records the frames that the client writes."""

    def __init__(self, streams_max: int = 100) -> None:
        self._written: list[bytes] = []
        self.channel = http2.Channel("node:1", None)
        self.http = self.channel._http = http2._Http2()
        self.http.connection_made(self)
        self.send = self.http.data_received
        setting = frames.SETTING.pack(frames.STREAMS_MAX, streams_max)
        self.send(frames.encode_frame(frames.SETTINGS, 0, 0, setting))

    def write(self, data: bytes) -> None:
        self._written.append(data)

    def is_closing(self) -> bool:
        return False

    def abort(self) -> None:
        self.http.connection_lost(None)

    def streams(self, kind: int) -> list[int]:
        """Return the stream of each frame of this kind."""
        heads = map(frames.HEAD.unpack_from, self._written[1:])
        return [stream for _, _, found, _, stream in heads if found == kind]

    async def call(self) -> http2.Call:
        call = self.channel.stream_stream("/a/b")()
        await asyncio.sleep(0.01)
        return call


def status(code: str) -> bytes:
    block = hpack.Encoder().encode({":status": code})
    return frames.encode_frame(frames.HEADERS, frames.END_HEADERS, 1, block)


def last_headers(stream: int, block: bytes) -> bytes:
    return frames.encode_frame(
        frames.HEADERS, frames.END_HEADERS | frames.END_STREAM, stream, block
    )


@in_virtual_time
async def test_compressed_headers_may_refer_to_earlier_ones_and_hold_any_bytes() -> None:
    server, encoder = Server(), hpack.Encoder()
    fields = {"server": b"\xff", "grpc-status": "5", "grpc-message": "no%20key"}
    for stream in (1, 3):
        call = await server.call()
        server.send(last_headers(stream, encoder.encode(fields)))
        assert (await call.code(), await call.details()) == (StatusCode.NOT_FOUND, "no key")


@pytest.mark.parametrize(
    "block", ["088100", "0805", "bf", "00"], ids=["padding", "truncated", "index", "no name"]
)
@in_virtual_time
async def test_malformed_headers_close_the_connection(block: str) -> None:
    server = Server()
    call = await server.call()
    server.send(last_headers(1, bytes.fromhex(block)))
    assert server.http.is_closed and await call.code() is StatusCode.UNAVAILABLE


@pytest.mark.parametrize(
    ("response", "is_request_complete", "resets"),
    [
        (trailers("OK", ""), False, [1]),
        (trailers("OK", ""), True, []),
        (status("503"), False, [1]),
        (status("503"), True, [1]),
        (frames.encode_frame(frames.DATA, frames.END_STREAM, 1, b""), False, [1]),
        (frames.encode_frame(frames.RESET, 0, 1, bytes(4)), False, []),
    ],
    ids=["early", "complete", "early error", "error with a body", "no trailers", "reset"],
)
@in_virtual_time
async def test_a_stream_that_is_left_open_is_reset(response, is_request_complete, resets) -> None:
    server = Server()
    call = await server.call()
    if is_request_complete:
        await call.done_writing()
    server.send(response)
    assert call.is_closed and server.streams(frames.RESET) == resets


@in_virtual_time
async def test_an_early_response_completes_a_unary_call() -> None:
    server = Server()
    asyncio.get_running_loop().call_later(1, server.send, MESSAGE + trailers("OK", ""))
    assert await server.channel.unary_unary("/a/b", bytes, bytes)(bytes(MIB), timeout=2) == b"hi"


@in_virtual_time
async def test_informational_responses_are_skipped() -> None:
    server = Server()
    call = await server.call()
    server.send(status("100") + status("103") + status("200") + MESSAGE + trailers("OK", ""))
    assert (await call.read(), await call.code()) == (b"hi", StatusCode.OK)


@pytest.mark.parametrize("is_graceful", [True, False])
@in_virtual_time
async def test_streams_above_the_limit_wait(is_graceful: bool) -> None:
    server = Server(streams_max=1)
    _, canceled, second, last = [await server.call() for _ in range(4)]
    assert server.streams(frames.HEADERS) == [1]
    canceled.cancel()
    server.send(trailers("OK", ""))
    await asyncio.sleep(0.01)
    assert second.has_started and server.streams(frames.HEADERS) == [1, 3]
    if is_graceful:
        server.send(frames.encode_frame(frames.GO_AWAY, 0, 0, frames.NUMBER.pack(3) + bytes(4)))
    else:
        server.abort()
    assert await asyncio.wait_for(last.code(), 1) is StatusCode.UNAVAILABLE


@in_virtual_time
async def test_a_ping_may_queue_behind_a_response() -> None:
    server = Server()
    call = await server.call()
    for byte in MESSAGE:
        await asyncio.sleep(2)
        server.send(bytes([byte]))
    assert await call.read() == b"hi"
    await asyncio.sleep(2 * KEEPALIVE_SECONDS)
    assert call.is_closed


@pytest.mark.parametrize("size", [1, MIB])
@in_virtual_time
async def test_a_ping_may_queue_behind_a_request(size: int) -> None:
    server = Server()
    call = await server.call()
    server.send(frames.window_update(0, MIB) + frames.window_update(1, MIB))
    await call.write(bytes(size))
    await asyncio.sleep(KEEPALIVE_SECONDS + KEEPALIVE_TIMEOUT_SECONDS + 4)
    assert call.is_closed == (size == 1)
    await asyncio.sleep(30)
    assert call.is_closed


@in_virtual_time
async def test_the_trailers_of_a_call_are_available_when_it_has_ended() -> None:
    peer = Server()
    call = await peer.call()
    trailers = {":status": "200", "grpc-status": "9", "shardkv-bootstrapping": "1"}

    peer.send(last_headers(1, hpack.Encoder().encode(trailers)))

    assert "shardkv-bootstrapping" in await call.trailing_metadata()
