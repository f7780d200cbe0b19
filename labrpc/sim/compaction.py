"""The compaction backlog of a simulated disk, which blocks writers when it is full."""

import asyncio
from collections.abc import Callable
from math import inf
from typing import Final

STOP_BYTES: Final = 16 * 1024 * 1024
FREE_SHARE: Final = 0.25
"""Debt starts above this share of the limit. Stopped writes resume once the backlog falls to it."""
STEP_SECONDS: Final = 0.05


class CompactionBacklog:
    """The bytes that were written but are not compacted yet. It implements `DebtGauge`.

    Attributes:
        bytes_per_second: The speed of compaction. By default, no backlog ever forms.
        stops: How often the backlog has reached `STOP_BYTES`.

    Args:
        on_stop: Receives a future when writes stop, and None just before that future resolves.
    """

    def __init__(self, on_stop: "Callable[[asyncio.Future[None] | None], None]") -> None:
        self.bytes_per_second = inf
        self.stops = 0
        self.on_debt: Callable[[], None] | None = None
        self._on_stop = on_stop
        self._bytes = 0.0
        self._stop: asyncio.Future[None] | None = None

    @property
    def debt(self) -> tuple[float, str]:
        debt = (self._bytes / STOP_BYTES - FREE_SHARE) / (1 - FREE_SHARE)
        return (min(debt, 1.0), "level0") if debt > 0 else (0.0, "")

    def add(self, size: int) -> None:
        loop = asyncio.get_running_loop()
        if size and not self._bytes:
            loop.call_later(STEP_SECONDS, self._compact)
        self._bytes += size
        if self._bytes >= STOP_BYTES and self._stop is None:
            self.stops += 1
            self._stop = loop.create_future()
            self._on_stop(self._stop)
        if self.debt[0] and self.on_debt is not None:
            self.on_debt()

    def _compact(self) -> None:
        self._bytes = max(self._bytes - self.bytes_per_second * STEP_SECONDS, 0.0)
        if self._bytes:
            asyncio.get_running_loop().call_later(STEP_SECONDS, self._compact)
        if self._stop is not None and not self.debt[0]:
            stop, self._stop = self._stop, None
            self._on_stop(None)
            stop.set_result(None)
