"""The server side of a call stream, which sends each response as soon as it is ready."""

import asyncio
import logging
from collections import deque
from collections.abc import Awaitable, Callable, Mapping
from typing import Any, Final, Protocol

import grpc.aio

from labrpc.errors import Refused
from labrpc.grpc import wire_pb2 as wire
from labrpc.grpc.authorization import Caller
from labrpc.grpc.companion_task import run_then_cancel
from labrpc.grpc.direct import LARGE_BYTES, Take
from labrpc.grpc.handshake import Violation
from labrpc.grpc.in_flight import ConnectionInFlight, PortInFlight, Stopping, internal_error
from labrpc.grpc.large_fields import ANSWER_BODY, ANSWERS, large_head
from labrpc.limits import (
    ANSWER_SECONDS_MAX,
    BODY_BYTES_MAX,
    METHOD_BYTES_MAX,
    PACK_BYTES_MAX,
    PACK_ITEMS_MAX,
)
from labrpc.transport import CallHandler

log = logging.getLogger("labrpc.grpc.exchange")

Context = grpc.aio.ServicerContext[bytes, bytes]

Said = dict[str, Any]
"""The fields of an `Answer`.

The message itself is built inside the batch that carries it. Building it earlier would require a
copy into the batch, which doubles the cost of a large body.
"""
_ENVELOPE_BYTES: Final = 32  # approximate overhead of a response besides its body
_ANSWERS_QUEUED_MAX: Final = 4 * PACK_ITEMS_MAX
"""Number of queued responses above which the stream stops reading requests (backpressure)."""

LOST: Final = (grpc.aio.BaseError, ConnectionResetError)
"""The errors that reads and writes raise when the peer has disconnected."""


class Messages(Protocol):
    """A stream's messages after the handshake, over gRPC or a `DirectConnection`."""

    async def each(self, take: Take) -> None: ...

    @property
    def has_room(self) -> bool: ...

    def send(self, message: bytes, head: bytes = b"") -> None: ...

    async def write(self, message: bytes, head: bytes = b"") -> None: ...


class GrpcMessages:
    """Messages sent over the gRPC stream itself, one at a time."""

    has_room = False

    def __init__(self, context: Context) -> None:
        self._context = context

    async def each(self, take: Take) -> None:
        read: Callable[[], Awaitable[object]] = self._context.read  # returns `EOF` at the end
        while isinstance(message := await read(), bytes):
            if (slow := take(message)) is not None:
                await slow

    def send(self, message: bytes, head: bytes = b"") -> None:
        raise AssertionError("a gRPC stream cannot send without waiting; use write()")

    async def write(self, message: bytes, head: bytes = b"") -> None:
        await self._context.write(head + message)


class ServerStream:
    """One call stream, which executes requests and sends responses in completion order."""

    def __init__(
        self,
        messages: Messages,
        handlers: dict[str, CallHandler],
        work: PortInFlight,
        own: Mapping[str, CallHandler],
    ) -> None:
        """Create the server side of a stream.

        Args:
            own: Handlers specific to this peer, for methods that are not in `handlers`.
        """
        self._messages, self._handlers, self._work = messages, handlers, work
        self._own = own
        self._loop = asyncio.get_running_loop()
        self.caller: Caller | None = None
        """The policy that authorizes this peer's requests, or None if it is unrestricted.

        It may change at any time, including while requests are in flight.
        """
        self._share = ConnectionInFlight()
        # Each response is paired with the bytes to release once it is sent; see `_queue`.
        self._answers: deque[tuple[Said, int | None]] = deque()
        self._gathered = asyncio.Event()  # set when the writer task has work
        self._written = asyncio.Event()  # set when no response is waiting to be written
        self._written.set()
        self._sends = False  # whether `_send` is already scheduled
        self._broken = False  # whether responses can no longer reach the caller
        self._reader: asyncio.Task[object] | None = None

    async def read(self) -> None:
        """Serve requests until the stream closes. May raise `Violation` or `DecodeError`."""
        self._reader = asyncio.current_task()
        writer = asyncio.create_task(self._write())
        try:
            await run_then_cancel(writer, self._listen())
        finally:
            while self._answers:
                self._give_back(self._answers.popleft()[1])

    async def _listen(self) -> None:
        try:
            await self._messages.each(self._hear)
        finally:
            self._broken = True

    def _hear(self, message: bytes) -> Awaitable[None] | None:
        requests = wire.Requests.FromString(message).requests
        if len(requests) > PACK_ITEMS_MAX:
            raise Violation(f"too many requests in one message: {len(requests)}")
        for request in requests[:]:  # a repeated field's own iterator is slow
            self._take(request)
        return self.flushed() if len(self._answers) > _ANSWERS_QUEUED_MAX else None

    async def flushed(self) -> None:
        """Wait until all queued responses are written or the connection is lost."""
        await self._written.wait()

    def _take(self, request: wire.Request) -> None:
        method, body = request.method, request.body  # each access makes a copy
        handler = self._handlers.get(method) or self._own.get(method)
        size = len(body)
        try:
            if handler is None:
                raise Refused("UNIMPLEMENTED", f"unknown method {method[:METHOD_BYTES_MAX]!r}")
            if not request.deadline_ms:
                raise Refused("INVALID_ARGUMENT", "the call must have a deadline")
            caller = self.caller
            if caller is not None:
                handler = caller.handler(method, body, handler)
            self._work.admit(self._share, size)
        except Stopping as stopping:
            said: Said = {"id": request.id, "stopping": True, "message": str(stopping)}
            self._queue(said, None)
            return
        except Refused as refusal:
            self._queue(_refusal(request.id, refusal), None)
            return
        self._work.start(self._answer(handler, caller, request, body, size))

    async def _answer(
        self,
        handler: CallHandler,
        caller: Caller | None,
        request: wire.Request,
        payload: bytes,
        size: int,
    ) -> None:
        """Execute one request in its own task, which continues if the caller disconnects.

        Args:
            caller: The policy that authorized the request.
        """
        loop = self._loop
        expires = loop.time() + request.deadline_ms / 1000
        queued = False
        try:
            try:
                body = await handler(payload)
                if self.caller is not caller and self.caller is not None:
                    body = self.caller.still(request.method, payload, body)
                if not isinstance(body, bytes) or len(body) > BODY_BYTES_MAX:
                    raise ValueError(
                        f"invalid response: {type(body).__name__} of length {len(body)}"
                    )
                self._work.keep(self._share, len(body))
                size += len(body)
                answer: Said = {"id": request.id, "body": body}
            except Refused as refusal:
                answer = _refusal(request.id, refusal)
            except asyncio.CancelledError as stopped:
                if (task := asyncio.current_task()) is None or task.cancelling():
                    raise  # this task was canceled, not just something that the handler awaited
                answer = _refusal(request.id, internal_error(_named(request), stopped))
            except Exception as error:
                answer = _refusal(request.id, internal_error(_named(request), error))
            # The caller's timer started earlier, so after `expires` it has stopped waiting.
            if loop.time() < expires and not self._broken:
                self._queue(answer, size)
                queued = True
        finally:
            if not queued:
                self._give_back(size)

    def _give_back(self, size: int | None) -> None:
        if size is not None:
            self._work.release(self._share, size)

    def _queue(self, answer: Said, size: int | None) -> None:
        """Send a response, batched with the others that become ready in this loop iteration.

        Args:
            size: The bytes to release from `PortInFlight` once the response is sent, or None if the
                operation was never admitted.
        """
        if size is not None and self._share.operations == 1 and self._send_alone(answer):
            self._work.release(self._share, size)
            return
        self._answers.append((answer, size))
        self._written.clear()
        if not self._sends:
            self._sends = True
            self._loop.call_soon(self._send)

    def _send_alone(self, answer: Said) -> bool:
        """Send the response to a connection's only request immediately, without batching.

        Returns:
            False if the response must be queued, because it is large or the connection is busy.
        """
        is_large = len(answer.get("body", b"")) >= LARGE_BYTES
        if is_large or self._answers or not self._messages.has_room:
            return False
        self._messages.send(wire.Answers(answers=(answer,)).SerializeToString())
        return True

    def _send(self) -> None:
        """Send the queued responses, or pass them to the writer task under backpressure."""
        self._sends = False
        while self._answers and not self._gathered.is_set():
            if self._messages.has_room:
                self._messages.send(*self._next())
            else:
                self._gathered.set()
        if not self._answers:
            self._written.set()

    async def _write(self) -> None:
        try:
            while True:
                await self._gathered.wait()
                while self._answers:
                    async with asyncio.timeout(ANSWER_SECONDS_MAX):
                        await self._messages.write(*self._next())
                self._gathered.clear()
                self._written.set()
        except LOST:
            return  # the connection is lost, which the reader also sees
        except TimeoutError:
            log.warning("disconnecting a caller that does not read its responses")
            assert self._reader is not None, "the reader starts this task"
            self._reader.cancel()
        finally:
            self._broken = True
            self._written.set()

    def _next(self) -> tuple[bytes, bytes]:
        """Remove up to one batch of responses from the queue.

        Returns:
            The tail of the encoded message, and its head if that is sent separately.
        """
        pack = wire.Answers()
        taken = pack.answers
        size = 0
        while self._answers and len(taken) < PACK_ITEMS_MAX:
            body: bytes = self._answers[0][0].get("body", b"")
            size += len(body) + _ENVELOPE_BYTES
            if taken and size > PACK_BYTES_MAX:
                break
            answer, admitted = self._answers.popleft()
            self._give_back(admitted)
            if len(body) >= LARGE_BYTES and not taken:
                said = wire.Answer(id=answer["id"])
                return body, large_head(ANSWERS, said, ANSWER_BODY, len(body))
            taken.add(**answer)
        return pack.SerializeToString(), b""


def _refusal(number: int, refusal: Refused) -> Said:
    message = refusal.message.encode(errors="replace").decode()  # it may quote the caller's input
    return {"id": number, "code": refusal.code, "message": message}


def _named(request: wire.Request) -> str:
    return f"method {request.method!r}"
