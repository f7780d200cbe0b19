"""Load from unary gRPC calls to the leader, written directly as HTTP/2 frames (RFC 9113).

A call through grpcio costs the client about as much CPU time as it costs either server, so on a
small machine it would measure the client. This generator sends pre-encoded requests instead.

It does not decode response headers. Both servers answer a failed unary call with trailers and no
message, so a call counts as a success only if a message arrived, which for a get must be long
enough to hold the value.
"""

import contextlib
import random
import selectors
import socket
import struct
import time
from collections.abc import Iterator, Sequence
from typing import Final

from bench.builds import BenchmarkError
from bench.generators.base import Generator, Taken
from bench.stores import HOST, VALUE_BYTES, Cluster, records
from shardkv.cli.bench import Measurements

DATA, HEADERS, RST_STREAM, SETTINGS, PING, GOAWAY, WINDOW_UPDATE = 0, 1, 3, 4, 6, 7, 8
END_STREAM, ACK, END_HEADERS = 1, 1, 4
PREFACE: Final = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n"
FRAME_HEADER: Final = struct.Struct(">IBI")
"""Length (24 bits) with type (8 bits), flags, stream ID."""
MESSAGE_HEADER: Final = struct.Struct(">BI")
"""gRPC's prefix of a message: whether it is compressed, and its length."""
RECEIVE_WINDOW_BYTES: Final = 1 << 24
HPACK_STATIC_ENTRIES: Final = 61
TIMEOUT_SECONDS: Final = 30.0


@contextlib.contextmanager
def grpc(store: Cluster, *, connections: int, in_flight: int = 1) -> Iterator[Generator]:
    """Keep `in_flight` calls in flight on each connection, without TLS."""
    port = store.grpc_port(store.leader())
    messages = {
        "put": [message(key, value) for key, value in records()],
        "get": [message(key) for key, _ in records()],
    }

    def generate(operation: str, seconds: int) -> Taken:
        calls = Calls(messages[operation], VALUE_BYTES if operation == "get" else 0)
        method = store.grpc_methods[operation]
        return Taken.of(calls.run(port, method, connections, in_flight, seconds))

    yield generate


def message(*fields: str) -> bytes:
    """Encode a gRPC message whose protobuf fields 1, 2, ... are byte strings below 16 KiB."""
    body = b""
    for number, field in enumerate(fields, start=1):
        size = len(field)
        length = [size] if size < 0x80 else [size & 0x7F | 0x80, size >> 7]
        body += bytes([number << 3 | 2, *length]) + field.encode()
    return MESSAGE_HEADER.pack(0, len(body)) + body


class Calls:
    """One measurement: the requests to choose from, and the outcomes so far."""

    def __init__(self, messages: Sequence[bytes], response_bytes_min: int) -> None:
        self._messages = messages
        self._response_bytes_min = MESSAGE_HEADER.size + response_bytes_min
        self._took_us: list[int] = []
        self._errors = 0

    def run(
        self, port: int, method: str, connections: int, in_flight: int, seconds: float
    ) -> Measurements:
        with contextlib.ExitStack() as stack:
            selector = stack.enter_context(selectors.DefaultSelector())
            for _ in range(connections):
                sock = stack.enter_context(socket.create_connection((HOST, port), TIMEOUT_SECONDS))
                selector.register(sock, selectors.EVENT_READ, _Connection(sock, port, method))
            began, cpu, end = time.time(), time.thread_time(), time.perf_counter() + seconds
            for key in selector.get_map().values():
                key.data.send(random.choices(self._messages, k=in_flight))
            pending = connections * in_flight
            while pending:
                events = selector.select(TIMEOUT_SECONDS)
                if not events:
                    raise BenchmarkError(f"{method} got no response in {TIMEOUT_SECONDS:g} s")
                for key, _ in events:
                    pending -= self._advance(key.data, end)
            elapsed, cpu = time.time() - began, time.thread_time() - cpu
        return Measurements(elapsed, tuple(self._took_us), self._errors, began, cpu)

    def _advance(self, connection: "_Connection", end: float) -> int:
        """Record finished calls and replace them until `end`; return how many were not replaced."""
        finished = connection.receive()
        now = time.perf_counter()
        for sent_at, response_bytes in finished:
            if response_bytes >= self._response_bytes_min:
                self._took_us.append(int((now - sent_at) * 1e6))
            else:
                self._errors += 1
        again = len(finished) if now < end else 0
        connection.send(random.choices(self._messages, k=again))
        return len(finished) - again


class _Connection:
    """An HTTP/2 connection that calls one method.

    It does not track the server's flow-control window: the requests in flight must fit well within
    the initial 64 KiB. A server would answer a violation with GOAWAY, which fails the run.
    """

    def __init__(self, sock: socket.socket, port: int, method: str) -> None:
        sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        sock.settimeout(None)  # With a timeout, Python polls before each send and receive.
        self._socket = sock
        headers = {
            ":method": "POST", ":scheme": "http", ":path": method, ":authority": f"{HOST}:{port}",
            "content-type": "application/grpc", "te": "trailers",
        }  # fmt: skip
        # As real clients do, add the headers to the HPACK table once and then send their indexes.
        self._headers = b"".join(
            b"\x40%c%s%c%s" % (len(name), name.encode(), len(value), value.encode())
            for name, value in headers.items()
        )
        self._indexes = bytes(0x80 | HPACK_STATIC_ENTRIES + n for n in range(len(headers), 0, -1))
        self._next_stream = 1
        self._sent_at: dict[int, float] = {}
        self._response_bytes: dict[int, int] = {}
        self._consumed = 0
        self._input = b""
        self._output = PREFACE + _frame(SETTINGS, 0, 0, b"") + _window(RECEIVE_WINDOW_BYTES)

    def send(self, messages: Sequence[bytes]) -> None:
        """Start a call for each message, and flush pending control frames."""
        for body in messages:
            stream, self._next_stream = self._next_stream, self._next_stream + 2
            self._output += _frame(HEADERS, END_HEADERS, stream, self._headers)
            self._output += _frame(DATA, END_STREAM, stream, body)
            self._headers = self._indexes
            self._sent_at[stream] = time.perf_counter()
        if self._output:
            self._socket.sendall(self._output)
            self._output = b""

    def receive(self) -> list[tuple[float, int]]:
        """Read once; return the start time and response size of each call that finished."""
        data = self._socket.recv(65536)
        if not data:
            raise BenchmarkError("the server closed a gRPC connection during the measurement")
        data, at, finished = self._input + data, 0, []
        while at + FRAME_HEADER.size <= len(data):
            word, flags, stream = FRAME_HEADER.unpack_from(data, at)
            kind, start = word & 0xFF, at + FRAME_HEADER.size
            if (end := start + (word >> 8)) > len(data):
                break
            at = end
            if kind == DATA:
                self._response_bytes[stream] = self._response_bytes.get(stream, 0) + end - start
                self._consumed += end - start
            elif kind == HEADERS and flags & END_STREAM:
                finished.append((self._sent_at.pop(stream), self._response_bytes.pop(stream, 0)))
            elif kind == RST_STREAM and stream in self._sent_at:
                finished.append((self._sent_at.pop(stream), 0))
            elif kind in (SETTINGS, PING) and not flags & ACK:
                self._output += _frame(kind, ACK, 0, data[start:end] if kind == PING else b"")
            elif kind == GOAWAY:
                raise BenchmarkError(f"the server sent GOAWAY: {data[start + 4 : end]!r}")
        self._input = data[at:]
        if self._consumed > RECEIVE_WINDOW_BYTES // 2:
            self._output += _window(self._consumed)
            self._consumed = 0
        return finished


def _frame(kind: int, flags: int, stream: int, payload: bytes) -> bytes:
    return FRAME_HEADER.pack(len(payload) << 8 | kind, flags, stream) + payload


def _window(increment: int) -> bytes:
    return _frame(WINDOW_UPDATE, 0, 0, increment.to_bytes(4))
