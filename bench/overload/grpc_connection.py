"""A pooled connection for unary gRPC calls, with deadlines, cancellation and flow control."""

import asyncio
from collections.abc import Mapping
from dataclasses import dataclass
from functools import lru_cache
from typing import Final

import grpc
import hpack

from bench.generators.grpc_calls import FRAME_HEADER
from bench.overload.pool import NO_VALUE, Connection, Outcome, settle
from labrpc.grpc.http2 import http2_frames as frames

CANCEL: Final = frames.NUMBER.pack(8)
STATUS_NAMES: Final = {str(code.value[0]): code.name for code in grpc.StatusCode}
TIMEOUT_HEADER: Final = b"\0\x0cgrpc-timeout"
"""The start of an HPACK literal, written out because an encoder would slow down every call."""


@dataclass(slots=True)
class _Call:
    outcome: Outcome
    unsent: memoryview
    deadline: float
    stream: int = 0
    """0 until the headers have been sent."""
    credit: int = 0
    """The stream's send window, relative to the server's initial window."""
    received: int = 0


class GrpcConnection(Connection):
    """Calls the method that `headers` name. See `SerialConnection` for `value_bytes`."""

    requests_max = 100
    """Below both servers' limits on streams, so that calls queue in the server, not the client."""

    def __init__(self, value_bytes: int, headers: Mapping[str, str]) -> None:
        super().__init__()
        self._loop = asyncio.get_running_loop()
        self._value_bytes = value_bytes
        # As real clients do, add the headers to the HPACK table once and then send their indexes.
        encoder = hpack.Encoder()
        self._headers = encoder.encode(list(headers.items()), huffman=False)
        self._indexes = encoder.encode(list(headers.items()))
        self._calls: dict[Outcome, _Call] = {}
        self._sending: dict[Outcome, _Call] = {}
        self._streams: dict[int, _Call] = {}
        self._next_stream = 1
        self._window = self._stream_window = frames.INITIAL_WINDOW_BYTES
        self._consumed = 0
        self._has_settings = False
        self._is_flush_due = False
        self._input = b""
        self._output: list[bytes] = []
        self.write(frames.CLIENT_START)

    def send(self, request: bytes, timeout: float, outcome: Outcome) -> None:
        call = _Call(outcome, memoryview(request), self._loop.time() + timeout)
        self._calls[outcome] = self._sending[outcome] = call
        self._flush_soon()

    def abandon(self, outcome: Outcome) -> None:
        call = self._calls[outcome]
        self._forget(call)
        if call.stream:
            self._queue(frames.RESET, 0, call.stream, CANCEL)
            self._flush_soon()

    def fail_requests(self, error: str) -> None:
        for call in list(self._calls.values()):
            self._finish(call, error)

    def data_received(self, data: bytes) -> None:
        data, at = self._input + data, 0
        while (start := at + FRAME_HEADER.size) <= len(data):
            word, flags, stream = FRAME_HEADER.unpack_from(data, at)
            if (end := start + (word >> 8)) > len(data):
                break
            at = end
            if stream:
                self._handle_stream_frame(word & 0xFF, flags, stream, data[start:end])
            else:
                self._handle_connection_frame(word & 0xFF, flags, data[start:end])
        self._input = data[at:]
        if self._consumed > frames.WINDOW_BYTES // 2:
            self._output.append(frames.window_update(0, self._consumed))
            self._consumed = 0
        self._flush_soon()

    def _handle_stream_frame(self, kind: int, flags: int, stream: int, payload: bytes) -> None:
        if kind == frames.DATA:
            self._consumed += len(payload)
        if (call := self._streams.get(stream)) is None:
            return
        if kind == frames.DATA:
            call.received += len(payload)
        elif kind == frames.HEADERS and flags & frames.END_STREAM:
            has_value = call.received > self._value_bytes
            self._finish(call, _error_of(payload) or (None if has_value else NO_VALUE))
            if call.unsent:
                self._queue(frames.RESET, 0, stream, CANCEL)
        elif kind == frames.RESET:
            self._finish(call, f"RST_STREAM {int.from_bytes(payload)}")
        elif kind == frames.WINDOW_UPDATE:
            call.credit += int.from_bytes(payload)

    def _handle_connection_frame(self, kind: int, flags: int, payload: bytes) -> None:
        if kind == frames.SETTINGS and not flags & frames.ACK:
            settings = dict(frames.SETTING.iter_unpack(payload))
            self._stream_window = settings.get(frames.STREAM_WINDOW, self._stream_window)
            self._has_settings = True
            self._queue(kind, frames.ACK, 0, b"")
        elif kind == frames.PING and not flags & frames.ACK:
            self._queue(kind, frames.ACK, 0, payload)
        elif kind == frames.WINDOW_UPDATE:
            self._window += int.from_bytes(payload)
        elif kind == frames.GO_AWAY:
            self.is_reusable = False
            last_accepted = int.from_bytes(payload[:4])
            for call in list(self._calls.values()):
                if not 0 < call.stream <= last_accepted:
                    self._finish(call, "GOAWAY")

    def _finish(self, call: _Call, error: str | None) -> None:
        self._forget(call)
        settle(call.outcome, error)

    def _forget(self, call: _Call) -> None:
        del self._calls[call.outcome]
        self._sending.pop(call.outcome, None)
        self._streams.pop(call.stream, None)

    def _queue(self, kind: int, flags: int, stream: int, payload: bytes) -> None:
        self._output.append(frames.encode_frame(kind, flags, stream, payload))

    def _flush_soon(self) -> None:
        if self._has_settings and not self._is_flush_due:
            self._is_flush_due = True
            self._loop.call_soon(self._flush)

    def _flush(self) -> None:
        self._is_flush_due = False
        for call in list(self._sending.values()):
            if self._window <= 0:
                break
            if not call.stream:
                self._queue_headers(call)
            self._queue_data(call)
        if self._output:
            self.write(b"".join(self._output))
            self._output.clear()

    def _queue_headers(self, call: _Call) -> None:
        call.stream, self._next_stream = self._next_stream, self._next_stream + 2
        self._streams[call.stream] = call
        remaining_ms = max(1, round((call.deadline - self._loop.time()) * 1000))
        timeout = b"%dm" % remaining_ms
        block = b"%s%s%c%s" % (self._headers, TIMEOUT_HEADER, len(timeout), timeout)
        self._queue(frames.HEADERS, frames.END_HEADERS, call.stream, block)
        self._headers = self._indexes

    def _queue_data(self, call: _Call) -> None:
        while call.unsent:
            window = min(self._window, self._stream_window + call.credit)
            if window <= 0:
                return
            size = min(len(call.unsent), window, frames.INITIAL_FRAME_BYTES)
            chunk, call.unsent = bytes(call.unsent[:size]), call.unsent[size:]
            self._window -= size
            call.credit -= size
            self._queue(frames.DATA, 0 if call.unsent else frames.END_STREAM, call.stream, chunk)
        del self._sending[call.outcome]


@lru_cache(maxsize=1024)
def _error_of(trailers: bytes) -> str | None:
    status = dict(hpack.Decoder().decode(trailers, raw=True)).get(b"grpc-status", b"").decode()
    return None if status == "0" else STATUS_NAMES.get(status, "no gRPC status")
