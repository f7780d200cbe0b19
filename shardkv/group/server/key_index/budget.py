"""The memory and the event loop time that the key indexes of one node share."""

import asyncio
from collections.abc import Callable
from typing import Final, NamedTuple

from shardkv.common.limits import MIB

STEP_SECONDS_MIN: Final = 0.002
STEP_SECONDS_MAX: Final = 0.008


class KeyIndexLimits(NamedTuple):
    """The sizes and thresholds of key indexes. Only tests and the simulator change them."""

    bytes_max: int = 16 * MIB
    """The memory limit for all indexes of a node."""
    page_keys: int = 24
    """See `KeyPages`."""
    scan_keys: int = 8192
    """A scan ends once it has indexed this many keys."""
    repeated_misses: int = 8
    """A range is indexed after it has missed this many times."""
    queue_misses: int = 64
    """The same for a lock queue, whose surroundings are never indexed."""
    scattered_misses: int = 32
    """After this many misses of different ranges, their surroundings are indexed too."""
    step_reads: int = 128
    """The maximum number of short range reads in one event loop iteration."""
    pause_seconds: float = 0.0
    """The time between the steps of a scan."""
    review_seconds: float = 60.0
    """An index is released after an interval of this length without a hit."""


def _stopped_clock() -> float:
    """A clock under which no step ever runs out of time."""
    return 0.0


class KeyIndexBudget:
    """Accounts for the memory of a node's indexes, and paces the scans that build them.

    Args:
        clock: Returns monotonic seconds, and advances within an event loop iteration. By default,
            only the number of reads limits a step.
    """

    def __init__(
        self, clock: Callable[[], float] = _stopped_clock, limits: KeyIndexLimits | None = None
    ) -> None:
        self.limits = limits or KeyIndexLimits()
        self.size = 0
        """The memory in use, in bytes."""
        self.refusals = 0
        """The number of misses that occurred while memory was short."""
        self.scanning = asyncio.Lock()
        """Held during a scan, so that buffers and pauses do not grow with the number of groups."""
        self._clock = clock
        self._step_until = 0.0
        self._reads_left = 0

    def has_space(self, *, read_ahead: bool) -> bool:
        """Return whether a scan may add keys.

        Read-ahead leaves space for ranges that are known to be hot, and those leave space for puts.
        """
        return self.size < self.limits.bytes_max * (0.75 if read_ahead else 0.9)

    async def pace(self) -> None:
        """Yield to the event loop if the current step is over. Call this before each read.

        A step lasts about as long as the other work before it, within limits. Otherwise, the slow
        listings that the index is meant to replace would starve its scan.
        """
        paused_at = self._clock()
        if self._reads_left <= 0 or paused_at >= self._step_until:
            await asyncio.sleep(self.limits.pause_seconds)
            now = self._clock()
            self._step_until = now + min(max(now - paused_at, STEP_SECONDS_MIN), STEP_SECONDS_MAX)
            self._reads_left = self.limits.step_reads
        self._reads_left -= 1
