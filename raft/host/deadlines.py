"""A priority queue of replica deadlines, so that a node needs only one timer.

Every heartbeat postpones a follower's deadline, and deadlines rarely move earlier. The queue is
therefore updated lazily: a replica is checked when its *recorded* deadline arrives, not whenever
the deadline changes. A follower with a live leader costs about one check per second instead of ten.
"""

from collections.abc import Iterator
from heapq import heappop, heappush
from itertools import count
from typing import Final, Generic, TypeVar

NEVER: Final = float("inf")
Sleeper = TypeVar("Sleeper")


class Deadlines(Generic[Sleeper]):
    """One recorded deadline per item, at or before its actual deadline."""

    def __init__(self) -> None:
        self._noted: dict[Sleeper, float] = {}
        self._queue: list[tuple[float, int, Sleeper]] = []  # may contain superseded items
        self._numbers = count()  # breaks ties in insertion order

    @property
    def first(self) -> float:
        """The earliest deadline in the queue, or infinity if it is empty."""
        return self._queue[0][0] if self._queue else NEVER

    def covers(self, sleeper: Sleeper, deadline: float) -> bool:
        """Return whether `sleeper` is already due at or before `deadline`."""
        return self._noted.get(sleeper, NEVER) <= deadline

    def note(self, sleeper: Sleeper, deadline: float) -> None:
        """Record a deadline for `sleeper`, unless an earlier one is already recorded."""
        if deadline < self._noted.get(sleeper, NEVER):
            self._noted[sleeper] = deadline
            heappush(self._queue, (deadline, next(self._numbers), sleeper))

    def take(self, now: float) -> Iterator[Sleeper]:
        """Remove and yield each item whose recorded deadline has arrived."""
        while self._queue and self._queue[0][0] <= now:
            deadline, _, sleeper = heappop(self._queue)
            if self._noted.get(sleeper) == deadline:
                del self._noted[sleeper]
                yield sleeper
