"""Decides how much log a leader retains so that its followers can catch up.

A bulk load fills the log's normal limit in a second, whereas a snapshot of a large group takes
minutes. The allowances therefore grow with the group's data.

Invariant: they only delay compaction, so they cannot affect safety. The host grants them only while
the disk has space to spare.
"""

from typing import Final

from raft.core.progress import ProgressState
from raft.disk.log_store import LogStore
from raft.host.replica import Replica
from raft.ports import SizeEstimator
from raft.types import Index

ABSENCE_SECONDS_MAX: Final = 300.0
"""Nothing is retained for a follower that has not responded for this long."""
REPLAY_COST: Final = 2
"""The approximate cost of replaying a byte of the log, relative to a byte of a snapshot."""
BYTES_FACTOR: Final = 128
ENTRIES_FACTOR: Final = 5
"""The factors by which a log may exceed its limits for a follower. A restart reads all of it."""
_KEYS_END: Final = b"\xff" * 16


def snapshot_cost(replica: Replica, bytes_max: int) -> int:
    """Return the approximate size of the replica's snapshot, or 0 if it is not worth avoiding.

    Args:
        bytes_max: The log's normal limit. A snapshot within it takes no longer than a full log.
    """
    rows = replica.store.reader
    size = rows.size(b"", _KEYS_END) if isinstance(rows, SizeEstimator) else 0
    return size if size > bytes_max else 0


def limit_for_followers(
    replica: Replica, store: LogStore, index: Index, now: float, *, entries_max: int, bytes_max: int
) -> Index:
    """Return how far a log may be compacted if it would otherwise be up to `index`.

    The entries that a follower lacks are retained while they are cheaper than a snapshot.

    Args:
        entries_max: The log's normal limit on entries.
        bytes_max: The log's normal limit on bytes.
    """
    positions = [position for position in _follower_positions(replica, now) if position < index]
    if not positions:
        return index
    allowance = min(snapshot_cost(replica, bytes_max) // REPLAY_COST, bytes_max * BYTES_FACTOR)
    lowest = store.tail_start(replica.gid, entries_max * ENTRIES_FACTOR, allowance)
    return min([position for position in positions if position >= lowest], default=index)


def _follower_positions(replica: Replica, now: float) -> list[Index]:
    """Return the indexes after which the followers that may catch up from the log need it.

    A follower that has acknowledged nothing in this term, such as a former leader that is
    restarting, may need all of it.
    """
    start = replica.core.log.start.last.index
    return [
        progress.match or start
        for progress in replica.core.progress.values()
        if progress.state is not ProgressState.SNAPSHOT
        and progress.next > start
        and now - progress.last_contact < ABSENCE_SECONDS_MAX
    ]
