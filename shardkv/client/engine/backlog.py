"""Decides which of a link's queued operations are still worth sending. Time is passed in.

If operations arrive faster than the group completes them, the oldest one has always nearly timed
out. Sending them in order would spend the group's whole capacity on replies that come too late.

Nothing is given up on a guess alone, because a burst may finish just in time. The rules apply only
while the group replies and callers nevertheless give up:

- After **timeouts**, an operation fails early if too little of its time remains, or will
  remain when its turn comes.
- After **cancellations**, as by `asyncio.timeout`, the deadlines are unknown, so the newest
  operations go first.
"""

from collections.abc import Sequence
from math import inf
from typing import Final

from labrpc.calls import NORMAL
from shardkv.client.engine.operation import TICK_SECONDS, Pending

EVIDENCE_SECONDS: Final = 1.0
"""For how long the rules apply after callers have given up."""
TIMEOUTS_MIN: Final = 16
"""Fewer timeouts between two replies may have another cause, such as a locked key."""
LATENCY_MARGIN: Final = 2.5
"""An operation is sent only if this multiple of the recent latency remains."""
WAIT_SHARE_MIN: Final = 0.15
"""An operation that has used less than this share of its timeout is always sent."""
RATE_SECONDS_MIN: Final = 0.25
RATE_SECONDS_MAX: Final = 2.0
RATE_SHARE_OF_TIMEOUT: Final = 0.2
"""The rate predicts a wait of up to one timeout, so a longer timeout needs a longer measurement."""
SMOOTHING: Final = 0.25


class Backlog:
    """The evidence that one link has more operations than its group can complete in time."""

    def __init__(self) -> None:
        self.may_shed = True
        self.sheds_until = -inf
        self.is_shedding = False  # As of the last reply. It spares the hot path the clock.
        self.newest_first_until = -inf
        self.latency = 0.0
        self._rate = inf  # Operations completed per second.
        self._completed = 0
        self._counting_since = -inf
        # Counted since the last reply.
        self._timeouts = 0
        self._cancellations = 0

    def on_abandoned(self, pending: Pending, now: float) -> None:
        """Record an operation that ended without a reply."""
        if pending.future.cancelled():
            self._cancellations += 1
        elif pending.deadline <= now + TICK_SECONDS:
            self._timeouts += 1

    def on_reply(
        self, batch: Sequence[Pending], latency: float, now: float, *, is_throttled: bool = False
    ) -> None:
        """Record a reply, before its results are delivered.

        Args:
            is_throttled: Whether the node has reported overload.
        """
        self.latency += SMOOTHING * (latency - self.latency)
        if batch[0].future.done():
            for pending in batch:
                if pending.future.done():
                    self.on_abandoned(pending, now)
        is_confirmed = is_throttled or now < self.sheds_until
        if self._timeouts >= (1 if is_confirmed else TIMEOUTS_MIN) and self.may_shed:
            if now >= self.sheds_until:
                self._rate = inf
                self._completed = 0
                self._counting_since = now
            self.sheds_until = now + EVIDENCE_SECONDS
        self.is_shedding = now < self.sheds_until
        if self.is_shedding:
            self._measure_rate(len(batch), batch[0].timeout, now)
        # Occasional cancellations are normal, and must not starve the oldest operations.
        if 2 * self._cancellations > len(batch):
            self.newest_first_until = now + EVIDENCE_SECONDS
        self._timeouts = self._cancellations = 0

    def _measure_rate(self, completed: int, timeout: float, now: float) -> None:
        self._completed += completed
        seconds = now - self._counting_since
        if seconds >= min(max(RATE_SHARE_OF_TIMEOUT * timeout, RATE_SECONDS_MIN), RATE_SECONDS_MAX):
            self._rate = self._completed / seconds
            self._completed = 0
            self._counting_since = now

    def should_shed(self, pending: Pending, now: float, ahead: int = 0) -> bool:
        """Return whether to fail an operation instead of sending it, and count it if so.

        A write that may have been applied is never shed, because shedding is a definite failure.

        Args:
            ahead: The number of operations that will be sent first.
        """
        if now >= self.sheds_until or pending.priority != NORMAL or pending.maybe_applied:
            return False
        needed = min(LATENCY_MARGIN * self.latency, (1 - WAIT_SHARE_MIN) * pending.timeout)
        if pending.deadline - now - ahead / self._rate >= needed:
            return False
        self._timeouts += 1
        return True
