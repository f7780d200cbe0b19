"""Exponential backoff for retries, and rate limiting for shard transfers.

Each delay is random, up to a limit that doubles with every retry (full jitter), so that clients do
not retry in lockstep. Source: "Exponential Backoff And Jitter", AWS Architecture Blog, 2015.
"""

import asyncio
from random import Random
from typing import Final

from shardkv.common.limits import TRANSFER_BYTES_PER_SECOND

BACKOFF_SECONDS_MIN: Final = 0.02
BACKOFF_SECONDS_MAX: Final = 0.25
"""The maximum backoff.

A group elects a leader within about 1 second. A much longer backoff would extend every outage,
while a few retries per second cost almost nothing.
"""
_DOUBLINGS_MAX: Final = 16


def exponential_delay(retries: int, initial: float, maximum: float) -> float:
    """Return `initial` doubled once for each earlier retry, up to `maximum`, without jitter."""
    delay: float = initial * 2 ** min(retries, _DOUBLINGS_MAX)
    return min(maximum, delay)


class Backoff:
    """Exponential backoff with full jitter, whose limit doubles from 20 ms up to 250 ms."""

    def __init__(self, rng: Random) -> None:
        self._rng = rng
        self._failures = 0

    def reset(self) -> None:
        self._failures = 0

    def next(self) -> float:
        """Return the next delay in seconds."""
        bound = exponential_delay(self._failures, BACKOFF_SECONDS_MIN, BACKOFF_SECONDS_MAX)
        self._failures += 1
        return self._rng.uniform(0, bound)


class RateLimit:
    """A byte rate limit that all incoming shard transfers on one node share."""

    def __init__(self, bytes_per_second: float = TRANSFER_BYTES_PER_SECOND) -> None:
        self._rate = bytes_per_second
        self.charged_bytes = 0  # total bytes charged
        self._free_at = 0.0  # the loop time at which the bytes charged so far are paid off

    def charge(self, size: int) -> float:
        """Charge `size` received bytes, and return how many seconds the caller must wait."""
        self.charged_bytes += size
        now = asyncio.get_running_loop().time()
        wait = self._free_at - now
        self._free_at = max(self._free_at, now) + size / self._rate
        return max(wait, 0.0)

    async def acquire(self, size: int) -> None:
        """Charge `size` received bytes, and wait as long as the rate limit requires."""
        if wait := self.charge(size):
            await asyncio.sleep(wait)
