"""The election timeout that all replicas on a node share.

When a node that led many groups fails, the new leaders should end up on one node. Groups with the
same members and the same leader share frames and fsyncs, so together they cost little more than one
group. All replicas on a node therefore use the same timeout. One node then campaigns first in all
of these groups, and usually wins them.

Raft only needs timeouts to differ between *nodes*, and they still do. However, two nodes with
similar timeouts could split the vote in all groups at once. The shared timeout is therefore redrawn
periodically and applies only to the first campaign. After a vote or a failed campaign, each group
draws its own timeout (Raft, section 5.2).
"""

from random import Random
from typing import Final

REDRAW_SECONDS: Final = 10.0
"""Interval at which the shared timeout is redrawn."""


class SharedElectionTimeout:
    """A randomized election timeout. Each node has one instance.

    Args:
        rng: The node's RNG.
    """

    __slots__ = ("_fraction", "_redraw_at", "_rng")

    def __init__(self, rng: Random) -> None:
        self._rng = rng
        self._fraction = 0.0
        self._redraw_at = float("-inf")

    def fraction(self, now: float) -> float:
        """Return the timeout's position between the minimum and the maximum, in [0, 1)."""
        if now >= self._redraw_at:
            self._fraction, self._redraw_at = self._rng.random(), now + REDRAW_SECONDS
        return self._fraction
