"""Compute what happens to the shards of an abandoned group. This module performs no I/O."""

from collections.abc import Mapping, Sequence
from typing import NamedTuple

from raft.types import GroupId
from shardctrler.types import (
    NO_GROUP,
    ShardConfig,
    ShardId,
)
from shardkv.protocol.admin import ReplicaStatus


class ShardLosses(NamedTuple):
    """The outcome for the shards of an abandoned group."""

    kept: tuple[tuple[ShardId, GroupId], ...]  # intact at the source of a pending migration
    owned: tuple[ShardId, ...]  # lost: owned by the abandoned group
    awaited: tuple[ShardId, ...]  # lost: migrating from the abandoned group to another
    at_previous_owner: tuple[tuple[ShardId, GroupId], ...]
    """Lost shards whose rows still exist at a previous owner and should be backed up first."""
    stale: tuple[tuple[ShardId, GroupId], ...]
    """Shards that survive but had been frozen for migration to the abandoned group.

    That group may have served them since, and any writes that it accepted are lost.
    """

    @property
    def lost(self) -> tuple[ShardId, ...]:
        return tuple(sorted((*self.owned, *self.awaited)))


def compute_losses(
    gid: GroupId, history: Sequence[ShardConfig], others: Mapping[GroupId, ReplicaStatus]
) -> ShardLosses:
    """Return what would happen to each shard if group `gid` were abandoned.

    A shard that another group holds is at risk only if its migration path from there passes through
    `gid`, in a configuration that the holder has applied or will apply. Such a shard stays with its
    holder if `gid` is its only destination, because the holder never received confirmation that
    `gid` had taken it over.

    Args:
        history: The configurations from the oldest that another group is at to the newest.
        others: The applied state of the other groups' leaders.
    """
    config = history[-1]
    kept: list[tuple[ShardId, GroupId]] = []
    owned: list[ShardId] = []
    awaited: list[ShardId] = []
    at_previous_owner: list[tuple[ShardId, GroupId]] = []
    stale: list[tuple[ShardId, GroupId]] = []
    for number, owner in enumerate(config.shards):
        shard = ShardId(number)
        holder, path = _trace_shard(shard, history, others)
        if gid not in path and (
            holder is not None or not _may_have_owned(gid, shard, history, others)
        ):
            continue
        if holder is not None and set(path) <= {gid, holder}:
            if owner == gid:
                kept.append((shard, holder))
            if (shard, "leaving") in [one[:2] for one in others[holder].shards]:
                stale.append((shard, holder))
            continue
        (owned if owner == gid else awaited).append(shard)
        if holder is not None:
            at_previous_owner.append((shard, holder))
    return ShardLosses(
        tuple(kept), tuple(owned), tuple(awaited), tuple(at_previous_owner), tuple(stale)
    )


def _trace_shard(
    shard: ShardId, history: Sequence[ShardConfig], others: Mapping[GroupId, ReplicaStatus]
) -> tuple[GroupId | None, list[GroupId]]:
    """Return the group that holds a shard's rows, and the later owners up to the newest one.

    If several groups hold the shard, the most recent one counts. If none does, the holder is None.
    """
    found: tuple[bool, int, GroupId, int] | None = None
    for gid in sorted(others):
        for one in others[gid].shards:
            if one.shard == shard and one.phase != "arriving":
                peer = one.peer if one.phase in ("moving", "leaving") else 0
                candidate = (one.phase != "leaving", others[gid].config_number, gid, peer)
                found = candidate if found is None else max(found, candidate)
    if found is None:
        return None, []
    _, at_config, holder, peer = found
    path = [GroupId(peer)] if peer else []
    for config in history:
        owner = config.shards[shard]
        if config.number > at_config and owner not in (NO_GROUP, path[-1] if path else holder):
            path.append(owner)
    return holder, path


def _may_have_owned(
    gid: GroupId,
    shard: ShardId,
    history: Sequence[ShardConfig],
    others: Mapping[GroupId, ReplicaStatus],
) -> bool:
    """Return whether `gid` may have a shard that no other group holds.

    If not, the shard is new and has not been created yet.
    """
    return any(gid in (config.shards[shard], config.previous[shard]) for config in history) or any(
        (one.shard, one.peer) == (shard, gid) for status in others.values() for one in status.shards
    )
