"""A connection that one thread at a time uses without the event loop.

This class speaks the protocol of `direct.py`, and `blocking_grpc.py` carries that over gRPC.

The event loop opens the connection, and a thread then makes one call after another on it. A call is
one `send`, one `poll` and one `recv`. The socket is non-blocking and the wait is in `poll`, which
keeps its deadline when a signal interrupts it.

Invariants:

- **A late reply is never matched to another call.** `is_reusable` is false from before the first
  byte of a request is sent until its whole reply has been read. A call that finishes in any other
  way, for example by a timeout or an exception from a signal handler, leaves it false, unless
  `read_late_reply` reads the rest. Request IDs only need to differ from the previous one, as a
  second check.
- **A descriptor is never closed while a thread may use it.** `abort` only shuts the socket down.
  The descriptor is closed when the last reference to the connection is dropped.
- **A forked child never uses or shuts down its parent's sockets.** It closes its copies of the
  descriptors immediately, which the peer does not notice.
"""

import asyncio
import socket
import ssl
import weakref
from collections.abc import Callable
from contextlib import suppress
from functools import lru_cache
from struct import Struct
from typing import Final

from google.protobuf.message import DecodeError

from labrpc.address_book import Peer
from labrpc.calls import CONTROL, ControlMethod
from labrpc.clock import monotonic
from labrpc.errors import Refused, Unknown, Unreachable
from labrpc.grpc import resolver
from labrpc.grpc import wire_pb2 as wire
from labrpc.grpc.keepalive import enable_keepalive
from labrpc.grpc.large_fields import ANSWER_BODY, ANSWERS, REQUEST_BODY, REQUESTS, large_head
from labrpc.limits import MESSAGE_BYTES_MAX
from labrpc.system.sockets import READABLE, WRITABLE, new_poll
from labrpc.system.support import register_at_fork

RECHECK_SECONDS: Final = 0.001
"""Idle time after which a connection is checked before a request is sent on it.

If the peer has closed the connection, the caller then knows that the request was not delivered.
"""
QUIET_SECONDS: Final = 0.15
QUIET_POLL_SECONDS: Final = 0.025
"""How long a call waits before it first asks whether to give up, and how often it asks then."""
LENGTH: Final = Struct(">I")
_READ_BYTES: Final = 64 * 1024
_REPLY_HEAD_BYTES: Final = range(10, 15)
"""Possible sizes of a reply's head: a length, an ID, and two tags with sizes of 1 to 3 bytes."""
_TLS_RECORD_BYTES: Final = 16 * 1024

_connections: Final["weakref.WeakSet[BlockingConnection]"] = weakref.WeakSet()


def _never() -> bool:
    return False


class ConnectionBroken(Exception):
    """The connection failed or timed out.

    This is not an `OSError`, because signal handlers often raise one (`TimeoutError`), and their
    exceptions must reach the caller.
    """


class BlockingConnection:
    """A connection for blocking calls to one address.

    A thread that does not hold the connection may call only `abort`.

    Attributes:
        is_reusable: Whether every request so far has received its reply.
        is_reply_due: Whether the latest request was sent, and none of its reply was read.
        is_retired: Whether the connection must not be borrowed again.
        peer: The process that completed the handshake.
        used_at: When the latest call finished, by `labrpc.clock.monotonic`.
    """

    def __init__(self, address: str, connected: socket.socket) -> None:
        self.address = address
        self.is_reusable = True
        self.is_reply_due = False
        self.is_retired = False
        self.peer = Peer("", "")
        self.used_at = monotonic()
        self._socket = connected
        weakref.finalize(self, connected.close).atexit = False  # exit handlers may make calls
        self._poll = new_poll()
        self._poll.register(connected.fileno(), READABLE)
        self._tls: ssl.SSLObject | None = None
        self._incoming = ssl.MemoryBIO()
        self._outgoing = ssl.MemoryBIO()
        self._request_id = 2  # the ID of the latest request; IDs alternate between 1 and 2
        self._should_give_up: Callable[[], bool] = _never  # of the latest call
        self._timeout = self._deadline = 0.0  # of the latest call
        _connections.add(self)

    def call(
        self,
        method: str,
        body: bytes,
        timeout: float,
        should_give_up: Callable[[], bool] = _never,
        late_seconds: int = 0,
    ) -> bytes:
        """Make one call on this thread. Results and errors are those of `Transport.call`.

        Args:
            should_give_up: Asked while the peer is silent. True ends the call with `Unknown`.
            late_seconds: If not 0, the server replies for this long, even after the timeout.
        """
        self.send_request(method, body, timeout, should_give_up, late_seconds)
        return self.receive_reply()

    def send_request(
        self,
        method: str,
        body: bytes,
        timeout: float,
        should_give_up: Callable[[], bool] = _never,
        late_seconds: int = 0,
    ) -> None:
        """Do the first half of `call`, so that a thread can call several peers in parallel."""
        now = monotonic()
        self.is_reusable = False
        self._should_give_up = should_give_up
        if now - self.used_at > RECHECK_SECONDS and self._was_closed():
            raise Unreachable(f"{self.address} closed the connection")
        self._request_id = number = 3 - self._request_id
        self._timeout, self._deadline = timeout, now + timeout
        try:
            head = _request_head(number, method, late_seconds or timeout, len(body))
            self._send(head + body, self._deadline)
        except ConnectionBroken as error:
            raise self._no_response(error) from None
        self.is_reply_due = True

    def receive_reply(self) -> bytes:
        """Do the second half of `call`, after `send_request` has succeeded."""
        try:
            while not (data := self._read(self._deadline)):
                pass
            self.is_reply_due = False
            if not data.startswith(head := _reply_head(self._request_id, len(data))):
                return self._parse_reply(self._read_message(data, self._deadline))
        except (ConnectionBroken, DecodeError) as error:
            raise self._no_response(error) from None
        self.used_at = monotonic()
        self.is_reusable = True
        return data[len(head) :]

    def _no_response(self, error: Exception) -> Unknown:
        why = str(error) or f"timed out after {self._timeout:g} s"
        return Unknown(f"no response from {self.address}: {why}")

    def _parse_reply(self, message: bytes) -> bytes:
        """Parse a reply that is an error or did not arrive in one piece."""
        answers = wire.Answers.FromString(message).answers
        if len(answers) != 1 or (answer := answers[0]).id != self._request_id:
            raise Unknown(f"{self.address} sent a response that does not match the request")
        if answer.stopping:
            raise Unreachable(f"{self.address}: {answer.message}")
        self.used_at = monotonic()
        self.is_reusable = True
        if answer.code:
            raise Refused(answer.code, answer.message)
        return answer.body

    def abort(self) -> None:
        """Shut down the connection, and wake the thread that is waiting on it."""
        self.is_retired = True
        try:
            self._socket.shutdown(socket.SHUT_RDWR)
        except OSError as error:  # it is already closed
            _expect_socket_error(error)

    def close_after_fork(self) -> None:
        """Close this process's descriptor without affecting the connection. For forked children."""
        self.is_retired = True
        self._socket.close()

    def _was_closed(self) -> bool:
        """Return whether the peer has closed the connection, while no request is pending."""
        return bool(self._poll.poll(0))

    def _send(self, data: bytes | memoryview, deadline: float) -> None:
        if self._tls is not None:
            try:
                self._tls.write(data)
            except ssl.SSLError as error:
                raise ConnectionBroken(str(error)) from None
            data = self._outgoing.read()
        while True:
            try:
                sent = self._socket.send(data)
            except BlockingIOError:
                sent = 0
            except OSError as error:
                _expect_socket_error(error)
                raise ConnectionBroken(str(error)) from None
            if sent == len(data):
                return
            data = memoryview(data)[sent:]
            self._poll.register(self._socket.fileno(), WRITABLE)
            if not self._keep_waiting(deadline):
                raise ConnectionBroken
            self._poll.register(self._socket.fileno(), READABLE)

    def _read_message(self, data: bytes, deadline: float) -> bytes:
        """Read the rest of a message that starts with `data`, and return it without its length."""
        while len(data) < LENGTH.size:
            data += self._read(deadline)
        (length,) = LENGTH.unpack_from(data)
        missing = LENGTH.size + length - len(data)
        if not missing:
            return data[LENGTH.size :]
        pieces = [data[LENGTH.size :]]
        while missing > 0 and length <= MESSAGE_BYTES_MAX:
            pieces.append(self._read(deadline))
            missing -= len(pieces[-1])
        if missing:
            raise ConnectionBroken("the reply has an invalid length")
        return b"".join(pieces)

    def _read(self, deadline: float) -> bytes:
        """Wait for data and return it decrypted. It may be empty until a TLS record is complete."""
        left = deadline - monotonic()
        wait = left if left < QUIET_SECONDS else QUIET_SECONDS
        is_ready = left > 0 and (self._poll.poll(wait * 1000) or self._keep_waiting(deadline))
        try:
            # Read even after a timeout: the reply may have come while a slow signal handler ran.
            data = self._socket.recv(_READ_BYTES)
        except BlockingIOError:
            if is_ready:
                return b""
            raise ConnectionBroken from None
        except OSError as error:
            _expect_socket_error(error)
            raise ConnectionBroken(str(error)) from None
        if not data:
            raise ConnectionBroken("the connection was closed")
        return data if self._tls is None else self._decrypt(self._tls, data)

    def _keep_waiting(self, deadline: float) -> bool:
        """Return whether the socket becomes ready by the deadline, unless the caller gives up."""
        while (left := deadline - monotonic()) > 0:
            if self._should_give_up():
                raise ConnectionBroken("the caller stopped waiting")
            if self._poll.poll(min(left, QUIET_POLL_SECONDS) * 1000):
                return True
        return False

    def _decrypt(self, tls: ssl.SSLObject, data: bytes) -> bytes:
        self._incoming.write(data)
        plain = b""
        try:
            while self._incoming.pending:
                if not (record := tls.read(_TLS_RECORD_BYTES)):
                    break  # the peer is closing, and the next read finds the end of the stream
                plain += record
        except ssl.SSLWantReadError:
            return plain
        except ssl.SSLError as error:
            raise ConnectionBroken(str(error)) from None
        return plain

    # On the event loop

    async def read_late_reply(self) -> bytes:
        """Wait for the reply that is due after a call has timed out. Errors are as for `call`."""
        assert self.is_reply_due, "a part of the reply may already have been read"
        self.is_reply_due = False
        data = b""
        try:
            while len(data) < LENGTH.size or len(data) - LENGTH.size < LENGTH.unpack_from(data)[0]:
                if len(data) > MESSAGE_BYTES_MAX:
                    raise ConnectionBroken("the reply has an invalid length")
                if self._poll.poll(0):
                    data += self._read(deadline=0)
                else:
                    await asyncio.sleep(QUIET_POLL_SECONDS)
            return self._parse_reply(self._read_message(data, deadline=0))
        except (ConnectionBroken, DecodeError) as error:
            raise Unknown(f"no response from {self.address}: {error}") from None

    async def present_key(self, key: bytes, tls: ssl.SSLContext | None, host: str) -> None:
        """Perform the TLS handshake, if any, and present the key that the peer has offered.

        Raises:
            OSError, ConnectionBroken: The handshake failed, or the peer did not accept the key.
        """
        await self._start_tls(tls, host)
        await self._send_async(LENGTH.pack(len(key)) + key)
        reply = b""
        while len(reply) < LENGTH.size:
            reply += await self._read_async()
        if reply != LENGTH.pack(0):
            raise ConnectionResetError("the peer did not accept the key")

    async def _start_tls(self, tls: ssl.SSLContext | None, host: str) -> None:
        if tls is not None:
            session = tls.wrap_bio(self._incoming, self._outgoing, server_hostname=host)
            while not _try_handshake(session):
                await self._send_async(self._outgoing.read())
                self._incoming.write(await self._read_async())
            self._tls = session

    async def _send_async(self, data: bytes) -> None:
        if self._tls is not None and data:
            self._tls.write(data)
            data = self._outgoing.read()
        if data:
            await asyncio.get_running_loop().sock_sendall(self._socket, data)

    async def _read_async(self) -> bytes:
        if not (data := await asyncio.get_running_loop().sock_recv(self._socket, _READ_BYTES)):
            raise ConnectionResetError("the peer closed the connection")
        return data if self._tls is None else self._decrypt(self._tls, data)


# With many processes on a core, each wakes up with cold caches, which makes protobuf expensive. A
# message is therefore a cached head followed by the body. A reply's head includes its total length
# and its ID, so data that starts with that head is exactly one complete, successful reply to this
# request. Protobuf parses everything else.


@lru_cache(maxsize=1024, typed=True)
def _request_head(number: int, method: str, timeout: float, size: int) -> bytes:
    """Return the bytes that precede a request's body of `size` bytes on the wire."""
    request = wire.Request(id=number, method=method, deadline_ms=int(timeout * 1000) + 1)
    if isinstance(method, ControlMethod):
        request.priority, request.remaining_ms = CONTROL, request.deadline_ms
    head = large_head(REQUESTS, request, REQUEST_BODY, size)
    return LENGTH.pack(len(head) + size) + head


@lru_cache(maxsize=1024)
def _reply_head(number: int, total: int) -> bytes:
    """Return the bytes that precede the body in a successful reply of `total` bytes.

    If no such reply exists, the result is longer than `total`, so the data cannot start with it.
    """
    for head_bytes in _REPLY_HEAD_BYTES:
        if total > head_bytes:
            head = large_head(ANSWERS, wire.Answer(id=number), ANSWER_BODY, total - head_bytes)
            if LENGTH.size + len(head) == head_bytes:
                return LENGTH.pack(total - LENGTH.size) + head
    return bytes(total + 1)


async def connect_socket(host: str, port: int) -> socket.socket:
    """Return a connected socket for a `BlockingConnection`, or raise `OSError`."""
    ips = await resolver.resolve(host)
    return await resolver.first_to_connect(
        ips, lambda ip: _connect_socket(ip, port), socket.socket.close
    )


async def _connect_socket(ip: str, port: int) -> socket.socket:
    sock = socket.socket(socket.AF_INET6 if ":" in ip else socket.AF_INET)
    try:
        sock.setblocking(False)
        sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        enable_keepalive(sock)
        await asyncio.get_running_loop().sock_connect(sock, (ip, port))
    except BaseException:
        sock.close()
        raise
    return sock


def _try_handshake(tls: ssl.SSLObject) -> bool:
    """Continue the handshake, and return whether it is complete."""
    with suppress(ssl.SSLWantReadError):
        tls.do_handshake()
        return True
    return False


def _expect_socket_error(error: OSError) -> None:
    """Re-raise an error that came from a signal handler instead of the socket.

    Socket methods are written in C, so their errors have no frame below the one that caught them.
    """
    if error.__traceback__ is not None and error.__traceback__.tb_next is not None:
        raise error


def _close_all_after_fork() -> None:
    for connection in list(_connections):
        connection.close_after_fork()


register_at_fork(after_in_child=_close_all_after_fork)
