"""One interface for a stream's messages after its handshake, whichever connection carries them.

Calls and channels use only `MessageStream`. A `DirectConnection`, a call of the built-in HTTP/2
client and a call on the batching server implement it themselves, and `AwaitedMessages` adapts the
calls of `grpc.aio`.
"""

import asyncio
import sys
from collections.abc import Awaitable
from typing import Any, Protocol

from labrpc.grpc.direct.direct import DirectConnection, MessageCallback
from labrpc.grpc.handshake import ProtocolViolation


class MessageStream(Protocol):
    """Ordered messages in both directions. `DirectConnection` documents the methods."""

    async def for_each(self, callback: MessageCallback) -> None: ...

    @property
    def is_writable(self) -> bool: ...

    def send(self, message: bytes, head: bytes = b"") -> None: ...

    async def write(self, message: bytes, head: bytes = b"") -> None: ...

    async def drain(self) -> None: ...


def messages_of(call: Any) -> MessageStream:
    """Return the messages of a gRPC call, given its call object or its servicer context."""
    if hasattr(getattr(call, "_cython_call", None), "send_serialized_message"):
        return _ClientMessages(call)
    messages: MessageStream = call if hasattr(call, "for_each") else AwaitedMessages(call)
    return messages


class AwaitedMessages:
    """The messages of a `grpc.aio` call, which cannot send without waiting."""

    is_writable = False

    def __init__(self, call: Any) -> None:
        self._call = call

    async def for_each(self, callback: MessageCallback) -> None:
        while isinstance(message := await self._call.read(), bytes):  # `EOF` at the end
            if (pending := callback(message)) is not None:
                await pending

    def send(self, message: bytes, head: bytes = b"") -> None:
        raise AssertionError("this stream cannot send without waiting; use write()")

    async def write(self, message: bytes, head: bytes = b"") -> None:
        await self._call.write(head + message)

    async def drain(self) -> None:
        """Return at once, because `write` has already waited."""


class _ClientMessages(AwaitedMessages):
    """The messages of a `grpc.aio` client call, whose status survives a failed write.

    If the server has just closed the stream, grpcio's public `write` replaces the server's status
    with "Internal error from Core". This class calls the private method below it instead.
    """

    async def write(self, message: bytes, head: bytes = b"") -> None:
        call = self._call
        await call.wait_for_connection()
        if call.done():
            raise asyncio.InvalidStateError("the stream is closed")
        try:
            await call._cython_call.send_serialized_message(head + message)
        except sys.modules["grpc.aio"].InternalError:
            raise asyncio.InvalidStateError("the stream is closed") from None
        except asyncio.CancelledError:
            call.cancel()  # gRPC accepts no other write while this one is pending
            raise


class _Marker(Exception):
    """The peer has sent its last message over gRPC."""


class UpgradableStream:
    """A stream that starts on gRPC, and moves to a direct connection once that is established.

    No message waits for the direct connection, so a firewall that blocks it delays nothing.

    Each side ends its gRPC messages with a *marker*, an empty message, and sends all later ones
    directly. The client does so when the server has accepted its key, and the server when it has
    received the client's marker.

    **Invariant: the move neither loses, duplicates nor reorders a message.** Every message is sent
    once, on one connection. A side reads its direct connection only after the marker, and therefore
    after everything that was sent over gRPC. Without a marker, the stream stays on gRPC.

    Args:
        direct: Resolves to the direct connection, if one is ever established.
    """

    def __init__(self, grpc: MessageStream, direct: "asyncio.Future[DirectConnection]") -> None:
        self._grpc = self._outgoing = grpc
        self._direct = direct
        self._write_lock = asyncio.Lock()  # it is fair, so waiting writes keep their order
        self._writes = 0  # in progress or waiting for the lock; `send` must not overtake them
        self.is_upgraded = False
        """Whether this side has started to move its messages to the direct connection."""

    async def for_each(self, callback: MessageCallback) -> None:
        def until_marker(message: bytes) -> Awaitable[object] | None:
            if not message:
                raise _Marker
            return callback(message)

        try:
            return await self._grpc.for_each(until_marker)
        except _Marker:
            if not self._direct.done() or self._direct.cancelled():
                raise ProtocolViolation("the stream has no direct connection to move to") from None
        await self.upgrade()
        return await self._direct.result().for_each(callback)

    @property
    def is_writable(self) -> bool:
        return not self._writes and self._outgoing.is_writable

    def send(self, message: bytes, head: bytes = b"") -> None:
        self._outgoing.send(message, head)

    async def write(self, message: bytes, head: bytes = b"") -> None:
        self._writes += 1
        try:
            async with self._write_lock:
                await self._outgoing.write(message, head)
        finally:
            self._writes -= 1

    async def drain(self) -> None:
        await self._grpc.drain()
        await self._outgoing.drain()

    async def upgrade(self) -> None:
        """Send the marker, unless that has happened. The direct connection must be established."""
        if self.is_upgraded:
            return
        self.is_upgraded = True
        self._writes += 1
        try:
            async with self._write_lock:
                self._outgoing = self._direct.result()
                await self._grpc.write(b"")
        finally:
            self._writes -= 1
