"""The automatic scale-out setting: whether new nodes are given groups without an operator.

It is stored in a reserved directory record, for the same reasons as the replication factors
(`replication_factor.py`). A cluster without the record was created by an older version and does not
scale out automatically.
"""

from typing import Final

from raft.types import GroupId
from shardctrler.commands import Adopt
from shardctrler.replication_factor import RECOVERY_MARKER_GID
from shardctrler.types import RETIRED, Directory, GroupRecord, View

_GROWTH: Final = GroupId(RECOVERY_MARKER_GID + 1)
_AUTOMATIC, _MANUAL = 1, 2


def auto_grow_enabled(directory: Directory) -> bool:
    """Return whether the cluster automatically creates groups on new nodes."""
    record = directory.groups.get(_GROWTH)
    return record is not None and record.version == _AUTOMATIC


def set_auto_grow_command(view: View, enabled: bool) -> Adopt | None:
    """Return the command that stores the setting, or None if it already has this value."""
    number = _AUTOMATIC if enabled else _MANUAL
    config, directory = view
    record = directory.groups.get(_GROWTH)
    if record is not None and record.version == number:
        return None
    groups = {**directory.groups, _GROWTH: GroupRecord(RETIRED, number, ())}
    return Adopt(View(config, Directory(directory.version, groups, directory.nodes)))
