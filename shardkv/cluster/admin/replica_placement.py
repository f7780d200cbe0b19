"""Replica placement across failure domains. This module performs no I/O.

A node's *place* is its path of failure domains, from widest to narrowest: the components of its
`location` setting, such as `eu/zone-a/host-7`, followed by its automatically detected machine. The
longer the common prefix of two places, the closer the nodes are. Placement first minimizes the
pairs of replicas that share a region, then those that share a zone, and so on, because a zone fails
less often than a host but takes more nodes with it.
"""

from collections import Counter
from collections.abc import Iterable, Mapping, Sequence
from itertools import combinations
from typing import Final

type Place = tuple[str, ...]
"""A node's failure domains from widest to narrowest, or () if unknown."""
DEPTH_MAX: Final = 8
_LEVEL_WEIGHT_RATIO: Final = 64
"""The weight ratio between adjacent levels of the hierarchy.

It exceeds the number of pairs in any group, so one more pair that shares a region outweighs any
number of additional pairs that share a zone.
"""


def place_of(location: str, machine: str) -> Place:
    """Return the place of a node.

    Args:
        machine: The machine ID, or "" if unknown.
    """
    parts = (*filter(None, location.split("/")), *filter(None, [machine]))
    return parts[-DEPTH_MAX:]


def common_depth(one: Place, other: Place) -> int:
    """Return the length of the common prefix of two places."""
    for depth, (here, there) in enumerate(zip(one, other, strict=False)):
        if here != there:
            return depth
    return min(len(one), len(other))


_WEIGHTS: Final = tuple(
    sum(_LEVEL_WEIGHT_RATIO ** (DEPTH_MAX - 1 - at) for at in range(depth))
    for depth in range(DEPTH_MAX + 1)
)
"""The weight of a pair of replicas, indexed by their common depth."""


def added_closeness(one: Place, others: Iterable[Place]) -> int:
    """Return how much a replica at `one` would add to the `closeness` of `others`."""
    return sum([_WEIGHTS[common_depth(one, other)] for other in others])


def closeness(places: Iterable[Place]) -> int:
    """Return a score for shared failure domains. Lower is better, and 0 means none is shared."""
    return sum([_WEIGHTS[common_depth(one, other)] for one, other in combinations(places, 2)])


def fatal_failure_domain(places: Sequence[Place], depth: int) -> Place:
    """Return the failure domain at `depth` whose loss would break the quorum, or () if none."""
    within = Counter([place[:depth] for place in places if len(place) >= depth])
    place, lost = max(within.items(), key=lambda found: found[1], default=((), 0))
    return place if 2 * (len(places) - lost) <= len(places) else ()


def avoidable_failure_domain(places: Sequence[Place], best: Sequence[Place]) -> Place:
    """Return the widest failure domain that is an avoidable single point of failure, or ().

    Losing that domain would break the group's quorum, whereas with replicas at `best` no domain of
    the same depth could.
    """
    for depth in range(1, DEPTH_MAX + 1):
        if (lost := fatal_failure_domain(places, depth)) and not fatal_failure_domain(best, depth):
            return lost
    return ()


def pick_spread_nodes(
    nodes: Mapping[str, Place], count: int, beside: Sequence[Place] = ()
) -> tuple[str, ...]:
    """Choose up to `count` nodes that share as few failure domains as possible.

    Nodes are chosen greedily. Among equally distant nodes, the one from the most populated domain
    wins, so that the last sets picked from a pool of nodes are also well spread.

    Args:
        beside: The places of the group's existing members.
    """
    chosen: list[str] = []
    remaining, occupied = dict(nodes), list(beside)
    domain_sizes = Counter(
        within for place in nodes.values() for within in _enclosing_domains(place)
    )

    def rarity(place: Place) -> list[int]:
        return [-domain_sizes[within] for within in _enclosing_domains(place)]

    while remaining and len(chosen) < count:
        best = min(
            remaining,
            key=lambda node: (
                added_closeness(remaining[node], occupied),
                rarity(remaining[node]),
                node,
            ),
        )
        chosen.append(best)
        occupied.append(remaining.pop(best))
    return tuple(chosen)


def _enclosing_domains(place: Place) -> list[Place]:
    """Return the failure domains that contain a place: its region, its zone, and so on."""
    return [place[: depth + 1] for depth in range(len(place))]
