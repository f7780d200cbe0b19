"""The replication factor of each group, as set by an operator and stored in the controller.

The factors have no storage format of their own, because controller replicas must stay identical
while a rolling upgrade runs two versions. They are stored as directory records of abandoned groups
(`RETIRED`, without members), which every version stores, forwards and backs up without interpreting
them. These records use gids above any real group's (`GID_MAX`), and hold the factor in the
`version` field.

They are written with `RestoreConfig`, the only command that stores directory records verbatim.
Because it was designed for controller recovery, it also skips session numbers and directory
versions. That is harmless, because neither can run out.

Concurrent changes are never lost. If the directory has changed since the writer read it, it has a
higher version when the command is applied. All of its records are then kept, and only new ones are
added. `ControllerClient.set_replication_factor` therefore retries until it reads back the requested
values.
"""

from collections.abc import Mapping
from typing import Final, NamedTuple

from raft.types import GroupId
from shardctrler.commands import RestoreConfig
from shardctrler.types import RETIRED, Directory, GroupRecord, View

_DEFAULT_GID: Final = GroupId(2**32)
"""The gid of the record with the default for all groups.

The override for group `gid` is at `_DEFAULT_GID + 1 + gid`, starting with the controller's.
"""
RECOVERY_MARKER_GID: Final = GroupId(2**34)
"""The gid of the recovery marker (`recovery_marker.py`), above all replication factor records."""


class ReplicationFactors(NamedTuple):
    """The default replication factor and the per-group overrides. 0 means not set."""

    default: int = 0
    overrides: Mapping[int, int] = {}
    """The overrides by gid. Group 0 is the controller."""

    def of(self, gid: int) -> int:
        """Return a group's replication factor, or 0 if none is set."""
        return self.overrides.get(gid, 0) or self.default


def replication_factors_in(directory: Directory) -> ReplicationFactors:
    """Return the replication factors stored in the directory."""
    default = directory.groups.get(_DEFAULT_GID)
    overrides = {
        int(gid - _DEFAULT_GID - 1): record.version
        for gid, record in directory.groups.items()
        if _DEFAULT_GID < gid < RECOVERY_MARKER_GID and record.version
    }
    return ReplicationFactors(default.version if default is not None else 0, overrides)


def is_metadata_record(gid: GroupId) -> bool:
    """Return whether a directory record holds metadata instead of describing a group."""
    return gid >= _DEFAULT_GID


def set_replication_factors_command(view: View, factors: ReplicationFactors) -> RestoreConfig:
    """Return the command that replaces the view's replication factors with `factors`."""
    before = replication_factors_in(view.directory)
    numbers = {_DEFAULT_GID: factors.default} | {
        GroupId(_DEFAULT_GID + 1 + gid): factors.overrides.get(gid, 0)
        for gid in (*before.overrides, *factors.overrides)
    }
    records = {gid: GroupRecord(RETIRED, number, ()) for gid, number in numbers.items()}
    config, directory = view
    groups = {**directory.groups, **records}
    return RestoreConfig(View(config, Directory(directory.version, groups, directory.nodes)))
