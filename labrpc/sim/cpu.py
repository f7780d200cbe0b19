"""A finite CPU for a simulated process, which then behaves like a single-threaded event loop.

Code takes no virtual time unless it calls `VirtualLoop.spend`. The process's own clock then
advances at once, so whatever it sends afterward leaves later, and its other callbacks wait until
the time has passed. Other processes are not affected.

Waiting callbacks run in the order of asyncio's loop. An iteration takes the callbacks that were
scheduled with `call_soon`, then the messages that have arrived, and then the timers that are due.
Whatever becomes ready during an iteration waits for the next one, however urgent it is.
"""

import asyncio
from collections import deque
from collections.abc import Callable
from contextvars import Context


class Cpu:
    """The run queue of one process. `VirtualLoop.limit_cpu` creates it.

    Args:
        context: A context of the process that nothing else uses. The loop runs its callbacks
            directly instead of queueing them here, but still suspends them during a pause.
        run: Runs a callback, and returns the seconds that it spent.
        call_after: Schedules a function in a context after some seconds, without clock skew.
    """

    def __init__(
        self,
        context: Context,
        run: Callable[[asyncio.Handle], float],
        call_after: Callable[[float, Callable[[], None], Context], None],
    ) -> None:
        self.context = context
        self.busy_seconds = 0.0
        """The total time that the process has spent."""
        self.longest_iteration = 0.0
        """The most time that it has spent in one iteration."""
        self._iteration_seconds = 0.0
        self._run = run
        self._call_after = call_after
        self._callbacks: list[asyncio.Handle] = []
        self._messages: list[asyncio.Handle] = []
        self._timers: list[asyncio.Handle] = []
        self._iteration: deque[asyncio.Handle] = deque()
        # Invariant: unless the process is idle, exactly one call of `_continue` is pending.
        self._is_idle = True

    def enqueue(self, handle: asyncio.Handle, *, is_message: bool) -> None:
        """Queue a callback that has become ready, for the process's next iteration."""
        if is_message:
            self._messages.append(handle)
        elif isinstance(handle, asyncio.TimerHandle):
            self._timers.append(handle)
        else:
            self._callbacks.append(handle)
        if self._is_idle:
            self._is_idle = False
            self._call_after(0.0, self._continue, self.context)

    def _continue(self) -> None:
        """Run callbacks until one of them spends time or the iteration ends."""
        iteration = self._iteration
        if not iteration:
            self._iteration_seconds = 0.0
            for queue in (self._callbacks, self._messages, self._timers):
                iteration.extend(queue)
                queue.clear()
        if not iteration:
            self._is_idle = True
            return
        seconds = 0.0
        while iteration and not seconds:
            handle = iteration.popleft()
            if not handle.cancelled():
                seconds = self._run(handle)
        self.busy_seconds += seconds
        self._iteration_seconds += seconds
        self.longest_iteration = max(self.longest_iteration, self._iteration_seconds)
        self._call_after(seconds, self._continue, self.context)
