"""The dialling side of streams: hellos over gRPC, then messages over a direct connection if one can
be had, and over gRPC if not."""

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
from labrpc.grpc.direct import DirectConnection, NoDirectWay, Take, connect
from labrpc.grpc.handshake import NO_CLUSTER, Identity
from labrpc.grpc.status import call_errors
from labrpc.limits import HANDSHAKE_SECONDS, KEEPALIVE_ANSWER_SECONDS
from labrpc.transport import Address

if TYPE_CHECKING:
    import grpc.aio

    from labrpc.grpc.blocking import BlockingConnection

ByteStream: TypeAlias = "grpc.aio.StreamStreamCall[bytes, bytes]"
"""A stream of messages that we encode and decode ourselves: gRPC would hide a broken one."""

HELLO_SECONDS: Final = KEEPALIVE_ANSWER_SECONDS
"""How long the partner may take to say hello, once gRPC has handed ours over. Its machine may have
given the connection up while the network was down, and without this we would learn that only from
the next keepalive."""
CONNECT_SECONDS: Final = 0.3
"""How long the partner's kernel may take to accept a direct connection. The partner has just
answered over gRPC: if this takes longer, something between the two lets no connection through."""
ANSWER_SECONDS: Final = 1.0
"""How long the partner itself may then take to accept the key. It gets more time, since it may have
just started and have much to do."""
BY_GRPC_SECONDS: Final = 60.0
"""If no direct connection could be made, the messages go by gRPC for this long before another is
tried. After each failure that time doubles, since a try costs a moment without a stream."""
BY_GRPC_SECONDS_MAX: Final = 3600.0
END_SECONDS: Final = 0.5
"""When the direct connection or gRPC's stream has ended, the other gets this long to end by itself
and so to say why."""

CROWDED_SECONDS: Final = 1.0
"""If a partner has too many connections, it is not dialled again for so long. Whoever came at once
would cost it a connection each time, and those that it keeps for others."""
REDIAL_SECONDS: Final = 0.05
REDIAL_SECONDS_MAX: Final = 1.0
"""The backoff after the wrong process answered. Each new connection costs a DNS query."""

# By these codes a peer refuses a stream. Any other failure means that the peer was not reached.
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
    """A stream could not be opened, or has ended. Calls not sent by then fail with `error`."""

    def __init__(self, error: RpcError) -> None:
        super().__init__(str(error))
        self.error = error


class WrongPeer(StreamLost):
    """Another node answered, or a process of another cluster or protocol version."""


class StreamKind(NamedTuple):
    """One of the services of `wire.proto`: its method, and how its messages carry a hello."""

    method: str
    wrap: Callable[[wire.Hello], bytes]
    unwrap: Callable[[bytes], wire.Hello]


class Stream:
    """One stream to a partner. After `greet` its messages may be read and written."""

    def __init__(self, call: ByteStream, address: Address) -> None:
        self._call, self._address = call, address
        self._direct: DirectConnection | None = None
        self.peer = Peer("", "")
        """The process that answered the hello."""

    async def greet(
        self,
        kind: StreamKind,
        identity: Identity,
        book: AddressBook,
        direct: "DirectConnector | None",
    ) -> None:
        """Exchange hellos, and take the direct way if it is wanted and offered.

        Raises:
            WrongPeer: The process that answered is not the one that was meant.
            StreamLost: Nothing answered, or the peer refused the stream.
            NoDirectWay: a direct way was offered and could not be taken. This stream cannot be used
                then, since the partner waits for its messages there.
        """
        answer = await self.exchange_hellos(kind, identity, book, direct=direct is not None)
        if direct is not None and answer.direct_port:
            self._direct = await direct.connect(answer.direct_port, answer.direct_key)
            self._call.add_done_callback(self._ended)

    async def exchange_hellos(
        self, kind: StreamKind, identity: Identity, book: AddressBook, *, direct: bool
    ) -> wire.Hello:
        """Log in, check the peer, and return its hello. Raises WrongPeer and StreamLost."""
        hello = identity.hello(self._address)
        try:
            hello.credential = identity.credential(self._address)
        except Refused as refused:
            raise StreamLost(refused) from None
        hello.direct = direct
        await self.write(kind.wrap(hello))
        try:
            async with asyncio.timeout(HELLO_SECONDS):
                said = await self.read()
        except TimeoutError:
            error = Unreachable(
                f"{self._address} accepted the connection but did not complete the handshake"
            )
            raise StreamLost(error) from None
        answer = kind.unwrap(said)
        # The partner has checked us, but it may be of a version that checks less. So we check, too.
        if reason := identity.mismatch(answer):
            raise WrongPeer(Refused("FAILED_PRECONDITION", reason))
        self.peer = Peer(answer.sender, answer.address)
        if reason := book.mismatch(self._address, self.peer):
            raise WrongPeer(Unreachable(reason))
        return answer

    def on_end(self, callback: Callable[[], None]) -> None:
        """Call `callback` when gRPC's stream has ended."""
        self._call.add_done_callback(lambda _: callback())

    async def read(self) -> bytes:
        """The next message. Raises StreamLost when there are no more."""
        if self._direct is not None:
            message = await self._direct.read()
            if message is None:
                raise await self._end_of_direct()
            return message
        said: object = None
        try:
            said = await self._call.read()
        except call_errors() as error:
            log.debug("%s: the stream ended with %s", self._address, error.code())
        if not isinstance(said, bytes):  # EOF, or that error
            raise await self._end()
        return said

    async def each(self, take: Take) -> NoReturn:
        """Give each message to `take` as it comes, until the end, which raises StreamLost."""
        if self._direct is not None:
            await self._direct.each(take)
            raise await self._end_of_direct()
        while True:
            if (slow := take(await self.read())) is not None:
                await slow

    @property
    def is_over(self) -> bool:
        """Whether it is known already that no more can be sent. To learn why may take a while."""
        return self._direct is not None and self._direct.is_over

    @property
    def has_room(self) -> bool:
        """Whether a message may be sent without waiting. That is never so by gRPC."""
        return self._direct is not None and self._direct.has_room

    def send(self, message: bytes, head: bytes = b"") -> None:
        """Send a message at once. Only call it while the stream `has_room`.

        Args:
            head: As for `DirectConnection.send`.
        """
        assert self._direct is not None
        self._direct.send(message, head)

    async def write(self, message: bytes, head: bytes = b"") -> None:
        """Send a message, and wait until the connection has taken it. Raises StreamLost."""
        try:
            if self._direct is not None:
                await self._direct.write(message, head)
            else:
                await self._call.write(head + message)
            return
        except ConnectionResetError:
            end = self._end_of_direct
        except asyncio.InvalidStateError:
            end = self._end
        except call_errors():
            end = self._end
        raise await end()

    def finish(self) -> None:
        """Tell the partner that no more is sent on this stream, which goes by gRPC: it ends it."""
        assert self._direct is None, "a stream that has a direct connection never needs replacing"
        self._finishing = asyncio.ensure_future(self._call.done_writing())

    def cancel(self) -> None:
        """End the stream at once."""
        self._call.cancel()
        if self._direct is not None:
            self._direct.abort()

    def _ended(self, _: ByteStream) -> None:
        """End the direct connection, since gRPC's stream has ended. Not at once: what the partner
        wrote before may still be on its way."""
        assert self._direct is not None
        asyncio.get_running_loop().call_later(END_SECONDS, self._direct.abort)

    async def _end_of_direct(self) -> StreamLost:
        """Why the direct connection ended. If the partner is alive, gRPC's stream tells that."""
        try:
            async with asyncio.timeout(END_SECONDS):
                return await self._end()
        except TimeoutError:
            return StreamLost(Unreachable(f"the connection to {self._address} was lost"))

    async def _end(self) -> StreamLost:
        """Why gRPC's stream ended; waits until it has."""
        code, details = (await self._call.code()).name, await self._call.details()
        if code == "FAILED_PRECONDITION":  # only a hello is refused with this code
            return WrongPeer(Refused(code, details))
        if code in _REFUSALS:
            return StreamLost(Refused(code, details))
        if code == "OK":
            return StreamLost(Unreachable(f"{self._address} closed the connection"))
        why = short_reason(code, details)
        return StreamLost(Unreachable(f"{self._address} cannot be reached: {why}"))


class DirectConnector:
    """Makes direct connections to one address.

    Args:
        tls: Makes the TLS settings of a connection; None: connections are in the clear, as gRPC's.
    """

    def __init__(self, address: Address, tls: Callable[[], ssl.SSLContext] | None) -> None:
        host, _, _ = address.rpartition(":")
        self._address, self._tls = address, tls
        self._host = host.removeprefix("[").removesuffix("]")

    async def connect(self, port: int, key: bytes) -> DirectConnection:
        """Connect to the port that the partner has named. Raises NoDirectWay."""
        timeouts = CONNECT_SECONDS, ANSWER_SECONDS
        return await connect(self._host, port, key, self._context(), timeouts)

    async def connect_blocking(self, port: int, key: bytes) -> "BlockingConnection":
        """As `connect`, for a connection that threads use without the event loop."""
        from labrpc.grpc import blocking  # only blocking clients need it

        return await blocking.connect(
            self._address, self._host, port, key, self._context(), HANDSHAKE_SECONDS
        )

    def _context(self) -> ssl.SSLContext | None:
        try:
            return self._tls() if self._tls is not None else None
        except Exception as error:
            # For example, only some of the certificate files were exchanged so far. gRPC still uses
            # the former ones.
            raise NoDirectWay(f"TLS: {error}") from error


class StreamOpener:
    """Opens streams of one kind to one address.

    Args:
        connection: Gives gRPC's connection, on which streams are opened.
        direct: Makes direct connections to the address; None: messages go by gRPC.
        hang_up: Closes a gRPC connection. The next stream gets a new connection, which resolves
            the host name again.
        book: Says which node is expected at the address.
    """

    def __init__(
        self,
        kind: StreamKind,
        address: Address,
        identity: Identity,
        connection: Callable[[], "grpc.aio.Channel"],
        direct: DirectConnector | None,
        hang_up: Callable[["grpc.aio.Channel"], None],
        book: AddressBook,
    ) -> None:
        self.address = address
        self._kind, self._identity = kind, identity
        self._connection, self._direct = connection, direct
        self._hang_up = hang_up
        self._book = book
        # The connection of the latest stream. The reference is weak because gRPC's poller lives as
        # long as any connection object does, and would report late events to a closed event loop.
        self._dialled: weakref.ref[grpc.aio.Channel] | None = None
        self._paused: RpcError | None = None  # why the address is not dialled for now
        self._paused_until = -math.inf  # loop seconds
        self._redial_seconds = REDIAL_SECONDS
        self._refused_at = -math.inf  # loop seconds: the last hang-up after a refusal
        self._logged = ""  # the last mismatch that was logged, until a stream opens
        self._by_grpc_until = -math.inf  # loop seconds
        self._by_grpc_seconds = BY_GRPC_SECONDS

    @property
    def may_be_direct(self) -> bool:
        """Whether the last stream goes by gRPC alone, and it is time to try a direct connection.

        A single lost packet may have prevented that one, and streams live for weeks.
        """
        until = self._by_grpc_until
        return -math.inf < until <= asyncio.get_running_loop().time()

    async def open(self, *, patient: bool) -> Stream:
        """Open a stream and exchange hellos.

        Args:
            patient: Whether to wait until there is a connection, however long that takes.

        Raises:
            StreamLost: there is no connection, or the other side is no partner of ours.
            google.protobuf.message.DecodeError: what it said is no hello.
        """
        if self._paused is not None:
            if asyncio.get_running_loop().time() < self._paused_until:
                raise StreamLost(self._paused)
            self._paused = None
        try:
            stream = await self._opened(patient)
        except StreamLost as lost:
            self._after_failure(lost)
            raise
        if self._logged:
            log.info("%s now leads to node %.64r", self.address, stream.peer.name)
        self._logged, self._redial_seconds = "", REDIAL_SECONDS
        return stream

    async def open_blocking(self) -> tuple[Stream, "BlockingConnection"]:
        """Open an additional stream, whose messages take a connection for blocking calls.

        A failure never hangs up gRPC's connection. The stream that is already open on it must
        survive, above all when the node refuses this one because it has too many clients.

        Raises:
            StreamLost, google.protobuf.message.DecodeError: As `open`.
            NoDirectWay: The peer offers no direct connection, or it could not be made.
        """
        if self._direct is None:
            raise NoDirectWay("direct connections are not used with this address")
        connection = self._connection()
        self._dialled = weakref.ref(connection)
        call: ByteStream = connection.stream_stream(self._kind.method)(wait_for_ready=False)
        stream = Stream(call, self.address)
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

    def rejects(self, stream: Stream) -> bool:
        """Check an open stream's peer against the book again, and hang up on a mismatch.

        If this returns True, the caller must end the stream.
        """
        reason = self._book.mismatch(self.address, stream.peer)
        if reason:
            self._after_failure(WrongPeer(Unreachable(reason)))
        return bool(reason)

    def doubts(self, stream: Stream) -> bool:
        """See `AddressBook.is_in_doubt`."""
        return self._book.is_in_doubt(self.address, stream.peer)

    def hang_up(self) -> None:
        """Close the connection of the latest stream."""
        dialled, self._dialled = self._dialled, None
        if dialled is not None and (connection := dialled()) is not None:
            self._hang_up(connection)

    def _after_failure(self, lost: StreamLost) -> None:
        """Hang up where a new stream on the same connection would fail in the same way.

        gRPC resolves a name again only when its connection breaks, not when a stream is refused.
        """
        error, now = lost.error, asyncio.get_running_loop().time()
        if isinstance(lost, WrongPeer):
            self._log_mismatch(error.message if isinstance(error, Refused) else str(error))
            self._paused, self._paused_until = error, now + self._redial_seconds
            self._redial_seconds = min(2 * self._redial_seconds, REDIAL_SECONDS_MAX)
            self.hang_up()
        elif isinstance(error, Refused) and error.code == "RESOURCE_EXHAUSTED":
            self._paused, self._paused_until = error, now + CROWDED_SECONDS
            self.hang_up()
        elif (
            isinstance(error, Refused)
            and is_host_name(self.address)
            and now >= self._refused_at + REDIAL_SECONDS_MAX
        ):
            # The process refused before it identified itself, so it may be the wrong one.
            self._refused_at = now
            self.hang_up()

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

    async def _opened(self, patient: bool) -> Stream:
        loop = asyncio.get_running_loop()
        if self._direct is None or loop.time() < self._by_grpc_until:
            return await self._greeted(None, patient)
        try:
            stream = await self._greeted(self._direct, patient)
            self._by_grpc_until, self._by_grpc_seconds = -math.inf, BY_GRPC_SECONDS
            return stream
        except NoDirectWay as error:
            why = str(error)
        # If the partner has gone meanwhile, that explains the failure, and the next process there
        # may well be reached directly. So do not wait for it here, which would rule that out.
        stream = await self._greeted(None, patient=False)
        self._by_grpc_until = loop.time() + self._by_grpc_seconds
        self._by_grpc_seconds = min(2 * self._by_grpc_seconds, BY_GRPC_SECONDS_MAX)
        log.info("no direct connection to %s; falling back to gRPC: %s", self.address, why)
        return stream

    async def _greeted(self, direct: DirectConnector | None, patient: bool) -> Stream:
        method = self._kind.method
        connection = self._connection()
        self._dialled = weakref.ref(connection)
        call: ByteStream = connection.stream_stream(method)(wait_for_ready=patient)
        stream = Stream(call, self.address)
        try:
            await stream.greet(self._kind, self._identity, self._book, direct)
        except BaseException:
            stream.cancel()
            raise
        return stream
