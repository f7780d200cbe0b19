"""The client side of calls, which are multiplexed on one long-lived stream per address.

**`Unreachable` or `Unknown`?** The error of a failed call depends only on whether its request has
been removed from `_unsent`. That happens just before the request is written to the connection, and
never before the peer's handshake has arrived. If a call fails while its request is still in
`_unsent`, the peer therefore definitely has not received it, whatever the cause: a deadline, a
rejected or failed handshake, a lost stream or a full flow-control window. The outcome of any other
call without a response is unknown.
"""

import asyncio
import itertools
import logging
import math
from typing import Final, NamedTuple

from google.protobuf.message import DecodeError

from labrpc.errors import Refused, RpcError, Unknown, Unreachable
from labrpc.grpc import wire_pb2 as wire
from labrpc.grpc.companion_task import run_then_cancel
from labrpc.grpc.dialer import Stream, StreamKind, StreamLost, StreamOpener
from labrpc.grpc.direct import LARGE_BYTES
from labrpc.grpc.handshake import Violation
from labrpc.grpc.large_fields import REQUEST_BODY, REQUESTS, large_head
from labrpc.limits import BODY_BYTES_MAX, METHOD_BYTES_MAX, PACK_BYTES_MAX, PACK_ITEMS_MAX

EXCHANGE: Final = StreamKind(
    "/labrpc.v1.Calls/Exchange",
    lambda hello: wire.Requests(hello=hello).SerializeToString(),
    lambda message: wire.Answers.FromString(message).hello,
)

_DEADLINE_MS_MAX: Final = 2**32 - 1
_ENVELOPE_BYTES: Final = 32  # approximate overhead of a request besides its method and body

log = logging.getLogger(__name__)


class _Unsent(NamedTuple):
    """A call that is waiting to be sent.

    Its protobuf message is built inside the batch that carries it. Building it earlier would
    require a copy into the batch, which doubles the cost of a large body.
    """

    method: str
    body: bytes
    size: int  # approximate size in a batch, in bytes
    expires: float  # in event loop time


class CallStream:
    """The calls to one address. The stream connects on the first call and then stays open."""

    def __init__(self, opener: StreamOpener) -> None:
        self._opener = opener
        self._address = opener.address
        self._ids = itertools.count(1)
        self._waiting: dict[int, asyncio.Future[bytes]] = {}
        self._unsent: dict[int, _Unsent] = {}  # in order; a subset of `_waiting`
        self._gathered = asyncio.Event()
        self._holding: asyncio.Task[None] | None = None
        self._stream: Stream | None = None
        self._sends = False  # whether `_send` is already scheduled
        self._cancelled_because = ""  # why `_hold` was canceled, if it was
        self.call_count = 0
        """The number of calls made so far."""

    @property
    def held(self) -> bool:
        """Whether a stream is open or being opened."""
        return self._holding is not None

    async def call(self, method: str, body: bytes, timeout: float) -> bytes:
        """See `labrpc.transport.Transport.call`."""
        if len(body) > BODY_BYTES_MAX or len(method.encode()) > METHOD_BYTES_MAX:
            raise Refused(
                "INVALID_ARGUMENT",
                f"request too large: {len(body)} bytes for {method[:METHOD_BYTES_MAX]!r}; the "
                f"limits are {BODY_BYTES_MAX} bytes for the body and {METHOD_BYTES_MAX} for "
                "the method name",
            )
        if timeout <= 0:
            raise Unreachable(f"deadline exceeded before calling {self._address}")
        assert isinstance(body, bytes), (
            "the body must be bytes; a later encoding error would not reach the caller"
        )
        loop = asyncio.get_running_loop()
        self.call_count += 1
        number = next(self._ids)
        future: asyncio.Future[bytes] = loop.create_future()
        expires = loop.time() + timeout
        self._waiting[number] = future
        size = len(body) + len(method) + _ENVELOPE_BYTES
        self._unsent[number] = _Unsent(method, body, size, expires)
        self._send_soon()
        if self._holding is None:
            self._holding = loop.create_task(self._hold())
        timer = loop.call_at(expires, self._expire, number, timeout)
        try:
            return await future
        except asyncio.CancelledError:
            if future.done() and not future.cancelled():
                future.exception()  # it failed in the same iteration as the cancellation
            raise
        finally:
            timer.cancel()
            self._waiting.pop(number, None)
            self._unsent.pop(number, None)
            del future  # its error refers to this frame, and that cycle would keep `body` alive

    def successor(self) -> "CallStream | None":
        """Return a replacement stream, so that a direct connection is tried again.

        A stream whose peer cannot be verified is also replaced, so that the next call resolves the
        host name again. Returns None if neither applies, or while calls are in flight.
        """
        if self._stream is None or self._waiting:
            return None
        if self._opener.doubts(self._stream):
            self._opener.hang_up()
        elif not self._opener.may_be_direct:
            return None
        return CallStream(self._opener)

    def check_peer(self) -> None:
        """Close the stream if its peer has turned out to be the wrong node."""
        stream, holding = self._stream, self._holding
        if stream is not None and holding is not None and self._opener.rejects(stream):
            self._stream = None
            self._cancelled_because = f"another node answered at {self._address}"
            holding.cancel()

    async def close(self) -> None:
        """Close the connection. Calls in flight fail immediately."""
        if self._holding is not None:
            self._cancelled_because = "the transport is closed"
            self._holding.cancel()
            await asyncio.gather(self._holding, return_exceptions=True)

    def _expire(self, number: int, timeout: float) -> None:
        if number in self._unsent:
            error: RpcError = Unreachable(
                f"could not connect to {self._address} within {timeout:g} s"
            )
        else:
            error = Unknown(f"no response from {self._address} within {timeout:g} s")
        self._fail(number, error)

    def _fail(self, number: int, error: RpcError) -> None:
        self._unsent.pop(number, None)
        future = self._waiting.pop(number, None)
        if future is not None and not future.done():
            future.set_exception(error)

    async def _hold(self) -> None:
        """Open one stream and run it until it closes, then fail all pending calls."""
        error: RpcError | None = None
        try:
            await self._read_replies(await self._opener.open(wait_for_ready=False))
        except StreamLost as lost:
            error = lost.error
        except (Violation, DecodeError) as violation:
            error = Unreachable(f"{self._address} violated the protocol")
            log.warning("dropped the connection to %s: %s", self._address, violation)
        finally:
            self._holding = None
            why, self._cancelled_because = self._cancelled_because, ""
            error = error or Unreachable(why or f"the connection to {self._address} was closed")
            for number in list(self._waiting):
                unsent = number in self._unsent
                self._fail(number, error if unsent else Unknown(f"no response: {error}"))

    async def _read_replies(self, stream: Stream) -> None:
        self._stream = stream
        writer = asyncio.create_task(self._write(stream))
        try:
            await run_then_cancel(writer, self._read(stream))
        finally:
            stream.cancel()

    async def _read(self, stream: Stream) -> None:
        try:
            await stream.each(self._hear)
        finally:
            self._stream = None

    def _send_soon(self) -> None:
        """Schedule all calls made in this event loop iteration to be sent together.

        If the connection is under backpressure, the writer task sends them instead, because it can
        wait.
        """
        if self._stream is None:
            self._gathered.set()
        elif not self._sends:
            self._sends = True
            asyncio.get_running_loop().call_soon(self._send)

    def _send(self) -> None:
        self._sends = False
        while self._unsent and not self._gathered.is_set():
            if self._stream is None or not self._stream.has_room:
                self._gathered.set()
            else:
                self._stream.send(*self._next())

    async def _write(self, stream: Stream) -> None:
        try:
            while True:
                await self._gathered.wait()
                while self._unsent:
                    if stream.is_over:
                        return  # anything removed from `_unsent` now would count as sent
                    await stream.write(*self._next())
                self._gathered.clear()
        except StreamLost:
            return  # the reader sees the same failure and reports it to the callers

    def _next(self) -> tuple[bytes, bytes]:
        """Remove up to one batch of calls from `_unsent`. From then on they count as sent.

        Returns:
            The tail of the encoded message, and its head if that is sent separately.
        """
        now = asyncio.get_running_loop().time()
        pack = wire.Requests()
        taken = pack.requests
        size = 0
        for number, (method, body, cost, expires) in self._unsent.items():
            size += cost
            left_ms = min(max(1, math.ceil((expires - now) * 1000)), _DEADLINE_MS_MAX)
            if size >= LARGE_BYTES:
                if not taken and len(body) >= LARGE_BYTES:
                    del self._unsent[number]
                    request = wire.Request(id=number, method=method, deadline_ms=left_ms)
                    return body, large_head(REQUESTS, request, REQUEST_BODY, len(body))
                if taken and size > PACK_BYTES_MAX:
                    break
            if len(taken) >= PACK_ITEMS_MAX:
                break
            taken.add(id=number, method=method, body=body, deadline_ms=left_ms)
        for request in taken:
            del self._unsent[request.id]
        return pack.SerializeToString(), b""

    def _hear(self, message: bytes) -> None:
        for answer in wire.Answers.FromString(message).answers:
            self._settle(answer)

    def _settle(self, answer: wire.Answer) -> None:
        if answer.id in self._unsent:
            raise Violation(f"received a response to request {answer.id}, which was not sent")
        future = self._waiting.pop(answer.id, None)
        if future is None or future.done():
            return  # the caller has timed out or was canceled
        if answer.stopping:
            future.set_exception(Unreachable(f"{self._address}: {answer.message}"))
        elif answer.code:
            future.set_exception(Refused(answer.code, answer.message))
        else:
            future.set_result(answer.body)
