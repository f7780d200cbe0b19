"""The in-process transport that an embedded store uses to call itself.

It serves the same handlers as a network transport. A call runs its handler in a task, and nothing
is lost or delayed.
"""

import asyncio
import logging

from labrpc.calls import CALLER, OWN_PROCESS, Caller, describe_caller, useful_seconds
from labrpc.errors import Refused, Unknown, Unreachable
from labrpc.transport import Address, CallHandler

log = logging.getLogger(__name__)


class InprocTransport:
    """A transport for a single address. Calls to other addresses fail."""

    def __init__(self, address: Address) -> None:
        self.address = address
        self._loop = asyncio.get_running_loop()
        self.handlers: dict[str, CallHandler] = {}
        self._running: dict[asyncio.Task[bytes], asyncio.Future[None]] = {}
        """Each handler's task, and the future on which its caller waits."""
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
        ended = self._running[task] = self._loop.create_future()
        task.add_done_callback(self._on_task_done)
        timer = self._loop.call_later(timeout, _end_wait, ended)
        try:
            await ended  # The handler continues if the caller stops waiting.
        finally:
            timer.cancel()
        if not task.done():
            raise Unknown(f"no response to {method} within {timeout:g} s")
        if task.cancelled():
            raise Unknown(f"{method} was canceled because the process is shutting down")
        return task.result()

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
        _end_wait(self._running.pop(task))
        if not task.cancelled():
            task.exception()  # retrieve it, so that asyncio does not log it if the caller has left

    def serve(self, method: str, handler: CallHandler) -> None:
        """See `labrpc.transport.Transport`."""
        self.handlers[method] = handler

    async def close(self) -> None:
        """Cancel the running handlers. Later calls raise `Unreachable`."""
        self._closed = True
        tasks = list(self._running)
        for task in tasks:
            task.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)


def _end_wait(ended: "asyncio.Future[None]") -> None:
    if not ended.done():
        ended.set_result(None)
