"""How long the replicas of one node wait for a leader that fell silent.

Where a node dies that led many groups of the same nodes, those should not scatter over the others:
together they cost little more than one group, apart each costs what one does. So all replicas of a
node wait equally long: then one node asks for votes first in all of these groups, and mostly wins
them.

Raft needs the waits of *different nodes* to differ, and so they do. Two that come near each other
may split the votes of all groups at once. So the common wait is drawn anew now and then, and counts
only for the first campaign: after a vote, or a campaign in vain, each group draws its own (Raft,
section 5.2).
"""

from random import Random
from typing import Final

SECONDS: Final = 10.0
"""After so long the common wait is another one."""


class SharedElectionTimeout:
    """One for each node.

    Args:
        rng: The node's chance.
    """

    __slots__ = ("_rng", "_share", "_until")

    def __init__(self, rng: Random) -> None:
        self._rng = rng
        self._share = 0.0
        self._until = float("-inf")

    def share(self, now: float) -> float:
        """Where in the span of election time-outs the wait ends, in [0, 1)."""
        if now >= self._until:
            self._share, self._until = self._rng.random(), now + SECONDS
        return self._share
