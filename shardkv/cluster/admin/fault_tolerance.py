"""What a group's replicas survive, by nodes and by failure domains. This module performs no I/O."""

from collections import Counter
from collections.abc import Iterator, Mapping, Sequence
from functools import lru_cache
from itertools import accumulate
from typing import Final, NamedTuple

from shardkv.cluster.admin.replica_moves import MemberChange, title
from shardkv.cluster.admin.replica_placement import DEPTH_MAX, Place
from shardkv.protocol.admin import Statuses, leader_of

MORE_EXPOSED: Final = "would be more exposed to the loss of a failure domain"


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


def gives_up_domain(
    before: Sequence[str], after: Sequence[str], places: Mapping[str, Place]
) -> bool:
    """Return whether a change of voters lowers the fault tolerance that a healthy group has.

    A voter whose place is unknown, because it is down, may be in the location of the last new one.
    """
    if not all(places.get(node) for node in before if node not in after):
        return False  # The departing voter is down, and nothing is known about it.
    location = places.get(after[-1], ())[:-1]
    old, new = (
        fault_tolerance(tuple([places.get(n) or (*location, n) for n in nodes]), len(nodes))
        for nodes in (before, after)
    )
    return new.nodes >= old.nodes and not new.covers(old._replace(replicas=0))


def drain_objection(
    gid: int, voters: Sequence[str], source: str, to: str, places: Mapping[str, Place]
) -> str:
    """Return why a drain must not move a replica from `source` to `to`, or "" if it may."""
    if not gives_up_domain(voters, [*[node for node in voters if node != source], to], places):
        return ""
    return (
        f"on {to}, the group {MORE_EXPOSED}; add a node in another domain, or accept that with "
        f"`shardkv ctl replace {gid}:{source} {to}`"
    )


def exposure_warnings(
    changes: Sequence[MemberChange], seen: Statuses, places: Mapping[str, Place]
) -> Iterator[str]:
    """Warn of each group that gives up a failure domain, or may do so with a node that is down."""
    has_domains = len({*places.values()}) > 1 or any(place[1:] for place in places.values())
    for gid in dict.fromkeys(change.gid for change in changes):
        after = before = [m.node for m in led[1].voters] if (led := leader_of(gid, seen)) else []
        for _, arriving, departing, _ in (change for change in changes if change.gid == gid):
            after = [*[node for node in after if node not in (*departing, *arriving)], *arriving]
        down = {node: (node,) for node in before if node not in places and has_domains}
        if after and {*after} <= {*places} and gives_up_domain(before, after, {**places, **down}):
            doubt = f", unless {', '.join(down)} (down) already shared one" if down else ""
            yield f"warning: {title(gid)} {MORE_EXPOSED}{doubt}"
