"""The policy that divides a node's time between its clients and optional data movement.

A node has one budget for all its groups. Each piece of work is charged after it is done, and the
charge tells the worker how long to pause before its next piece. Charges queue up behind each other,
so concurrent workers take turns and together use at most `percent` of the time. This is the generic
cell rate algorithm with the cost known only afterward.

Invariants:

- *Nothing holds the budget.* It is a point in time, not a lock, and only work that this node has
  already done advances it. Waiting for a peer costs nothing, so a slow or dead peer cannot use it
  up, and nodes that send to each other cannot deadlock.
- *Every pause is at most `PAUSE_SECONDS_MAX`.* Each worker therefore makes progress under any load.
- *A node without client load never pauses*, whatever it was charged before.

A *scan* reads local rows for a report or a comparison. It adds nothing to the log or the network,
so a client waits at most for its current step. Its pauses therefore reach their full length only at
a much higher load than those of a move.

The caller passes in the time, in seconds.
"""

from math import inf
from typing import Final

from shardkv.common.limits import BUSY_CHUNK_BYTES, CHUNK_BYTES_MAX, MIB, MOVE_BUDGET_PERCENT

BUSY_OPERATIONS: Final = 20.0
"""The rate of client operations per second from which the budget applies in full."""
SCAN_BUSY_OPERATIONS: Final = 2000.0
"""The same for scans. At this rate, clients need a large part of the event loop's time."""
SAMPLE_SECONDS: Final = 0.25
"""The minimum interval over which client operations are counted."""
PAUSE_SECONDS_MAX: Final = 0.5
"""The longest pause. A source pauses before it responds, so this must stay below the timeout of a
pull.
"""
CONTENDED_SECONDS: Final = 2.0
"""How long a move counts as being in progress after its last chunk."""
BYTE_SECONDS: Final = 1 / (32 * MIB)
"""The cost of a byte in addition to the measured time.

It stands for the work that cannot be attributed to a chunk, because it happens later or on other
threads: sending and receiving, writing the log, flushes and compactions.
"""


class MoveBudget:
    """One node's budget for moving data."""

    def __init__(self) -> None:
        self.percent = MOVE_BUDGET_PERCENT
        """The share of a busy node's time that optional work may use. Operators can change it."""
        self.load = 0.0
        """The client load at the last sample, from 0 (idle) to 1."""
        self.scan_load = 0.0
        """The same load on the scale for scans."""
        self.spent_seconds = 0.0
        """The total cost of all charges."""
        self._sampled_at = -inf
        self._operations = 0  # the operation count at the last sample
        self._moved_at = -inf  # when data was last moved under client load
        self._paid_at = -inf  # when the charges so far are paid off

    def is_sample_due(self, now: float) -> bool:
        return now - self._sampled_at >= SAMPLE_SECONDS

    def sample(self, now: float, operations: int) -> None:
        """Update the load from the total number of client operations that the node has handled."""
        # Cap the interval at 1 s, so that a long gap between samples does not dilute the load.
        rate = (operations - self._operations) / min(now - self._sampled_at, 1.0)
        if rate >= 0:  # The total falls when a replica is removed from the node.
            self.load = min(1.0, rate / BUSY_OPERATIONS)
            self.scan_load = min(1.0, rate / SCAN_BUSY_OPERATIONS)
        self._sampled_at, self._operations = now, operations
        if not self.load:
            self._paid_at = -inf

    def is_contended(self, now: float) -> bool:
        """Return whether the node has recently moved data while it had clients."""
        return now - self._moved_at < CONTENDED_SECONDS

    def chunk_bytes(self, paused: int) -> int:
        """Return the size limit of the next paced chunk, while `paused` other workers are pausing.

        Each worker continues after at most `PAUSE_SECONDS_MAX`, so many of them stay within the
        budget only if their chunks are smaller.
        """
        if not self.load:
            return CHUNK_BYTES_MAX
        affordable = PAUSE_SECONDS_MAX / (self._pause_after(BYTE_SECONDS) * (paused + 1))
        return max(1, min(BUSY_CHUNK_BYTES, int(affordable)))

    def charge(self, now: float, seconds: float, size: int) -> float:
        """Charge finished work, and return the pause that should follow it, in seconds.

        Args:
            seconds: How long the work blocked the event loop.
            size: The number of bytes that it read or wrote.
        """
        cost = seconds + size * BYTE_SECONDS
        self.spent_seconds += cost
        if size and self.load:
            self._moved_at = now
        return self._queue_up(now, self._pause_after(cost))

    def charge_scan(self, now: float, seconds: float) -> float:
        """Like `charge`, for a step of a scan."""
        self.spent_seconds += seconds
        return self._queue_up(now, self.scan_load * seconds * 100 / self.percent)

    def _queue_up(self, now: float, own_pause: float) -> float:
        pause = min(max(self._paid_at - now, 0.0) + own_pause, PAUSE_SECONDS_MAX)
        self._paid_at = now + pause
        return pause

    def _pause_after(self, cost: float) -> float:
        return self.load * cost * 100 / self.percent
