"""What a group's replicas survive, by nodes and by failure domains. This module performs no I/O."""

from collections import Counter
from functools import lru_cache
from itertools import accumulate
from typing import NamedTuple

from shardkv.admin.replica_placement import DEPTH_MAX, Place


class FaultTolerance(NamedTuple):
    """The losses that a group survives. A larger value is better in every field."""

    replicas: int  # the live voters
    nodes: int  # how many more nodes may fail before the quorum is lost
    domains: tuple[int, ...]  # the same for the failure domains of each depth
    is_spread: tuple[bool, ...]  # whether a replica outlasts the loss of any domain of each depth

    def covers_nodes(self, other: "FaultTolerance") -> bool:
        return self.replicas >= other.replicas and self.nodes >= other.nodes

    def covers(self, other: "FaultTolerance") -> bool:
        """Return whether this survives as much as `other` in every respect."""
        pairs = zip(
            (*self.domains, *self.is_spread), (*other.domains, *other.is_spread), strict=True
        )
        return self.covers_nodes(other) and all(ours >= theirs for ours, theirs in pairs)


@lru_cache(maxsize=4096)
def fault_tolerance(live: tuple[Place, ...], voters: int) -> FaultTolerance:
    """Return the fault tolerance of a group of `voters`, given the places of the live ones."""
    spare = len(live) - (voters // 2 + 1)
    sizes = [
        sorted(Counter(place[:depth] for place in live).values(), reverse=True)
        for depth in range(1, DEPTH_MAX + 1)
    ]
    return FaultTolerance(
        len(live),
        spare,
        tuple([sum(lost <= spare for lost in accumulate(each)) for each in sizes]),
        tuple([len(each) > 1 for each in sizes]),
    )
