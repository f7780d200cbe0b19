"""Whether a recovered controller was taught since it was born anew: a note in its directory (pure).

Entries that were lost may have given numbers of sessions and versions of the directory. So after
each birth `Adopt` is applied, which skips more of both than can have been given. If the recovery
was cut off between the two, the next `ctl recover apply` must know that.

The directory's version does not tell. It is skipped by a telling, but also by each wish for copies
(`replication_factor.py`), which `Adopt` writes too. So a telling leaves a note, in a record of the
same kind as the wishes, with the number of births up to then. Where there is no note, either nobody
has wished anything, and the version does tell; or it is not known, and the group is told once more.
That skips a few more numbers, of which there are enough.
"""

from typing import Final

from shardctrler.replication_factor import NOTE, is_metadata_record
from shardctrler.types import RETIRED, Directory, GroupRecord

VERSIONS_SKIPPED: Final = 2**20
"""If the state goes back to an earlier one, this many versions of the directory are skipped:
whoever knows a later one would not believe an earlier."""


def with_recovery_marker(directory: Directory, births: int) -> Directory:
    """The directory with the note that the group was taught after so many births."""
    note = {NOTE: GroupRecord(RETIRED, births, ())}
    return Directory(directory.version, {**directory.groups, **note}, directory.nodes)


def has_recovery_marker(directory: Directory, births: int) -> bool:
    """Whether the group was taught after the last of its births; False if nobody can say."""
    if births == 0:
        return True
    note = directory.groups.get(NOTE)
    if note is not None:
        return note.version >= births
    wished = any(map(is_metadata_record, directory.groups))
    return not wished and directory.version // VERSIONS_SKIPPED >= births


def skips_lost(survivor: Directory, known: Directory) -> int:
    """How many wishes the survivor lacks, by what others know. Each had skipped numbers, and some
    were given behind them: so they are to be skipped once more for each."""
    return max(0, known.version - survivor.version) // VERSIONS_SKIPPED
