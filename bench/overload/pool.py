"""A connection pool for pre-encoded requests, with connections for HTTP/1.1 and Redis.

A client library would use more CPU time than the servers under test.
"""

import asyncio
import errno
import ssl
from abc import ABC, abstractmethod
from collections.abc import Callable
from typing import ClassVar, Final, cast

type Outcome = asyncio.Future[str | None]
"""The kind of error of a request, or None if it succeeded."""

HOST: Final = "127.0.0.1"
OTHER_HOST: Final = "127.0.0.2"
"""The source address of traffic that would not come from the busy client's host."""
TIMEOUT: Final = "timeout"
CONNECT_TIMEOUT: Final = "connect timeout"
CLOSED: Final = "connection closed"
NO_VALUE: Final = "no value"
LOCAL_LIMIT: Final = "generator out of sockets"


def settle(outcome: Outcome, error: str | None) -> None:
    if not outcome.done():
        outcome.set_result(error)


class Connection(asyncio.Protocol, ABC):
    """A pooled connection. It buffers what is written before it has been established."""

    requests_max: ClassVar[int] = 1

    def __init__(self) -> None:
        self.requests = 0
        self.is_reusable = True
        self.opening: asyncio.Task[None] | None = None
        self.transport: asyncio.Transport | None = None
        self._unsent = b""

    @abstractmethod
    def send(self, request: bytes, timeout: float, outcome: Outcome) -> None: ...

    @abstractmethod
    def abandon(self, outcome: Outcome) -> None:
        """Give up a request that has timed out."""

    @abstractmethod
    def fail_requests(self, error: str) -> None: ...

    def write(self, data: bytes) -> None:
        if self.transport is None:
            self._unsent += data
        elif not self.transport.is_closing():
            self.transport.write(data)

    def close(self, error: str = CLOSED) -> None:
        self.is_reusable = False
        self.fail_requests(error)
        if self.transport is not None:
            self.transport.abort()  # `close` would wait for the server to read and to end TLS.
        elif self.opening is not None:
            self.opening.cancel()

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self.transport = cast(asyncio.Transport, transport)
        if self.is_reusable:
            self.write(self._unsent)
        self._unsent = b""

    def connection_lost(self, exc: Exception | None) -> None:
        self.is_reusable = False
        self.fail_requests(CLOSED)


class Pool:
    """Uses the connection that became available last, or opens one if all are busy."""

    def __init__(
        self,
        new: Callable[[], Connection],
        port: int,
        tls: ssl.SSLContext | None = None,
        source: str | None = None,
    ) -> None:
        self._new = new
        self._port = port
        self._tls = tls
        self._source = (source, 0) if source else None
        self._loop = asyncio.get_running_loop()
        self._available: list[Connection] = []

    async def call(self, request: bytes, timeout: float) -> str | None:
        """Return the kind of error, or None. The timeout includes the time to connect."""
        connection = self._acquire()
        outcome: Outcome = self._loop.create_future()
        timer = self._loop.call_later(timeout, self._expire, connection, outcome)
        connection.send(request, timeout, outcome)
        try:
            return await outcome
        finally:
            timer.cancel()
            self._release(connection)

    def shrink(self, size: int) -> None:
        """Close all but `size` connections. No request may be in flight."""
        while len(self._available) > size:
            self._available.pop(0).close()

    def redirect(self, port: int) -> None:
        """Send later requests to this port. No request may be in flight."""
        if port != self._port:
            self._port = port
            self.shrink(0)

    def _acquire(self) -> Connection:
        while self._available and not self._available[-1].is_reusable:
            self._available.pop()
        if not self._available:
            new = self._new()
            new.opening = self._loop.create_task(self._open(new))
            self._available.append(new)
        connection = self._available[-1]
        connection.requests += 1
        if connection.requests == connection.requests_max:
            self._available.pop()
        return connection

    def _release(self, connection: Connection) -> None:
        if connection.is_reusable and connection.requests == connection.requests_max:
            self._available.append(connection)
        connection.requests -= 1
        if not connection.is_reusable and not connection.requests:
            connection.close()

    async def _open(self, connection: Connection) -> None:
        try:
            await self._loop.create_connection(
                lambda: connection, HOST, self._port, ssl=self._tls, local_addr=self._source
            )
        except OSError as error:
            is_local = error.errno in (errno.EMFILE, errno.EADDRNOTAVAIL)
            connection.opening = None
            connection.close(LOCAL_LIMIT if is_local else type(error).__name__)
        finally:
            connection.opening = None

    def _expire(self, connection: Connection, outcome: Outcome) -> None:
        if not outcome.done():
            outcome.set_result(CONNECT_TIMEOUT if connection.transport is None else TIMEOUT)
            connection.abandon(outcome)


class SerialConnection(Connection):
    """Carries one request at a time, which it can abandon only by closing.

    Args:
        value_bytes: A shorter response is an error, so that a get counts only with its value.
    """

    def __init__(self, value_bytes: int) -> None:
        super().__init__()
        self._value_bytes = value_bytes
        self._outcome: Outcome | None = None
        self._input = b""

    def send(self, request: bytes, timeout: float, outcome: Outcome) -> None:
        self._outcome = outcome
        self.write(request)

    def abandon(self, outcome: Outcome) -> None:
        self.close()

    def fail_requests(self, error: str) -> None:
        self._finish(error)

    def _finish(self, error: str | None) -> None:
        self._input = b""
        if self._outcome is not None:
            settle(self._outcome, error)


class HttpConnection(SerialConnection):
    def data_received(self, data: bytes) -> None:
        self._input += data
        head, separator, body = self._input.partition(b"\r\n\r\n")
        if not separator:
            return
        head = head.lower()
        length = head.partition(b"\r\ncontent-length:")[2].partition(b"\r\n")[0]
        if len(body) < int(length or 0):
            return
        if b"\r\ntransfer-encoding: chunked" in head and not body.endswith(b"\r\n\r\n"):
            return  # The bodies are JSON, so only the last chunk ends with an empty line.
        if b"\r\nconnection: close" in head:
            self.is_reusable = False
        status = head.split(maxsplit=2)[1]
        if status.startswith(b"2"):
            self._finish(None if len(body) >= self._value_bytes else NO_VALUE)
        else:
            self._finish(f"HTTP {status.decode()}")


class RedisConnection(SerialConnection):
    """Speaks RESP2.

    Args:
        replies: The number of commands in each request.
        login: An `AUTH` command, which must succeed before the first request is sent.
    """

    def __init__(self, value_bytes: int, replies: int = 1, login: bytes = b"") -> None:
        super().__init__(value_bytes)
        self._replies = replies
        self._login = login
        self._after_login = b""

    def send(self, request: bytes, timeout: float, outcome: Outcome) -> None:
        if self._login:
            self._after_login = request
        super().send(self._login or request, timeout, outcome)

    def data_received(self, data: bytes) -> None:
        self._input += data
        missing, at, error = 1 if self._login else self._replies, 0, None
        while missing:
            end = self._input.find(b"\r\n", at)
            if end < 0:
                return
            kind, text = self._input[at : at + 1], self._input[at + 1 : end]
            missing, at = missing - 1, end + 2
            if kind == b"-":
                error = error or text.partition(b" ")[0].decode()
            elif kind in b"$*" and text == b"-1":
                error = error or NO_VALUE
            elif kind == b"*":
                missing += int(text)
            elif kind == b"$":
                at += int(text) + 2
        if at > len(self._input):
            return
        if not self._login:
            self._finish(error or (None if at >= self._value_bytes else NO_VALUE))
        elif error:
            self.close(error)
        else:
            self._login = self._input = b""
            self.write(self._after_login)
