"""The server side of a call stream, which sends each response as soon as it is ready."""

import asyncio
import logging
from collections import deque
from collections.abc import Awaitable, Mapping
from typing import Any, Final

import grpc.aio

from labrpc.calls import CALLER, CONTROL, NORMAL, Caller
from labrpc.errors import Refused
from labrpc.grpc import wire_pb2 as wire
from labrpc.grpc.companion_task import run_then_cancel
from labrpc.grpc.direct.direct import LARGE_BYTES
from labrpc.grpc.handshake import ProtocolViolation
from labrpc.grpc.large_fields import ANSWER_BODY, ANSWERS, large_head
from labrpc.grpc.message_stream import MessageStream
from labrpc.grpc.server.authorization import CallPolicy
from labrpc.grpc.server.in_flight import (
    ConnectionInFlight,
    PortClosing,
    PortInFlight,
    internal_error,
)
from labrpc.limits import (
    BATCH_BYTES_MAX,
    BATCH_ITEMS_MAX,
    BODY_BYTES_MAX,
    METHOD_BYTES_MAX,
    RESPONSE_READ_SECONDS_MAX,
)
from labrpc.transport import CallHandler

log = logging.getLogger("labrpc.grpc.exchange")

Context = grpc.aio.ServicerContext[bytes, bytes]

ResponseFields = dict[str, Any]
"""The fields of an `Answer`.

The message itself is built inside the batch that carries it. Building it earlier would require a
copy into the batch, which doubles the cost of a large body.
"""
_ENVELOPE_BYTES: Final = 32  # approximate overhead of a response besides its body
_RESPONSES_QUEUED_MAX: Final = 4 * BATCH_ITEMS_MAX
"""Number of queued responses above which the stream stops reading requests (backpressure)."""

DISCONNECT_ERRORS: Final = (grpc.aio.BaseError, ConnectionResetError)
"""The errors that reads and writes raise when the peer has disconnected."""


class ServerStream:
    """One call stream, which executes requests and sends responses in completion order."""

    def __init__(
        self,
        messages: MessageStream,
        handlers: dict[str, CallHandler],
        in_flight: PortInFlight,
        peer_handlers: Mapping[str, CallHandler],
        is_previous_release: bool = False,
    ) -> None:
        """Create the server side of a stream.

        Args:
            peer_handlers: Handlers specific to this peer, for methods that are not in `handlers`.
            is_previous_release: See `Caller`.
        """
        self._messages = messages
        self._handlers = handlers
        self._in_flight = in_flight
        self._peer_handlers = peer_handlers
        self._is_previous = is_previous_release
        self._loop = asyncio.get_running_loop()
        self.policy: CallPolicy | None = None
        """The policy that authorizes this peer's requests, or None if it is unrestricted.

        It may change at any time, including while requests are in flight.
        """
        self._usage = ConnectionInFlight()
        # Each response is paired with the bytes to release once it is sent; see `_queue`.
        self._responses: deque[tuple[ResponseFields, int | None]] = deque()
        self._wakeup = asyncio.Event()  # set when the writer task has work
        self._written = asyncio.Event()  # set when no response is waiting to be written
        self._written.set()
        self._send_scheduled = False  # whether `_send` is already scheduled
        self._broken = False  # whether responses can no longer reach the caller
        self._reader: asyncio.Task[object] | None = None

    async def read(self) -> None:
        """Serve the stream until it closes. May raise `ProtocolViolation` or `DecodeError`."""
        self._reader = asyncio.current_task()
        writer = asyncio.create_task(self._write_loop())
        try:
            await run_then_cancel(writer, self._read_loop())
        finally:
            while self._responses:
                self._release(self._responses.popleft()[1])

    async def _read_loop(self) -> None:
        try:
            await self._messages.for_each(self._on_message)
        finally:
            self._broken = True

    def _on_message(self, message: bytes) -> Awaitable[None] | None:
        requests = wire.Requests.FromString(message).requests
        if len(requests) > BATCH_ITEMS_MAX:
            raise ProtocolViolation(f"too many requests in one message: {len(requests)}")
        for request in requests[:]:  # a repeated field's own iterator is slow
            self._dispatch(request)
        return self.wait_flushed() if len(self._responses) > _RESPONSES_QUEUED_MAX else None

    async def wait_flushed(self) -> None:
        """Wait until all queued responses are written or the connection is lost."""
        await self._written.wait()

    async def drain(self) -> None:
        """Like `wait_flushed`, but also wait for flow control, so that the stream can be closed."""
        await self.wait_flushed()
        try:
            await self._messages.drain()
        except DISCONNECT_ERRORS:
            return  # the reader also sees that the connection is lost

    async def send_heartbeat(self) -> None:
        if self._written.is_set():
            self._queue({"id": 0}, None)

    def _dispatch(self, request: wire.Request) -> None:
        method, body = request.method, request.body  # each access makes a copy
        handler = self._handlers.get(method) or self._peer_handlers.get(method)
        size = len(body)
        is_control = request.priority == CONTROL or method in self._in_flight.control_methods
        try:
            if handler is None:
                unknown = f"unknown method {method[:METHOD_BYTES_MAX]!r}"
                advice = "; this node runs a newer release, so upgrade the client"
                raise Refused("UNIMPLEMENTED", unknown + advice if self._is_previous else unknown)
            if not request.deadline_ms:
                raise Refused("INVALID_ARGUMENT", "the call must have a deadline")
            policy = self.policy
            if policy is not None:
                handler = policy.authorize_call(method, body, handler)
            self._in_flight.admit(self._usage, size, is_control)
        except PortClosing as stopping:
            fields: ResponseFields = {"id": request.id, "stopping": True, "message": str(stopping)}
            self._queue(fields, None)
            return
        except Refused as refusal:
            self._queue(_error_response(request.id, refusal), None)
            return
        job = self._execute(handler, policy, request, body, size, is_control)
        if method in self._in_flight.long_poll_methods:
            self._in_flight.start_long_poll(self._usage, job)
        else:
            self._in_flight.start(job)

    async def _execute(
        self,
        handler: CallHandler,
        policy: CallPolicy | None,
        request: wire.Request,
        payload: bytes,
        size: int,
        is_control: bool,
    ) -> None:
        """Execute one request in its own task, which continues if the caller disconnects.

        Args:
            policy: The policy that authorized the request.
        """
        loop = self._loop
        now = loop.time()
        expires = now + request.deadline_ms / 1000
        if priority := request.priority:
            caller = (
                self._usage,
                now + request.remaining_ms / 1000,
                priority,
                True,
                self._is_previous,
            )
        else:
            caller = self._usage, expires, NORMAL, False, self._is_previous
        CALLER.set(tuple.__new__(Caller, caller))  # half the cost of the constructor
        queued = False
        try:
            try:
                body = await handler(payload)
                if self.policy is not policy and self.policy is not None:
                    body = self.policy.reauthorize_response(request.method, payload, body)
                if not isinstance(body, bytes) or len(body) > BODY_BYTES_MAX:
                    raise ValueError(
                        f"invalid response: {type(body).__name__} of length {len(body)}"
                    )
                self._in_flight.reserve_response(self._usage, len(body), is_control)
                size += len(body)
                response: ResponseFields = {"id": request.id, "body": body}
            except Refused as refusal:
                response = _error_response(request.id, refusal)
            except asyncio.CancelledError as stopped:
                if (task := asyncio.current_task()) is None or task.cancelling():
                    raise  # this task was canceled, not just something that the handler awaited
                response = _internal_error_response(request, stopped)
            except Exception as error:
                response = _internal_error_response(request, error)
            # The caller's timer started earlier, so after `expires` it has stopped waiting.
            if loop.time() < expires and not self._broken:
                self._queue(response, size)
                queued = True
        finally:
            if not queued:
                self._release(size)

    def _release(self, size: int | None) -> None:
        if size is not None:
            self._in_flight.release(self._usage, size)

    def _queue(self, response: ResponseFields, size: int | None) -> None:
        """Send a response, batched with the others that become ready in this loop iteration.

        Args:
            size: The bytes to release from `PortInFlight` once the response is sent, or None if the
                operation was never admitted.
        """
        if size is not None and self._usage.operations == 1 and self._try_send_now(response):
            self._in_flight.release(self._usage, size)
            return
        self._responses.append((response, size))
        self._written.clear()
        if not self._send_scheduled:
            self._send_scheduled = True
            self._loop.call_soon(self._send)

    def _try_send_now(self, response: ResponseFields) -> bool:
        """Send the response to a connection's only request immediately, without batching.

        Returns:
            False if the response must be queued, because it is large or the connection is busy.
        """
        is_large = len(response.get("body", b"")) >= LARGE_BYTES
        if is_large or self._responses or not self._messages.is_writable:
            return False
        self._messages.send(wire.Answers(answers=(response,)).SerializeToString())
        return True

    def _send(self) -> None:
        """Send the queued responses, or pass them to the writer task under backpressure."""
        self._send_scheduled = False
        while self._responses and not self._wakeup.is_set():
            if self._messages.is_writable:
                self._messages.send(*self._pop_batch())
            else:
                self._wakeup.set()
        if not self._responses and not self._wakeup.is_set():
            self._written.set()

    async def _write_loop(self) -> None:
        try:
            while True:
                await self._wakeup.wait()
                while self._responses:
                    async with asyncio.timeout(RESPONSE_READ_SECONDS_MAX):
                        await self._messages.write(*self._pop_batch())
                self._wakeup.clear()
                self._written.set()
        except DISCONNECT_ERRORS:
            return  # the connection is lost, which the reader also sees
        except TimeoutError:
            log.warning("disconnecting a caller that does not read its responses")
            assert self._reader is not None, "the reader starts this task"
            self._reader.cancel()
        finally:
            self._broken = True
            self._written.set()

    def _pop_batch(self) -> tuple[bytes, bytes]:
        """Remove up to one batch of responses from the queue.

        Returns:
            The tail of the encoded message, and its head if that is sent separately.
        """
        message = wire.Answers()
        batch = message.answers
        size = 0
        while self._responses and len(batch) < BATCH_ITEMS_MAX:
            body: bytes = self._responses[0][0].get("body", b"")
            size += len(body) + _ENVELOPE_BYTES
            if batch and size > BATCH_BYTES_MAX:
                break
            response, admitted = self._responses.popleft()
            self._release(admitted)
            if len(body) >= LARGE_BYTES and not batch:
                header = wire.Answer(id=response["id"])
                return body, large_head(ANSWERS, header, ANSWER_BODY, len(body))
            batch.add(**response)
        return message.SerializeToString(), b""


def _error_response(number: int, refusal: Refused) -> ResponseFields:
    message = refusal.message.encode(errors="replace").decode()  # it may quote the caller's input
    return {"id": number, "code": refusal.code, "message": message}


def _internal_error_response(request: wire.Request, error: BaseException) -> ResponseFields:
    return _error_response(request.id, internal_error(f"method {request.method!r}", error))
