"""How far apart the copies of a group are, and which nodes are further apart (pure).

A node's place goes from general to particular: what its `location` says, `eu/zone-a/host-7` say,
and then its machine, which it tells by itself. Two nodes are the closer the more of that they
share. The fewest pairs of copies are to share a region, then a zone of it, and so on: a zone fails
less often than a host, but takes more with it.
"""

from collections import Counter
from collections.abc import Iterable, Mapping, Sequence
from itertools import combinations
from typing import Final, TypeAlias

Place: TypeAlias = tuple[str, ...]
"""From general to particular; () where nothing is known."""
DEPTH_MAX: Final = 8
_PAIRS: Final = 64
"""More than a group has: so many pairs that share only a zone weigh less than one that shares
nothing but its region more."""


def place(location: str, machine: str) -> Place:
    """The place of a node.

    Args:
        machine: "" if it cannot tell.
    """
    parts = (*filter(None, location.split("/")), *filter(None, [machine]))
    return parts[-DEPTH_MAX:]


def common_depth(one: Place, other: Place) -> int:
    """How many parts two places have in common, from the most general on."""
    for depth, (here, there) in enumerate(zip(one, other, strict=False)):
        if here != there:
            return depth
    return min(len(one), len(other))


_WEIGHTS: Final = tuple(
    sum(_PAIRS ** (DEPTH_MAX - 1 - at) for at in range(depth)) for depth in range(DEPTH_MAX + 1)
)
"""Of a pair, by how many parts it shares."""


def added_closeness(one: Place, others: Iterable[Place]) -> int:
    """What one more copy adds to `closeness`."""
    return sum([_WEIGHTS[common_depth(one, other)] for other in others])


def closeness(places: Iterable[Place]) -> int:
    """The smaller, the better: 0 where no two places have anything in common."""
    return sum([_WEIGHTS[common_depth(one, other)] for one, other in combinations(places, 2)])


def fatal_failure_domain(places: Sequence[Place], depth: int) -> Place:
    """The place of so many parts whose loss takes a majority with it; () if there is none."""
    within = Counter([place[:depth] for place in places if len(place) >= depth])
    place, lost = max(within.items(), key=lambda found: found[1], default=((), 0))
    return place if 2 * (len(places) - lost) <= len(places) else ()


def avoidable_failure_domain(places: Sequence[Place], best: Sequence[Place]) -> Place:
    """The widest place whose loss would stop a group, though none of that width would if its copies
    were at `best`; () if there is none."""
    for depth in range(1, DEPTH_MAX + 1):
        if (lost := fatal_failure_domain(places, depth)) and not fatal_failure_domain(best, depth):
            return lost
    return ()


def pick_spread_nodes(
    nodes: Mapping[str, Place], count: int, beside: Sequence[Place] = ()
) -> tuple[str, ...]:
    """Nodes that are as far apart as can be; fewer if there are not so many.

    One after the other is chosen. Of several that are as far from those before, it is one of where
    most are left: so also the last sets that are made of some nodes are apart.

    Args:
        beside: Where others are that belong to them.
    """
    chosen: list[str] = []
    left, there = dict(nodes), list(beside)
    crowds = Counter(within for place in nodes.values() for within in _around(place))

    def lonely(place: Place) -> list[int]:
        return [-crowds[within] for within in _around(place)]

    while left and len(chosen) < count:
        best = min(
            left, key=lambda node: (added_closeness(left[node], there), lonely(left[node]), node)
        )
        chosen.append(best)
        there.append(left.pop(best))
    return tuple(chosen)


def _around(place: Place) -> list[Place]:
    """The region of a place, its zone, and so on."""
    return [place[: depth + 1] for depth in range(len(place))]
