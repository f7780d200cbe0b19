"""Measures whether callbacks are queueing up in the event loop."""

import asyncio
from typing import Final

PROBE_SECONDS: Final = 0.02
LAG_SECONDS: Final = 0.005
"""A timer that fires this late had to wait for other callbacks or for the CPU."""
SMOOTHING: Final = 0.3
WATCH_SECONDS: Final = 2.0


class LoopLag:
    """Runs a timer for a while after each query, so that a healthy process pays nothing."""

    def __init__(self) -> None:
        self._due = 0.0
        self._watch_until = 0.0
        self._is_watching = False
        self._late_share = 0.0

    def is_lagging(self) -> bool:
        """Return whether most recent timers were late. The first query only starts measuring."""
        loop = asyncio.get_running_loop()
        self._watch_until = loop.time() + WATCH_SECONDS
        if not self._is_watching:
            self._is_watching = True
            self._late_share = 0.0
            self._schedule_probe(loop)
        return self._late_share > 0.5 or loop.time() > self._due + PROBE_SECONDS

    def _schedule_probe(self, loop: asyncio.AbstractEventLoop) -> None:
        self._due = loop.time() + PROBE_SECONDS
        loop.call_at(self._due, self._on_probe, loop)

    def _on_probe(self, loop: asyncio.AbstractEventLoop) -> None:
        now = loop.time()
        lag = max(0.0, now - self._due)
        is_late = lag > LAG_SECONDS
        # A sample stands for the time since the previous one, so a long wait weighs more.
        weight = min(1.0, SMOOTHING * (1 + lag / PROBE_SECONDS))
        sample = 1.0 if is_late else 0.0
        self._late_share += weight * (sample - self._late_share)
        self._is_watching = now < self._watch_until
        if self._is_watching:
            self._schedule_probe(loop)
