"""The event loops of the blocking client's thread, which run a chain of callbacks without polling.

One call takes a dozen callbacks, each of which schedules the next. asyncio would poll for I/O,
and so give up the GIL, before every one of them. These loops run callbacks in the same order, but
poll and check their timers only when none is ready, or after `CHAIN_SECONDS`.
"""

import asyncio
import threading
from collections import deque
from collections.abc import Callable
from contextvars import Context
from typing import Final

from labrpc import clock

CHAIN_SECONDS: Final = 0.0005


class _ChainingLoop(asyncio.BaseEventLoop):
    """Its clock keeps running when an application's tests freeze time."""

    time = staticmethod(clock.monotonic)
    _ready: deque[asyncio.Handle]
    _closed: bool
    _stopping: bool
    _debug: bool

    def _run_once(self) -> None:
        super()._run_once()  # type: ignore[misc]
        ready, until = self._ready, self.time() + CHAIN_SECONDS
        while ready and not self._stopping and self.time() < until:
            if not (handle := ready.popleft())._cancelled:
                handle._run()

    def call_soon[*Arguments](
        self,
        callback: Callable[[*Arguments], object],
        *arguments: *Arguments,
        context: Context | None = None,
    ) -> asyncio.Handle:
        if self._closed or self._debug:
            return super().call_soon(callback, *arguments, context=context)
        handle = asyncio.Handle(callback, arguments, self, context)
        self._ready.append(handle)
        return handle


class ClientLoop(_ChainingLoop, asyncio.EventLoop):
    """The loop of a process's cluster clients."""


class SocketlessLoop(_ChainingLoop):
    """The loop of an embedded store, which waits on a lock instead of making system calls."""

    def __init__(self) -> None:
        super().__init__()
        self._selector = self
        self._no_wake_up = threading.Lock()  # Released while a wake-up is pending.

    def select(self, timeout: float | None) -> None:
        self._no_wake_up.acquire(timeout=-1 if timeout is None else timeout)

    def _write_to_self(self) -> None:
        try:  # noqa: SIM105 - `suppress` costs three calls
            self._no_wake_up.release()
        except RuntimeError:  # A wake-up is already pending.
            pass

    def _process_events(self, events: None) -> None:
        """Do nothing, because `select` reports no events."""
