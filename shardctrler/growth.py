"""What the controller stores for automatic scale-out.

It is stored in directory records of retired groups, for the same reasons as the replication factors
(`replication_factor.py`). Older versions keep these records without interpreting them.

===================  ==========================================================================
gid (`Reserved`)     version
===================  ==========================================================================
`AUTO_GROW`          1 if scale-out is automatic, 2 if not. A cluster without the record was
                     created by an older version and does not scale out automatically.
`FILLING`            1 while the group is *filling*: it has received only part of its share of
                     the shards. 0 afterward.
the group's own ID   2**62, if the group was *discarded* before it ever joined
===================  ==========================================================================
"""

from collections.abc import Iterable
from typing import Final

from raft.types import GroupId
from shardctrler.commands import RestoreConfig
from shardctrler.reserved_gids import Reserved, write_command
from shardctrler.types import RETIRED, Directory, GroupRecord, View

_AUTOMATIC, _MANUAL = 1, 2
DISCARDED: Final = GroupRecord(RETIRED, 2**62, ())
"""The record of a discarded group. An abandoned group's version is a log index, which is lower."""


def auto_grow_enabled(directory: Directory) -> bool:
    """Return whether the cluster automatically creates groups on new nodes."""
    return Reserved.AUTO_GROW.read(directory) == _AUTOMATIC


def set_auto_grow_command(view: View, enabled: bool) -> RestoreConfig | None:
    """Return the command that stores the setting, or None if it already has this value."""
    number = _AUTOMATIC if enabled else _MANUAL
    if Reserved.AUTO_GROW.read(view.directory) == number:
        return None
    return write_command(view, {**view.directory.groups, **Reserved.AUTO_GROW.record(number)})


def is_filling(directory: Directory, gid: int) -> bool:
    """Return whether a group has yet to receive the rest of its share of the shards."""
    return Reserved.FILLING.read(directory, gid) == 1


def with_filling(directory: Directory, gids: Iterable[int], *, filling: bool) -> Directory:
    """Return the directory with these groups marked as filling, or as complete."""
    records = {Reserved.FILLING.gid(gid): GroupRecord(RETIRED, int(filling), ()) for gid in gids}
    return Directory(directory.version, {**directory.groups, **records}, directory.nodes)


def is_discarded(directory: Directory, gid: int) -> bool:
    """Return whether a group was discarded, which proves that it has never owned a shard."""
    return directory.groups.get(GroupId(gid)) == DISCARDED
