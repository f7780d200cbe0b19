"""The times of the cluster's last successful backup, and of its continuous backup's last point.

Each is stored in a reserved directory record, as the replication factors are
(`replication_factor.py`). It therefore survives restarts and failovers, reaches every node, and is
preserved by controller replicas of every version. A restore drops it.
"""

from typing import Final

from raft.types import GroupId
from shardctrler.commands import RestoreConfig
from shardctrler.replication_factor import RECOVERY_MARKER_GID
from shardctrler.types import RETIRED, Directory, GroupRecord, View

_LAST_BACKUP: Final = GroupId(RECOVERY_MARKER_GID + 128)
_LAST_POINT: Final = GroupId(RECOVERY_MARKER_GID + 129)


def last_backup_time(directory: Directory) -> int:
    """Return the recorded time in seconds since the epoch, or 0 if there is none."""
    return _recorded(directory, _LAST_BACKUP)


def last_point_time(directory: Directory) -> int:
    """Like `last_backup_time`, but count only the points of continuous backups."""
    return _recorded(directory, _LAST_POINT)


def _recorded(directory: Directory, gid: GroupId) -> int:
    record = directory.groups.get(gid)
    return 0 if record is None else record.version


def record_backup_command(
    view: View, seconds: int, *, is_point: bool = False
) -> RestoreConfig | None:
    """Return the command that records the time, or None if it is already recorded.

    An earlier time replaces a later one. Otherwise a single reading of a wrong clock could hide
    missing backups for years.
    """
    config, directory = view
    gids = (_LAST_BACKUP, _LAST_POINT) if is_point else (_LAST_BACKUP,)
    if all(_recorded(directory, gid) == seconds for gid in gids):
        return None
    # `RestoreConfig` keeps all others.
    groups = dict.fromkeys(gids, GroupRecord(RETIRED, seconds, ()))
    return RestoreConfig(View(config, Directory(directory.version, groups, directory.nodes)))


def is_backup_record_command(command: RestoreConfig) -> bool:
    """Return whether a command was built by `record_backup_command`."""
    return list(command.view.directory.groups) in ([_LAST_BACKUP], [_LAST_BACKUP, _LAST_POINT])
