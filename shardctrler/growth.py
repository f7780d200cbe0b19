"""Whether nodes that join are given work by themselves: an operator's word, which the controller
remembers.

It stands in the directory like the wishes for copies, and for the same reasons
(`replication_factor.py`). A cluster that nobody has told anything goes on as it is: an older
version made it.
"""

from typing import Final

from raft.types import GroupId
from shardctrler.commands import Adopt
from shardctrler.replication_factor import NOTE
from shardctrler.types import RETIRED, Directory, GroupRecord, View

_GROWTH: Final = GroupId(NOTE + 1)
_BY_ITSELF, _BY_HAND = 1, 2


def auto_grow_enabled(directory: Directory) -> bool:
    """Whether the cluster founds groups on new nodes by itself."""
    note = directory.groups.get(_GROWTH)
    return note is not None and note.version == _BY_ITSELF


def set_auto_grow_command(view: View, by_itself: bool) -> Adopt | None:
    """The command by which the controller remembers it; None if it does."""
    number = _BY_ITSELF if by_itself else _BY_HAND
    config, directory = view
    note = directory.groups.get(_GROWTH)
    if note is not None and note.version == number:
        return None
    groups = {**directory.groups, _GROWTH: GroupRecord(RETIRED, number, ())}
    return Adopt(View(config, Directory(directory.version, groups, directory.nodes)))
