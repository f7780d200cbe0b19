"""Shard rebalancing: which group owns each shard after a change.

After a join or leave, the shard counts of any two groups differ by at most one, and as few shards
as possible change owner. A move changes exactly one shard. The result depends only on the values of
the arguments, so every controller replica computes the same assignment.
"""

from collections.abc import Iterable, Sequence

from raft.types import GroupId
from shardctrler.types import NO_GROUP, ShardId


def balance(
    shards: Sequence[GroupId],
    groups: Iterable[GroupId],
    holders: Sequence[GroupId] = (),
) -> tuple[GroupId, ...]:
    """Distribute the shards evenly across `groups` and return each shard's new owner.

    1. A parked (unassigned) shard returns to its holder, which still has its data, if that group
       owns less than its share. No data is copied in that case.
    2. Every other shard without an owner in `groups` goes, in order, to the least loaded group. A
       parked shard's holder is preferred if it is among the least loaded.
    3. While one group owns at least two shards more than another, the most loaded group gives its
       first shard to the least loaded one.

    Ties go to the smallest gid.

    The number of moves is minimal. Let b = len(shards) // len(groups). Let the surplus be the total
    by which groups exceed b + 1, and the shortage the total by which they fall below b. Unowned
    shards must move in any case, and giving each to the least loaded group, or to one below b,
    minimizes the remaining shortage. Each move in step 3 then reduces both the surplus and the
    shortage by one, unless already zero, so step 3 makes max(surplus, shortage) moves. No algorithm
    needs fewer, because one move cannot reduce either by more than one.

    Args:
        shards: Each shard's current owner. An owner that is not in `groups` counts as none.
        groups: The groups in the new configuration, in any order. If it is empty, all shards are
            parked at `NO_GROUP`.
        holders: Each shard's last owner, which has its data. Used only for parked shards.
    """
    owned: dict[GroupId, list[int]] = {gid: [] for gid in sorted(set(groups))}
    if not owned:
        return (NO_GROUP,) * len(shards)
    owners = list(shards)
    for shard, gid in enumerate(owners):
        if gid in owned:
            owned[gid].append(shard)

    def load(gid: GroupId) -> int:
        return len(owned[gid])

    parked = {
        shard: holder
        for shard, (gid, holder) in enumerate(zip(owners, holders, strict=False))
        if gid == NO_GROUP and holder in owned
    }
    for shard, holder in parked.items():
        if load(holder) < len(owners) // len(owned):
            owned[holder].append(shard)
            owners[shard] = holder
    for shard, gid in enumerate(owners):
        if gid not in owned:
            smallest = min(owned, key=load)  # `owned` is in gid order, and `min` returns the first
            holder = parked.get(shard, smallest)
            chosen = holder if load(holder) == load(smallest) else smallest
            owned[chosen].append(shard)
            owners[shard] = chosen
    while True:
        largest, smallest = max(owned, key=load), min(owned, key=load)
        if load(largest) < load(smallest) + 2:
            return tuple(owners)
        shard = min(owned[largest])
        owned[largest].remove(shard)
        owned[smallest].append(shard)
        owners[shard] = smallest


def move(shards: Sequence[GroupId], shard: ShardId, gid: GroupId) -> tuple[GroupId, ...]:
    """Assign one shard to one group. The next join or leave rebalances and may undo this."""
    return (*shards[:shard], gid, *shards[shard + 1 :])
