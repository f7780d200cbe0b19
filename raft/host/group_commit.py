"""The group commit policy: how long a leader holds commands so that they share a log entry.

An entry costs a message and an fsync on every node, however few commands it holds. Two rules let
concurrent clients share that cost. Sharing pays only under load, so neither rule applies while
fewer than `CONCURRENCY_MIN` requests are in flight or queued. Each is then proposed at once.

1. While an entry of this leader is in flight, new requests wait for it to be applied.
2. After that, they also wait briefly for the next requests of the clients that were just answered.
   Clients that write in a loop would otherwise form two alternating batches, and each write would
   wait for two rounds. Linux's jbd2 journal delays its commits for the same reason.

The second rule only adds latency if those clients do not return immediately. Such a wait is a
*miss*. Frequent misses suspend the rule, which is then retried only occasionally.

The policy affects only the time of a proposal, never its order or its outcome.
"""

from math import inf
from typing import Final

CONCURRENCY_MIN: Final = 4
"""The number of concurrent requests from which the leader holds them.

Concurrency is the arrival rate times the latency, so it rises as soon as CPU time or the disk
becomes scarce, on any node of the group. The leader need not measure either.
"""
HOLD_SECONDS: Final = 0.01
"""The maximum wait under either rule. A round that takes longer, for example between regions,
overlaps with the next one, and the second rule is then not used.
"""
RETURN_ROUNDS: Final = 3
"""Maximum wait for answered clients to return, in replication rounds."""
RETURN_FRACTION: Final = 0.8
"""A wait is a miss if less than this fraction of the answered clients returned. Unrelated arrivals
at a steady rate reach only `RETURN_ROUNDS / (RETURN_ROUNDS + 1)`.
"""
MISS_PENALTY: Final = 8
"""A miss adds this to the penalty. A successful wait subtracts 1."""
PENALTY_TOLERATED: Final = 32
PENALTY_MAX: Final = 512
"""A miss suspends the second rule for `penalty - PENALTY_TOLERATED` rounds."""


class GroupCommit:
    """The policy's state for one node (see `batcher.py`). Times are event loop times, in seconds.

    Attributes:
        expected: The number of queued requests that ends the wait while no entry is in flight.
        deadline: The latest time at which queued requests are proposed.
    """

    def __init__(self, concurrency_min: int) -> None:
        self.concurrency_min = concurrency_min
        self.expected = 0
        self.deadline = -inf
        self._success_threshold = 0.0  # queued requests that make the current wait a success
        self._proposed_at = 0.0
        self._round_seconds = 0.0  # a moving average
        self._penalty = 0
        self._suspended_rounds = 0

    def on_proposed(self, now: float) -> None:
        """Record that an entry was appended to the log."""
        self._proposed_at = now
        self.deadline = now + HOLD_SECONDS

    def on_applied(self, now: float, answered: int, queued: int) -> None:
        """Record that the last in-flight entry was applied, and start waiting for its clients.

        Args:
            answered: The number of requests in the entry.
            queued: The number of requests that arrived while it was in flight.
        """
        seconds = now - self._proposed_at
        if seconds >= HOLD_SECONDS:
            return
        self._round_seconds += (seconds - self._round_seconds) / 8
        if self._suspended_rounds:
            self._suspended_rounds -= 1
        elif queued + answered >= self.concurrency_min:
            self.expected = queued + answered
            self._success_threshold = queued + RETURN_FRACTION * answered
            self.deadline = now + min(RETURN_ROUNDS * self._round_seconds, HOLD_SECONDS)

    def on_batch_closed(self, queued: int) -> None:
        """Record that a batch of `queued` requests is being proposed."""
        if not self.expected:
            return
        self.expected = 0
        if queued >= self._success_threshold:
            self._penalty = max(self._penalty - 1, 0)
        else:
            self._penalty = min(self._penalty + MISS_PENALTY, PENALTY_MAX)
            self._suspended_rounds = max(self._penalty - PENALTY_TOLERATED, 0)
