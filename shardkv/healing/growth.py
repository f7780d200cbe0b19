"""Automatic scale-out: choose the groups that rebalance data and load onto new nodes.

This module performs no I/O. New groups are created on the new nodes and receive as many shards as
any other group. No existing replica moves, so no quorum is ever at risk.

- Only active nodes without replicas are used. Scale-out terminates, because it never removes a
  group and the shard count limits the number of groups.
- A new group needs as many nodes as the replication factor. Fewer nodes remain spares, which
  replace nodes that fail. So do nodes that share a failure domain: three processes on one new
  machine would hold shards that are lost with that machine.
- Spares form groups together with existing nodes only after one of those has exceeded a disk or
  event loop threshold for a while (`is_crowded`). A single such group would not relieve any of its
  members. The planner therefore creates as many groups at once as are needed for the fullest node
  to hold clearly less, and for no node to hold as much as that node did. If no number of groups
  achieves this, none is created.
- New nodes get as many groups as the fullest existing node has, which evens out the load.
- Interrupted work is resumed: a group that was bootstrapped but never joined gets its remaining
  nodes and its shards.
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
"""The fraction of disk in use at which a node counts as full. Migration itself needs space."""
HYSTERESIS: Final = 0.1
"""Hysteresis: how far below the thresholds a node must fall to stop counting as full."""
MIN_IMPROVEMENT: Final = 0.15
"""The minimum fraction by which new shared groups must reduce the fullest node's share."""
SHARED_MAX: Final = 8
"""The maximum number of groups created at once across spares and existing nodes."""


class UnjoinedGroup(NamedTuple):
    """A group that was bootstrapped but has never joined a configuration."""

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
    """Return the groups to create or complete on new nodes.

    Args:
        new: The active nodes that hold no replicas, or only replicas of groups in `begun`.
        copies: The replication factor.
        each: The number of groups for each new node.
        first_gid: The start of the range of group IDs that have never been used.
        best: The best-spread placement that the cluster's nodes allow, or () if unknown.
    """
    free = dict(new)
    sets: list[tuple[tuple[str, ...], list[int]]] = []
    for group in sorted(begun, key=lambda group: (-len(group.nodes), group.gid)):
        home = next((nodes for nodes, _ in sets if set(group.nodes) <= set(nodes)), None)
        if home is None:
            if not set(group.nodes) <= set(free):
                continue  # The group includes existing nodes, so it was placed deliberately.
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
    specs = []
    for nodes, gids in sets:
        if len(nodes) < copies:
            continue
        missing = range(first_gid, first_gid + max(0, each - len(gids)))
        first_gid = missing.stop
        specs += [GroupSpec(gid, nodes) for gid in (*gids, *missing)]
    return tuple(specs)


class NodeUsage(NamedTuple):
    """A node's disk and event loop utilization, as fractions."""

    disk: float = 0.0
    loop: float = 0.0  # Excludes waiting for a CPU core, since another node there would wait too.


def is_crowded(spare: NodeUsage, others: Iterable[NodeUsage], *, before: bool) -> bool:
    """Return whether another node is full and the emptiest spare is clearly less full.

    Args:
        before: The previous result. If True, the thresholds are lowered by `HYSTERESIS`.
    """
    margin = HYSTERESIS if before else 0.0
    return any(
        (one.disk >= FULL_DISK - margin and spare.disk < one.disk - HYSTERESIS)
        or (one.loop >= FULL - margin and spare.loop < one.loop - HYSTERESIS)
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
    """Return groups across spares and other nodes that relieve the fullest node, or () if none do.

    All groups, including the new ones, are assumed to own equally many shards.

    Args:
        groups: The nodes of each group that owns shards.
        begun: Unjoined groups. Those that include a spare are completed.
        most: The maximum number of groups that the shard count allows, including existing ones.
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
    specs: list[GroupSpec] = []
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
        specs.append(GroupSpec(gid, tuple(there)))
        if not left and max(count.values()) / total <= fullest * (1 - MIN_IMPROVEMENT):
            return tuple(specs)
    return ()
