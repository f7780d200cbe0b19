"""The client side of a stream: the handshake, and the choice of connection.

The handshake (an exchange of `Hello` messages) goes over gRPC. Later messages use a direct
connection if one can be established, and gRPC otherwise.
"""

import asyncio
import logging
import math
import ssl
import weakref
from collections.abc import Callable
from typing import TYPE_CHECKING, Final, NamedTuple, NoReturn, TypeAlias

from labrpc.address_book import AddressBook, Peer, is_host_name
from labrpc.errors import Refused, RpcError, Unreachable
from labrpc.grpc import wire_pb2 as wire
from labrpc.grpc.diagnosis import short_reason
from labrpc.grpc.direct import DirectConnection, MessageCallback, NoDirectWay, connect
from labrpc.grpc.handshake import NO_CLUSTER, Identity
from labrpc.grpc.status import call_errors
from labrpc.limits import HANDSHAKE_SECONDS, KEEPALIVE_TIMEOUT_SECONDS
from labrpc.transport import Address

if TYPE_CHECKING:
    import grpc.aio

    from labrpc.grpc.blocking import BlockingConnection

ByteStream: TypeAlias = "grpc.aio.StreamStreamCall[bytes, bytes]"
"""A stream of raw bytes. Messages are decoded here, because gRPC would hide a malformed one."""

HELLO_SECONDS: Final = KEEPALIVE_TIMEOUT_SECONDS
"""Timeout for the peer's handshake, measured from when gRPC has sent the local one.

The peer's machine may have dropped the connection during a network outage. Without this timeout,
only the next keepalive would reveal that.
"""
CONNECT_SECONDS: Final = 0.3
"""Timeout for the peer's kernel to accept a direct connection.

The peer has just responded over gRPC, so a longer delay means that something in between blocks the
connection.
"""
KEY_ACCEPT_SECONDS: Final = 1.0
"""Timeout for the peer process to accept the key after that.

It is longer because the process may have just started and be busy.
"""
FALLBACK_SECONDS: Final = 60.0
"""How long to fall back to gRPC after a direct connection fails, before trying again.

The time doubles after each failure, because each attempt briefly interrupts the stream.
"""
FALLBACK_SECONDS_MAX: Final = 3600.0
CLOSE_GRACE_SECONDS: Final = 0.5
"""Grace period for the gRPC stream or the direct connection after the other one has closed.

It lets the remaining one close by itself and report the reason.
"""

OVERLOAD_BACKOFF_SECONDS: Final = 1.0
"""The backoff after a peer has reported too many connections.

Each immediate retry would cost the peer another connection, including those reserved for others.
"""
REDIAL_SECONDS: Final = 0.05
REDIAL_SECONDS_MAX: Final = 1.0
"""The backoff after the wrong process answered. Each new connection costs a DNS query."""

# The codes with which a peer rejects a stream. Any other failure means that it was not reached.
_REFUSALS: Final = frozenset(
    {
        "FAILED_PRECONDITION",
        "INVALID_ARGUMENT",
        "RESOURCE_EXHAUSTED",
        "PERMISSION_DENIED",
        "UNAUTHENTICATED",
        "UNIMPLEMENTED",
    }
)

log = logging.getLogger("labrpc.grpc.opening")


class StreamLost(Exception):
    """A stream could not be opened, or has closed. Unsent calls fail with `error`."""

    def __init__(self, error: RpcError) -> None:
        super().__init__(str(error))
        self.error = error


class WrongPeer(StreamLost):
    """The peer is the wrong node, or belongs to another cluster or protocol version."""


class StreamKind(NamedTuple):
    """One service of `wire.proto`: its method, and how its messages wrap a `Hello`."""

    method: str
    wrap: Callable[[wire.Hello], bytes]
    unwrap: Callable[[bytes], wire.Hello]


class Stream:
    """One stream to a peer. Messages can be read and written after `handshake`."""

    def __init__(self, call: ByteStream, address: Address) -> None:
        self._call, self._address = call, address
        self._direct: DirectConnection | None = None
        self.peer = Peer("", "")
        """The process that completed the handshake."""

    async def handshake(
        self,
        kind: StreamKind,
        identity: Identity,
        book: AddressBook,
        direct: "DirectConnector | None",
    ) -> None:
        """Perform the handshake, and switch to a direct connection if both sides support it.

        Raises:
            WrongPeer: The process that responded is not the intended one.
            StreamLost: Nothing responded, or the peer rejected the stream.
            NoDirectWay: The offered direct connection failed. The stream is then unusable, because
                the peer expects its messages on that connection.
        """
        peer_hello = await self.exchange_hellos(kind, identity, book, direct=direct is not None)
        if direct is not None and peer_hello.direct_port:
            self._direct = await direct.connect(peer_hello.direct_port, peer_hello.direct_key)
            self._call.add_done_callback(self._on_call_done)

    async def exchange_hellos(
        self, kind: StreamKind, identity: Identity, book: AddressBook, *, direct: bool
    ) -> wire.Hello:
        """Authenticate, check the peer's identity and return its `Hello`.

        Raises:
            WrongPeer, StreamLost: See `handshake`.
        """
        hello = identity.hello(self._address)
        try:
            hello.credential = identity.credential(self._address)
        except Refused as refused:
            raise StreamLost(refused) from None
        hello.direct = direct
        await self.write(kind.wrap(hello))
        try:
            async with asyncio.timeout(HELLO_SECONDS):
                raw = await self.read()
        except TimeoutError:
            error = Unreachable(
                f"{self._address} accepted the connection but did not complete the handshake"
            )
            raise StreamLost(error) from None
        peer_hello = kind.unwrap(raw)
        # The peer has checked this side, but its version may check less, so check it here too.
        if reason := identity.mismatch(peer_hello):
            raise WrongPeer(Refused("FAILED_PRECONDITION", reason))
        self.peer = Peer(peer_hello.sender, peer_hello.address)
        if reason := book.mismatch(self._address, self.peer):
            raise WrongPeer(Unreachable(reason))
        return peer_hello

    def on_close(self, callback: Callable[[], None]) -> None:
        """Call `callback` when the gRPC stream has closed."""
        self._call.add_done_callback(lambda _: callback())

    async def read(self) -> bytes:
        """Return the next message, or raise `StreamLost` when the stream has closed."""
        if self._direct is not None:
            message = await self._direct.read()
            if message is None:
                raise await self._direct_close_reason()
            return message
        data: object = None
        try:
            data = await self._call.read()
        except call_errors() as error:
            log.debug("%s: the stream ended with %s", self._address, error.code())
        if not isinstance(data, bytes):  # EOF, or the error above
            raise await self._close_reason()
        return data

    async def for_each(self, callback: MessageCallback) -> NoReturn:
        """Pass each message to `callback`, and raise `StreamLost` when the stream closes."""
        if self._direct is not None:
            await self._direct.for_each(callback)
            raise await self._direct_close_reason()
        while True:
            if (pending := callback(await self.read())) is not None:
                await pending

    @property
    def is_closed(self) -> bool:
        """Whether the stream is known to be closed for sending. The reason may not be known yet."""
        return self._direct is not None and self._direct.is_closed

    @property
    def is_writable(self) -> bool:
        """Whether a message can be sent without waiting, which is never the case over gRPC."""
        return self._direct is not None and self._direct.is_writable

    def send(self, message: bytes, head: bytes = b"") -> None:
        """Send a message immediately. Call this only while `is_writable` is true.

        Args:
            head: See `DirectConnection.send`.
        """
        assert self._direct is not None
        self._direct.send(message, head)

    async def write(self, message: bytes, head: bytes = b"") -> None:
        """Send a message and wait until the connection accepts it, or raise `StreamLost`."""
        try:
            if self._direct is not None:
                await self._direct.write(message, head)
            else:
                await self._call.write(head + message)
            return
        except ConnectionResetError:
            close_reason = self._direct_close_reason
        except asyncio.InvalidStateError:
            close_reason = self._close_reason
        except call_errors():
            close_reason = self._close_reason
        raise await close_reason()

    def half_close(self) -> None:
        """Half-close a stream that uses gRPC, which makes the peer close it."""
        assert self._direct is None, "a stream that has a direct connection never needs replacing"
        self._finishing = asyncio.ensure_future(self._call.done_writing())

    def cancel(self) -> None:
        """Close the stream immediately."""
        self._call.cancel()
        if self._direct is not None:
            self._direct.abort()

    def _on_call_done(self, _: ByteStream) -> None:
        """Close the direct connection after a delay, because the gRPC stream has closed.

        The delay lets the peer's last messages arrive.
        """
        assert self._direct is not None
        asyncio.get_running_loop().call_later(CLOSE_GRACE_SECONDS, self._direct.abort)

    async def _direct_close_reason(self) -> StreamLost:
        """Return why the direct connection closed. A live peer reports that on the gRPC stream."""
        try:
            async with asyncio.timeout(CLOSE_GRACE_SECONDS):
                return await self._close_reason()
        except TimeoutError:
            return StreamLost(Unreachable(f"the connection to {self._address} was lost"))

    async def _close_reason(self) -> StreamLost:
        """Wait until the gRPC stream has closed, and return the reason."""
        code, details = (await self._call.code()).name, await self._call.details()
        if code == "FAILED_PRECONDITION":  # only a handshake is rejected with this code
            return WrongPeer(Refused(code, details))
        if code in _REFUSALS:
            return StreamLost(Refused(code, details))
        if code == "OK":
            return StreamLost(Unreachable(f"{self._address} closed the connection"))
        why = short_reason(code, details)
        return StreamLost(Unreachable(f"{self._address} cannot be reached: {why}"))


class DirectConnector:
    """A factory for direct connections to one address.

    Args:
        tls: Creates the TLS context for a connection. If None, connections use plaintext, as the
            gRPC connection does.
    """

    def __init__(self, address: Address, tls: Callable[[], ssl.SSLContext] | None) -> None:
        host, _, _ = address.rpartition(":")
        self._address, self._tls = address, tls
        self._host = host.removeprefix("[").removesuffix("]")

    async def connect(self, port: int, key: bytes) -> DirectConnection:
        """Connect to the port that the peer has offered, or raise `NoDirectWay`."""
        timeouts = CONNECT_SECONDS, KEY_ACCEPT_SECONDS
        return await connect(self._host, port, key, self._context(), timeouts)

    async def connect_blocking(self, port: int, key: bytes) -> "BlockingConnection":
        """Like `connect`, but return a connection that threads use without the event loop."""
        from labrpc.grpc import blocking  # only blocking clients need it

        return await blocking.connect(
            self._address, self._host, port, key, self._context(), HANDSHAKE_SECONDS
        )

    def _context(self) -> ssl.SSLContext | None:
        try:
            return self._tls() if self._tls is not None else None
        except Exception as error:
            # For example, a certificate rotation has replaced only some of the files. gRPC still
            # uses the previous certificates.
            raise NoDirectWay(f"TLS: {error}") from error


class StreamOpener:
    """A factory for streams of one kind to one address.

    Args:
        connection: Returns the gRPC connection on which to open streams.
        direct: Opens direct connections to the address. If None, all messages use gRPC.
        disconnect: Closes a gRPC connection. The next stream gets a new connection, which resolves
            the host name again.
        book: Provides the node that is expected at the address.
    """

    def __init__(
        self,
        kind: StreamKind,
        address: Address,
        identity: Identity,
        connection: Callable[[], "grpc.aio.Channel"],
        direct: DirectConnector | None,
        disconnect: Callable[["grpc.aio.Channel"], None],
        book: AddressBook,
    ) -> None:
        self.address = address
        self._kind, self._identity = kind, identity
        self._connection, self._direct = connection, direct
        self._disconnect = disconnect
        self._book = book
        # The connection of the latest stream. The reference is weak because gRPC's poller lives as
        # long as any connection object does, and would report late events to a closed event loop.
        self._last_connection: weakref.ref[grpc.aio.Channel] | None = None
        self._backoff_error: RpcError | None = None  # the error that caused the current backoff
        self._backoff_until = -math.inf  # event loop time
        self._redial_seconds = REDIAL_SECONDS
        self._refused_at = -math.inf  # when a rejection last closed the connection, in loop time
        self._logged = ""  # the last mismatch that was logged, until a stream opens
        self._fallback_until = -math.inf  # event loop time
        self._fallback_seconds = FALLBACK_SECONDS

    @property
    def should_retry_direct(self) -> bool:
        """Whether the last stream fell back to gRPC and it is time to retry a direct connection.

        A single lost packet may have caused the fallback, and streams live for weeks.
        """
        until = self._fallback_until
        return -math.inf < until <= asyncio.get_running_loop().time()

    async def open(self, *, wait_for_ready: bool) -> Stream:
        """Open a stream and perform the handshake.

        Args:
            wait_for_ready: Whether to wait indefinitely for a connection.

        Raises:
            StreamLost: There is no connection, or the handshake was rejected by either side.
            google.protobuf.message.DecodeError: The peer's handshake is malformed.
        """
        if self._backoff_error is not None:
            if asyncio.get_running_loop().time() < self._backoff_until:
                raise StreamLost(self._backoff_error)
            self._backoff_error = None
        try:
            stream = await self._open_with_fallback(wait_for_ready)
        except StreamLost as lost:
            self._after_failure(lost)
            raise
        if self._logged:
            log.info("%s now leads to node %.64r", self.address, stream.peer.name)
        self._logged, self._redial_seconds = "", REDIAL_SECONDS
        return stream

    async def open_blocking(self) -> tuple[Stream, "BlockingConnection"]:
        """Open an additional stream, whose messages use a connection for blocking calls.

        A failure never closes the gRPC connection. The stream that is already open on it must
        survive, especially when the node rejects this one because it has too many clients.

        Raises:
            StreamLost, google.protobuf.message.DecodeError: See `open`.
            NoDirectWay: The peer offers no direct connection, or it could not be established.
        """
        if self._direct is None:
            raise NoDirectWay("direct connections are not used with this address")
        stream = self._new_stream(wait_for_ready=False)
        try:
            offer = await stream.exchange_hellos(
                self._kind, self._identity, self._book, direct=True
            )
            if not offer.direct_port:
                raise NoDirectWay("the peer offers no direct connection")
            return stream, await self._direct.connect_blocking(offer.direct_port, offer.direct_key)
        except BaseException:
            stream.cancel()
            raise

    def reject_if_wrong_peer(self, stream: Stream) -> bool:
        """Check an open stream's peer against the book again, and disconnect on a mismatch.

        If this returns True, the caller must close the stream.
        """
        reason = self._book.mismatch(self.address, stream.peer)
        if reason:
            self._after_failure(WrongPeer(Unreachable(reason)))
        return bool(reason)

    def is_unverified(self, stream: Stream) -> bool:
        """See `AddressBook.is_unverified`."""
        return self._book.is_unverified(self.address, stream.peer)

    def disconnect(self) -> None:
        """Close the connection of the latest stream."""
        reference, self._last_connection = self._last_connection, None
        if reference is not None and (connection := reference()) is not None:
            self._disconnect(connection)

    def _after_failure(self, lost: StreamLost) -> None:
        """Close the connection if a new stream on it would fail in the same way.

        gRPC resolves a name again only when its connection breaks, not when a stream is rejected.
        """
        error, now = lost.error, asyncio.get_running_loop().time()
        if isinstance(lost, WrongPeer):
            self._log_mismatch(error.message if isinstance(error, Refused) else str(error))
            self._backoff_error, self._backoff_until = error, now + self._redial_seconds
            self._redial_seconds = min(2 * self._redial_seconds, REDIAL_SECONDS_MAX)
            self.disconnect()
        elif isinstance(error, Refused) and error.code == "RESOURCE_EXHAUSTED":
            self._backoff_error, self._backoff_until = error, now + OVERLOAD_BACKOFF_SECONDS
            self.disconnect()
        elif (
            isinstance(error, Refused)
            and is_host_name(self.address)
            and now >= self._refused_at + REDIAL_SECONDS_MAX
        ):
            # The process rejected the stream before identifying itself, so it may be the wrong one.
            self._refused_at = now
            self.disconnect()

    def _log_mismatch(self, reason: str) -> None:
        if reason == self._logged:
            return
        self._logged = reason
        # While a cluster bootstraps, it is normal to meet a node that has no cluster ID yet.
        level = logging.DEBUG if NO_CLUSTER in reason else logging.WARNING
        log.log(
            level,
            "peer identity mismatch at %s; closed the connection to resolve the address again: %s",
            self.address,
            reason.removeprefix("cluster id mismatch: "),
        )

    async def _open_with_fallback(self, wait_for_ready: bool) -> Stream:
        loop = asyncio.get_running_loop()
        if self._direct is None or loop.time() < self._fallback_until:
            return await self._open_stream(None, wait_for_ready)
        try:
            stream = await self._open_stream(self._direct, wait_for_ready)
            self._fallback_until, self._fallback_seconds = -math.inf, FALLBACK_SECONDS
            return stream
        except NoDirectWay as error:
            why = str(error)
        # The failure may mean that the peer has exited, and its successor may accept direct
        # connections. Do not wait for the successor here, or it would be stuck with gRPC.
        stream = await self._open_stream(None, wait_for_ready=False)
        self._fallback_until = loop.time() + self._fallback_seconds
        self._fallback_seconds = min(2 * self._fallback_seconds, FALLBACK_SECONDS_MAX)
        log.info("no direct connection to %s; falling back to gRPC: %s", self.address, why)
        return stream

    def _new_stream(self, wait_for_ready: bool) -> Stream:
        method, connection = self._kind.method, self._connection()
        self._last_connection = weakref.ref(connection)
        call: ByteStream = connection.stream_stream(method)(wait_for_ready=wait_for_ready)
        return Stream(call, self.address)

    async def _open_stream(self, direct: DirectConnector | None, wait_for_ready: bool) -> Stream:
        stream = self._new_stream(wait_for_ready)
        try:
            await stream.handshake(self._kind, self._identity, self._book, direct)
        except BaseException:
            stream.cancel()
            raise
        return stream
