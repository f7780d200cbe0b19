"""Give new groups their share of the shards, in batches that fit. This module performs no I/O.

A node that votes in both the old and the new group of a shard stores it twice until the old copy is
deleted and compacted. A cluster that grows because its disks are filling up has no space to do that
for a whole share at once. The controller therefore marks a group that still lacks shards as
*filling* (`shardctrler/settings.py`), and later configurations complete its share.
"""

from collections.abc import Callable
from functools import lru_cache
from math import ceil

from shardkv.cluster.admin.fault_tolerance import FaultTolerance

Moves = tuple[tuple[int, int], ...]
"""Pairs of a shard and its new owner."""


@lru_cache(maxsize=16)
def share_moves(
    owners: tuple[int, ...],
    groups: tuple[tuple[int, FaultTolerance], ...],
    filling: tuple[int, ...],
) -> Moves:
    """Return the moves that give each filling group an equal share, taken from the largest groups.

    The groups take turns, so that every prefix of the result treats them equally.

    Args:
        groups: The fault tolerance of every group. A shard never moves to a group with less.
    """
    tolerance = dict(groups)
    owned: dict[int, list[int]] = {gid: [] for gid in sorted(tolerance)}
    for shard in reversed(range(len(owners))):
        owned.get(owners[shard], []).append(shard)
    sources = {
        to: [gid for gid in owned if gid not in filling and tolerance[to].covers(tolerance[gid])]
        for to in filling
    }
    share, moves = ceil(len(owners) / len(owned)), []
    waiting = [to for to in filling if sources[to]]
    while waiting:
        to = min(waiting, key=lambda gid: len(owned[gid]))
        source = max(sources[to], key=lambda gid: len(owned[gid]))
        if len(owned[to]) >= share or len(owned[source]) < len(owned[to]) + 2:
            waiting.remove(to)
        else:
            owned[to].append(owned[source].pop())
            moves.append((owned[to][-1], to))
    return tuple(moves)


def largest_batch(moves: Moves, fits: Callable[[int], bool]) -> int:
    """Return how many of the first moves to make, or 0 if not even one fits.

    Args:
        fits: Returns whether this many moves pass the preconditions.
    """
    if not moves or not fits(1):
        return 0  # A blocked cluster gets here at every poll, so this case is tested first.
    size = len(moves)
    while size > 1 and not fits(size):
        size //= 2
    return size
