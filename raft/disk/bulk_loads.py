"""Recognizes a sustained load, during which smaller values than usual go into batch files.

LevelDB rewrites a value several times on each level, so the cost of a write grows with the
database, and its one background thread soon limits the write rate. A batch file avoids that, but
costs a system call for each read. Values of a few hundred bytes therefore stay in the tables unless
a large database receives them quickly. Only speed depends on this choice.
"""

from typing import Final

from raft.disk.leveldb_options import MIB

ORDINARY_BYTES_PER_SECOND: Final = MIB
"""Compaction easily keeps up with this rate."""
EXCESS_BYTES: Final = 32 * MIB
"""A load is sustained once it is this far ahead of that rate. It ends at most 32 seconds after the
writes have stopped.
"""
TABLE_BYTES_MIN: Final = 128 * MIB
"""Below this size, almost all rows are in the first three levels, where compaction is cheap."""


class LoadDetector:
    """A leaky bucket of the bytes written to one database."""

    def __init__(self) -> None:
        self._excess = 0.0
        self._recorded_at = 0.0

    def record(self, size: int, now: float) -> bool:
        """Record a batch, and return whether it is part of a sustained load."""
        drained = (now - self._recorded_at) * ORDINARY_BYTES_PER_SECOND
        self._excess = min(max(self._excess - drained, 0.0) + size, 2 * EXCESS_BYTES)
        self._recorded_at = now
        return self._excess >= EXCESS_BYTES
