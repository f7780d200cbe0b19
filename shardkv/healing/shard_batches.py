"""Give new groups their share of the shards, in batches that fit. This module performs no I/O.

A node that votes in both the old and the new group of a shard stores it twice until the old copy is
deleted and compacted. A cluster that grows because its disks are filling up has no space to do that
for a whole share at once. The controller therefore marks a group that still lacks shards as
*filling* (`shardctrler/growth.py`), and later configurations complete its share.
"""

from collections.abc import Iterator, Mapping, Sequence
from math import ceil

from shardkv.healing.fault_tolerance import FaultTolerance

Moves = tuple[tuple[int, int], ...]
"""Pairs of a shard and its new owner."""


def share_moves(
    owners: Sequence[int], tolerance: Mapping[int, FaultTolerance], filling: Sequence[int]
) -> Moves:
    """Return the moves that give each filling group an equal share, taken from the largest groups.

    The groups take turns, so that every prefix of the result treats them equally.

    Args:
        tolerance: The fault tolerance of every group. A shard never moves to a group with less.
    """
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


def batch_sizes(moves: Moves) -> Iterator[int]:
    """Yield the lengths of the prefixes to try, from all of the moves down to one."""
    size = len(moves)
    while size:
        yield size
        size //= 2
