"""The automatic scale-out setting: whether new nodes are given groups without an operator.

It is stored in a reserved directory record, for the same reasons as the replication factors
(`replication_factor.py`). A cluster without the record was created by an older version and does not
scale out automatically.
"""

from typing import Final

from raft.types import GroupId
from shardctrler.commands import Adopt
from shardctrler.replication_factor import NOTE
from shardctrler.types import RETIRED, Directory, GroupRecord, View

_GROWTH: Final = GroupId(NOTE + 1)
_BY_ITSELF, _BY_HAND = 1, 2


def auto_grow_enabled(directory: Directory) -> bool:
    """Return whether the cluster automatically creates groups on new nodes."""
    note = directory.groups.get(_GROWTH)
    return note is not None and note.version == _BY_ITSELF


def set_auto_grow_command(view: View, by_itself: bool) -> Adopt | None:
    """Return the command that stores the setting, or None if it already has this value."""
    number = _BY_ITSELF if by_itself else _BY_HAND
    config, directory = view
    note = directory.groups.get(_GROWTH)
    if note is not None and note.version == number:
        return None
    groups = {**directory.groups, _GROWTH: GroupRecord(RETIRED, number, ())}
    return Adopt(View(config, Directory(directory.version, groups, directory.nodes)))
