"""Resolve shard migrations whose source or destination group has been abandoned.

When an operator abandons a lost group (`shardctrler.commands.Abandon`), the controller's directory
retires its gid, and one configuration in the history records which shards are lost with it. Shards
that were migrating *to* the lost group are resolved immediately.

Shards that were migrating *from* the lost group start again empty, but only after no earlier owner
can still be serving them. The lost group may never have installed such a shard. In that case the
owner before it keeps serving the shard until it applies the configuration that moved the shard
away.

For each such shard, the leader therefore finds the most recent owner that is not itself abandoned,
and waits until that owner has reached this group's configuration. By then the owner has finished
the migrations of every earlier configuration, which also accounts for the owners before it. The
wait cannot deadlock, because the group with the oldest configuration never waits for another.

The owner is looked up in the configuration history, even if it has left the cluster. A group that
has left still serves its shards until they have migrated, and it may be far behind.
"""

from collections.abc import Awaitable, Callable, Sequence

from raft.types import GroupId
from shardctrler.codec import encode_config
from shardctrler.types import NO_GROUP, RETIRED, ConfigNumber, ShardConfig, ShardId, View
from shardkv.group.server.config_feed import ConfigFeed
from shardkv.group.statemachine.phases import Phase
from shardkv.group.statemachine.rows import ShardRecord
from shardkv.protocol.commands import AbandonTransfer

MigratingShards = Sequence[tuple[ShardId, ShardRecord]]


def has_abandoned_peer(migrating: MigratingShards, view: View | None) -> bool:
    """Return whether any shard is migrating to or from an abandoned group."""
    if view is None:
        return False
    groups = view.directory.groups
    return any(
        (known := groups.get(record.peer)) is not None and known.uuid == RETIRED
        for _, record in migrating
    )


async def plan_abandon(
    gid: GroupId,
    number: ConfigNumber,
    migrating: MigratingShards,
    feed: ConfigFeed,
    applied_config_of: Callable[[GroupId], Awaitable[int]],
) -> AbandonTransfer | None:
    """Return the `AbandonTransfer` command to propose, or None if the caller must retry later.

    The result is None while information is missing or an earlier owner has not caught up.

    Args:
        gid: This group's ID.
        number: The number of this group's current configuration.
        migrating: This group's incoming and outgoing shards.
        applied_config_of: Queries another group for the number of the configuration that it has
            applied. Returns 0 if the group does not respond.
    """
    config = await _find_abandoning_config(number, migrating, feed)
    if config is None or feed.view is None:
        return None
    lost = [(shard, record.phase) for shard, record in migrating if record.peer in config.abandoned]
    if any(phase is not Phase.ARRIVING for _, phase in lost):
        return AbandonTransfer(encode_config(config), arriving=False)
    owners: dict[GroupId, None] = {}
    for shard, _ in lost:
        owner = await _last_live_owner(shard, number, feed)
        if owner is None:
            return None
        owners[owner] = None
    for owner in owners:
        if owner not in (gid, NO_GROUP) and await applied_config_of(owner) < number:
            return None
    return AbandonTransfer(encode_config(config), arriving=True)


async def _find_abandoning_config(
    number: ConfigNumber, migrating: MigratingShards, feed: ConfigFeed
) -> ShardConfig | None:
    """Return the first configuration after `number` that abandons a peer of an unsettled shard."""
    peers = [record.peer for _, record in migrating]
    for later in range(number + 1, feed.number + 1):
        config = await feed.config(ConfigNumber(later))
        if config is None:
            return None
        if any(peer in config.abandoned for peer in peers):
            return config
    return None


async def _last_live_owner(
    shard: ShardId, number: ConfigNumber, feed: ConfigFeed
) -> GroupId | None:
    """Return the shard's last owner before configuration `number` that is not abandoned.

    Returns `NO_GROUP` if there was no such owner, and None if the history is unavailable.
    """
    assert feed.view is not None, "the view is needed to tell which groups are abandoned"
    groups = feed.view.directory.groups
    for at in range(number, 0, -1):
        config = await feed.config(ConfigNumber(at))
        if config is None:
            return None
        owner = config.previous[shard]
        if owner == NO_GROUP or groups[owner].uuid != RETIRED:
            return owner
    return NO_GROUP
