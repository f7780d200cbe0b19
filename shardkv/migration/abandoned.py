"""What a group's leader does when the group at the other end of a hand-over was given up for lost.

The directory says that a gid means no group any more, and one configuration of the history says
which shards are lost with it (`shardctrler.commands.Abandon`). Shards that were to go to the lost
group are settled at once.

Shards that were to come from it begin anew, but only once no group further back serves them. For
the lost group may never have taken a shard over from the owner before it, which then serves it
until it comes to the configuration that moved the shard on. So for each such shard, look for the
last owner that is not lost itself. That group must have come to this group's configuration: then it
has settled every configuration before, and with it whatever lies still further back. The group that
is furthest back waits for nobody, so all get on.

That owner is found in the history, whether it still takes part or not: a group that has left serves
its shards until they are gone, and may be far behind.
"""

from collections.abc import Awaitable, Callable, Sequence

from raft.types import GroupId
from shardctrler.codec import encode_config
from shardctrler.types import NO_GROUP, RETIRED, ConfigNumber, ShardConfig, ShardId, View
from shardkv.protocol.commands import Abandoned
from shardkv.server.config_feed import ConfigFeed
from shardkv.statemachine.phases import Phase
from shardkv.statemachine.rows import ShardRecord

Unsettled = Sequence[tuple[ShardId, ShardRecord]]


def waits_for_lost(unsettled: Unsettled, view: View | None) -> bool:
    """Whether a shard is on its way to or from a group that was given up."""
    if view is None:
        return False
    groups = view.directory.groups
    return any(
        (known := groups.get(record.peer)) is not None and known.uuid == RETIRED
        for _, record in unsettled
    )


async def what_to_propose(
    gid: GroupId,
    number: ConfigNumber,
    unsettled: Unsettled,
    feed: ConfigFeed,
    stands_at: Callable[[GroupId], Awaitable[int]],
) -> Abandoned | None:
    """The command that is due; None while something is not known yet, or must be waited for.

    Args:
        gid: The group's own.
        number: Of the group's configuration.
        unsettled: Its shards that are on their way here or away.
        stands_at: Asks another group for the number of the configuration that it has applied; 0 if
            it does not answer.
    """
    config = await _giving_up(number, unsettled, feed)
    if config is None or feed.view is None:
        return None
    lost = [(shard, it.phase) for shard, it in unsettled if it.peer in config.abandoned]
    if any(phase is not Phase.ARRIVING for _, phase in lost):
        return Abandoned(encode_config(config), arriving=False)
    owners: dict[GroupId, None] = {}
    for shard, _ in lost:
        owner = await _owner_before(shard, number, feed)
        if owner is None:
            return None
        owners[owner] = None
    for owner in owners:
        if owner not in (gid, NO_GROUP) and await stands_at(owner) < number:
            return None
    return Abandoned(encode_config(config), arriving=True)


async def _giving_up(
    number: ConfigNumber, unsettled: Unsettled, feed: ConfigFeed
) -> ShardConfig | None:
    """The first configuration after `number` that gives up a group which this one waits for."""
    peers = [record.peer for _, record in unsettled]
    for later in range(number + 1, feed.number + 1):
        config = await feed.config(ConfigNumber(later))
        if config is None:
            return None
        if any(peer in config.abandoned for peer in peers):
            return config
    return None


async def _owner_before(shard: ShardId, number: ConfigNumber, feed: ConfigFeed) -> GroupId | None:
    """The last owner before configuration `number` that is not given up; `NO_GROUP` if there was
    none, None if that is not known."""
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
