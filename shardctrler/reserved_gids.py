"""The group IDs that are reserved for metadata. `replication_factor.py` explains the design."""

from collections.abc import Mapping
from enum import Enum

from raft.types import GroupId
from shardctrler.commands import RestoreConfig
from shardctrler.types import RETIRED, Directory, GroupRecord, View


class Reserved(Enum):
    """A range of IDs whose records each hold a number in `version`. The IDs are a stored format."""

    DEFAULT_FACTOR = range(2**32, 2**32 + 1)
    GROUP_FACTOR = range(2**32 + 1, 2**34)  # indexed by group, starting with the controller's
    RECOVERY_MARKER = range(2**34, 2**34 + 1)
    AUTO_GROW = range(2**34 + 1, 2**34 + 2)
    FEATURE_LEVEL = range(2**34 + 64, 2**34 + 65)
    LAST_BACKUP = range(2**34 + 128, 2**34 + 129)
    LAST_POINT = range(2**34 + 129, 2**34 + 130)
    FILLING = range(2**36, 2**36 + 2**32)  # indexed by group
    STATES_MIGRATED = range(2**62, 2**62 + 1)
    NODE_STATE = range(2**62 + 1, 2**62 + 1 + 2**60)  # indexed by a hash of the node's name

    def gid(self, index: int = 0) -> GroupId:
        return GroupId(self.value.start + index)

    def read(self, directory: Directory, index: int = 0) -> int | None:
        """Return the stored number, or None if there is no record."""
        record = directory.groups.get(self.gid(index))
        return None if record is None else record.version

    def read_all(self, directory: Directory) -> dict[int, int]:
        """Return the stored numbers by index."""
        ids = self.value
        return {gid - ids.start: one.version for gid, one in directory.groups.items() if gid in ids}

    def record(self, number: int, index: int = 0) -> dict[GroupId, GroupRecord]:
        """Return the directory entry that stores `number`."""
        return {self.gid(index): GroupRecord(RETIRED, number, ())}


def is_metadata_record(gid: GroupId) -> bool:
    """Return whether a directory record holds metadata instead of describing a group."""
    return gid >= Reserved.DEFAULT_FACTOR.gid()


def write_command(view: View, groups: Mapping[GroupId, GroupRecord]) -> RestoreConfig:
    """Return the command that stores these records. The controller keeps all others."""
    config, directory = view
    return RestoreConfig(View(config, Directory(directory.version, groups, directory.nodes)))
