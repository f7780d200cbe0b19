"""Measures how close a LevelDB database is to blocking its writers.

The *compaction debt* runs from 0, while LevelDB keeps up, to 1, where writes stop. It is the
largest of three measures:

- `LEVEL_0`: LevelDB stops at 12 tables in level 0.
- `MEMTABLE`: it stops if a memtable fills before the previous one is flushed. A process has one
  background thread, so the log's flush waits for a whole compaction of the data.
- `WRITE_QUEUE`: buffered writes accumulate while the writer thread waits, for example for a flush,
  until `Disk.backpressure` stops the node from applying entries.

Invariants: each measure returns to 0 without further writes, so writers can wait for that. LevelDB
and its directory are examined only on the writer thread, and never while the database is idle.
"""

import asyncio
import logging
from collections.abc import Callable
from pathlib import Path
from typing import TYPE_CHECKING, Final

from raft.disk.preallocation import wal_files
from raft.disk.worker import Worker
from raft.ports import NO_DEBT, Debt

if TYPE_CHECKING:
    from raft.disk.leveldb_binding import DB

log = logging.getLogger("raft.disk.leveldb")

LEVEL_0: Final = "level0"
MEMTABLE: Final = "memtable"
WRITE_QUEUE: Final = "write_queue"

TABLES_FREE: Final = 6
"""Debt starts above this many level-0 tables. Compacting several together rewrites less data."""
TABLES_STOP: Final = 12
"""LevelDB's `kL0_StopWritesTrigger`."""
WAL_SHARE_FREE: Final = 0.1
WAL_SHARE_STOP: Final = 0.85
"""The size of a WAL file, relative to the write buffer, at which the debt is 1.

The rest is for the memtable's overhead and for writes that have already been admitted.
"""
QUEUE_SHARE_FREE: Final = 0.5
SAMPLE_SECONDS: Final = 0.05
SAMPLE_BYTES: Final = 256 * 1024
"""Synced writes cause a measurement only after this many bytes."""


class DebtMeter:
    """Keeps the debt of one database up to date.

    Args:
        writer: The database's writer thread. Call `close` before stopping it.
        queue_share: Returns the buffered bytes as a share of those that cause backpressure.
    """

    def __init__(
        self,
        path: Path,
        db: "DB",
        writer: Worker,
        write_buffer_bytes: int,
        queue_share: Callable[[], float],
    ) -> None:
        self._path = path
        self._db = db
        self._writer = writer
        self._write_buffer_bytes = write_buffer_bytes
        self._queue_share = queue_share
        self.on_debt: Callable[[], None] | None = None
        """Called repeatedly while there is debt."""
        self._sampled = NO_DEBT
        self._synced_bytes = 0  # as of the last measurement that a sync caused
        self._timer: asyncio.TimerHandle | None = None
        self._is_sampling = False
        self._is_closed = False

    @property
    def debt(self) -> Debt:
        queued = _scale(self._queue_share(), QUEUE_SHARE_FREE, 1.0)
        return (queued, WRITE_QUEUE) if queued > self._sampled[0] else self._sampled

    def record_sync(self, written: int) -> None:
        """Record a synced batch, after which `written` bytes have been written in total."""
        if written - self._synced_bytes >= SAMPLE_BYTES:
            self._synced_bytes = written
            self.measure_soon()

    def measure_soon(self) -> None:
        """Measure the debt shortly, and then repeatedly until there is none."""
        if self._timer is None and not self._is_closed:
            self._timer = asyncio.get_running_loop().call_later(SAMPLE_SECONDS, self._on_timer)

    def close(self) -> None:
        self._is_closed = True
        if self._timer is not None:
            self._timer.cancel()

    def _on_timer(self) -> None:
        self._timer = None
        if not self._is_sampling:
            self._is_sampling = True
            self._writer.submit(self._sample, self._on_sampled)
        if self._queue_share() >= QUEUE_SHARE_FREE / 2:  # The writer thread may be blocked.
            self.measure_soon()
            self._report()

    def _on_sampled(self, error: BaseException | None) -> None:
        self._is_sampling = False
        if error is not None:  # A flush has just deleted a file, or the directory is unreadable.
            log.debug("cannot measure the compaction debt of %s: %s", self._path, error)
            self._sampled = NO_DEBT
        self._report()

    def _report(self) -> None:
        if self.debt[0] and not self._is_closed:
            self.measure_soon()
            if self.on_debt is not None:
                self.on_debt()

    # On the writer thread

    def _sample(self) -> None:
        tables = int(self._db.get_property(b"leveldb.num-files-at-level0") or 0)
        debt = _scale(tables, TABLES_FREE, TABLES_STOP), LEVEL_0
        if self._synced_bytes:  # Buffered writes wait for a memtable in the write queue.
            debt = max(debt, (self._memtable_debt(), MEMTABLE))
        self._sampled = debt if debt[0] else NO_DEBT

    def _memtable_debt(self) -> float:
        """LevelDB has no property for this, but each memtable has a WAL file until its flush."""
        wals = wal_files(self._path)
        if len(wals) < 2:
            return 0.0
        size = wals[-1].stat().st_size
        return _scale(size / self._write_buffer_bytes, WAL_SHARE_FREE, WAL_SHARE_STOP)


def _scale(value: float, free: float, stop: float) -> float:
    return min(max((value - free) / (stop - free), 0.0), 1.0)
