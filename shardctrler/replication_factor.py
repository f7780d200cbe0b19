"""How many copies each group is to have: an operator's wish, which the controller remembers.

The wish has no rows of its own, since a cluster may run two versions while it is upgraded, and the
replicas of one group must stay alike. It stands in the directory, in records that every version
stores, hands on and backs up, and otherwise leaves alone: those of groups that were given up
(`RETIRED`, without members). Their gids are beyond any that a group can have (`GID_MAX`),
and the number stands where a record has its membership's version.

`Adopt` writes them, the one command that puts records into the directory as they are. What it is
for, a controller that lost entries, needs more than this does, and that costs nothing here: numbers
of sessions and versions are skipped, of which there are enough for ever.

No other change is lost. If the directory changed since it was read, its version is a higher one by
the time the command is applied. Then all records that it has stay, and only new ones come in. So
`ControllerClient.set_replication_factor` looks again until what was asked for is there.
"""

from collections.abc import Mapping
from typing import Final, NamedTuple

from raft.types import GroupId
from shardctrler.commands import Adopt
from shardctrler.types import RETIRED, Directory, GroupRecord, View

_EVERY: Final = GroupId(2**32)
"""The record that speaks of every group. That of group `gid` follows `gid` places behind it; the
controller's is the first of those."""
NOTE: Final = GroupId(2**34)
"""Beyond them all: the record of `recovery_marker.py`."""


class ReplicationFactors(NamedTuple):
    """How many copies are wished for; 0 where nobody has said."""

    every: int = 0
    own: Mapping[int, int] = {}
    """The groups of which something else was said; 0 is the controller's."""

    def of(self, gid: int) -> int:
        """The copies that one group is to have; 0 if nobody has said."""
        return self.own.get(gid, 0) or self.every


def replication_factors_in(directory: Directory) -> ReplicationFactors:
    """What the controller remembers."""
    every = directory.groups.get(_EVERY)
    own = {
        int(gid - _EVERY - 1): record.version
        for gid, record in directory.groups.items()
        if _EVERY < gid < NOTE and record.version
    }
    return ReplicationFactors(every.version if every is not None else 0, own)


def is_metadata_record(gid: GroupId) -> bool:
    """Whether a record of the directory is a wish or a note, and no group's."""
    return gid >= _EVERY


def set_replication_factors_command(view: View, wishes: ReplicationFactors) -> Adopt:
    """The command by which the controller remembers these wishes instead of those in the view."""
    before = replication_factors_in(view.directory)
    numbers = {_EVERY: wishes.every} | {
        GroupId(_EVERY + 1 + gid): wishes.own.get(gid, 0) for gid in (*before.own, *wishes.own)
    }
    records = {gid: GroupRecord(RETIRED, number, ()) for gid, number in numbers.items()}
    config, directory = view
    groups = {**directory.groups, **records}
    return Adopt(View(config, Directory(directory.version, groups, directory.nodes)))
