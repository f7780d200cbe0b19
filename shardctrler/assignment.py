"""Publish any assignment of shards as one configuration.

`RestoreConfig` accepts any configuration with the next number. Send these commands with `expect`.
Each keeps the directory version that was read, so that a concurrent change of the directory takes
precedence.
"""

from collections import Counter
from collections.abc import Collection, Mapping
from dataclasses import replace

from raft.types import GroupId
from shardctrler.commands import Join, RestoreConfig
from shardctrler.machine import dry_run
from shardctrler.old_settings import restore_command
from shardctrler.setting_types import ClusterSettings
from shardctrler.types import DISCARDED, NO_GROUP, Directory, GroupInfo, View, next_config


def move_shards_command(
    view: View, moves: Mapping[int, int], filled: Collection[int] = ()
) -> RestoreConfig:
    """Return the command that gives each shard in `moves` to a group of the configuration.

    Args:
        filled: The filling groups whose share is complete afterward.
    """
    config, directory = view
    assert config.groups.keys() >= set(moves.values()), "shards move only to joined groups"
    known = {
        gid: GroupInfo(record.uuid, record.members) for gid, record in directory.groups.items()
    }
    owners = [GroupId(moves.get(shard, gid)) for shard, gid in enumerate(config.shards)]
    groups = {gid: known[gid] for gid in config.groups}
    directory = _with_filling(directory, filled, filling=False)
    return restore_command(View(next_config(config, owners, groups, known), directory))


def discard_groups_command(view: View, gids: Collection[int]) -> RestoreConfig:
    """Return the command that retires the IDs of groups that have never joined.

    It creates a configuration in which no shard moves, so that it conflicts with a concurrent join.
    """
    config, directory = move_shards_command(view, {}).view
    assert directory.groups.keys().isdisjoint(gids), "a group that has joined may hold data"
    groups = {**directory.groups, **{GroupId(gid): DISCARDED for gid in gids}}
    return RestoreConfig(View(config, replace(directory, groups=groups)))


def join_with_shards_command(
    view: View, join: Join, moves: Mapping[int, int], filling: Collection[int]
) -> Join | RestoreConfig:
    """Return a command that joins groups and moves exactly the shards in `moves` to them.

    The plain `Join` is returned if it would be rejected.

    Args:
        filling: The groups that will receive more shards later.
    """
    after = dry_run(view, join)
    if not isinstance(after, View):
        return join
    owners = tuple([GroupId(moves.get(at, gid)) for at, gid in enumerate(view.config.shards)])
    directory = replace(view.directory, groups=after.directory.groups)
    directory = _with_filling(directory, filling, filling=True)
    return restore_command(View(replace(after.config, shards=owners), directory))


def join_command(view: View, join: Join) -> Join | RestoreConfig:
    """Return a command that joins groups and gives shards only to them.

    A plain `Join` also evens out the shard counts of the other groups, which would undo moves that
    were made for load or size. It is returned if it has no such effect, or would be rejected.
    """
    after = dry_run(view, join)
    if not isinstance(after, View):
        return join
    new = [group.gid for group in join.groups]
    owners = list(view.config.shards)
    moved = [to for old, to in zip(owners, after.config.shards, strict=True) if old != to]
    if NO_GROUP in owners or set(moved) <= set(new):
        return join
    counts, moves = Counter(owners), {}
    for gid in new * (len(owners) // len(after.config.groups)):
        largest = min(counts, key=lambda old: (-counts[old], old))
        counts[largest] -= 1
        shard = owners.index(largest)
        owners[shard] = moves[shard] = gid
    return join_with_shards_command(view, join, moves, ())


def _with_filling(directory: Directory, gids: Collection[int], *, filling: bool) -> Directory:
    changes = ClusterSettings(filling=dict.fromkeys(gids, filling))
    return replace(directory, settings=directory.settings.updated(changes))
