"""Spreads work that precedes admission, such as decoding, over iterations of the event loop.

A burst from many clients arrives in one iteration. If the node decoded all of it there, Raft's
heartbeats could be late enough to cause an election.
"""

import asyncio
from collections.abc import Callable
from typing import Final

SLICE_SECONDS: Final = 0.05


class TimeSlice:
    """Lets callers continue until they have together used `SLICE_SECONDS` of one iteration.

    Args:
        clock: It must advance during an iteration, which uvloop's own clock does not.
    """

    def __init__(self, clock: Callable[[], float]) -> None:
        self._clock = clock
        self._ends_at: float | None = None

    async def wait(self) -> None:
        """Return at once if time is left, and otherwise in a later iteration."""
        while not self._has_time_left():  # noqa: ASYNC110 - each iteration starts a new slice
            await asyncio.sleep(0)

    def _has_time_left(self) -> bool:
        now = self._clock()
        if self._ends_at is None:
            self._ends_at = now + SLICE_SECONDS
            asyncio.get_running_loop().call_soon(self._end)
        return now < self._ends_at

    def _end(self) -> None:
        self._ends_at = None
