"""Delivers the events of a gRPC completion queue to the event loop, many per wake-up."""

import asyncio
import contextvars
import threading
import time
from typing import Any, Final

from grpc._cython import cygrpc  # type: ignore[attr-defined]  # private, so it has no stubs

from labrpc.system.threads import remove_timer_slack

EVENTS_PER_TURN_MAX: Final = 256
"""Events handled before the loop runs its other callbacks, such as Raft's heartbeats."""
TURN_SECONDS_MAX: Final = 0.05
"""The same limit for a process that gets little CPU time."""
_EVENTS_PER_CLOCK_READING: Final = 16

_TIMEOUT: Final = cygrpc.CompletionType.queue_timeout
_SHUTDOWN: Final = cygrpc.CompletionType.queue_shutdown


class CompletionQueue:
    """A completion queue whose tags are callbacks, which the event loop calls with their event.

    The queue has no file descriptor, so a thread waits on it while it is empty. After the first
    event, the thread pauses and the loop polls the queue itself, once per iteration, until it finds
    the queue empty. Under load, an event therefore needs no thread switch.
    """

    def __init__(self) -> None:
        self.core = cygrpc.CompletionQueue()
        self._loop = asyncio.get_running_loop()
        self._context = contextvars.copy_context()
        self._empty = threading.Lock()  # Released when the loop hands the queue back.
        self._empty.acquire()
        self._closed: asyncio.Future[None] = self._loop.create_future()
        self._thread = threading.Thread(target=self._wait, name="grpc-events", daemon=True)
        self._thread.start()
        # While another port's thread waits on its queue, gRPC polls an empty one by waiting for
        # zero seconds. Timer slack would make that a real sleep, several times for each call.
        remove_timer_slack()

    async def close(self) -> None:
        """Deliver the events of all operations that were started, and stop the thread."""
        self.core.shutdown()
        await asyncio.shield(self._closed)
        self._thread.join()

    def _wait(self) -> None:
        while not self._closed.done():
            try:
                self._loop.call_soon_threadsafe(
                    self._dispatch, self.core.poll(None), context=self._context
                )
            except RuntimeError:
                if self._loop.is_closed():
                    return
                raise
            self._empty.acquire()

    def _poll(self) -> None:
        event = self.core.poll(0)
        if event.completion_type == _TIMEOUT:
            self._empty.release()
        else:
            self._dispatch(event)

    def _dispatch(self, event: Any) -> None:
        until = time.monotonic() + TURN_SECONDS_MAX
        try:
            for remaining in range(EVENTS_PER_TURN_MAX - 1, -1, -1):
                kind = event.completion_type
                if kind == _SHUTDOWN:
                    self._closed.set_result(None)
                if kind in (_TIMEOUT, _SHUTDOWN):
                    break
                event.tag(event)
                if not remaining % _EVENTS_PER_CLOCK_READING and time.monotonic() > until:
                    break
                if remaining:
                    event = self.core.poll(0)
        finally:  # The loop reports a callback's exception; the remaining events are not lost.
            if self._closed.done():
                self._empty.release()
            else:
                self._loop.call_soon(self._poll)
