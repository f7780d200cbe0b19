"""Timeouts for single attempts of a request, which adapt to a slow link.

A short timeout detects a hung node quickly, but a large message on a slow link can never meet it.
The client cannot tell the two cases apart, so it starts with a short timeout and doubles it each
time it expires. The caller's timeout still limits the request as a whole.
"""

from typing import Final

from shardkv.common.limits import FRAME_BYTES_MAX, KIB

SLOW_LINK_BYTES: Final = 64 * KIB
"""The throughput of the slowest link that timeouts allow for, in bytes per second."""
TRANSFER_SECONDS_MAX: Final = FRAME_BYTES_MAX / SLOW_LINK_BYTES
"""The time that the largest response takes on such a link."""
_TIMED_OUT_FRACTION: Final = 0.9
"""An attempt that failed after this fraction of its timeout has timed out. Timers fire early."""


def next_timeout(timeout: float, elapsed: float, initial: float) -> float:
    """Return the timeout for the retry of an attempt that failed after `elapsed` seconds."""
    limit = initial + TRANSFER_SECONDS_MAX
    return min(2 * timeout, limit) if elapsed >= _TIMED_OUT_FRACTION * timeout else timeout


class AttemptTimeout:
    """The timeout for a sequence of requests whose responses may be large.

    Attributes:
        seconds: The timeout for the next attempt.
    """

    def __init__(self, initial: float) -> None:
        self.seconds = self._initial = initial

    def record_response(self, elapsed: float) -> None:
        """Record a response, and allow twice as long for the next one."""
        self.seconds = min(max(self._initial, 2 * elapsed), self._initial + TRANSFER_SECONDS_MAX)

    def record_failure(self, elapsed: float) -> None:
        """Record an attempt without a response."""
        self.seconds = next_timeout(self.seconds, elapsed, self._initial)
