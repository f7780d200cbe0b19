"""The cluster's feature level: the newest command format that every node was seen to read.

It is stored in a reserved directory record, as the replication factors are
(`replication_factor.py`), so that controller replicas of every version can apply the change.
`shardkv/group/server/cluster_level.py` decides when it rises.
"""

from typing import Final

from shardctrler.commands import RestoreConfig
from shardctrler.reserved_gids import Reserved, write_command
from shardctrler.types import Directory, View

_LOWEST: Final = 1


def cluster_level(directory: Directory) -> int:
    """Return the recorded level, or the lowest one if none was recorded."""
    return Reserved.FEATURE_LEVEL.read(directory) or _LOWEST


def raise_level_command(view: View, level: int) -> RestoreConfig:
    """Return the next command toward `level`. Read the view again to see its effect.

    The level must not rise if a node has registered since `view` was read. `RestoreConfig` replaces
    an existing record only if the directory is unchanged, but it adds a new record in any case. The
    first command therefore only creates the record, at the lowest level.
    """
    exists = Reserved.FEATURE_LEVEL.read(view.directory) is not None
    record = Reserved.FEATURE_LEVEL.record(level if exists else _LOWEST)
    return write_command(view, {**view.directory.groups, **record})
