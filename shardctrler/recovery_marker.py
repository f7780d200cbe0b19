"""A directory record that marks a controller recovery as complete.

Entries lost in a recovery may have assigned session numbers and directory versions. After each
recovery, `RestoreConfig` is therefore applied, which skips more of both than can have been
assigned. If the recovery is interrupted before that, the next `ctl recover apply` must be able to
detect it.

The directory version alone is not enough, because `RestoreConfig` also skips versions whenever it
writes a replication factor (`replication_factor.py`). A completed recovery therefore stores a
marker, in the same kind of record, with the number of recoveries so far (`recoveries`).

If there is neither a marker nor any other metadata record, the version is conclusive. If there are
only other metadata records, the state is unknown and `RestoreConfig` is applied again. That merely
skips more numbers, which are plentiful.
"""

from typing import Final

from shardctrler.reserved_gids import Reserved, is_metadata_record
from shardctrler.types import Directory

VERSIONS_SKIPPED: Final = 2**20
"""Number of directory versions skipped when an earlier state is restored, because a node that has
seen a later version would ignore an earlier one.
"""


def with_recovery_marker(directory: Directory, recoveries: int) -> Directory:
    """Return the directory with a marker that recovery number `recoveries` is complete."""
    marker = Reserved.RECOVERY_MARKER.record(recoveries)
    return Directory(directory.version, {**directory.groups, **marker}, directory.nodes)


def has_recovery_marker(directory: Directory, recoveries: int) -> bool:
    """Return whether the latest of `recoveries` recoveries is known to be complete."""
    if recoveries == 0:
        return True
    marker = Reserved.RECOVERY_MARKER.read(directory)
    if marker is not None:
        return marker >= recoveries
    has_metadata = any(map(is_metadata_record, directory.groups))
    return not has_metadata and directory.version // VERSIONS_SKIPPED >= recoveries


def count_lost_skips(survivor: Directory, known: Directory) -> int:
    """Return how many metadata writes the survivor lacks compared with the `known` directory.

    Each of them skipped numbers, and later numbers may have been assigned, so the recovery must
    skip once more for each.
    """
    return max(0, known.version - survivor.version) // VERSIONS_SKIPPED
