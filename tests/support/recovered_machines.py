"""Helpers for state machines that are recovered after a quorum loss."""

from dataclasses import replace

from raft.types import GroupId, GroupUuid
from shardctrler.types import NO_GROUP, ConfigNumber, GroupInfo, ShardConfig, ShardId
from tests.support.stores import A, C

OLD, NEW = GroupUuid(bytes([A]) * 16), GroupUuid(b"n" * 16)


def config_with_new_uuid(config: ShardConfig) -> ShardConfig:
    """Return the configuration after `config`, in which group A has a new UUID."""
    return replace(
        config,
        number=ConfigNumber(config.number + 1),
        groups={**config.groups, A: GroupInfo(NEW, ())},
        previous=tuple(config.holder(s) for s in range(len(config.shards))),  # type: ignore[arg-type]
    )


def config_without_group(config: ShardConfig, gone: GroupId, **kept: GroupId) -> ShardConfig:
    """Return the configuration after `config` that abandons a group. With `s0=1`, group 1 keeps
    shard 0. The other shards go to C."""
    holders = {int(name[1:]): gid for name, gid in kept.items()}
    shards, previous, lost = list[GroupId](), list[GroupId](), list[ShardId]()
    for number, owner in enumerate(config.shards):
        shard = ShardId(number)
        if owner != gone:
            shards.append(owner)
            previous.append(config.holder(shard))
            continue
        holder = holders.get(shard, NO_GROUP)
        shards.append(holder or C)
        previous.append(holder)
        lost += [] if holder else [shard]
    groups = {gid: info for gid, info in config.groups.items() if gid != gone}
    groups.setdefault(C, GroupInfo(GroupUuid(bytes([C]) * 16), ()))
    return ShardConfig(
        ConfigNumber(config.number + 1),
        tuple(shards),
        groups,
        tuple(previous),
        abandoned=(gone,),
        lost=tuple(lost),
    )
