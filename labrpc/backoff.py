"""Exponential backoff for retries.

With full jitter, each delay is random, up to a limit that doubles with every retry, so that clients
do not retry in lockstep. Source: "Exponential Backoff And Jitter", AWS Architecture Blog, 2015.
"""

from random import Random
from typing import Final

BACKOFF_SECONDS_MIN: Final = 0.02
BACKOFF_SECONDS_MAX: Final = 0.25
"""The default maximum.

A group elects a leader within about 1 second. A much longer backoff would extend every outage,
while a few retries per second cost almost nothing.
"""
_DOUBLINGS_MAX: Final = 16


def exponential_delay(retries: int, initial: float, maximum: float) -> float:
    """Return `initial` doubled once for each earlier retry, up to `maximum`, without jitter."""
    delay: float = initial * 2 ** min(retries, _DOUBLINGS_MAX)
    return min(maximum, delay)


class Backoff:
    """Delays that double from `initial` up to `maximum` seconds.

    Args:
        rng: The source of full jitter, or None for exact delays.
    """

    def __init__(
        self,
        rng: Random | None,
        initial: float = BACKOFF_SECONDS_MIN,
        maximum: float = BACKOFF_SECONDS_MAX,
    ) -> None:
        self._rng = rng
        self._initial = initial
        self._maximum = maximum
        self._failures = 0

    def reset(self) -> None:
        self._failures = 0

    def next(self) -> float:
        """Return the next delay in seconds."""
        bound = exponential_delay(self._failures, self._initial, self._maximum)
        self._failures += 1
        return bound if self._rng is None else self._rng.uniform(0, bound)
