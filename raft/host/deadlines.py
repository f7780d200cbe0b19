"""A priority queue of replica deadlines, so that a node needs only one timer.

Every heartbeat postpones a follower's deadline, and deadlines rarely move earlier. The queue is
therefore updated lazily: a replica is checked when its *recorded* deadline arrives, not whenever
the deadline changes. A follower with a live leader costs about one check per second instead of ten.
"""

from collections.abc import Iterator
from heapq import heappop, heappush
from itertools import count
from typing import Final

NEVER: Final = float("inf")


class DeadlineQueue[Item]:
    """One recorded deadline per item, at or before its actual deadline."""

    def __init__(self) -> None:
        self._scheduled: dict[Item, float] = {}
        self._queue: list[tuple[float, int, Item]] = []  # may contain superseded items
        self._sequence = count()  # breaks ties in insertion order

    @property
    def earliest(self) -> float:
        """The earliest deadline in the queue, or infinity if it is empty."""
        return self._queue[0][0] if self._queue else NEVER

    def is_due_by(self, item: Item, deadline: float) -> bool:
        """Return whether `item` is already due at or before `deadline`."""
        return self._scheduled.get(item, NEVER) <= deadline

    def schedule(self, item: Item, deadline: float) -> None:
        """Record a deadline for `item`, unless an earlier one is already recorded."""
        if deadline < self._scheduled.get(item, NEVER):
            self._scheduled[item] = deadline
            heappush(self._queue, (deadline, next(self._sequence), item))

    def pop_due(self, now: float) -> Iterator[Item]:
        """Remove and yield each item whose recorded deadline has arrived."""
        while self._queue and self._queue[0][0] <= now:
            deadline, _, item = heappop(self._queue)
            if self._scheduled.get(item) == deadline:
                del self._scheduled[item]
                yield item
