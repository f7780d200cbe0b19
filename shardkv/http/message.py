"""The request and connection types that the HTTP server passes to an application.

`connection.py` creates a `Request` once httptools has parsed the headers, and feeds it the
body as it arrives. The application reads the body with `Request.receive` and sends exactly one
response through `Request.connection`.
"""

import asyncio
from collections.abc import Awaitable, Callable, Iterator, Sequence
from typing import Final, NamedTuple, Protocol

Header = tuple[bytes, bytes]
"""A header's name, in lower case, and its value."""

CLOSE: Final = ((b"connection", b"close"),)
"""Response headers that make the server close the connection after the response."""
BUFFER_BYTES_MAX: Final = 64 * 1024
"""The server stops reading from a connection while a request buffers more of its body than this."""


class ClientGone(Exception):
    """The client has closed the connection, so no response can be sent."""


class HalfClosed(ClientGone):
    """The client has closed at least its sending side, and is assumed to have stopped waiting."""


class Headers:
    """The headers of a request. Iteration yields them in the order in which they were sent.

    Attributes:
        by_name: The last value of each header.
        has_repeats: Whether any name occurs more than once.
    """

    __slots__ = ("_lines", "by_name", "has_repeats")

    def __init__(self, lines: Sequence[Header] = ()) -> None:
        self._lines = lines
        self.by_name = by_name = dict(lines)
        self.has_repeats = len(by_name) != len(lines)

    def __iter__(self) -> Iterator[Header]:
        return iter(self._lines)

    def values(self, name: bytes) -> list[bytes]:
        """Return all values of a header, in order."""
        if self.has_repeats:
            return [value for each, value in self._lines if each == name]
        return [self.by_name[name]] if name in self.by_name else []


class Peer(NamedTuple):
    """The properties of a client that are known from its connection alone."""

    client: tuple[str, int] | None = None
    server: tuple[str, int] | None = None
    scheme: str = "http"
    is_certified: bool = True
    """False if the port requests client certificates and this client presented none."""
    names: Sequence[str] = ()
    """The names in the client's certificate."""
    address: str = ""
    """The client's IP address, if it is known."""


class Connection(Protocol):
    """The interface through which an application responds to a request.

    A response to a client that has disconnected is dropped without an error. The connection adds
    the `Date` header and the framing, and omits the body if the request's method is HEAD.
    """

    peer: Peer

    def respond(
        self, request: "Request", status: int, headers: Sequence[Header], body: bytes
    ) -> None:
        """Send a complete response."""

    def start_stream(self, request: "Request", status: int, headers: Sequence[Header]) -> None:
        """Send the head of a response. The body is chunked unless `headers` give its length."""

    async def write_stream(self, request: "Request", piece: bytes) -> None:
        """Send a chunk of the body, waiting first if the client has not read earlier chunks."""

    def end_stream(self, request: "Request") -> None:
        """Complete the response that `start_stream` started."""

    def want_input(self, request: "Request") -> None:
        """Resume reading, and send `100 Continue` if the client is waiting for that."""

    def mark_authenticated(self) -> None:
        """Record that a user has logged in, so that a full port does not evict the connection."""


class Request:
    """An HTTP request.

    Attributes:
        path: The raw path. It is not percent-decoded, because that could change a key.
        version: "1.1" or "1.0".
        keep_alive: Whether the connection may stay open after the response.
        expects_continue: Whether the client sent `Expect: 100-continue`.
        is_complete: Whether the whole body has arrived.
        is_half_closed: Whether the client has stopped sending. It may or may not still be reading.
        is_closed: Whether the response has been sent, or can no longer be sent.
        body_bytes: How much of the body has arrived.
        waited: The seconds of the request's timeout that it has spent in queues.
        on_disconnect: Called when the request becomes closed or half-closed.
    """

    __slots__ = (
        "_buffer",
        "_is_discarding",
        "_waiter",
        "body_bytes",
        "connection",
        "expects_continue",
        "headers",
        "is_closed",
        "is_complete",
        "is_half_closed",
        "keep_alive",
        "method",
        "on_disconnect",
        "path",
        "query",
        "version",
        "waited",
    )

    def __init__(
        self,
        connection: Connection,
        method: str,
        path: bytes,
        query: bytes,
        headers: Headers,
        version: str = "1.1",
        keep_alive: bool = True,
    ) -> None:
        self.connection = connection
        self.method = method
        self.path = path
        self.query = query
        self.headers = headers
        self.version = version
        self.keep_alive = keep_alive
        self.expects_continue = self.is_complete = self.is_closed = self.is_half_closed = False
        self.body_bytes = 0
        self.waited = 0.0
        self.on_disconnect: Callable[[], None] | None = None
        self._buffer = bytearray()
        self._is_discarding = False
        self._waiter: asyncio.Future[None] | None = None

    async def receive(self, seconds: float) -> bytes:
        """Return the next chunk of the body. It is the last one if `is_complete` is now true.

        Raises:
            TimeoutError: Nothing arrived within `seconds`.
            ClientGone: The client disconnected.
        """
        if self.expects_continue or not self.is_complete:
            self.connection.want_input(self)
        if not (self._buffer or self.is_complete or self.is_closed):
            loop = asyncio.get_running_loop()
            timer = loop.call_later(seconds, self._wake)
            self._waiter = loop.create_future()
            try:
                await self._waiter
            finally:
                timer.cancel()
            if not (self._buffer or self.is_complete or self.is_closed):
                raise TimeoutError
        if self.is_closed:
            raise ClientGone
        piece = bytes(self._buffer)
        self._buffer.clear()
        return piece

    def discard_body(self) -> None:
        """Drop the rest of the body and keep reading, so that a disconnect is noticed."""
        self._is_discarding = True
        self._buffer.clear()
        self.connection.want_input(self)

    # The server calls the following methods.

    def feed(self, piece: bytes) -> bool:
        """Buffer a chunk of the body, and return whether the buffer can take more."""
        if self._is_discarding:
            return True
        self._buffer += piece
        self.body_bytes += len(piece)
        if self._waiter is not None:
            self._wake()
        return len(self._buffer) <= BUFFER_BYTES_MAX

    def feed_end(self) -> None:
        """Record that the body is complete."""
        self.is_complete = True
        if self._waiter is not None:
            self._wake()

    def feed_eof(self) -> None:
        """Record that the client has closed its sending side after this complete request."""
        self.is_half_closed = True
        if self.on_disconnect is not None:
            self.on_disconnect()

    def close(self) -> None:
        """Record that the response has been sent or that the client has disconnected."""
        self.is_closed = True
        if self.on_disconnect is not None:
            self.on_disconnect()
        if self._waiter is not None:
            self._wake()

    def _wake(self) -> None:
        waiter, self._waiter = self._waiter, None
        if waiter is not None and not waiter.done():
            waiter.set_result(None)


Application = Callable[[Request], Awaitable[None]]
"""Handles one request. The server handles the requests of a connection one at a time."""
