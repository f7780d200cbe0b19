"""One call on a `BatchingServer`, from its first message to its status."""

import asyncio
import inspect
import logging
import time
from collections.abc import AsyncIterator, Awaitable, Callable, Mapping, Sequence
from functools import partial
from typing import Any, Final, NoReturn

import grpc.aio
from grpc._cython import cygrpc  # type: ignore[attr-defined]  # private, so it has no stubs

from labrpc.grpc.direct.direct import MessageCallback
from labrpc.grpc.server.in_flight import internal_error

Metadata = Sequence[tuple[str, str | bytes]]
_Stopped = asyncio.Future[Awaitable[object] | None]
"""Resolves when delivery stops, with an awaitable to wait for or with None at end of stream."""

_NO_DEADLINE_SECONDS: Final = 1e12
"""gRPC reports a call without a deadline as one whose deadline is even further away."""
_OK: Final = grpc.StatusCode.OK.value[0]

log = logging.getLogger("labrpc.grpc.server_call")


class ServerCall:
    """Runs a `grpc.aio` handler, and implements the required subset of `ServicerContext`.

    As in `grpc.aio`, a streaming handler is cancelled when its client disconnects. A unary handler
    runs to its end instead, which saves one event per call, unless it calls `cancel_with_client`.

    A call whose messages are raw bytes is also a `MessageStream`, which needs no task switch to
    receive or send a message.

    Args:
        event: The event that announced the call.
        on_release: Called once the handler has ended and gRPC has completed every operation.

    Attributes:
        was_abandoned: Whether the call ended before its request could be read.
    """

    __slots__ = (
        "_auth_context", "_call", "_deadline", "_handler", "_has_failed", "_headers_sent",
        "_is_sending", "_is_watched", "_metadata", "_on_release", "_peer", "_pending", "_sent",
        "_status_sent", "_task", "was_abandoned",
    )  # fmt: skip

    def __init__(self, event: Any, on_release: Callable[["ServerCall"], None]) -> None:
        self._call = event.call
        self._deadline: float = event.call_details.deadline
        self._metadata: Metadata = event.invocation_metadata
        self._on_release = on_release
        self._handler: Any = None
        self._task: asyncio.Task[None] | None = None
        self._pending = 0  # the batches of operations that gRPC has not completed
        self._sent: asyncio.Event | None = None  # wakes the writers that wait for a send
        self._is_sending = self._has_failed = False
        self._is_watched = self.was_abandoned = False
        self._headers_sent = self._status_sent = False
        self._peer: str | None = None
        self._auth_context: Mapping[str, Sequence[bytes]] | None = None

    # The server's interface

    def start(self, handler: "grpc.RpcMethodHandler[Any, Any]") -> None:
        """Receive the request, if the method takes a single one, and run the handler."""
        self._handler = handler
        if handler.unary_unary is None:
            self._cache_identity()
            self.cancel_with_client()
        if handler.request_streaming:
            self._spawn(self._requests())
        else:
            self._submit([cygrpc.ReceiveMessageOperation(0)], self._on_request)

    def reject(self, code: grpc.StatusCode, details: str, metadata: Metadata = ()) -> None:
        """Fail the call without running a handler."""
        self._send_status(code.value[0], details, metadata)

    def cancel(self) -> None:
        """Cancel the handler, if it is running."""
        if self._task is not None:
            self._task.cancel()

    # The handler's interface

    def cancel_with_client(self) -> None:
        """Cancel the handler if the client cancels the call, disconnects or times out."""
        if not self._is_watched:
            self._is_watched = True
            self._submit([cygrpc.ReceiveCloseOnServerOperation(0)], self._on_close)

    async def read(self) -> Any:
        """Return the next request, or `grpc.aio.EOF` after the last one."""
        event = await self._complete([cygrpc.ReceiveMessageOperation(0)])
        message = event.batch_operations[0].message()
        return grpc.aio.EOF if message is None else self._decode(message)

    async def for_each(self, callback: MessageCallback) -> None:
        """Pass every request to `callback` in the event that delivers it."""
        while True:
            stopped: _Stopped = asyncio.get_running_loop().create_future()
            self._receive_for(callback, stopped)
            if (pending := await stopped) is None:
                return
            await pending

    @property
    def is_writable(self) -> bool:
        """Whether `send` may be called. gRPC takes one message at a time."""
        return not (self._is_sending or self._status_sent)

    def send(self, message: bytes, head: bytes = b"") -> None:
        """Send a response without waiting for flow control."""
        self._is_sending = True
        operation = cygrpc.SendMessageOperation(head + message, 0)
        self._submit(self._with_headers(operation), self._on_sent)

    async def write(self, response: Any, head: bytes = b"") -> None:
        """Send a response, and wait until flow control has accepted it."""
        await self.drain()
        serialize = self._handler.response_serializer
        self.send(response if serialize is None else serialize(response), head)
        await self.drain()

    async def abort(
        self, code: grpc.StatusCode, details: str = "", trailing_metadata: Metadata = ()
    ) -> NoReturn:
        """Fail the call, and end the handler by raising `grpc.aio.AbortError`."""
        self._cache_identity()
        self._send_status(code.value[0], details, trailing_metadata)
        raise grpc.aio.AbortError(details)

    def invocation_metadata(self) -> Metadata:
        return self._metadata

    def time_remaining(self) -> float | None:
        seconds = self._deadline - time.time()
        return None if seconds > _NO_DEADLINE_SECONDS else max(seconds, 0.0)

    def peer(self) -> str:
        if self._peer is None:
            self._peer = self._open_call().peer().decode()
        return self._peer

    def auth_context(self) -> Mapping[str, Sequence[bytes]]:
        if self._auth_context is None:
            properties = cygrpc.auth_context(self._open_call()) or {}
            self._auth_context = {name.decode(): values for name, values in properties.items()}
        return self._auth_context

    # Messages of a stream

    def _receive_for(self, callback: MessageCallback, stopped: _Stopped) -> None:
        if self._status_sent:
            raise ConnectionResetError("the call has ended")
        on_event = partial(self._on_message, callback, stopped)
        self._submit([cygrpc.ReceiveMessageOperation(0)], on_event)

    def _on_message(self, callback: MessageCallback, stopped: _Stopped, event: Any) -> None:
        if not event.success:
            self._on_stream_event(stopped, event)
        if stopped.done():
            return
        try:
            message = event.batch_operations[0].message()
            pending = None if message is None else callback(message)
            if message is not None and pending is None:
                self._receive_for(callback, stopped)
            elif not stopped.done():
                stopped.set_result(pending)
        except Exception as error:
            if not stopped.done():
                stopped.set_exception(error)

    def _on_sent(self, event: Any) -> None:
        self._is_sending = False
        self._has_failed = self._has_failed or not event.success
        if self._has_failed and not self._status_sent:
            self.cancel()
        if self._sent is not None:
            self._sent.set()

    async def drain(self) -> None:
        """Wait until no message is being sent, or raise `ConnectionResetError`."""
        while self._is_sending:
            sent = self._sent = self._sent or asyncio.Event()
            sent.clear()
            await sent.wait()
        if self._has_failed or self._status_sent:
            raise ConnectionResetError("the call has ended")

    # Running the handler

    def _on_request(self, event: Any) -> None:
        message = event.batch_operations[0].message()
        if message is None:
            self.was_abandoned = True
            self.reject(grpc.StatusCode.INTERNAL, "the call ended without a request message")
        else:
            self._spawn(message)

    async def _requests(self) -> AsyncIterator[Any]:
        while (request := await self.read()) is not grpc.aio.EOF:
            yield request

    def _spawn(self, request: bytes | AsyncIterator[Any]) -> None:
        self._task = asyncio.get_running_loop().create_task(self._run(request))
        self._task.add_done_callback(self._on_handler_done)

    async def _run(self, request: bytes | AsyncIterator[Any]) -> None:
        handler = self._handler
        method = (
            handler.unary_unary
            or handler.unary_stream
            or handler.stream_unary
            or handler.stream_stream
        )
        result = method(self._decode(request) if isinstance(request, bytes) else request, self)
        if not handler.response_streaming:
            self._send_status(_OK, "", (), self._encode(await result))
            return
        if inspect.isasyncgen(result):
            async for response in result:
                await self.write(response)
        else:
            await result
        self._send_status(_OK, "")

    def _on_handler_done(self, task: "asyncio.Task[None]") -> None:
        error = None if task.cancelled() else task.exception()
        if not self._status_sent:
            self._cache_identity()
            if error is None or isinstance(error, ConnectionResetError):
                self.reject(grpc.StatusCode.UNAVAILABLE, "the call was interrupted")
            else:
                self.reject(grpc.StatusCode.INTERNAL, internal_error("a gRPC call", error).message)
        elif error is not None and not isinstance(error, grpc.aio.AbortError):
            log.error("a gRPC handler failed after it had sent its status", exc_info=error)
        self._task = None
        self._release_if_done()

    def _on_close(self, event: Any) -> None:
        if event.batch_operations[0].cancelled() and not self._status_sent:
            self.cancel()

    def _decode(self, message: bytes) -> Any:
        deserialize = self._handler.request_deserializer
        return message if deserialize is None else deserialize(message)

    def _encode(self, response: Any) -> Any:
        serialize = self._handler.response_serializer
        return cygrpc.SendMessageOperation(
            response if serialize is None else serialize(response), 0
        )

    def _cache_identity(self) -> None:
        """Keep the caller's identity for work that outlives the call, such as its audit event."""
        self.peer()
        self.auth_context()

    # gRPC's operations

    def _open_call(self) -> Any:
        if self._call is None:
            raise ConnectionResetError("the call has ended")
        return self._call

    def _with_headers(self, *operations: Any) -> list[Any]:
        if self._headers_sent:
            return [*operations]
        self._headers_sent = True
        return [cygrpc.SendInitialMetadataOperation(None, 0), *operations]

    def _send_status(self, code: int, details: str, metadata: Metadata = (), *message: Any) -> None:
        if self._status_sent:
            return
        text = details.encode(errors="replace")
        operations = self._with_headers(
            *message, cygrpc.SendStatusFromServerOperation(metadata, code, text, 0)
        )
        if not self._is_watched:
            operations.append(cygrpc.ReceiveCloseOnServerOperation(0))
        self._submit(operations, None)
        self._status_sent = True

    async def _complete(self, operations: list[Any]) -> Any:
        """Perform a stream's operations. Raises `ConnectionResetError` if the call has ended."""
        if self._status_sent:
            raise ConnectionResetError("the call has ended")
        completed: asyncio.Future[Any] = asyncio.get_running_loop().create_future()
        self._submit(operations, partial(self._on_stream_event, completed))
        return await completed

    def _on_stream_event(self, completed: "asyncio.Future[Any]", event: Any) -> None:
        if not event.success and not self._status_sent:
            self.cancel()  # This also cancels `completed` if the handler itself awaits it.
        if completed.done():
            return
        if event.success:
            completed.set_result(event)
        else:
            completed.set_exception(ConnectionResetError("the client has disconnected"))

    def _submit(self, operations: list[Any], callback: Callable[[Any], None] | None) -> None:
        tag = partial(self._on_event, callback)
        if error := self._open_call().start_server_batch(operations, tag):
            raise RuntimeError(f"gRPC rejected a batch of operations with call error {error}")
        self._pending += 1

    def _on_event(self, callback: Callable[[Any], None] | None, event: Any) -> None:
        self._pending -= 1
        if callback is not None:
            callback(event)
        self._release_if_done()

    def _release_if_done(self) -> None:
        if not self._pending and self._task is None:
            # Do not leave this to the garbage collector: the call holds gRPC's buffers.
            self._call = None
            self._on_release(self)
