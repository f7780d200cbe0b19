"""Slows an import down while the cluster is struggling, so that other clients do not wait for it.

Every few seconds of an import, LevelDB flushes or compacts tens of megabytes, and each fsync of the
Raft log then takes many times as long. Another client's write waits for the import's fsync and then
for its own. The import therefore pauses after a batch that took much longer than usual.
"""

from collections import deque
from typing import Final

from shardkv.common.limits import KIB

BATCHES_REMEMBERED: Final = 64
"""More than twice the batches of one compaction, so that it does not become the usual pace."""
SLOW_FACTOR: Final = 1.5
PAUSE_FACTOR: Final = 3
"""The pause is this multiple of the time by which a batch exceeded `SLOW_FACTOR`."""
PAUSE_SECONDS_MAX: Final = 1.0


class ImportPacer:
    """Compares each batch with the median of recent ones. A KiB of values counts as another row."""

    def __init__(self) -> None:
        self._seconds_per_row = deque[float](maxlen=BATCHES_REMEMBERED)

    def pause_after(self, seconds: float, rows: int, size: int) -> float:
        """Record a batch that took `seconds`, and return how long to wait before the next."""
        recent, weight = self._seconds_per_row, rows + size / KIB
        recent.append(seconds / weight)
        excess = seconds - SLOW_FACTOR * sorted(recent)[len(recent) // 2] * weight
        return min(PAUSE_SECONDS_MAX, max(0.0, PAUSE_FACTOR * excess))
