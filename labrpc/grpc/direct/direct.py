"""Direct connections: a plain TCP fast path for a stream's messages, alongside gRPC.

gRPC passes each message between its own threads and the event loop, which costs several times as
much CPU time as a plain connection does. The two sides of a stream therefore perform the handshake
over gRPC and then exchange messages directly:

1. The client indicates in its `Hello` that it can connect directly. The server puts a port and a
   key in its own `Hello` (`direct_port.py`).
2. The client connects to that port and sends the key, and the server responds with an empty
   message. Meanwhile the stream's messages use gRPC, and then they move to this connection in both
   directions (`message_stream.py`).
3. The gRPC stream stays open, and its final status reports why the stream ended. If either
   connection closes, the other is closed too.

If the client cannot reach the port, the stream stays on gRPC. A key is 16 random bytes and is valid
once. It is sent only on a stream whose peer has been checked. If the gRPC connection uses TLS, the
direct connection uses it too, with the same certificates.

Each message is framed as a 4-byte big-endian length followed by its bytes.
"""

import asyncio
import ssl
from collections import deque
from collections.abc import Awaitable, Callable
from struct import Struct
from typing import Final, cast

from labrpc.grpc.keepalive import CHECK_SECONDS, enable_keepalive, socket_of, unacked_data
from labrpc.grpc.resolver import OpenSocket
from labrpc.limits import MESSAGE_BYTES_MAX

KEY_BYTES: Final = 16
UNREAD_BYTES_MAX: Final = 1024 * 1024
"""Size of the unconsumed messages at which reading from the connection pauses (backpressure)."""
LARGE_BYTES: Final = 128 * 1024
"""Message size from which avoiding a copy saves more than it costs."""
PIECES_MAX: Final = 4096
"""Maximum number of separately buffered pieces of one message. Each has memory overhead."""
_HEAD: Final = Struct(">I")


MessageCallback = Callable[[bytes], "Awaitable[object] | None"]
"""A non-blocking message callback. If it returns an awaitable, the next message waits for it."""


class DirectConnectFailed(Exception):
    """The peer offered a direct connection, but it could not be established."""


class DirectConnection(asyncio.Protocol):
    """An ordered, bidirectional message stream over one TCP connection."""

    def __init__(
        self,
        on_open: "Callable[[DirectConnection], None] | None" = None,
        *,
        message_bytes_max: int = MESSAGE_BYTES_MAX,
    ) -> None:
        """Create the protocol for one connection.

        Args:
            on_open: Called once the connection is established.
            message_bytes_max: The connection is aborted if a message declares a greater length.
        """
        self._on_open = on_open
        self.message_bytes_max = message_bytes_max
        self._transport: asyncio.Transport | None = None
        self._partial_prefix = b""  # an incomplete length prefix
        self._pieces: list[bytes] = []  # the pieces of an incomplete message
        self._missing = 0  # how many bytes of that message are missing
        self._messages: deque[bytes] = deque()
        self._unread_bytes = 0
        self._reader: asyncio.Future[None] | None = None
        self._callback: MessageCallback | None = None  # set while messages are delivered on arrival
        # Resolves when delivery stops, with an awaitable to wait for or with None at end of stream.
        self._stopped: asyncio.Future[Awaitable[object] | None] | None = None
        self._writers: list[asyncio.Future[None]] = []
        self._paused = False  # whether reading is paused because too many messages are unconsumed
        self._full = False  # whether the send buffer is full because the peer is slow
        self._check_timer: asyncio.TimerHandle | None = None  # set while data may be in flight
        self.lost = False

    async def start_tls(self, tls: ssl.SSLContext, host: str) -> None:
        """Upgrade the connection to TLS, and verify that the peer's certificate matches `host`.

        Only the client may call this, and only before it sends anything.

        Raises:
            OSError: The handshake failed.
        """
        loop = asyncio.get_running_loop()
        secured = await loop.start_tls(self._connection, self, tls, server_hostname=host)
        if secured is None:  # the connection was lost during the upgrade
            raise ConnectionResetError("the direct connection is closed")
        self._transport = secured

    async def read(self) -> bytes | None:
        """Return the next message, or None if the connection is lost and no messages remain."""
        while not self._messages:
            if self.lost:
                return None
            self._reader = asyncio.get_running_loop().create_future()
            await self._reader
        return self._pop_message()

    async def for_each(self, callback: MessageCallback) -> None:
        """Pass every message to `callback` until the connection is lost or `callback` raises.

        `callback` runs in the protocol method that receives the message, so no task has to wake up.
        """
        loop = asyncio.get_running_loop()
        try:
            while not self.lost or self._messages:
                self._callback, self._stopped = callback, loop.create_future()
                self._deliver()
                if (pending := await self._stopped) is not None:
                    await pending
        finally:
            self._callback = None

    def _deliver(self) -> None:
        """Pass the buffered messages to `_callback`.

        Delivery stops when `_callback` returns an awaitable or raises, or at the end of the stream.
        """
        assert self._stopped is not None
        try:
            while self._callback is not None and self._messages:
                pending = self._callback(self._pop_message())
                if pending is not None:
                    self._stop_delivery(pending)
        except Exception as error:
            self._callback = None
            if not self._stopped.done():
                self._stopped.set_exception(error)
        if self._callback is not None and self.lost:
            self._stop_delivery(None)

    def _stop_delivery(self, pending: "Awaitable[object] | None") -> None:
        """Stop delivery and resume `for_each`, which restarts it after awaiting `pending`."""
        self._callback = None
        if self._stopped is not None and not self._stopped.done():
            self._stopped.set_result(pending)

    def _pop_message(self) -> bytes:
        message = self._messages.popleft()
        self._unread_bytes -= _HEAD.size + len(message)
        if self._paused and self._unread_bytes <= UNREAD_BYTES_MAX // 2:
            self._paused = False
            self._connection.resume_reading()
        return message

    @property
    def is_closed(self) -> bool:
        """Whether the connection is closed for sending."""
        return self._connection.is_closing()

    @property
    def descriptors(self) -> list[int]:
        """The socket's descriptor, or none if it is closed."""
        connection = socket_of(self._connection)
        return [] if connection is None else [connection.fileno()]

    @property
    def is_writable(self) -> bool:
        """Whether a message can be sent without waiting."""
        return not self._full and not self._connection.is_closing()

    def send(self, message: bytes, head: bytes = b"") -> None:
        """Send a message. Call this only while `is_writable`; nothing else limits the buffer.

        Args:
            head: A separate prefix of the message. It is allowed only if the message has at least
                `LARGE_BYTES`.
        """
        if len(message) < LARGE_BYTES:
            assert not head, "a short message must not have a separate head"
            self._connection.write(_HEAD.pack(len(message)) + message)
        else:  # two system calls cost less than a copy
            self._connection.write(_HEAD.pack(len(head) + len(message)) + head)
            self._connection.write(message)
        if self._check_timer is None:
            self._schedule_check(CHECK_SECONDS)

    async def write(self, message: bytes, head: bytes = b"") -> None:
        """Like `send`, but wait while the send buffer is full.

        Raises:
            ConnectionResetError: The connection is lost.
        """
        if self.is_closed:
            raise ConnectionResetError("the direct connection is closed")
        self.send(message, head)
        if self._full:
            await self.drain()

    async def drain(self) -> None:
        """Wait until flow control has accepted the messages that were sent."""
        while self._full and not self.lost:
            writer: asyncio.Future[None] = asyncio.get_running_loop().create_future()
            self._writers.append(writer)
            await writer

    def close(self) -> None:
        """Flush the buffered data, then close the connection."""
        if self._transport is not None:
            self._transport.close()

    def abort(self) -> None:
        """Close the connection immediately, unless it is already closed."""
        # Aborting an asyncio transport that has flushed and closed raises `AttributeError`.
        if self._transport is not None and not self.lost:
            self._transport.abort()

    def _schedule_check(self, seconds: float) -> None:
        self._check_timer = asyncio.get_running_loop().call_later(seconds, self._check_peer_alive)

    def _check_peer_alive(self) -> None:
        """Abort the connection if the peer's machine has stopped acknowledging data.

        Reconnecting is faster than waiting for the kernel, which doubles the delay before each
        retransmission. After an 8 s outage, the next retransmission could be another 8 s away.
        """
        self._check_timer = None
        if self.lost:
            return
        sent = unacked_data(socket_of(self._connection))
        if sent is None:
            return
        if sent.is_peer_dead:
            self.abort()
        else:
            self._schedule_check(sent.next_check_seconds)

    @property
    def _connection(self) -> asyncio.Transport:
        assert self._transport is not None, "the connection has not been established yet"
        return self._transport

    # asyncio.Protocol callbacks

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._transport = cast(asyncio.Transport, transport)  # uvloop's is not a subclass
        enable_keepalive(socket_of(transport))
        if self._on_open is not None:
            self._on_open(self)

    def data_received(self, data: bytes | bytearray) -> None:
        size, at = len(data), 0
        if self._missing:
            if size < self._missing:
                self._buffer_piece(data)
                return
            at = self._missing
            self._pieces.append(bytes(data) if size == at else bytes(data[:at]))
            message = b"".join(self._pieces)
            self._messages.append(message)
            self._unread_bytes += _HEAD.size + len(message)
            self._pieces.clear()
            self._missing = 0
        elif self._partial_prefix:
            data = self._partial_prefix + data
            self._partial_prefix, size = b"", len(data)
        while size - at >= _HEAD.size:
            (length,) = _HEAD.unpack_from(data, at)
            if length > self.message_bytes_max:
                self.abort()
                return
            begin, end = at + _HEAD.size, at + _HEAD.size + length
            if end > size:
                self._missing, at = length, size
                self._buffer_piece(data[begin:])
                break
            self._messages.append(bytes(data[begin:end]))
            self._unread_bytes += end - at  # count the prefix, so that empty messages also count
            at = end
        if at < size:
            self._partial_prefix = bytes(data[at:])
        if self._callback is not None:
            self._deliver()
        elif self._messages:
            _wake(self._reader)
        if self._unread_bytes > UNREAD_BYTES_MAX and not self._paused:
            self._paused = True
            self._connection.pause_reading()

    def _buffer_piece(self, piece: bytes | bytearray) -> None:
        """Buffer a piece of a message without joining it to the others.

        Joining the pieces as they arrive would copy each byte of a large message several times.
        """
        self._missing -= len(piece)
        self._pieces.append(bytes(piece))
        if len(self._pieces) >= PIECES_MAX:
            self._pieces = [b"".join(self._pieces)]

    def pause_writing(self) -> None:
        self._full = True

    def resume_writing(self) -> None:
        self._full = False
        self._wake_writers()

    def connection_lost(self, _: Exception | None) -> None:
        self.lost = True
        if self._check_timer is not None:
            self._check_timer.cancel()
        if self._callback is not None:
            self._deliver()
        _wake(self._reader)
        self._wake_writers()

    def _wake_writers(self) -> None:
        writers, self._writers = self._writers, []
        for writer in writers:
            _wake(writer)


async def connect(
    host: str,
    port: int,
    key: bytes,
    tls: ssl.SSLContext | None,
    seconds: float,
    open_socket: OpenSocket | None = None,
) -> DirectConnection:
    """Open the direct connection that a peer has offered.

    Args:
        seconds: The timeout for the peer's machine to accept the connection, and again for the peer
            to accept the key.
        open_socket: Supplies the socket. If None, `host` is dialed.

    Raises:
        DirectConnectFailed: The connection could not be established in time.
    """
    loop = asyncio.get_running_loop()
    is_open = False
    try:
        async with asyncio.timeout(seconds) as limit:
            if open_socket is None:
                _, connection = await loop.create_connection(DirectConnection, host, port)
            else:
                connected = await open_socket(port)
                _, connection = await loop.create_connection(DirectConnection, sock=connected)
            limit.reschedule(loop.time() + seconds)
            try:
                if tls is not None:
                    await connection.start_tls(tls, host)
                await connection.write(key)
                is_open = await connection.read() == b""
            finally:
                if not is_open:
                    connection.abort()
    except (OSError, TimeoutError) as error:
        raise DirectConnectFailed(str(error) or type(error).__name__) from None
    if not is_open:
        raise DirectConnectFailed("the peer did not accept the key")
    return connection


def _wake(future: "asyncio.Future[None] | None") -> None:
    if future is not None and not future.done():
        future.set_result(None)
