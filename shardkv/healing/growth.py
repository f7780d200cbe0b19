"""Which groups give nodes that have joined their share of the data and of the work (pure).

New groups are founded on the new nodes, and get as many shards as any other. So no replica that is
there moves, and no majority is ever at risk.

- Only active nodes without replicas are used. Growth ends, because it never removes a group and
  the number of shards limits the number of groups.
- It takes as many nodes as a group has copies. Fewer are spares: they take the place of nodes that
  die. So are nodes that lie too close together: three processes of one new machine would hold a
  share of the shards that its loss takes along.
- Spares get groups together with others only once one of those is fuller than a limit, by its disk
  or its loop, and has been for a while (`is_crowded`). One such group alone would relieve nobody
  who is in it. So as many are founded at once as it takes for the fullest node to hold clearly
  less, and for no node to hold as much as that one did; if no number does that, none is.
- The new nodes get as many groups as the fullest of the others has: then all hold equally much.
- What was cut off is finished: a group that was born and never took part gets its other nodes and
  its shards.
"""

from collections.abc import Iterable, Mapping, Sequence
from typing import Final, NamedTuple

from shardkv.admin.bootstrap import GroupSpec
from shardkv.admin.replica_placement import (
    Place,
    added_closeness,
    avoidable_failure_domain,
    pick_spread_nodes,
)
from shardkv.healing.leader_placement import FULL

FULL_DISK: Final = 0.6
"""From this share on a disk is full enough for others to take a part: what moves needs room."""
EASED: Final = 0.1
"""So far below the limits a node must be before it no longer counts as full."""
RELIEF: Final = 0.15
"""The fullest node must hold so much less afterwards, as a share, or nothing is founded."""
SHARED_MAX: Final = 8
"""The most groups that are founded at once on spares and others."""


class UnjoinedGroup(NamedTuple):
    """A group that was born, and has never taken part."""

    gid: int
    nodes: tuple[str, ...]


def next_groups(
    new: Mapping[str, Place],
    begun: tuple[UnjoinedGroup, ...],
    *,
    copies: int,
    each: int,
    first_gid: int,
    best: Sequence[Place] = (),
) -> tuple[GroupSpec, ...]:
    """The groups to be founded, or finished.

    Args:
        new: The active nodes that hold nothing, or only groups in `begun`.
        copies: That each group is to have.
        each: How many groups each new node gets.
        first_gid: From here on no gid was ever given.
        best: Where copies would be that are as far apart as all nodes allow; (): unknown.
    """
    free = dict(new)
    sets: list[tuple[tuple[str, ...], list[int]]] = []
    for group in sorted(begun, key=lambda group: (-len(group.nodes), group.gid)):
        home = next((nodes for nodes, _ in sets if set(group.nodes) <= set(nodes)), None)
        if home is None:
            if not set(group.nodes) <= set(free):
                continue  # it lives among others: somebody wanted it so
            there = [free.pop(node) for node in group.nodes]
            home = (*group.nodes, *pick_spread_nodes(free, copies - len(group.nodes), there))
            free = {node: place for node, place in free.items() if node not in home}
            sets.append((home, []))
        next(gids for nodes, gids in sets if nodes == home).append(group.gid)
    while len(free) >= copies:
        home = pick_spread_nodes(free, copies)
        if best and avoidable_failure_domain([free[node] for node in home], best):
            break
        free = {node: place for node, place in free.items() if node not in home}
        sets.append((home, []))
    wishes = []
    for nodes, gids in sets:
        if len(nodes) < copies:
            continue
        missing = range(first_gid, first_gid + max(0, each - len(gids)))
        first_gid = missing.stop
        wishes += [GroupSpec(gid, nodes) for gid in (*gids, *missing)]
    return tuple(wishes)


class NodeUsage(NamedTuple):
    """How full a node is, in shares."""

    disk: float = 0.0
    loop: float = 0.0  # without what it waits for a core: another node there would wait, too


def is_crowded(spare: NodeUsage, others: Iterable[NodeUsage], *, before: bool) -> bool:
    """Whether one of the others is full, and the emptiest spare clearly less so.

    Args:
        before: Whether it was so at the last look: then it ends only well below the limits.
    """
    eased = EASED if before else 0.0
    return any(
        (one.disk >= FULL_DISK - eased and spare.disk < one.disk - EASED)
        or (one.loop >= FULL - eased and spare.loop < one.loop - EASED)
        for one in others
    )


def shared_groups(
    spares: Mapping[str, Place],
    others: Mapping[str, Place],
    groups: Sequence[Iterable[str]],
    begun: Sequence[UnjoinedGroup],
    *,
    copies: int,
    most: int,
    first_gid: int,
) -> tuple[GroupSpec, ...]:
    """Groups on spares and others that relieve the fullest node; () if none do.

    Each group holds equally many shards, the new ones, too.

    Args:
        groups: The nodes of each that has shards.
        begun: Those with a spare among their nodes are finished.
        most: The most groups that there are shards for, with those that exist.
    """
    places = {**others, **spares}
    count = dict.fromkeys(places, 0)
    for nodes in groups:
        for node in nodes:
            count[node] = count.get(node, 0) + 1
    fullest = max(count.values()) / max(1, len(groups))
    left = [
        group
        for group in begun
        if set(group.nodes) & set(spares) and set(group.nodes) <= set(places)
    ]
    wishes: list[GroupSpec] = []
    for total in range(len(groups) + 1, min(most, len(groups) + SHARED_MAX) + 1):
        if left:
            gid, there = left[0].gid, list(left.pop(0).nodes)
        else:
            gid, there = first_gid, [min(spares, key=lambda node: (count[node], node))]
            first_gid += 1
        while len(there) < copies:
            near = [places[node] for node in there]
            free = [node for node in places if node not in there]
            if not free:
                return ()
            there.append(
                min(free, key=lambda node: (added_closeness(places[node], near), count[node], node))
            )
        for node in there:
            count[node] += 1
        wishes.append(GroupSpec(gid, tuple(there)))
        if not left and max(count.values()) / total <= fullest * (1 - RELIEF):
            return tuple(wishes)
    return ()
