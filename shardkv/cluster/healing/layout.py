"""The layout of a cluster: how many groups it needs, and which nodes hold their replicas.

This module performs no I/O. Every group is assumed to own equally many shards, so a node's share of
the data is its share of the replicas. The *peak* is the largest share divided by an equal share.

**Number of groups.** With three replicas per group, four nodes can be even only with four groups,
whereas six nodes need two. Fewer groups are better: more transactions stay within one group, and
more writes share a log entry. `groups_needed` therefore picks the smallest number that uses every
node and keeps the peak within `EVEN`. Where that would take more groups than nodes, it accepts
`TOLERATED_PEAK`. Groups are never removed, and the shard count limits their number.

**Replicas.** `new_groups` puts the new groups on the nodes with the fewest replicas, and
`replica_moves` then moves replicas until no node has two more than one that could take them.
Neither gives up fault tolerance: a new group has no avoidable single point of failure and is spread
as widely as the existing ones, and a move never brings a group's replicas closer together.

**Termination.** With a fixed set of nodes, each step lowers this tuple: the number of groups that
may still be created, the closeness of all groups, and the sum of the squared replica counts. The
one exception is the first half of a relay (see `replica_moves`), which leaves the tuple as it is
and is always followed by a step that lowers it.
"""

from collections import Counter
from collections.abc import Iterator, Mapping, Sequence
from functools import lru_cache
from itertools import islice
from math import ceil
from typing import Final, NamedTuple

from shardctrler.machine import GROUPS_MAX
from shardkv.cluster.admin.bootstrap import GroupSpec
from shardkv.cluster.admin.replica_placement import (
    DEPTH_MAX,
    Place,
    added_closeness,
    fatal_failure_domain,
    pick_spread_nodes,
)

EVEN: Final = 1.10
"""The peak to aim for, as long as it takes no more groups than nodes, or at most `FEW_GROUPS`."""
FEW_GROUPS: Final = 8
TOLERATED_PEAK: Final = 1.25
"""The peak that is worth any number of groups."""
ALTERNATIVES_MAX: Final = 500
"""How many moves are offered for the preconditions to choose from."""


class Layout(NamedTuple):
    """The nodes and groups that store data. It is hashable, so that results can be cached."""

    places: tuple[tuple[str, Place], ...]  # the nodes that hold a replica or may receive one
    groups: tuple[GroupSpec, ...]  # the voters of each group that has ever joined
    shards: int
    replication_factor: int

    def replica_counts(self) -> dict[str, int]:
        held = Counter(node for group in self.groups for node in group.nodes)
        return {node: held[node] for node, _ in self.places}


class Move(NamedTuple):
    gid: int
    source: str
    target: str
    reason: str
    then: tuple[int, str] | None = None  # in a relay, the group and node that refill `source`


@lru_cache(maxsize=64)
def groups_needed(layout: Layout, additions_max: int) -> int:
    """Return how many groups to add. The shard count allows at most `additions_max`."""
    domains, existing = _Domains(layout), len(layout.groups)
    nodes, factor = len(layout.places), layout.replication_factor
    if nodes < factor:
        return 0
    replicas = sum(len(group.nodes) for group in layout.groups)
    peaks: dict[int, float] = {}
    unused: dict[int, int] = {}
    for added in range(min(additions_max, GROUPS_MAX - existing) + 1):
        groups, total = existing + added, replicas + added * factor
        each = ceil(total / nodes)
        while each < groups and domains.capacity(groups, each) < min(total, groups * factor):
            each += 1
        peaks[added] = (
            each * ceil(layout.shards / groups) * nodes * groups / (layout.shards * total)
        )
        unused[added] = nodes - min(total, domains.capacity(groups, 1))
        if peaks[added] <= EVEN and not unused[added] and groups <= max(nodes, FEW_GROUPS):
            return added
    best = min(peaks.values(), default=0.0)
    few = [added for added in peaks if existing + added <= max(nodes, FEW_GROUPS)]
    candidates = [added for added in few if peaks[added] <= max(EVEN, best)] or [
        added for added in peaks if peaks[added] <= max(TOLERATED_PEAK, best)
    ]
    return min(candidates, key=lambda added: (unused[added], added), default=0)


@lru_cache(maxsize=16)
def new_groups(
    layout: Layout, begun: tuple[GroupSpec, ...], usable: tuple[str, ...], leaders: tuple[str, ...]
) -> tuple[GroupSpec, ...]:
    """Complete groups with the nodes that hold the fewest replicas, or return () if one fails.

    Args:
        begun: The groups with the members that they have so far, if any.
        usable: The nodes that may receive replicas.
        leaders: The leader of each existing group. A new group starts on the first of its nodes,
            which is the one whose machine leads the fewest.
    """
    places = dict(layout.places)
    domains = _Domains(layout)
    held = layout.replica_counts()
    held.update({node: held[node] + n for node, n in Counter(_members(begun)).items()})
    led = Counter(places[node] or (node,) for node in leaders if node in places)
    first_nodes: dict[frozenset[str], str] = {}
    specs = []
    for gid, members in begun:
        nodes = list(members)
        while len(nodes) < layout.replication_factor:
            there = [places[node] for node in nodes]
            free = [n for n in usable if n not in nodes and domains.admits(places[n], there)]
            if not free:
                return ()
            nodes.append(_least_loaded(free, there, places, held))
            held[nodes[-1]] += 1
        first = nodes[0] if members else min(nodes, key=lambda node: led[places[node] or (node,)])
        first = first if members else first_nodes.setdefault(frozenset(nodes), first)
        led[places[first] or (first,)] += 1
        specs.append(GroupSpec(gid, (first, *[node for node in nodes if node != first])))
    return tuple(specs)


def _members(groups: Sequence[GroupSpec]) -> Iterator[str]:
    return (node for group in groups for node in group.nodes)


def _least_loaded(
    free: Sequence[str],
    there: Sequence[Place],
    places: Mapping[str, Place],
    held: Mapping[str, int],
) -> str:
    """Prefer the domain with the most such nodes, so that the last groups can be spread too."""
    fewest = min(held[node] for node in free)
    return pick_spread_nodes({n: places[n] for n in free if held[n] == fewest}, 1, there)[0]


@lru_cache(maxsize=4)
def replica_moves(
    layout: Layout, movable: frozenset[int], sources: frozenset[str], targets: frozenset[str]
) -> tuple[Move, ...]:
    """Return alternative moves toward equal replica counts, the best first.

    A node gives a replica to one that has at least two fewer. If failure domains forbid every such
    move, a third node may relay: it first passes on a replica of another group.

    Args:
        movable: The groups whose replicas may move.
        sources, targets: The nodes that may give up a replica, and those that may receive one.
    """
    return tuple(islice(_replica_moves(layout, movable, sources, targets), ALTERNATIVES_MAX))


def _replica_moves(
    layout: Layout, movable: frozenset[int], sources: frozenset[str], targets: frozenset[str]
) -> Iterator[Move]:
    places, held = dict(layout.places), layout.replica_counts()
    groups_on: dict[str, list[GroupSpec]] = {node: [] for node in places}
    for group in layout.groups:
        for node in group.nodes if group.gid in movable else ():
            groups_on[node].append(group)

    def moves(source: str, target: str) -> list[int]:
        return [g.gid for g in groups_on[source] if _keeps_spread(g.nodes, source, target, places)]

    pairs = [
        (source, target)
        for source in sorted(sources, key=lambda node: (-held[node], node))
        for target in sorted(targets, key=lambda node: (held[node], node))
        if held[source] >= held[target] + 2
    ]
    for source, target in pairs:
        for gid in moves(source, target):
            reason = f"{source} holds {held[source]} replicas, and {target} {held[target]}"
            yield Move(gid, source, target, reason)
    for source in dict.fromkeys(source for source, _ in pairs):
        for relay in sorted(sources & targets):
            if held[relay] != held[source] - 1 or not (second := moves(source, relay)):
                continue
            for target in [target for each, target in pairs if each == source]:
                # `relay` has each of these groups, so none of them is in `second`.
                for gid in moves(relay, target):
                    reason = f"{relay} can then take over group {second[0]} from {source}"
                    yield Move(gid, relay, target, reason, (second[0], source))


def _keeps_spread(
    nodes: Sequence[str], source: str, target: str, places: Mapping[str, Place]
) -> bool:
    """Return whether a move adds no closeness and no single point of failure at any depth."""
    if target in nodes:
        return False
    rest = [places[node] for node in nodes if node != source]
    old, new = places[source], places[target]
    return added_closeness(new, rest) <= added_closeness(old, rest) and all(
        fatal_failure_domain([*rest, old], depth) or not fatal_failure_domain([*rest, new], depth)
        for depth in range(1, len(new) + 1)
    )


class _Domains:
    """How many of a group's replicas each failure domain may hold.

    A domain may hold a minority if the nodes allow a group to survive the loss of any domain of
    that depth. In any case, it may hold no more than in the most widely spread existing group,
    whose shards could not move otherwise.
    """

    def __init__(self, layout: Layout) -> None:
        places, factor = dict(layout.places), layout.replication_factor
        best = [places[node] for node in pick_spread_nodes(places, factor)]
        self._limits = {
            depth: (factor - 1) // 2
            for depth in range(1, DEPTH_MAX + 1)
            if not fatal_failure_domain(best, depth)
        }
        for group in layout.groups:
            there = [places[node] for node in group.nodes]
            for depth in range(1, min(map(len, there)) + 1) if len(there) == factor else ():
                largest = max(Counter(place[:depth] for place in there).values())
                self._limits[depth] = min(largest, self._limits.get(depth, factor))
        self._nodes = Counter(places.values())

    def admits(self, place: Place, there: Sequence[Place]) -> bool:
        """Return whether a group with replicas at `there` may have another one at `place`."""
        return all(
            sum(other[:depth] == place[:depth] for other in there) < limit
            for depth, limit in self._limits.items()
            if depth <= len(place)
        )

    def capacity(self, groups: int, each: int) -> int:
        """Return how many replicas of `groups` groups fit, with at most `each` on a node."""
        fits = Counter({place: count * each for place, count in self._nodes.items()})
        for depth in range(max(map(len, fits)), 0, -1):
            for domain in [domain for domain in fits if len(domain) == depth]:
                count = fits.pop(domain)
                fits[domain[:-1]] += min(count, self._limits.get(depth, count) * groups)
        return fits[()]
