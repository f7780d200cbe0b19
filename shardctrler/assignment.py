"""Publish any assignment of shards as one configuration.

`Adopt` accepts any configuration with the next number, so every release of the controller applies
these commands. Send them with `expect`. Each keeps the directory version that was read, so that a
concurrent change of the directory takes precedence.
"""

from collections import Counter
from collections.abc import Mapping
from dataclasses import replace

from raft.types import GroupId
from shardctrler.commands import Adopt, Join
from shardctrler.machine import dry_run
from shardctrler.types import NO_GROUP, Directory, GroupInfo, View, next_config


def move_shards_command(view: View, moves: Mapping[int, int]) -> Adopt:
    """Return the command that gives each shard in `moves` to a group of the configuration."""
    config, directory = view
    assert config.groups.keys() >= set(moves.values()), "shards move only to joined groups"
    known = {
        gid: GroupInfo(record.uuid, record.members) for gid, record in directory.groups.items()
    }
    owners = [GroupId(moves.get(shard, gid)) for shard, gid in enumerate(config.shards)]
    groups = {gid: known[gid] for gid in config.groups}
    return Adopt(View(next_config(config, owners, groups, known), directory))


def join_command(view: View, join: Join) -> Join | Adopt:
    """Return a command that joins groups and gives shards only to them.

    A plain `Join` also evens out the shard counts of the other groups, which would undo moves that
    were made for load or size. It is returned if it has no such effect, or would be rejected.
    """
    after = dry_run(view, join)
    if not isinstance(after, View):
        return join
    new, owners = [group.gid for group in join.groups], list(view.config.shards)
    moved = [to for old, to in zip(owners, after.config.shards, strict=True) if old != to]
    if NO_GROUP in owners or set(moved) <= set(new):
        return join
    counts = Counter(owners)
    for gid in new * (len(owners) // len(after.config.groups)):
        largest = min(counts, key=lambda old: (-counts[old], old))
        counts[largest] -= 1
        owners[owners.index(largest)] = gid
    directory = Directory(view.directory.version, after.directory.groups, view.directory.nodes)
    return Adopt(View(replace(after.config, shards=tuple(owners)), directory))
