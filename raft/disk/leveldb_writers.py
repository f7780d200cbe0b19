"""The two ways in which a database is written. Both use its one writer thread.

The log database uses `SyncedWriter`, and the data database `BufferedWriter`. A database must never
mix them, because the order between their batches is undefined.
"""

import asyncio
import contextlib
import os
from collections.abc import Callable, Iterable, Sequence
from itertools import chain
from math import inf
from pathlib import Path
from time import perf_counter
from typing import TYPE_CHECKING, Final, NamedTuple

from raft.disk import bulk_loads
from raft.disk.compaction_debt import DebtMeter
from raft.disk.delete_runs import is_cleanup_batch
from raft.disk.large_values.store import (
    DEAD_BYTES_MAX,
    DEAD_SECONDS,
    UNFLUSHED_BYTES_MAX,
    LargeValues,
    RetiredFile,
)
from raft.disk.leveldb_batches import fill_batch
from raft.disk.leveldb_failure import FailureGuard
from raft.disk.leveldb_files import INFO_LOG, rotate_info_log
from raft.disk.leveldb_options import MIB, LevelDBOptions
from raft.disk.leveldb_point_reads import PointReader
from raft.disk.leveldb_reclaim import KEY_MAX, Reclaimer
from raft.disk.leveldb_rows import KEYSPACE_END
from raft.disk.leveldb_space import DatabaseSpace
from raft.disk.preallocation import WalPreallocator, newest_wal
from raft.disk.process import lower_thread_priority, to_storage_error
from raft.disk.worker import Worker, resolve_future
from raft.disk.write_buffer import Batch, WriteBuffer
from raft.histogram import Histogram
from raft.ports import LazyWrite, Write

if TYPE_CHECKING:
    from raft.disk.leveldb_binding import DB

RUN_BATCH_MIN: Final = 100
"""A batch is scanned for runs of deletes if it is a cleanup or has at least this many rows."""
BUFFER_BYTES_MAX: Final = 8 * MIB
"""Buffered writes are submitted to LevelDB when they reach this size."""
QUEUED_BYTES_MAX: Final = 4 * BUFFER_BYTES_MAX
"""Backpressure starts when this many bytes are queued for LevelDB, and ends at half as many."""
RANGE_ROWS: Final = 16
"""A range scan has to check every buffered row. If there are more than this, the buffer is
submitted first, so that later scans need not check them again.
"""
BATCHES_WAITING: Final = 8
RANGE_ROWS_BUSY: Final = 2048
"""Replaces `RANGE_ROWS` while `BATCHES_WAITING` or more batches are queued for LevelDB."""


class WriterParts(NamedTuple):
    """The internals of a `LevelDB` that its writers work with."""

    path: Path
    options: LevelDBOptions
    db: "DB"
    large: LargeValues
    worker: Worker
    failure: FailureGuard
    reader: PointReader
    reclaimer: Reclaimer
    space: DatabaseSpace
    debt_gauge: DebtMeter
    after_batch: Callable[[], None]
    """Called after each batch that was written successfully."""
    after_job: Callable[[], None]
    """Called after each batch or flush, even a failed one."""


class SyncedWriter:
    """Writes durable batches, one at a time.

    All `sync` calls in one event loop iteration share one batch and one fsync, and calls made in
    the meantime form the next batch.

    Attributes:
        is_used: Whether the database is written through this writer.
        before_sync: Called before each batch.
        after_sync: Returns a future that must be done before a written batch counts as durable, or
            None.
        latency: The durations of the batches.
    """

    def __init__(self, parts: WriterParts) -> None:
        self._parts = parts
        self._preallocator = WalPreallocator(parts.path, parts.reclaimer.can_create_files)
        self._queued: list[tuple[Sequence[Write], asyncio.Future[None]]] = []
        self._in_flight: list[tuple[Sequence[Write], asyncio.Future[None]]] = []
        self._is_scheduled = False
        self.is_used = False
        self.before_sync: Callable[[], None] | None = None
        self.after_sync: Callable[[], asyncio.Future[None] | None] | None = None
        self.latency: Final = Histogram()

    @property
    def pending(self) -> int:
        """The number of `sync` calls whose writes are not yet durable."""
        return len(self._queued) + len(self._in_flight)

    def sync(self, batch: Sequence[Write]) -> "asyncio.Future[None]":
        self._parts.failure.raise_if_failed()
        loop = asyncio.get_running_loop()
        future: asyncio.Future[None] = loop.create_future()
        self._queued.append((batch, future))
        if not self._is_scheduled and not self._in_flight:
            self._is_scheduled = True
            loop.call_soon(self._start_batch)
        return future

    def write_batch(self, rows: Iterable[Write], retired: Sequence[RetiredFile] = ()) -> None:
        """Write and sync one batch. This runs on the writer thread."""
        parts = self._parts
        combined = parts.db.write_batch(sync=True)
        started = perf_counter()
        size, deleted = fill_batch(
            combined.put, combined.delete, rows, retired, parts.large, yields=False
        )
        parts.reclaimer.deleted_bytes += deleted
        parts.space.written += size
        self._preallocator.reserve(size)
        parts.reclaimer.write_batch(combined)
        parts.large.mark_durable()
        self.latency.observe(perf_counter() - started)

    def close(self) -> None:
        """Release the WAL's preallocated space. The writer thread must have stopped."""
        self._preallocator.release()

    def _start_batch(self) -> None:
        self._is_scheduled = False
        if self._in_flight or not self._queued:
            return
        if self.before_sync is not None:
            self.before_sync()
        self._in_flight, self._queued = self._queued, []
        self.is_used = True
        parts, rows = self._parts, chain.from_iterable([batch for batch, _ in self._in_flight])
        parts.worker.submit(
            lambda: parts.failure.run(lambda: self.write_batch(rows)), self._confirm_batch
        )

    def _confirm_batch(self, error: BaseException | None) -> None:
        check = self.after_sync() if error is None and self.after_sync is not None else None
        if check is None:
            self._finish_batch(error)
        else:
            check.add_done_callback(self._on_checked)

    def _on_checked(self, _: "asyncio.Future[None]") -> None:
        error = self._parts.failure.error
        self._finish_batch(None if error is None else to_storage_error(self._parts.path, error))

    def _finish_batch(self, error: BaseException | None) -> None:
        parts = self._parts
        done, self._in_flight = self._in_flight, []
        parts.debt_gauge.record_sync(parts.space.written)
        parts.reader.remove_obsolete_files()
        for _, future in done:
            resolve_future(future, error)
        if error is not None:
            queued, self._queued = self._queued, []
            for _, future in queued:
                resolve_future(future, error)
        else:
            if self._queued:
                self._start_batch()
            parts.after_batch()
        parts.after_job()


class BufferedWriter:
    """Writes unsynced batches, and makes them durable by flushing the memtable to a table.

    Unsynced writes gain nothing from reaching LevelDB one at a time. They are buffered in memory
    (`write_buffer.py`), and the writer thread writes them in large batches. A synced database has
    an empty buffer, and uses only the flush.

    Args:
        before_flush: Called on the writer thread before each flush.

    Attributes:
        buffer: The rows that have not reached LevelDB yet.
        backpressure: See `raft.ports.Disk`.
    """

    def __init__(self, parts: WriterParts, before_flush: Callable[[], None]) -> None:
        self._parts = parts
        self._before_flush = before_flush
        self._load_detector = bulk_loads.LoadDetector()
        self._priority_check_at = parts.options.write_buffer_bytes / 2  # see `_check_priority`
        self._queued_bytes = 0  # bytes queued for the writer thread
        self._flush: asyncio.Future[None] | None = None  # the running flush
        self._flush_next: asyncio.Future[None] | None = None  # the flush that follows it
        self._dead_timer: asyncio.TimerHandle | None = None
        self.buffer: Final = WriteBuffer()
        self.backpressure: asyncio.Future[None] | None = None

    @property
    def pending_bytes(self) -> int:
        """The size of the writes that have not reached LevelDB yet."""
        return self.buffer.bytes + self._queued_bytes

    @property
    def queue_share(self) -> float:
        """The same as a fraction of the size at which backpressure starts."""
        return self.pending_bytes / QUEUED_BYTES_MAX

    @property
    def is_busy(self) -> bool:
        """Whether the writer thread has a batch or a flush to finish."""
        is_writing = bool(self.buffer.batches) and self._parts.failure.error is None
        return is_writing or self._flush is not None

    def stop_timer(self) -> None:
        """Start no further flush for obsolete files, because the database is closing."""
        if self._dead_timer is not None:
            self._dead_timer.cancel()

    # Batches

    def write(self, batch: Sequence[LazyWrite]) -> None:
        parts = self._parts
        parts.failure.raise_if_failed()
        self.buffer.put(batch)
        parts.reader.count_written_rows(len(batch))
        if len(batch) >= RUN_BATCH_MIN or is_cleanup_batch(batch):
            parts.reclaimer.track_deletes(batch)
        if self.buffer.bytes >= BUFFER_BYTES_MAX:
            self.submit()
        if parts.large.used and self._dead_timer is None:  # a file may have become obsolete
            loop = asyncio.get_running_loop()
            self._dead_timer = loop.call_later(DEAD_SECONDS, self._flush_on_timer)
        if self._queued_bytes >= QUEUED_BYTES_MAX and self.backpressure is None:
            self.backpressure = asyncio.get_running_loop().create_future()

    def prepare_scan(self) -> None:
        """Submit the buffer at a range scan if it holds many rows.

        A scan must check every buffered row, but only a few rows of a submitted batch. However,
        while LevelDB is busy, submitted batches queue up and every read has to search all of them.
        Fewer and larger batches are better then.
        """
        is_keeping_up = len(self.buffer.batches) < BATCHES_WAITING
        if len(self.buffer) > (RANGE_ROWS if is_keeping_up else RANGE_ROWS_BUSY):
            self.submit()

    def submit(self) -> None:
        """Submit the buffered rows to the writer thread as one batch, after the earlier ones."""
        parts, size = self._parts, self.buffer.bytes
        batch = self.buffer.freeze()
        if batch is not None:
            self._queued_bytes += size
            parts.large.is_loading = (
                self._load_detector.record(size, perf_counter())
                and parts.reclaimer.size(b"", KEY_MAX) >= bulk_loads.TABLE_BYTES_MIN
            )
            parts.debt_gauge.measure_soon()
            parts.space.written += size
            parts.worker.submit(
                lambda: parts.failure.run(lambda: self.write_batch(batch.items())),
                lambda error: self._finish_batch(batch, size, error),
            )

    def write_batch(self, rows: Iterable[Write], retired: Sequence[RetiredFile] = ()) -> None:
        """Write one batch without a sync. This runs on the writer thread."""
        parts = self._parts
        parts.reclaimer.wait_for_space()
        combined = parts.db.write_batch()
        _, deleted = fill_batch(
            combined.put, combined.delete, rows, retired, parts.large, yields=True
        )
        parts.reclaimer.deleted_bytes += deleted
        parts.reclaimer.write_batch(combined)
        self._check_priority()

    def _check_priority(self) -> None:
        """Lower the priority of the background thread if it starts before the first `flush`.

        LevelDB starts it when the first memtable is full, which cannot be observed directly. Until
        that flush, this method therefore looks for it after every MiB.
        """
        written = self._parts.space.written
        if written >= self._priority_check_at:
            self._priority_check_at = written + MIB
            with contextlib.suppress(OSError):  # not a storage failure
                lower_thread_priority()

    def _finish_batch(self, batch: Batch, size: int, error: BaseException | None) -> None:
        """Handle a finished batch. A failed one stays readable, and the next write raises."""
        parts = self._parts
        self._queued_bytes -= size
        if error is None:
            self.buffer.drop_batch(batch)
            parts.reader.release_iterator()
            self.flush_obsolete_files(at_once=False)
            parts.after_batch()
        if self.backpressure is not None and self._queued_bytes <= QUEUED_BYTES_MAX // 2:
            backpressure, self.backpressure = self.backpressure, None
            resolve_future(backpressure, None)
        parts.after_job()

    # Flushes

    async def flush(self) -> None:
        """Wait for a flush that starts after this call. Calls during a flush share the next one."""
        self._parts.failure.raise_if_failed()
        if self._flush is None:
            self._flush = self._begin_flush()
            shared = self._flush
        else:
            if self._flush_next is None:
                self._flush_next = asyncio.get_running_loop().create_future()
            shared = self._flush_next
        await asyncio.shield(shared)

    def flush_obsolete_files(self, *, at_once: bool) -> None:
        """Start a flush if many obsolete or new value files wait for it.

        Args:
            at_once: Whether a single obsolete file is enough.
        """
        parts, large = self._parts, self._parts.large
        can_flush = self._flush is None and parts.failure.error is None and not parts.db.closed
        bytes_min = 1 if at_once else DEAD_BYTES_MAX
        is_due = large.dead_bytes >= bytes_min or large.unflushed_bytes >= UNFLUSHED_BYTES_MAX
        if can_flush and is_due and parts.reclaimer.can_create_files():
            self._flush = self._begin_flush()

    def _flush_on_timer(self) -> None:
        """Submit the buffer, which reveals the obsolete files, and then flush if there are any."""
        self._dead_timer = None
        self.submit()
        self._parts.worker.submit(lambda: None, lambda _: self.flush_obsolete_files(at_once=True))

    def _begin_flush(self) -> "asyncio.Future[None]":
        future: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        self._submit_flush()
        return future

    def _submit_flush(self) -> None:
        self.submit()
        parts = self._parts
        parts.worker.submit(lambda: parts.failure.run(self._flush_memtable), self._finish_flush)

    def _flush_memtable(self) -> None:
        path, db = self._parts.path, self._parts.db
        self._before_flush()
        # `compact_range` flushes the memtable for any range, and then compacts the tables in the
        # range, which is empty here. It does not report errors. If a table could not be written,
        # LevelDB stores the error and raises it on the next write. If the next WAL file could not
        # be created, nothing was flushed, and the only sign is that there is no new WAL file.
        before = newest_wal(path)
        db.compact_range(start=KEYSPACE_END, stop=KEYSPACE_END)
        db.write_batch().write()
        if newest_wal(path) == before:
            os.close(os.open(path, os.O_RDONLY | os.O_CLOEXEC))  # may raise the actual cause
            raise OSError("LevelDB could not create a new write-ahead log; check free disk space")
        self._parts.large.mark_durable()
        rotate_info_log(path / INFO_LOG)
        if self._priority_check_at < inf:  # the background thread exists by now
            self._priority_check_at = inf
            with contextlib.suppress(OSError):  # not a storage failure
                lower_thread_priority()

    def _finish_flush(self, error: BaseException | None) -> None:
        parts = self._parts
        done, self._flush = self._flush, None
        parts.debt_gauge.measure_soon()
        assert done is not None
        parts.reader.remove_obsolete_files()
        resolve_future(done, error)
        following, self._flush_next = self._flush_next, None
        if following is not None and error is not None:
            resolve_future(following, error)
        elif following is not None:
            self._flush = following
            self._submit_flush()
        parts.after_job()
