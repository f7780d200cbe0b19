"""The cluster's feature level: the newest command format that every node was seen to read.

It is stored in a reserved directory record, as the replication factors are
(`replication_factor.py`), so that controller replicas of every version can apply the change.
`shardkv/server/cluster_level.py` decides when it rises.
"""

from typing import Final

from raft.types import GroupId
from shardctrler.commands import RestoreConfig
from shardctrler.replication_factor import RECOVERY_MARKER_GID
from shardctrler.types import RETIRED, Directory, GroupRecord, View

_LEVEL: Final = GroupId(RECOVERY_MARKER_GID + 64)
_LOWEST: Final = 1


def cluster_level(directory: Directory) -> int:
    """Return the recorded level, or the lowest one if none was recorded."""
    record = directory.groups.get(_LEVEL)
    return _LOWEST if record is None else record.version


def raise_level_command(view: View, level: int) -> RestoreConfig:
    """Return the next command toward `level`. Read the view again to see its effect.

    The level must not rise if a node has registered since `view` was read. `RestoreConfig` replaces
    an existing record only if the directory is unchanged, but it adds a new record in any case. The
    first command therefore only creates the record, at the lowest level.
    """
    config, directory = view
    record = GroupRecord(RETIRED, level if _LEVEL in directory.groups else _LOWEST, ())
    groups = {**directory.groups, _LEVEL: record}
    return RestoreConfig(View(config, Directory(directory.version, groups, directory.nodes)))
