"""A pure-Python gRPC client that implements the required subset of `grpc.aio.Channel`.

The gRPC library is slow to load, and its threads do not work after a fork or under gevent or
eventlet. `tls.dial` decides when this module is used instead. It implements what a client needs of
HTTP/2; `http2_frames.py` has the wire format.
"""

import asyncio
import math
import socket
import ssl
from collections import deque
from collections.abc import Callable
from contextlib import suppress
from struct import Struct
from struct import error as StructError
from typing import Any, Final, Self
from urllib.parse import unquote

import hpack

from labrpc.grpc import resolver
from labrpc.grpc.direct.direct import MessageCallback
from labrpc.grpc.http2 import http2_frames as frames
from labrpc.grpc.http2.http2_frames import HEAD, NUMBER, SETTING, WINDOW_BYTES, Http2ProtocolError
from labrpc.grpc.status import CallError, StatusCode
from labrpc.limits import (
    KEEPALIVE_SECONDS,
    KEEPALIVE_TIMEOUT_SECONDS,
    MESSAGE_BYTES_MAX,
    STREAM_RATE_MIN,
)
from labrpc.system.sockets import error_text

WAIT_SECONDS: Final = 0.4
"""How long after the start of a connection attempt new streams wait for it.

Later streams fail immediately, so that their callers try another node.
"""
CONNECT_SECONDS: Final = KEEPALIVE_TIMEOUT_SECONDS
"""Timeout of the connection attempt itself, excluding the name lookup.

It outlasts the streams, so that a slow link or a busy event loop still gets a connection.
"""
_PREFIX: Final = Struct(">BI")  # message prefix: compressed flag and length
_CANCEL: Final = 8
_CLOSED: Final = "the transport is closed"
_TIMED_OUT: Final = "to remote host: Connection timed out"

_CODES: Final = {str(code.value): code for code in StatusCode}


class Call:
    """One stream, implementing the required subset of `grpc.aio.StreamStreamCall`.

    It is also a `MessageStream`.
    """

    def __init__(self) -> None:
        loop = asyncio.get_running_loop()
        self._http: _Http2 | None = None
        self._stream_id = 0
        self._messages: deque[bytes] = deque()
        self._buffer = bytearray()
        self._readable = asyncio.Event()
        self._started: asyncio.Future[None] = loop.create_future()
        self._final_status: asyncio.Future[tuple[StatusCode, str]] = loop.create_future()
        self._backlog: deque[memoryview] = deque()  # data that waits for flow control
        self.window = frames.INITIAL_WINDOW_BYTES
        self.unacknowledged = 0
        self.is_half_closed = False
        self.trailers: dict[str, str] = {}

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

    async def for_each(self, callback: MessageCallback) -> None:
        while (message := await self.read()) is not None:
            if (pending := callback(message)) is not None:
                await pending

    @property
    def is_writable(self) -> bool:
        """Whether `send` may be called."""
        http = self._http
        return http is not None and http.is_writable and not (self._backlog or self.is_closed)

    def send(self, message: bytes, head: bytes = b"") -> None:
        """Send a message. What flow control does not allow yet follows when the window opens."""
        self._backlog.append(memoryview(_PREFIX.pack(0, len(head) + len(message)) + head + message))
        self.flush()

    async def write(self, message: bytes, head: bytes = b"") -> None:
        """Like `send`, but wait for flow control. Raise `InvalidStateError` once closed."""
        await self.drain()
        self.send(message, head)
        await self.drain()

    async def done_writing(self) -> None:
        await self.drain()
        assert self._http is not None
        self._http.send(frames.DATA, frames.END_STREAM, self._stream_id, b"")
        self.is_half_closed = True

    async def code(self) -> StatusCode:
        return (await asyncio.shield(self._final_status))[0]

    async def details(self) -> str:
        return (await asyncio.shield(self._final_status))[1]

    async def trailing_metadata(self) -> dict[str, str]:
        await asyncio.shield(self._final_status)
        return self.trailers

    def add_done_callback(self, callback: Callable[[Any], None]) -> None:
        self._final_status.add_done_callback(lambda _: callback(self))

    def cancel(self) -> bool:
        if self._final_status.done():
            return False
        self.finish(StatusCode.CANCELLED, "canceled locally", reset=True)
        return True

    async def drain(self) -> None:
        """Wait until the stream has started and the connection has accepted all its data."""
        if not self._started.done():
            await asyncio.wait(
                (self._started, self._final_status), return_when=asyncio.FIRST_COMPLETED
            )
        while not self._final_status.done():
            assert self._http is not None
            if self.is_writable:
                return
            await self._http.wait_for_capacity(self._final_status)
        raise asyncio.InvalidStateError("the stream is closed")

    # Callbacks from the connection

    def flush(self) -> None:
        """Send as much of the backlog as flow control allows."""
        http, backlog = self._http, self._backlog
        while backlog and http is not None and (size := http.sendable_bytes(self)):
            data = backlog.popleft()
            http.send_data(self, data[:size])
            if size < len(data):
                backlog.appendleft(data[size:])

    def on_start(self, http: "_Http2", number: int) -> None:
        self._http, self._stream_id = http, number
        self._started.set_result(None)

    def finish(self, code: StatusCode, details: str, *, reset: bool = False) -> None:
        """End the call. A stream that is open in either direction needs `reset` to free it."""
        if not self._final_status.done():
            self._final_status.set_result((code, details))
            if self._http is not None:
                if reset:
                    self._http.send(frames.RESET, 0, self._stream_id, NUMBER.pack(_CANCEL))
                self._http.remove_stream(self._stream_id)
        self._readable.set()

    def on_data(self, data: bytes) -> None:
        """Parse data into messages. A compressed or oversized one raises `Http2ProtocolError`."""
        self._buffer += data
        while len(self._buffer) >= _PREFIX.size:
            compressed, length = _PREFIX.unpack_from(self._buffer)
            if compressed or length > MESSAGE_BYTES_MAX:
                raise Http2ProtocolError(
                    f"received a compressed or oversized message of {length} bytes"
                )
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
        self._header_decoder = hpack.Decoder()
        self._calls: dict[int, Call] = {}
        self._streams_max = math.inf
        self._last_stream_id = -1
        self._sent_since_ping = 0  # in bytes
        self._has_received = False  # since the ping's timeout began
        self._unacknowledged = 0  # received bytes that no window update has returned yet
        self._window = frames.INITIAL_WINDOW_BYTES
        self._initial_window = frames.INITIAL_WINDOW_BYTES
        self._frame_bytes = frames.INITIAL_FRAME_BYTES
        self._window_updated: asyncio.Future[None] = loop.create_future()
        self._is_paused = False  # whether the send buffer is full
        self._ping_timer: asyncio.TimerHandle | None = None
        self._close_reason = "the connection was lost"
        self.ready: asyncio.Future[None] = loop.create_future()
        """Resolves when the server's SETTINGS, which must be its first frame, have arrived."""
        self.is_closed = False
        """Whether the connection accepts no more streams."""

    def connection_made(self, transport: Any) -> None:
        self._transport: asyncio.Transport = transport
        transport.write(frames.CLIENT_START)
        self._ping_timer = self._loop.call_later(KEEPALIVE_SECONDS, self._send_ping)

    def _send_ping(self) -> None:
        """Send a keepalive ping, and allow time for the data that may be queued ahead of it."""
        self.send(frames.PING, 0, 0, bytes(8))
        queued, self._sent_since_ping = min(self._sent_since_ping, MESSAGE_BYTES_MAX), 0
        self._expect_input(KEEPALIVE_TIMEOUT_SECONDS + queued / STREAM_RATE_MIN)

    def _expect_input(self, seconds: float) -> None:
        self._has_received = False
        self._ping_timer = self._loop.call_later(seconds, self._on_ping_overdue)

    def _on_ping_overdue(self) -> None:
        if self._has_received:  # the acknowledgment may be queued behind a large response
            self._expect_input(KEEPALIVE_SECONDS)
        else:
            self.abort("keepalive ping timed out")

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
        self._notify_window()

    def pause_writing(self) -> None:
        self._is_paused = True

    def resume_writing(self) -> None:
        self._is_paused = False
        self._notify_window()

    @property
    def is_writable(self) -> bool:
        return not (self._is_paused or self._transport.is_closing())

    async def start_stream(self, call: Call, headers: bytes) -> None:
        """Start a stream once the server's limit allows it, unless the call is canceled first."""
        while len(self._calls) >= self._streams_max and not (self.is_closed or call.is_closed):
            await self.wait_for_capacity(call._final_status)
        if self.is_closed or call.is_closed:
            call.finish(StatusCode.UNAVAILABLE, self._close_reason)
            return
        self._last_stream_id += 2
        call.window = self._initial_window
        self._calls[self._last_stream_id] = call
        self.send(frames.HEADERS, frames.END_HEADERS, self._last_stream_id, headers)
        call.on_start(self, self._last_stream_id)

    def remove_stream(self, number: int) -> None:
        self._calls.pop(number, None)
        self._notify_window()

    def sendable_bytes(self, call: Call) -> int:
        return max(0, min(self._window, call.window, self._frame_bytes))

    async def wait_for_capacity(self, closed: "asyncio.Future[Any]") -> None:
        """Wait until there may be capacity for more data or streams, or `closed` is done."""
        await asyncio.wait((self._window_updated, closed), return_when=asyncio.FIRST_COMPLETED)

    def send_data(self, call: Call, data: memoryview) -> None:
        size = len(data)
        self._window -= size
        call.window -= size
        self._sent_since_ping += size
        self.send(frames.DATA, 0, call._stream_id, data)

    def send(self, kind: int, flags: int, stream: int, payload: bytes | memoryview) -> None:
        if not self._transport.is_closing():
            self._transport.write(frames.encode_frame(kind, flags, stream, payload))

    def data_received(self, data: bytes) -> None:
        self._has_received = True
        received = self._received
        received += data
        try:
            while len(received) >= HEAD.size:
                high, low, kind, flags, stream = HEAD.unpack_from(received)
                end = HEAD.size + (high << 8 | low)
                if end > HEAD.size + frames.FRAME_BYTES_MAX or not (
                    self.ready.done() or kind == frames.SETTINGS
                ):
                    # Use the gRPC library's wording, which `diagnosis.py` matches.
                    raise Http2ProtocolError("Expected SETTINGS frame")
                if len(received) < end:
                    break
                frame = bytes(received[HEAD.size : end])
                del received[:end]
                self._on_frame(kind, flags, stream & 0x7FFFFFFF, frame)
        except (Http2ProtocolError, hpack.HPACKError, IndexError, StructError) as broken:
            self.abort(str(broken))

    def _on_frame(self, kind: int, flags: int, stream: int, frame: bytes) -> None:
        if kind == frames.DATA:
            self._on_data(flags, stream, frame)
        elif kind == frames.HEADERS:
            start = 5 if flags & frames.PRIORITY else 0
            self._on_headers(flags, stream, frames.strip_padding(flags, frame)[start:])
        elif kind == frames.CONTINUATION and self._headers is not None:
            first_flags, stream, before = self._headers
            self._on_headers(first_flags | flags, stream, before + frame)
        elif kind == frames.RESET:
            self._finish_stream(stream, StatusCode.UNAVAILABLE, "the stream was reset")
        elif kind == frames.SETTINGS and not flags & frames.ACK:
            self._on_settings(frame)
        elif kind == frames.PING and flags & frames.ACK:
            if self._ping_timer is not None:
                self._ping_timer.cancel()
            self._ping_timer = self._loop.call_later(KEEPALIVE_SECONDS, self._send_ping)
        elif kind == frames.PING:
            self.send(frames.PING, frames.ACK, 0, frame)
        elif kind == frames.GO_AWAY:
            self.is_closed = True
            (last,) = NUMBER.unpack_from(frame)
            for number in [number for number in self._calls if number > last]:
                self._finish_stream(
                    number, StatusCode.UNAVAILABLE, "the server accepts no more streams (GOAWAY)"
                )
            self._notify_window()
        elif kind == frames.WINDOW_UPDATE:
            (increment,) = NUMBER.unpack(frame)
            if not stream:
                self._window += increment
            elif stream in self._calls:
                self._calls[stream].window += increment
            self._notify_window()

    def _on_data(self, flags: int, stream: int, frame: bytes) -> None:
        self._unacknowledged = self._replenish(0, self._unacknowledged + len(frame))
        if (call := self._calls.get(stream)) is not None:
            call.unacknowledged = self._replenish(stream, call.unacknowledged + len(frame))
            call.on_data(frames.strip_padding(flags, frame))
            if flags & frames.END_STREAM:
                why = "the stream ended without a status"
                call.finish(StatusCode.UNKNOWN, why, reset=not call.is_half_closed)

    def _replenish(self, stream: int, received: int) -> int:
        """Return `received` bytes to a window once that is worth a frame, and return the rest.

        All data was requested, so this does not wait for a reader.
        """
        if received < WINDOW_BYTES // 4:
            return received
        self.send(frames.WINDOW_UPDATE, 0, stream, NUMBER.pack(received))
        return 0

    def _on_headers(self, flags: int, stream: int, block: bytes) -> None:
        if not flags & frames.END_HEADERS:
            self._headers = flags, stream, block
            return
        self._headers = None
        # A proxy may send any bytes, which hpack would reject as invalid UTF-8.
        fields = self._header_decoder.decode(block, raw=True)
        headers = {name.decode("latin-1"): value.decode("latin-1") for name, value in fields}
        if (call := self._calls.get(stream)) is None:
            return
        is_open = not (flags & frames.END_STREAM and call.is_half_closed)
        status = headers.get(":status", "200")
        if status != "200" and not status.startswith("1"):  # the response follows a 1xx
            call.finish(StatusCode.UNAVAILABLE, f"HTTP status {status}", reset=is_open)
        elif flags & frames.END_STREAM:
            call.trailers = headers
            code = _CODES.get(headers.get("grpc-status", ""), StatusCode.UNKNOWN)
            call.finish(code, unquote(headers.get("grpc-message", "")), reset=is_open)

    def _on_settings(self, frame: bytes) -> None:
        for key, value in SETTING.iter_unpack(frame):
            if key == frames.STREAM_WINDOW:
                for call in self._calls.values():
                    call.window += value - self._initial_window
                self._initial_window = value
            elif key == frames.FRAME_BYTES:
                self._frame_bytes = value
            elif key == frames.STREAMS_MAX:
                self._streams_max = value
        self.send(frames.SETTINGS, frames.ACK, 0, b"")
        if not self.ready.done():
            self.ready.set_result(None)
        self._notify_window()

    def _notify_window(self) -> None:
        for call in self._calls.values():
            call.flush()
        waiter, self._window_updated = self._window_updated, self._loop.create_future()
        waiter.set_result(None)

    def _finish_stream(self, stream: int, code: StatusCode, details: str) -> None:
        if (call := self._calls.get(stream)) is not None:
            call.finish(code, details)


class Channel:
    """The streams to one address, implementing the required subset of `grpc.aio.Channel`.

    Args:
        tls: Creates the TLS context for a connection, or None for plaintext.
        open_socket: Supplies plaintext connections. If None, the address is dialed.
    """

    def __init__(
        self,
        address: str,
        tls: Callable[[], ssl.SSLContext] | None,
        open_socket: resolver.OpenSocket | None = None,
    ) -> None:
        self._address = address
        self._tls = tls
        self._open_socket = open_socket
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
                    with suppress(asyncio.InvalidStateError):  # the server may respond early
                        await stream.write(request_serializer(request))
                        await stream.done_writing()
                    response = await stream.read()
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
        headers = frames.request_headers(self._address, method, is_tls=self._tls is not None)
        await self._http.start_stream(call, headers)

    async def _dial(self) -> str:
        """Make one connection attempt, and return the error text to report if it failed."""
        host, _, port = self._address.rpartition(":")
        host = host.removeprefix("[").removesuffix("]")

        async def connect(ip: str) -> _Http2:
            name = host if tls else None
            return await _establish(host=ip, port=int(port), ssl=tls, server_hostname=name)

        try:
            if self._open_socket is not None:
                self._http = await _establish(sock=await self._open_socket(0))
            else:
                tls = self._tls() if self._tls is not None else None
                self._http = await resolver.first_to_connect(
                    await resolver.resolve(host), connect, lambda http: http.abort(_CLOSED)
                )
        except TimeoutError:
            return _TIMED_OUT
        except Exception as error:  # For example, an unknown name or an unusable certificate.
            return _describe_error(error)
        return "the connection was lost"


async def _establish(**target: Any) -> _Http2:
    """Connect as `create_connection` does, and wait for the server's HTTP/2 settings."""
    async with asyncio.timeout(CONNECT_SECONDS):
        transport, http = await asyncio.get_running_loop().create_connection(_Http2, **target)
        try:
            await http.ready
        except BaseException:
            transport.abort()
            raise
    return http


def _describe_error(error: Exception) -> str:
    """Describe a failed connection attempt in the library's words, which `diagnosis.py` parses."""
    if isinstance(error, socket.gaierror):
        return f"DNS resolution failed: {error.strerror}"
    if isinstance(error, OSError) and error.errno and not isinstance(error, ssl.SSLError):
        return f"to remote host: {error_text(error)}"
    return str(error) or type(error).__name__
