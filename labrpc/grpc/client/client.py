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
from collections.abc import Callable
from typing import Final, NamedTuple

from google.protobuf.message import DecodeError

from labrpc.calls import AnnotatedMethod
from labrpc.errors import Refused, RpcError, Unknown, Unreachable
from labrpc.grpc import wire_pb2 as wire
from labrpc.grpc.client.dialer import Stream, StreamKind, StreamLost, StreamOpener
from labrpc.grpc.companion_task import run_then_cancel
from labrpc.grpc.direct.direct import LARGE_BYTES
from labrpc.grpc.handshake import ProtocolViolation
from labrpc.grpc.large_fields import REQUEST_BODY, REQUESTS, large_head
from labrpc.limits import (
    BATCH_BYTES_MAX,
    BATCH_ITEMS_MAX,
    BODY_BYTES_MAX,
    HANDSHAKE_SECONDS,
    HEARTBEAT_SECONDS,
    METHOD_BYTES_MAX,
    SILENT_INTERVALS_MAX,
)
from labrpc.transport import PING

EXCHANGE: Final = StreamKind(
    "/labrpc.v1.Calls/Exchange",
    lambda hello: wire.Requests(hello=hello).SerializeToString(),
    lambda message: wire.Answers.FromString(message).hello,
    upgrade_delay=0.02,
)

UPGRADE_AT_CALL: Final = 3
"""A client that only fetches the configuration and one key opens no direct connection."""
_DEADLINE_SECONDS_MAX: Final = float((2**32 - 1) // 1000)
_TRANSFER_INTERVALS_MAX: Final = 20  # enough for the largest message at 64 KiB/s
_ENVELOPE_BYTES: Final = 32  # approximate overhead of a request besides its method and body

log = logging.getLogger("labrpc.grpc.client")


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
    """The calls to one address. The stream connects on the first call and then stays open.

    Args:
        connects_first: Whether a call's timeout starts only when the stream is open.
    """

    def __init__(self, opener: StreamOpener, connects_first: bool = False) -> None:
        self._opener = opener
        self._connects_first = connects_first
        self._address = opener.address
        self._ids = itertools.count(1)
        self._pending: dict[int, asyncio.Future[bytes]] = {}
        self._unsent: dict[int, _Unsent] = {}  # in order; probes, and a subset of `_pending`
        self._late: dict[int, Callable[[bytes], None]] = {}  # timed out, but still wanted
        self._wakeup = asyncio.Event()
        self._task: asyncio.Task[None] | None = None
        self._stream: Stream | None = None
        self._opening: asyncio.Future[RpcError | None] | None = None  # set while calls wait for it
        self._send_scheduled = False  # whether `_send` is already scheduled
        self._cancel_reason = ""  # why `_run` was canceled, if it was
        self._silent_intervals = 0  # the intervals that have begun since the last response
        self.call_count = 0
        """The number of calls made so far."""

    @property
    def is_active(self) -> bool:
        """Whether a stream is open or being opened."""
        return self._task is not None

    @property
    def has_calls(self) -> bool:
        """Whether any response is still awaited."""
        return bool(self._pending or self._late)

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
        if self.call_count == UPGRADE_AT_CALL and self._stream is not None:
            self._stream.upgrade_now()
        if self._connects_first and self._stream is None:
            opened = self._opening = self._opening or loop.create_future()
            self._task = self._task or loop.create_task(self._run())
            await asyncio.wait([opened], timeout=HANDSHAKE_SECONDS)
            if opened.done() and (error := opened.result()):
                raise error
        request_id = next(self._ids)
        future: asyncio.Future[bytes] = loop.create_future()
        expires = loop.time() + timeout
        self._pending[request_id] = future
        size = len(body) + len(method) + _ENVELOPE_BYTES
        self._unsent[request_id] = _Unsent(method, body, size, expires)
        self._send_soon()
        if self._task is None:
            self._task = loop.create_task(self._run())
        timer = loop.call_at(expires, self._expire, request_id, method, timeout)
        try:
            return await future
        except asyncio.CancelledError:
            if future.done() and not future.cancelled():
                future.exception()  # it failed in the same iteration as the cancellation
            raise
        finally:
            timer.cancel()
            self._pending.pop(request_id, None)
            self._unsent.pop(request_id, None)
            del future  # its error refers to this frame, and that cycle would keep `body` alive

    def _finish_opening(self, error: RpcError | None) -> None:
        if self._opening is not None:
            self._opening.set_result(error)
            self._opening = None

    def replacement(self) -> "CallStream | None":
        """Return a replacement stream, so that a direct connection is tried again.

        A stream whose peer cannot be verified is also replaced, so that the next call resolves the
        host name again. Returns None if neither applies, or while calls are in flight.
        """
        if self._stream is None or self._pending:
            return None
        if self._opener.is_unverified(self._stream):
            self._opener.disconnect()
        elif not self._opener.should_retry_direct:
            return None
        return CallStream(self._opener, self._connects_first)

    def check_peer(self) -> None:
        """Close the stream if its peer has turned out to be the wrong node."""
        if self._stream is not None and self._opener.reject_if_wrong_peer(self._stream.peer):
            self._abort(f"another node answered at {self._address}")

    def _abort(self, reason: str) -> None:
        if self._task is not None:
            self._stream, self._cancel_reason = None, reason
            self._task.cancel()

    async def close(self) -> None:
        """Close the connection. Calls in flight fail immediately."""
        if self._task is not None:
            self._cancel_reason = "the transport is closed"
            self._task.cancel()
            await asyncio.gather(self._task, return_exceptions=True)

    def _expire(self, request_id: int, method: str, timeout: float) -> None:
        if request_id in self._unsent:
            error: RpcError = Unreachable(
                f"could not connect to {self._address} within {timeout:g} s"
            )
        else:
            error = Unknown(f"no response from {self._address} within {timeout:g} s")
            if isinstance(method, AnnotatedMethod) and method.on_late_response is not None:
                self._late[request_id] = method.on_late_response
                loop = asyncio.get_running_loop()
                loop.call_at(method.late_until, self._late.pop, request_id, None)
        self._fail(request_id, error)

    def _fail(self, request_id: int, error: RpcError) -> None:
        self._unsent.pop(request_id, None)
        future = self._pending.pop(request_id, None)
        if future is not None and not future.done():
            future.set_exception(error)

    async def _run(self) -> None:
        """Open one stream and run it until it closes, then fail all pending calls."""
        error: RpcError | None = None
        try:
            await self._run_stream(await self._opener.open(wait_for_ready=False))
        except StreamLost as lost:
            error = lost.error
        except (ProtocolViolation, DecodeError) as violation:
            error = Unreachable(f"{self._address} violated the protocol")
            log.warning("dropped the connection to %s: %s", self._address, violation)
        finally:
            self._task = None
            why, self._cancel_reason = self._cancel_reason, ""
            error = error or Unreachable(why or f"the connection to {self._address} was closed")
            self._finish_opening(error)
            for request_id in list(self._pending):
                unsent = request_id in self._unsent
                self._fail(request_id, error if unsent else Unknown(f"no response: {error}"))

    async def _run_stream(self, stream: Stream) -> None:
        self._stream = stream
        self._finish_opening(None)
        writer = asyncio.create_task(self._write_loop(stream))
        watchdog = asyncio.create_task(self._close_when_silent())
        try:
            await run_then_cancel(watchdog, run_then_cancel(writer, self._read_loop(stream)))
        finally:
            stream.cancel()

    async def _close_when_silent(self) -> None:
        """Probe a peer that has gone quiet, and close the connection if it does not respond.

        On a slow link, the probe or its response queues behind the messages of earlier calls, and
        gRPC does not show their progress. The stream therefore stays open until those calls end.
        """
        self._silent_intervals = probe = 0
        while self._silent_intervals <= _TRANSFER_INTERVALS_MAX:
            is_overdue = self._silent_intervals > SILENT_INTERVALS_MAX
            if is_overdue and all(request_id > probe for request_id in self._pending):
                break
            await asyncio.sleep(HEARTBEAT_SECONDS)
            self._silent_intervals += 1
            if self._silent_intervals == 2:
                probe = next(self._ids)
                self._unsent[probe] = _Unsent(PING, b"", _ENVELOPE_BYTES, 0.0)
                self._send_soon()
        self._opener.disconnect(is_silent=True)
        self._abort(f"{self._address} stopped responding")

    async def _read_loop(self, stream: Stream) -> None:
        try:
            await stream.for_each(self._on_message)
        finally:
            self._stream = None

    def _send_soon(self) -> None:
        """Schedule all calls made in this event loop iteration to be sent together.

        If the connection is under backpressure, the writer task sends them instead, because it can
        wait.
        """
        if self._stream is None:
            self._wakeup.set()
        elif not self._send_scheduled:
            self._send_scheduled = True
            asyncio.get_running_loop().call_soon(self._send)

    def _send(self) -> None:
        self._send_scheduled = False
        while self._unsent and not self._wakeup.is_set():
            if self._stream is None or not self._stream.is_writable:
                self._wakeup.set()
            else:
                self._stream.send(*self._pop_batch())

    async def _write_loop(self, stream: Stream) -> None:
        try:
            while True:
                await self._wakeup.wait()
                while self._unsent:
                    if stream.is_closed:
                        return  # anything removed from `_unsent` now would count as sent
                    await stream.write(*self._pop_batch())
                self._wakeup.clear()
        except StreamLost:
            return  # the reader sees the same failure and reports it to the callers

    def _pop_batch(self) -> tuple[bytes, bytes]:
        """Remove up to one batch of calls from `_unsent`. From then on they count as sent.

        Returns:
            The tail of the encoded message, and its head if that is sent separately.
        """
        now = asyncio.get_running_loop().time()
        message = wire.Requests()
        batch = message.requests
        size = 0
        for request_id, (method, body, cost, expires) in self._unsent.items():
            size += cost
            if size >= LARGE_BYTES:
                if not batch and len(body) >= LARGE_BYTES:
                    del self._unsent[request_id]
                    request = wire.Request(id=request_id, method=method)
                    _set_deadlines(request, method, expires, now)
                    return body, large_head(REQUESTS, request, REQUEST_BODY, len(body))
                if batch and size > BATCH_BYTES_MAX:
                    break
            if len(batch) >= BATCH_ITEMS_MAX:
                break
            _set_deadlines(batch.add(id=request_id, method=method, body=body), method, expires, now)
        for request in batch:
            del self._unsent[request.id]
        return message.SerializeToString(), b""

    def _on_message(self, message: bytes) -> None:
        for answer in wire.Answers.FromString(message).answers:
            self._complete_call(answer)

    def _complete_call(self, answer: wire.Answer) -> None:
        if not (request_id := answer.id):
            return  # a heartbeat does not show that requests arrive
        self._silent_intervals = 0
        if request_id in self._unsent:
            raise ProtocolViolation(
                f"received a response to request {request_id}, which was not sent"
            )
        future = self._pending.pop(request_id, None)
        if future is None or future.done():  # the caller has timed out or was canceled
            on_late_response = self._late.pop(request_id, None)
            if on_late_response is not None and not answer.code and not answer.stopping:
                asyncio.get_running_loop().call_soon(on_late_response, answer.body)
            return
        if answer.stopping:
            future.set_exception(Unreachable(f"{self._address}: {answer.message}"))
        elif answer.code:
            future.set_exception(Refused(answer.code, answer.message))
        else:
            future.set_result(answer.body)


def _set_deadlines(request: wire.Request, method: str, expires: float, now: float) -> None:
    """Tell the server how much time remains for a call that is sent at `now`."""
    if isinstance(method, AnnotatedMethod):
        request.priority = method.priority
        remaining = method.deadline - now
        if remaining > _DEADLINE_SECONDS_MAX:
            remaining = _DEADLINE_SECONDS_MAX
        if remaining > 0:
            request.remaining_ms = math.ceil(remaining * 1000)
        if method.late_until > expires:
            expires = method.late_until
    seconds = expires - now
    if seconds > _DEADLINE_SECONDS_MAX:
        seconds = _DEADLINE_SECONDS_MAX
    request.deadline_ms = math.ceil(seconds * 1000) if seconds > 0 else 1
