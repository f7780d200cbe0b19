"""Detects long runs of deletes, so that their key ranges can be compacted.

LevelDB keeps deleted rows until it happens to compact them. Until then they use disk space, and
every seek has to skip their tombstones. Mass deletes come from cleaning up an obsolete range, which
deletes keys in order over many batches. Cleanups of several groups interleave with each other and
with client deletes, so runs are tracked separately by key prefix.
"""

from collections.abc import Callable, Sequence
from typing import Final

from raft.ports import LazyWrite

RUN_ROWS_MIN: Final = 20_000
"""A run with this many deletes is *long*, which means that its key range is worth compacting."""
RUN_BYTES_MIN: Final = 16 * 1024 * 1024
"""A run with fewer deletes is also long if its key range holds this many bytes."""
RUN_ROWS_MAX: Final = 50_000
RUN_BYTES_MAX: Final = 64 * 1024 * 1024
"""A run that reaches either limit is compacted, and a new run starts. This keeps each compaction
short, because closing the database waits for it.
"""
RUN_PREFIX_BYTES: Final = 20
"""Length of the prefix that the keys of a run share. With a shorter one, a run could span too many
live rows.
"""
RUN_IDLE_SECONDS: Final = 5.0
"""A run ends after this long without a delete."""
RUNS_MAX: Final = 64
"""Maximum number of tracked runs. Starting another ends the least recently extended one."""
SCATTERED_ROWS_MAX: Final = 100
"""Runs with fewer deletes are ended first, so that scattered deletes do not cut a cleanup short."""

KeyRange = tuple[bytes, bytes]
Size = Callable[[bytes, bytes], int]
"""Returns the approximate size of a key range in bytes, including deleted rows."""


class DeleteRun:
    """A sequence of deletes in key order, as produced by the cleanup of one range."""

    def __init__(self, size: Size) -> None:
        self._size = size
        self.lo = self.hi = b""
        self.rows = 0
        self.is_contiguous = True  # whether all rows in the range are believed to be deleted
        self.last_delete_at = 0.0  # when the last delete was added

    def add(self, key: bytes) -> KeyRange | None:
        """Record a delete. If that ends a long run, return the run's range."""
        ended = None
        if not 0 < self.rows < RUN_ROWS_MAX or key <= self.hi:
            ended = self.end()
            self.lo, self.is_contiguous = key, True
        self.hi = key
        self.rows += 1
        return ended

    def end(self) -> KeyRange | None:
        """End the run and return its range if it was long."""
        rows, self.rows = self.rows, 0
        if rows < RUN_ROWS_MIN and (rows < 2 or self.bytes < RUN_BYTES_MIN):
            return None
        return self.lo, self.hi + b"\0"

    @property
    def bytes(self) -> int:
        """The size of the deleted rows in the range, or 0 if it may also contain live rows."""
        return self._size(self.lo, self.hi + b"\0") if self.is_contiguous else 0


class DeleteRuns:
    """The active runs, by key prefix."""

    def __init__(self, size: Size) -> None:
        self._size = size
        self._runs: dict[bytes, DeleteRun] = {}  # least recently extended first

    def __len__(self) -> int:
        return len(self._runs)

    def record(self, batch: Sequence[LazyWrite], now: float) -> list[KeyRange]:
        """Record a batch's deletes and return the ranges of any long runs that end as a result.

        A cleanup deletes every row in its range and writes at most a progress record. Clients
        delete individual rows, which may have many live rows between them.
        """
        contiguous = is_cleanup_batch(batch)
        ended: list[KeyRange | None] = []
        prefix, run = b"", None
        for key, value in batch:
            if value is not None:
                continue
            if run is None or key[:RUN_PREFIX_BYTES] != prefix:
                before, prefix = prefix, key[:RUN_PREFIX_BYTES]
                run = self._runs.pop(prefix, None)
                if run is None:
                    if len(self._runs) >= RUNS_MAX:
                        if prefix != before:  # It takes two adjacent deletes to evict a run.
                            continue
                        ended.append(self._evict())
                    run = DeleteRun(self._size)
                self._runs[prefix] = run
                run.last_delete_at = now
            ended.append(run.add(key))
            run.is_contiguous = run.is_contiguous and contiguous
        if run is not None and run.bytes >= RUN_BYTES_MAX:
            ended.append(run.end())
        return [each for each in ended if each is not None]

    def _evict(self) -> KeyRange | None:
        short = (prefix for prefix, run in self._runs.items() if run.rows < SCATTERED_ROWS_MAX)
        return self._runs.pop(next(short, next(iter(self._runs)))).end()

    def end_idle(self, now: float) -> list[KeyRange]:
        """End the idle runs and return the ranges of the long ones."""
        idle = [p for p, run in self._runs.items() if run.last_delete_at + RUN_IDLE_SECONDS <= now]
        ended = [self._runs.pop(prefix).end() for prefix in idle]
        return [each for each in ended if each is not None]


def is_cleanup_batch(batch: Sequence[LazyWrite]) -> bool:
    """Return whether a batch contains deletes and at most one put."""
    written = 0
    for _, value in batch:
        if value is not None:
            written += 1
            if written > 1:
                return False
    return written < len(batch)
