"""A pure-Python gRPC client that implements the required subset of `grpc.aio.Channel`.

The gRPC library is slow to load, and its threads do not work after a fork or under gevent or
eventlet. `tls.dial` decides when this module is used instead. It implements what a client needs of
HTTP/2 (RFC 9113) and HPACK (RFC 7541), with the dynamic header table turned off. It usually carries
little traffic, because a stream moves to a direct connection (`direct.py`) after the handshake.
"""

import asyncio
import os
import socket
import ssl
from collections import deque
from collections.abc import Callable
from struct import Struct
from struct import error as StructError
from typing import Any, Final, Self
from urllib.parse import unquote

from labrpc.grpc import huffman, resolver
from labrpc.grpc.status import CallError, StatusCode
from labrpc.limits import (
    KEEPALIVE_SECONDS,
    KEEPALIVE_TIMEOUT_SECONDS,
    MESSAGE_BYTES_MAX,
    RECONNECT_CONNECT_MILLISECONDS,
)

PREFACE: Final = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n"
WINDOW_BYTES: Final = 4 * 1024 * 1024
"""The flow-control receive window, for the connection and for each stream."""
WAIT_SECONDS: Final = RECONNECT_CONNECT_MILLISECONDS / 1000
"""How long after the start of a connection attempt new streams wait for it.

Later streams fail immediately, so that their callers try another node.
"""
CONNECT_SECONDS: Final = KEEPALIVE_TIMEOUT_SECONDS
"""Timeout of the connection attempt itself, excluding the name lookup.

It outlasts the streams, so that a slow link or a busy event loop still gets a connection.
"""
_INITIAL_WINDOW_BYTES: Final = 65535
_INITIAL_FRAME_BYTES: Final = 16384  # the largest frame to send until the server allows more
_FRAME_BYTES_MAX: Final = 256 * 1024  # the largest frame to accept
_HEAD: Final = Struct(">HBBBI")  # frame header: 3-byte length, type, flags, stream ID
_SETTING: Final = Struct(">HI")
_NUMBER: Final = Struct(">I")
_PREFIX: Final = Struct(">BI")  # message prefix: compressed flag and length

_DATA, _HEADERS, _RESET, _SETTINGS, _PING, _GO_AWAY, _WINDOW, _CONTINUATION = 0, 1, 3, 4, 6, 7, 8, 9
_END_STREAM, _ACK, _END_HEADERS, _PADDED, _PRIORITY = 0x1, 0x1, 0x4, 0x8, 0x20
_TABLE_BYTES, _PUSH, _STREAM_WINDOW, _FRAME_BYTES = 1, 2, 4, 5
_CANCEL: Final = 8
_CLOSED: Final = "the transport is closed"
_TIMED_OUT: Final = "to remote host: Connection timed out"

_CODES: Final = {str(code.value): code for code in StatusCode}
_STATUS: Final = {8: "200", 9: "204", 10: "206", 11: "304", 12: "400", 13: "404", 14: "500"}
"""The `:status` values in the HPACK static table (RFC 7541), by index."""


class Broken(Exception):
    """The peer violated the HTTP/2 protocol."""


class Call:
    """One stream, implementing the required subset of `grpc.aio.StreamStreamCall`."""

    def __init__(self) -> None:
        loop = asyncio.get_running_loop()
        self._http: _Http2 | None = None
        self._stream_id = 0
        self._messages: deque[bytes] = deque()
        self._buffer = bytearray()
        self._readable = asyncio.Event()
        self._started: asyncio.Future[None] = loop.create_future()
        self._final_status: asyncio.Future[tuple[StatusCode, str]] = loop.create_future()
        self.window = _INITIAL_WINDOW_BYTES

    @property
    def has_started(self) -> bool:
        return self._started.done()

    @property
    def is_closed(self) -> bool:
        return self._final_status.done()

    async def read(self) -> bytes | None:
        """Return the next message, or None once the stream has ended for any reason."""
        while not self._messages:
            if self._final_status.done():
                return None
            self._readable.clear()
            await self._readable.wait()
        return self._messages.popleft()

    async def write(self, message: bytes) -> None:
        """Send a message with flow control. Raise `InvalidStateError` if the stream closes."""
        await self._send(_PREFIX.pack(0, len(message)) + message)

    async def done_writing(self) -> None:
        await self._send(b"", _END_STREAM)

    async def code(self) -> StatusCode:
        return (await asyncio.shield(self._final_status))[0]

    async def details(self) -> str:
        return (await asyncio.shield(self._final_status))[1]

    def add_done_callback(self, callback: Callable[[Any], None]) -> None:
        self._final_status.add_done_callback(lambda _: callback(self))

    def cancel(self) -> bool:
        if self._final_status.done():
            return False
        if self._http is not None:
            self._http.send(_RESET, 0, self._stream_id, _NUMBER.pack(_CANCEL))
        self.finish(StatusCode.CANCELLED, "canceled locally")
        return True

    async def _send(self, data: bytes, flags: int = 0) -> None:
        if not self._started.done():
            await asyncio.wait(
                (self._started, self._final_status), return_when=asyncio.FIRST_COMPLETED
            )
        rest = memoryview(data)
        while not self._final_status.done():
            assert self._http is not None
            chunk = rest[: self._http.sendable_bytes(self)]
            if len(chunk) == len(rest):
                self._http.send_data(self, chunk, flags)
                await self._http.drained()
                return
            if chunk:
                self._http.send_data(self, chunk, 0)
                rest = rest[len(chunk) :]
            else:
                await self._http.wait_for_window(self._final_status)
        raise asyncio.InvalidStateError("the stream is closed")

    # Callbacks from the connection

    def on_start(self, http: "_Http2", number: int) -> None:
        self._http, self._stream_id = http, number
        self._started.set_result(None)

    def finish(self, code: StatusCode, details: str) -> None:
        if not self._final_status.done():
            self._final_status.set_result((code, details))
            if self._http is not None:
                self._http.remove_stream(self._stream_id)
        self._readable.set()

    def on_data(self, data: bytes) -> None:
        """Parse received data into messages. Raise `Broken` on a compressed or oversized one."""
        self._buffer += data
        while len(self._buffer) >= _PREFIX.size:
            compressed, length = _PREFIX.unpack_from(self._buffer)
            if compressed or length > MESSAGE_BYTES_MAX:
                raise Broken(f"received a compressed or oversized message of {length} bytes")
            end = _PREFIX.size + length
            if len(self._buffer) < end:
                return
            self._messages.append(bytes(self._buffer[_PREFIX.size : end]))
            del self._buffer[:end]
            self._readable.set()


class _Http2(asyncio.Protocol):
    """One HTTP/2 connection."""

    def __init__(self) -> None:
        loop = asyncio.get_running_loop()
        self._loop = loop
        self._received = bytearray()
        self._headers: tuple[int, int, bytes] | None = None  # an incomplete header block
        self._calls: dict[int, Call] = {}
        self._last_stream_id = -1
        self._window, self._initial_window = _INITIAL_WINDOW_BYTES, _INITIAL_WINDOW_BYTES
        self._frame_bytes = _INITIAL_FRAME_BYTES
        self._window_updated: asyncio.Future[None] = loop.create_future()
        self._drained = asyncio.Event()
        self._drained.set()
        self._ping_timer: asyncio.TimerHandle | None = None
        self._close_reason = "the connection was lost"
        self.ready: asyncio.Future[None] = loop.create_future()
        """Resolves when the server's SETTINGS, which must be its first frame, have arrived."""
        self.is_closed = False
        """Whether the connection accepts no more streams."""

    def connection_made(self, transport: Any) -> None:
        self._transport: asyncio.Transport = transport
        settings = (
            (_TABLE_BYTES, 0),
            (_PUSH, 0),
            (_STREAM_WINDOW, WINDOW_BYTES),
            (_FRAME_BYTES, _FRAME_BYTES_MAX),
        )
        transport.write(PREFACE)
        self.send(_SETTINGS, 0, 0, b"".join(_SETTING.pack(*setting) for setting in settings))
        self.send(_WINDOW, 0, 0, _NUMBER.pack(WINDOW_BYTES - _INITIAL_WINDOW_BYTES))
        self._ping_timer = self._loop.call_later(KEEPALIVE_SECONDS, self._send_ping)

    def _send_ping(self) -> None:
        """Send a keepalive ping, and abort the connection if it is not acknowledged in time."""
        self.send(_PING, 0, 0, bytes(8))
        self._ping_timer = self._loop.call_later(
            KEEPALIVE_TIMEOUT_SECONDS, self.abort, "keepalive ping timed out"
        )

    def abort(self, why: str) -> None:
        self._close_reason = why
        self._transport.abort()

    def connection_lost(self, error: Exception | None) -> None:
        self.is_closed = True
        if self._ping_timer is not None:
            self._ping_timer.cancel()
        if not self.ready.done():
            self.ready.set_exception(error or ConnectionResetError(self._close_reason))
            self.ready.exception()  # mark it as retrieved, in case nothing awaits it
        for call in list(self._calls.values()):
            call.finish(StatusCode.UNAVAILABLE, self._close_reason)
        self._drained.set()

    def pause_writing(self) -> None:
        self._drained.clear()

    def resume_writing(self) -> None:
        self._drained.set()

    async def drained(self) -> None:
        await self._drained.wait()

    def start_stream(self, call: Call, headers: bytes) -> None:
        self._last_stream_id += 2
        call.window = self._initial_window
        self._calls[self._last_stream_id] = call
        self.send(_HEADERS, _END_HEADERS, self._last_stream_id, headers)
        call.on_start(self, self._last_stream_id)

    def remove_stream(self, number: int) -> None:
        self._calls.pop(number, None)

    def sendable_bytes(self, call: Call) -> int:
        return max(0, min(self._window, call.window, self._frame_bytes))

    async def wait_for_window(self, closed: "asyncio.Future[Any]") -> None:
        await asyncio.wait((self._window_updated, closed), return_when=asyncio.FIRST_COMPLETED)

    def send_data(self, call: Call, data: memoryview, flags: int) -> None:
        self._window -= len(data)
        call.window -= len(data)
        self.send(_DATA, flags, call._stream_id, data)

    def send(self, kind: int, flags: int, stream: int, payload: bytes | memoryview) -> None:
        if not self._transport.is_closing():
            length = len(payload)
            head = _HEAD.pack(length >> 8, length & 0xFF, kind, flags, stream)
            self._transport.write(head + payload)

    def data_received(self, data: bytes) -> None:
        received = self._received
        received += data
        try:
            while len(received) >= _HEAD.size:
                high, low, kind, flags, stream = _HEAD.unpack_from(received)
                end = _HEAD.size + (high << 8 | low)
                if end > _HEAD.size + _FRAME_BYTES_MAX or not (
                    self.ready.done() or kind == _SETTINGS
                ):
                    # Use the gRPC library's wording, which `diagnosis.py` matches.
                    raise Broken("Expected SETTINGS frame")
                if len(received) < end:
                    break
                frame = bytes(received[_HEAD.size : end])
                del received[:end]
                self._on_frame(kind, flags, stream & 0x7FFFFFFF, frame)
        except (Broken, IndexError, StructError, ValueError) as broken:
            self.abort(str(broken))

    def _on_frame(self, kind: int, flags: int, stream: int, frame: bytes) -> None:
        if kind == _DATA:
            self._on_data(flags, stream, frame)
        elif kind == _HEADERS:
            start = 5 if flags & _PRIORITY else 0
            self._on_headers(flags, stream, _strip_padding(flags, frame)[start:])
        elif kind == _CONTINUATION and self._headers is not None:
            first_flags, stream, before = self._headers
            self._on_headers(first_flags | flags, stream, before + frame)
        elif kind == _RESET:
            self._finish_stream(stream, StatusCode.UNAVAILABLE, "the stream was reset")
        elif kind == _SETTINGS and not flags & _ACK:
            self._on_settings(frame)
        elif kind == _PING and flags & _ACK:
            if self._ping_timer is not None:
                self._ping_timer.cancel()
            self._ping_timer = self._loop.call_later(KEEPALIVE_SECONDS, self._send_ping)
        elif kind == _PING:
            self.send(_PING, _ACK, 0, frame)
        elif kind == _GO_AWAY:
            self.is_closed = True
            (last,) = _NUMBER.unpack_from(frame)
            for number in [number for number in self._calls if number > last]:
                self._finish_stream(
                    number, StatusCode.UNAVAILABLE, "the server accepts no more streams (GOAWAY)"
                )
        elif kind == _WINDOW:
            (increment,) = _NUMBER.unpack(frame)
            if not stream:
                self._window += increment
            elif stream in self._calls:
                self._calls[stream].window += increment
            self._notify_window()

    def _on_data(self, flags: int, stream: int, frame: bytes) -> None:
        if frame:  # all data was requested, so replenish the window immediately
            for number in (0, stream) if stream in self._calls else (0,):
                self.send(_WINDOW, 0, number, _NUMBER.pack(len(frame)))
        if (call := self._calls.get(stream)) is not None:
            call.on_data(_strip_padding(flags, frame))
        if flags & _END_STREAM:
            self._finish_stream(stream, StatusCode.UNKNOWN, "the stream ended without a status")

    def _on_headers(self, flags: int, stream: int, block: bytes) -> None:
        if not flags & _END_HEADERS:
            self._headers = flags, stream, block
            return
        self._headers = None
        headers = _decode_headers(block)
        if headers.get(":status", "200") != "200":
            why = f"HTTP status {headers[':status']}"
            self._finish_stream(stream, StatusCode.UNAVAILABLE, why)
        if flags & _END_STREAM:
            code = _CODES.get(headers.get("grpc-status", ""), StatusCode.UNKNOWN)
            self._finish_stream(stream, code, unquote(headers.get("grpc-message", "")))

    def _on_settings(self, frame: bytes) -> None:
        for key, value in _SETTING.iter_unpack(frame):
            if key == _STREAM_WINDOW:
                for call in self._calls.values():
                    call.window += value - self._initial_window
                self._initial_window = value
            elif key == _FRAME_BYTES:
                self._frame_bytes = value
        self.send(_SETTINGS, _ACK, 0, b"")
        if not self.ready.done():
            self.ready.set_result(None)
        self._notify_window()

    def _notify_window(self) -> None:
        waiter, self._window_updated = self._window_updated, self._loop.create_future()
        waiter.set_result(None)

    def _finish_stream(self, stream: int, code: StatusCode, details: str) -> None:
        if (call := self._calls.get(stream)) is not None:
            call.finish(code, details)


class Channel:
    """The streams to one address, implementing the required subset of `grpc.aio.Channel`.

    Args:
        tls: Creates the TLS context for a connection, or None for plaintext.
    """

    def __init__(self, address: str, tls: Callable[[], ssl.SSLContext] | None) -> None:
        self._address, self._tls = address, tls
        self._http: _Http2 | None = None
        self._dial_task: asyncio.Task[str] | None = None  # the latest connection attempt
        self._wait_until = 0.0  # event loop time; see `WAIT_SECONDS`
        self._starting: set[asyncio.Task[None]] = set()

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, *_: object) -> None:
        await self.close()

    async def close(self, grace: float | None = None) -> None:
        tasks = [task for task in (*self._starting, self._dial_task) if task is not None]
        for task in tasks:
            task.cancel()
        if self._http is not None:
            self._http.abort(_CLOSED)
        await asyncio.gather(*tasks, return_exceptions=True)
        await asyncio.sleep(0)  # An aborted transport closes its socket in the next loop iteration.

    def stream_stream(self, method: str) -> Callable[..., Call]:
        def call(*, wait_for_ready: bool = False) -> Call:
            assert not wait_for_ready, "this channel does not support wait_for_ready"
            return self._new_call(method, has_deadline=False)

        return call

    def unary_unary(
        self,
        method: str,
        request_serializer: Callable[[Any], bytes],
        response_deserializer: Callable[[bytes], Any],
    ) -> Callable[..., Any]:
        async def call(request: Any, *, timeout: float) -> Any:
            stream = self._new_call(method, has_deadline=True)
            response: Any = None
            try:
                async with asyncio.timeout(timeout):
                    await stream.write(request_serializer(request))
                    await stream.done_writing()
                    response = await stream.read()
                    code, details = await stream.code(), await stream.details()
            except asyncio.InvalidStateError:
                code, details = await stream.code(), await stream.details()
            except TimeoutError:
                code, details = StatusCode.DEADLINE_EXCEEDED, "Deadline Exceeded"
            finally:
                stream.cancel()
            if code is not StatusCode.OK:
                raise CallError(code, details)
            if response is None:
                raise CallError(StatusCode.INTERNAL, "the call ended without a response")
            return response_deserializer(response)

        return call

    def _new_call(self, method: str, *, has_deadline: bool) -> Call:
        """Start a call. One with its own deadline waits for the whole connection attempt."""
        call = Call()

        def fail_unless_started(_: object) -> None:
            if not call.has_started:
                call.finish(StatusCode.UNAVAILABLE, _CLOSED)

        task = asyncio.create_task(self._start_call(call, method, has_deadline))
        self._starting.add(task)
        task.add_done_callback(self._starting.discard)
        task.add_done_callback(fail_unless_started)
        return call

    async def _start_call(self, call: Call, method: str, has_deadline: bool) -> None:
        if self._http is None or self._http.is_closed:
            now = asyncio.get_running_loop().time()
            if self._dial_task is None or self._dial_task.done():
                self._dial_task = asyncio.create_task(self._dial())
                self._wait_until = now + WAIT_SECONDS
            attempt = self._dial_task
            await asyncio.wait([attempt], timeout=None if has_deadline else self._wait_until - now)
            if self._http is None or self._http.is_closed:
                why = attempt.result() if attempt.done() else _TIMED_OUT
                call.finish(StatusCode.UNAVAILABLE, why)
                return
        if not call.is_closed:  # otherwise the caller has canceled it
            self._http.start_stream(call, self._request_headers(method))

    async def _dial(self) -> str:
        """Make one connection attempt, and return the error text to report if it failed."""
        host, _, port = self._address.rpartition(":")
        host = host.removeprefix("[").removesuffix("]")

        async def connect(ip: str) -> _Http2:
            async with asyncio.timeout(CONNECT_SECONDS):
                transport, http = await asyncio.get_running_loop().create_connection(
                    _Http2, ip, int(port), ssl=tls, server_hostname=host if tls else None
                )
                try:
                    await http.ready
                except BaseException:
                    transport.abort()
                    raise
            return http

        try:
            tls = self._tls() if self._tls is not None else None
            self._http = await resolver.first_to_connect(
                await resolver.resolve(host), connect, lambda http: http.abort(_CLOSED)
            )
        except TimeoutError:
            return _TIMED_OUT
        except Exception as error:  # For example, an unknown name or an unusable certificate.
            return _describe_error(error)
        return "the connection was lost"

    def _request_headers(self, method: str) -> bytes:
        """Encode the headers of a call.

        The method and scheme are indexes into the HPACK static table, and the others are literals.
        """
        fields = {
            ":path": method,
            ":authority": self._address,
            "te": "trailers",
            "content-type": "application/grpc",
        }
        block = b"\x83\x87" if self._tls is not None else b"\x83\x86"  # POST, and https or http
        return block + b"".join(
            b"\0" + _encode_literal(name) + _encode_literal(value) for name, value in fields.items()
        )


def _describe_error(error: Exception) -> str:
    """Describe a failed connection attempt in the library's words, which `diagnosis.py` parses."""
    if isinstance(error, socket.gaierror):
        return f"DNS resolution failed: {error.strerror}"
    if isinstance(error, OSError) and error.errno and not isinstance(error, ssl.SSLError):
        return f"to remote host: {os.strerror(error.errno)}"
    return str(error) or type(error).__name__


def _strip_padding(flags: int, frame: bytes) -> bytes:
    """Return a frame's payload without padding. Raise `Broken` or `IndexError` if it is invalid."""
    if not flags & _PADDED:
        return frame
    if frame[0] >= len(frame):
        raise Broken("the padding is longer than the frame")
    return frame[1 : len(frame) - frame[0]]


def _encode_literal(text: str) -> bytes:
    """Encode an HPACK string literal (RFC 7541, section 5.2)."""
    encoded = text.encode()
    length = len(encoded)
    if length < 127:
        return bytes((length,)) + encoded
    head, length = bytearray((127,)), length - 127
    while length >= 128:
        head.append(length % 128 + 128)
        length //= 128
    return bytes((*head, length)) + encoded


def _decode_headers(block: bytes) -> dict[str, str]:
    """Decode response headers. Raise `IndexError` or `ValueError` if they are malformed.

    Headers whose names come from the HPACK static table are ignored, except for `:status`.
    """
    at = 0

    def number(bits: int) -> int:
        nonlocal at
        prefix_max = (1 << bits) - 1
        value, shift = block[at] & prefix_max, 0
        at += 1
        if value == prefix_max:
            while True:
                value += (block[at] & 127) << shift
                at, shift = at + 1, shift + 7
                if block[at - 1] < 128:
                    break
        return value

    def text() -> str:
        nonlocal at
        is_huffman = block[at] & 128
        length = number(7)
        at += length
        if at > len(block):
            raise IndexError("truncated header block")
        raw = block[at - length : at]
        return (huffman.decode(raw) if is_huffman else raw).decode("latin-1")

    found = {}
    while at < len(block):
        first = block[at]
        if first & 128:
            if (index := number(7)) in _STATUS:
                found[":status"] = _STATUS[index]
        elif first & 0xE0 == 0x20:
            number(5)  # a size update for the dynamic table, which is disabled
        else:
            index = number(6 if first & 64 else 4)
            name = text() if not index else ":status" if index in _STATUS else ""
            found[name] = text()
    return found
