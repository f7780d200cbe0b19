"""The time of the cluster's last successful backup.

It is stored in a reserved directory record, as the replication factors are
(`replication_factor.py`). It therefore survives restarts and failovers, reaches every node, and is
preserved by controller replicas of every version. A restore drops it.
"""

from typing import Final

from raft.types import GroupId
from shardctrler.commands import Adopt
from shardctrler.replication_factor import RECOVERY_MARKER_GID
from shardctrler.types import RETIRED, Directory, GroupRecord, View

_LAST_BACKUP: Final = GroupId(RECOVERY_MARKER_GID + 128)


def last_backup_time(directory: Directory) -> int:
    """Return the recorded time in seconds since the epoch, or 0 if there is none."""
    record = directory.groups.get(_LAST_BACKUP)
    return 0 if record is None else record.version


def record_backup_command(view: View, seconds: int) -> Adopt | None:
    """Return the command that records the time, or None if it is already recorded.

    An earlier time replaces a later one. Otherwise a single reading of a wrong clock could hide
    missing backups for years.
    """
    config, directory = view
    if last_backup_time(directory) == seconds:
        return None
    groups = {_LAST_BACKUP: GroupRecord(RETIRED, seconds, ())}  # `Adopt` keeps all other records.
    return Adopt(View(config, Directory(directory.version, groups, directory.nodes)))


def is_backup_record_command(command: Adopt) -> bool:
    """Return whether a command was built by `record_backup_command`."""
    return list(command.view.directory.groups) == [_LAST_BACKUP]
