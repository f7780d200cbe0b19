"""What becomes of the shards of a group that is given up. Pure."""

from collections.abc import Mapping, Sequence
from typing import NamedTuple

from raft.types import GroupId
from shardctrler.types import (
    NO_GROUP,
    ShardConfig,
    ShardId,
)
from shardkv.protocol.admin import ReplicaStatus


class Losses(NamedTuple):
    """What becomes of the shards of a group that is given up."""

    kept: tuple[tuple[ShardId, GroupId], ...]  # whole, at the group that was to give them away
    owned: tuple[ShardId, ...]  # that the group owned, and no other group has
    awaited: tuple[ShardId, ...]  # that were on their way from the group to another one
    given_on: tuple[tuple[ShardId, GroupId], ...]
    """Lost shards of which a former owner still has rows: save those first."""
    stale: tuple[tuple[ShardId, GroupId], ...]
    """Shards that are not lost, but were frozen to go to the group: it may have served them since,
    and what was written to them there is gone."""

    @property
    def lost(self) -> tuple[ShardId, ...]:
        return tuple(sorted((*self.owned, *self.awaited)))


def losses(
    gid: GroupId, history: Sequence[ShardConfig], others: Mapping[GroupId, ReplicaStatus]
) -> Losses:
    """What would become of each shard if group `gid` is given up (pure).

    A shard whose rows another group has is in danger only if its way from there leads over `gid`,
    by a configuration that the holder has taken or will come to. Of those shards, one is kept where
    it is if it would go nowhere but to `gid` from there: its holder was never told that `gid` had
    taken it over.

    Args:
        history: The configurations from the oldest that one of the others stands at to the newest.
        others: The other groups, as their leaders' applied state shows them.
    """
    config = history[-1]
    kept: list[tuple[ShardId, GroupId]] = []
    owned: list[ShardId] = []
    awaited: list[ShardId] = []
    given_on: list[tuple[ShardId, GroupId]] = []
    stale: list[tuple[ShardId, GroupId]] = []
    for number, owner in enumerate(config.shards):
        shard = ShardId(number)
        holder, way = _way(shard, history, others)
        if gid not in way and (holder is not None or not _was_of(gid, shard, history, others)):
            continue
        if holder is not None and set(way) <= {gid, holder}:
            if owner == gid:
                kept.append((shard, holder))
            if (shard, "leaving") in [one[:2] for one in others[holder].shards]:
                stale.append((shard, holder))
            continue
        (owned if owner == gid else awaited).append(shard)
        if holder is not None:
            given_on.append((shard, holder))
    return Losses(tuple(kept), tuple(owned), tuple(awaited), tuple(given_on), tuple(stale))


def _way(
    shard: ShardId, history: Sequence[ShardConfig], others: Mapping[GroupId, ReplicaStatus]
) -> tuple[GroupId | None, list[GroupId]]:
    """The group that has a shard's rows, and the owners after it up to the newest configuration. If
    several groups have copies, the latest of them counts; if none has, it is None."""
    found: tuple[bool, int, GroupId, int] | None = None
    for gid in sorted(others):
        for one in others[gid].shards:
            if one.shard == shard and one.phase != "arriving":
                peer = one.other if one.phase in ("moving", "leaving") else 0
                has = (one.phase != "leaving", others[gid].config_number, gid, peer)
                found = has if found is None else max(found, has)
    if found is None:
        return None, []
    _, stands_at, holder, peer = found
    way = [GroupId(peer)] if peer else []
    for config in history:
        owner = config.shards[shard]
        if config.number > stands_at and owner not in (NO_GROUP, way[-1] if way else holder):
            way.append(owner)
    return holder, way


def _was_of(
    gid: GroupId,
    shard: ShardId,
    history: Sequence[ShardConfig],
    others: Mapping[GroupId, ReplicaStatus],
) -> bool:
    """Whether a shard that no other group has may be with `gid`. If not, it is new, and nobody
    has created it yet."""
    return any(gid in (config.shards[shard], config.previous[shard]) for config in history) or any(
        (one.shard, one.other) == (shard, gid)
        for status in others.values()
        for one in status.shards
    )
