"""The answering side of one stream of calls: requests in, answers out as soon as each is ready."""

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
"""The fields of an `Answer`. The message itself is made within the pack that it is sent in. If it
were made earlier, it would be copied there, and a large body would cost twice as much."""
_ENVELOPE_BYTES: Final = 32  # about what the rest of an answer adds to its body
_ANSWERS_QUEUED_MAX: Final = 4 * PACK_ITEMS_MAX
"""If more answers than this wait for their caller to read them, no more requests are read from it
until it has."""

LOST: Final = (grpc.aio.BaseError, ConnectionResetError)
"""What reading and writing raise when the partner is gone."""


class Messages(Protocol):
    """The messages of a stream after the hellos, by gRPC or directly. See `DirectConnection`."""

    async def each(self, take: Take) -> None: ...

    @property
    def has_room(self) -> bool: ...

    def send(self, message: bytes, head: bytes = b"") -> None: ...

    async def write(self, message: bytes, head: bytes = b"") -> None: ...


class GrpcMessages:
    """Messages that take gRPC's own stream, one at a time."""

    has_room = False

    def __init__(self, context: Context) -> None:
        self._context = context

    async def each(self, take: Take) -> None:
        read: Callable[[], Awaitable[object]] = self._context.read  # gives `EOF` at the end
        while isinstance(message := await read(), bytes):
            if (slow := take(message)) is not None:
                await slow

    def send(self, message: bytes, head: bytes = b"") -> None:
        raise AssertionError("a gRPC stream cannot send without waiting; use write()")

    async def write(self, message: bytes, head: bytes = b"") -> None:
        await self._context.write(head + message)


class ServerStream:
    """One stream of calls: takes requests, and sends the answers in the order they are ready."""

    def __init__(
        self,
        messages: Messages,
        handlers: dict[str, CallHandler],
        work: PortInFlight,
        own: Mapping[str, CallHandler],
    ) -> None:
        """
        Args:
            own: Handlers for this partner alone, for names that `handlers` lacks.
        """
        self._messages, self._handlers, self._work = messages, handlers, work
        self._own = own
        self._loop = asyncio.get_running_loop()
        self.caller: Caller | None = None
        """Judges each request by who has connected; None: all may be asked. It may change at any
        time, also for requests that are being answered."""
        self._share = ConnectionInFlight()
        # Each with the bytes to release once it is sent, as for `_queue`.
        self._answers: deque[tuple[Said, int | None]] = deque()
        self._gathered = asyncio.Event()  # the writer's task has something to do
        self._written = asyncio.Event()  # nothing waits to be written
        self._written.set()
        self._sends = False  # whether `_send` is to run in this turn of the loop
        self._broken = False  # whether answers can no longer reach the caller
        self._reader: asyncio.Task[object] | None = None

    async def read(self) -> None:
        """Take requests until the stream ends. Raises Violation, DecodeError."""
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
        """Return once every answer so far is handed to the connection, or that is lost."""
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
        asked: bytes,
        size: int,
    ) -> None:
        """Carry out one request, in a task of its own that goes on even if the caller leaves.

        Args:
            caller: Has judged the request.
        """
        loop = self._loop
        expires = loop.time() + request.deadline_ms / 1000
        queued = False
        try:
            try:
                body = await handler(asked)
                if self.caller is not caller and self.caller is not None:
                    body = self.caller.still(request.method, asked, body)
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
                    raise  # this very task is cancelled, not only what the handler awaited
                answer = _refusal(request.id, internal_error(_named(request), stopped))
            except Exception as error:
                answer = _refusal(request.id, internal_error(_named(request), error))
            # The caller counts its time from an earlier moment: past `expires` it has given up.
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
        """Send an answer, together with the others that become ready in this loop iteration.

        Args:
            size: What the operation holds of the port's `PortInFlight`, to be released once the
            answer is
                out; None: it was never admitted.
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
        """Send the answer to a connection's only request at once; no other can join it.

        Returns:
            False if the answer must be queued, because it is large or the connection is busy.
        """
        is_large = len(answer.get("body", b"")) >= LARGE_BYTES
        if is_large or self._answers or not self._messages.has_room:
            return False
        self._messages.send(wire.Answers(answers=(answer,)).SerializeToString())
        return True

    def _send(self) -> None:
        """Send what this turn of the loop gathered. If there is no room, the writer's task does."""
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
            return  # the connection is lost: the reader sees the same end
        except TimeoutError:
            log.warning("disconnecting a caller that does not read its responses")
            assert self._reader is not None, "the reader starts this task"
            self._reader.cancel()
        finally:
            self._broken = True
            self._written.set()

    def _next(self) -> tuple[bytes, bytes]:
        """Take answers that have gathered, up to one pack.

        Returns:
            Their message: its end, and its head if that is apart.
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
    message = refusal.message.encode(errors="replace").decode()  # it may quote what a caller sent
    return {"id": number, "code": refusal.code, "message": message}


def _named(request: wire.Request) -> str:
    return f"method {request.method!r}"
