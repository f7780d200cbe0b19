"""A real event loop whose clock does not count the time in which the process was stalled."""

import asyncio
import time
from collections.abc import Coroutine
from typing import Any, Final

TICK_SECONDS: Final = 0.005
STEP_SECONDS_MAX: Final = 2 * TICK_SECONDS


class SteadyLoop(asyncio.SelectorEventLoop):
    """An event loop for tests that run both ends of a real connection in one process.

    On a busy machine, a process can be stalled for longer than a connection's timeouts. The
    ordinary loop then fires those timers although the other end has had no chance to respond. This
    loop reads its clock at least every `TICK_SECONDS`, and counts at most `STEP_SECONDS_MAX` from
    one reading to the next. Its clock is therefore real time on an idle machine, and never faster.

    A callback that blocks the loop looks like a stall, so a test of that needs the ordinary loop.
    """

    def __init__(self) -> None:
        self._now = self._read_at = time.monotonic()
        super().__init__()
        self._tick()

    def time(self) -> float:
        real = time.monotonic()
        self._now += min(real - self._read_at, STEP_SECONDS_MAX)
        self._read_at = real
        return self._now

    def advance(self, seconds: float) -> None:
        """Move the clock forward, so that a timeout expires at a moment that the test chooses."""
        self._now += seconds

    def _tick(self) -> None:
        self.call_later(TICK_SECONDS, self._tick)


def run_steadily[T](main: Coroutine[Any, Any, T]) -> T:
    """Like `asyncio.run`, but on a `SteadyLoop`."""
    with asyncio.Runner(loop_factory=SteadyLoop) as runner:
        return runner.run(main)
