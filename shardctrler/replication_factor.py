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
from typing import NamedTuple

from shardctrler.commands import RestoreConfig
from shardctrler.reserved_gids import Reserved, write_command
from shardctrler.types import Directory, View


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
    overrides = {gid: n for gid, n in Reserved.GROUP_FACTOR.read_all(directory).items() if n}
    return ReplicationFactors(Reserved.DEFAULT_FACTOR.read(directory) or 0, overrides)


def set_replication_factors_command(view: View, factors: ReplicationFactors) -> RestoreConfig:
    """Return the command that replaces the view's replication factors with `factors`."""
    before = replication_factors_in(view.directory)
    groups = {**view.directory.groups, **Reserved.DEFAULT_FACTOR.record(factors.default)}
    for gid in (*before.overrides, *factors.overrides):
        groups |= Reserved.GROUP_FACTOR.record(factors.overrides.get(gid, 0), gid)
    return write_command(view, groups)
