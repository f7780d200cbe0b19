"""Recognizes the sources that do not contribute to an overload. Time is passed in.

Even at the front of a fair queue, a request waits for a running batch to finish, which doubles its
latency. A source that asks for little may therefore skip the queue, like a sparse flow in FQ-CoDel.

Invariant: all light sources together get at most `TOTAL_SHARE` of the usual throughput, so a flood
of new connections cannot bypass the limit.
"""

from math import inf
from typing import Final

PERIOD_SECONDS: Final = 1.0
SOURCE_SHARE: Final = 0.5
"""A source is light while it asks for less than this part of an equal share."""
TOTAL_SHARE: Final = 0.1
REQUEST_SHARE: Final = 0.25
"""One request gets at most this part of what remains for light sources in the period.

A busy client that has throttled itself can count as light. Without this limit, its larger requests
would use up the share that the other light sources need.
"""


class LightSources:
    """Counts what each source has asked for in the current period and in the one before."""

    def __init__(self) -> None:
        self._ends_at = -inf
        self._current: dict[object, int] = {}
        self._previous: dict[object, int] = {}
        self._granted = 0

    def record(self, source: object, cost: int, throughput: float, now: float) -> bool:
        """Record a request, and return whether its source is light.

        Args:
            throughput: The cost that the server usually completes in a second.
        """
        if now >= self._ends_at:
            self._previous = self._current if now < self._ends_at + PERIOD_SECONDS else {}
            self._current = {}
            self._ends_at = now + PERIOD_SECONDS
            self._granted = 0
        asked = self._current[source] = self._current.get(source, 0) + cost
        capacity = throughput * PERIOD_SECONDS
        sources = max(len(self._current), len(self._previous))
        allowed = capacity * min(SOURCE_SHARE / sources, TOTAL_SHARE)
        if max(asked, self._previous.get(source, 0)) > allowed:
            return False
        if cost > REQUEST_SHARE * (TOTAL_SHARE * capacity - self._granted):
            return False
        self._granted += cost
        return True
