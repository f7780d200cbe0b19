"""The times of the cluster's last successful backup, and of its continuous backup's last point.

Each is stored in a reserved directory record, as the replication factors are
(`replication_factor.py`). It therefore survives restarts and failovers, reaches every node, and is
preserved by controller replicas of every version. A restore drops it.
"""

from shardctrler.commands import RestoreConfig
from shardctrler.reserved_gids import Reserved, write_command
from shardctrler.types import Directory, View


def last_backup_time(directory: Directory) -> int:
    """Return the recorded time in seconds since the epoch, or 0 if there is none."""
    return Reserved.LAST_BACKUP.read(directory) or 0


def last_point_time(directory: Directory) -> int:
    """Like `last_backup_time`, but count only the points of continuous backups."""
    return Reserved.LAST_POINT.read(directory) or 0


def record_backup_command(
    view: View, seconds: int, *, is_point: bool = False
) -> RestoreConfig | None:
    """Return the command that records the time, or None if it is already recorded.

    An earlier time replaces a later one. Otherwise a single reading of a wrong clock could hide
    missing backups for years.
    """
    kinds = (Reserved.LAST_BACKUP, Reserved.LAST_POINT) if is_point else (Reserved.LAST_BACKUP,)
    if all((kind.read(view.directory) or 0) == seconds for kind in kinds):
        return None
    records = Reserved.LAST_BACKUP.record(seconds)
    return write_command(view, records | (Reserved.LAST_POINT.record(seconds) if is_point else {}))
