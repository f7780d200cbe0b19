"""The in-process transport that an embedded store uses to call itself.

It serves the same handlers as a network transport. A call runs its handler in a task, and a frame
is delivered in the next event loop iteration. Nothing is lost, reordered or delayed.
"""

import asyncio
import logging

from labrpc.calls import CALLER, OWN_PROCESS, Caller, describe_caller, useful_seconds
from labrpc.errors import Refused, Unknown, Unreachable
from labrpc.transport import Address, CallHandler, FrameHandler, PeerDownHandler

log = logging.getLogger(__name__)


class InprocTransport:
    """A transport for a single address. Calls to other addresses fail, and frames are dropped."""

    def __init__(self, address: Address) -> None:
        self.address = address
        self._loop = asyncio.get_running_loop()
        self.handlers: dict[str, CallHandler] = {}
        self._listener: FrameHandler | None = None
        self._channels: dict[tuple[Address, bool], InprocChannel] = {}
        self._running: dict[asyncio.Task[bytes], None] = {}
        self._closed = False

    async def call(self, to: Address, method: str, body: bytes, *, timeout: float) -> bytes:
        """See `labrpc.transport.Transport`."""
        if self._closed or to != self.address:
            raise Unreachable(f"nothing is listening at {to} in this process")
        handler = self.handlers.get(method)
        if handler is None:
            raise Refused("UNIMPLEMENTED", f"unknown method {method}")
        if timeout <= 0:
            raise Unreachable("deadline exceeded before the call was made")
        now = self._loop.time()
        timeout = useful_seconds(method, timeout, now)
        described = describe_caller(self, method, now + timeout)
        task = self._loop.create_task(self._handle(method, handler, body, described))
        self._running[task] = None
        task.add_done_callback(self._on_task_done)
        caller = asyncio.current_task()
        cancelled = 0 if caller is None else caller.cancelling()
        try:
            async with asyncio.timeout(timeout):
                await asyncio.wait([task])  # The handler continues if the caller stops waiting.
                return task.result()
        except TimeoutError:
            raise Unknown(f"no response to {method} within {timeout:g} s") from None
        except asyncio.CancelledError:
            # When `asyncio.run` exits, both tasks are canceled. A caller that mistook this for a
            # lost response would retry, and the program would never exit.
            is_caller_cancelled = caller is not None and caller.cancelling() > cancelled
            if task.cancelled() and not is_caller_cancelled:
                raise Unknown(
                    f"{method} was canceled because the process is shutting down"
                ) from None
            raise

    async def call_inline(self, method: str, body: bytes, timeout: float) -> bytes:
        """Like `call`, but run the handler in the caller's task, which must enforce `timeout`.

        The call counts as the process's own, so it is not subject to admission control.
        """
        if self._closed:
            raise Unreachable("the transport is closed")
        caller = Caller(OWN_PROCESS, self._loop.time() + timeout)
        return await self._handle(method, self.handlers[method], body, caller)

    async def _handle(
        self, method: str, handler: CallHandler, body: bytes, caller: Caller
    ) -> bytes:
        CALLER.set(caller)
        try:
            return await handler(body)
        except Refused:
            raise
        except Exception:
            log.exception("method %s failed", method)
            raise Refused("INTERNAL", "internal error; see the server's log for details") from None

    def _on_task_done(self, task: "asyncio.Task[bytes]") -> None:
        del self._running[task]
        if not task.cancelled():
            task.exception()  # retrieve it, so that asyncio does not log it if the caller has left

    def channel(self, to: Address, *, bulk: bool = False) -> "InprocChannel":
        """See `labrpc.transport.Transport`."""
        channel = self._channels.get((to, bulk))
        if channel is None:
            channel = self._channels[to, bulk] = InprocChannel(self, to)
        return channel

    def serve(self, method: str, handler: CallHandler) -> None:
        """See `labrpc.transport.Transport`."""
        self.handlers[method] = handler

    def listen(self, handler: FrameHandler) -> None:
        """See `labrpc.transport.Transport`."""
        self._listener = handler

    def on_peer_down(self, handler: PeerDownHandler) -> None:
        """Never call `handler`, because this transport has no peers."""

    def deliver_frame(self, to: Address, frame: bytes) -> bool:
        """Deliver a frame to this process's listener. Return False if it is for another address."""
        if self._closed or to != self.address or self._listener is None:
            return False
        self._loop.call_soon(self._listener, frame)
        return True

    async def close(self) -> None:
        """Cancel the running handlers. Later calls raise `Unreachable`."""
        self._closed = True
        tasks = list(self._running)
        for task in tasks:
            task.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)


class InprocChannel:
    """A channel from this process to itself; see `labrpc.transport.Channel`."""

    def __init__(self, transport: InprocTransport, to: Address) -> None:
        self._transport = transport
        self._to = to

    queued_bytes = 0  # frames are never queued

    def send(self, frame: bytes) -> bool:
        return self._transport.deliver_frame(self._to, frame)

    async def drained(self) -> None:
        return
