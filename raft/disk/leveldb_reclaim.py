"""Reclaims the disk space of deleted rows through manual compaction.

LevelDB keeps deleted rows until it happens to compact them. Until then they use disk space, and
every seek has to skip their tombstones. After a long run of deletes, such as for a migrated shard,
a thread therefore compacts the range piece by piece. If the disk is nearly full, all ranges are
compacted (`reclaim`), because clients cannot write then, and without writes LevelDB would never
compact again.

**Deletes take space before they free any.** A tombstone is as large as its key, so a mass delete of
small values could fill such a disk. While space is short, enough tombstones therefore start a
compaction at once, and batches wait for it before they take its space (`wait_for_space`). They wait
only for a running compaction, so deletes still make progress on a disk where none fits.

**A flush during a manual compaction can lose rows.** LevelDB puts a flushed table directly into
level 1 or 2 if it overlaps no table there, but ignores the output of the running compaction. The
inputs of a manual compaction can have a gap between them, which its output covers. A table flushed
into that gap then overlaps the output in the same level, and lookups miss rows of both. The inputs
of an automatic compaction have no gap.

Every batch that is written during a manual compaction therefore also deletes `ANCHOR_KEY`. A table
that starts at the smallest possible key cannot lie between two others. Earlier batches need no
anchor, because LevelDB flushes them before it compacts the range.
"""

import asyncio
import logging
import re
import shutil
from collections.abc import Callable, Sequence
from functools import partial
from pathlib import Path
from threading import Lock
from time import perf_counter, sleep
from typing import TYPE_CHECKING, Final

from raft.disk.delete_runs import RUN_IDLE_SECONDS, DeleteRuns
from raft.disk.leveldb_options import MIB
from raft.disk.preallocation import wal_bytes, wal_files
from raft.disk.range_splitting import split_range
from raft.disk.worker import Job, Worker
from raft.ports import LazyWrite

if TYPE_CHECKING:
    from raft.disk.leveldb_binding import DB, WriteBatch

log = logging.getLogger("raft.disk.leveldb")

PIECE_BYTES: Final = 64 * MIB
"""The amount that `reclaim` compacts at a time. `close` waits for the current piece."""
RECLAIM_TIME_FRACTION: Final = 0.1
"""Maximum fraction of the time that `reclaim` may run, unless it is urgent."""
URGENT_BYTES: Final = 4 * MIB
"""If space is short, this many bytes of tombstones start `reclaim` without delay."""
SHORT_BYTES: Final = 128 * MIB
"""Space is short if a compaction would leave less than this."""
BATCHES_BYTES: Final = 32 * MIB
"""The space for the two batches that may precede the next `reclaim`, and for their flush."""
FLUSH_POLL_SECONDS: Final = 0.02
FLUSH_WAIT_SECONDS_MAX: Final = 60.0
"""Bounds the wait for a flush that has failed."""
KEY_MAX: Final = b"\xff" * 32
"""An upper bound on all keys except the index rows of large values, which are small."""
ANCHOR_KEY: Final = b""
"""The smallest possible key. No row may have it."""
_LEVEL_SIZE: Final = re.compile(rb"^ +(\d+) +\d+ +(\d+) ", re.MULTILINE)


class Reclaimer:
    """Compacts ranges of one database on a separate thread, so that flushes do not wait.

    Args:
        writer: The database's writer thread.
        submit_buffer: Submits the write buffer to `writer`.
        guarded: Runs a job on a thread, and fails the database if the job fails.
        can_create_files: Returns whether the database's directory is usable.
        has_views: Returns whether a view is open, which would retain the old tables.
    """

    def __init__(
        self,
        path: Path,
        db: "DB",
        writer: Worker,
        *,
        submit_buffer: Callable[[], None],
        guarded: Callable[[Job], None],
        can_create_files: Callable[[], bool],
        has_views: Callable[[], bool],
    ) -> None:
        self.can_create_files = can_create_files
        self.has_views = has_views
        self._path = path
        self._db = db
        self._writer = writer
        self._submit_buffer = submit_buffer
        self._run_guarded = guarded
        self._runs = DeleteRuns(self.size)
        self._runs_timer: asyncio.TimerHandle | None = None
        self._worker: Worker | None = None
        self.is_closing = False
        """Whether `close` was called, after which long jobs should end early."""
        self.is_compacting = False
        self._write_lock = Lock()  # no compaction starts between the test of that flag and a write
        self.nodes = 1
        """The number of nodes that share the volume's free space, and may compact together."""
        self._reclaiming = False
        self._reclaim_from = 0.0  # the earliest time for the next `reclaim`
        self._reclaimed = 0  # the value of `deleted_bytes` when `reclaim` last started
        self.deleted_bytes = 1
        """The size of all tombstones written. It starts at 1 to account for earlier processes."""

    def size(self, lo: bytes, hi: bytes) -> int:
        """Return the approximate size of a key range in the tables, excluding recent writes."""
        size: int = self._db.approximate_size(lo, hi)
        return size

    def write_batch(self, batch: "WriteBatch") -> None:
        """Write a batch on the writer thread, so that it is safe to flush during a compaction."""
        with self._write_lock:
            if self.is_compacting:
                batch.delete(ANCHOR_KEY)
            batch.write()

    def track_deletes(self, batch: Sequence[LazyWrite]) -> None:
        """Check a written batch for runs of deletes."""
        loop = asyncio.get_running_loop()
        for lo, hi in self._runs.record(batch, loop.time()):
            self._schedule_compaction(lo, hi)
        if self._runs and self._runs_timer is None:
            self._runs_timer = loop.call_later(RUN_IDLE_SECONDS, self._end_runs)

    async def close(self) -> None:
        """Stop starting compactions and wait for the current one."""
        self.is_closing = True
        if self._runs_timer is not None:
            self._runs_timer.cancel()
        if self._worker is not None:
            await asyncio.to_thread(self._worker.stop)

    def _end_runs(self) -> None:
        loop = asyncio.get_running_loop()
        for lo, hi in self._runs.end_idle(loop.time()):
            self._schedule_compaction(lo, hi)
        self._runs_timer = None
        if self._runs:
            self._runs_timer = loop.call_later(RUN_IDLE_SECONDS, self._end_runs)

    def _schedule_compaction(self, lo: bytes, hi: bytes) -> None:
        """Compact a range to free its deleted rows, once the deletes have reached LevelDB."""
        self._submit_buffer()
        self._writer.submit(lambda: None, lambda _: self.start_compaction(lo, hi))

    def start_compaction(self, lo: bytes, hi: bytes) -> None:
        """Queue a flush of the memtable and a compaction of a range."""
        if not self.is_closing:
            compact = partial(self._compact_piece, lo, hi)
            self.compaction_worker().submit(lambda: self._run_guarded(compact), _ignore_result)

    def compaction_worker(self) -> Worker:
        """Return the thread for compactions, which is started on first use."""
        if self._worker is None:
            self._worker = Worker(f"leveldb-{self._path.name}-tidy")
        return self._worker

    def _compact_piece(self, lo: bytes, hi: bytes) -> None:
        if not self.is_closing and self.can_create_files():
            self.compact_range(lo, hi)

    def compact_range(self, lo: bytes, hi: bytes) -> None:
        """Flush the memtable and compact a range. Call this on the thread for compactions.

        If the previous memtable is still waiting for its flush, LevelDB would block all writes
        until then, which may take as long as a compaction of another database.
        """
        until = perf_counter() + FLUSH_WAIT_SECONDS_MAX
        while not self.is_closing and perf_counter() < until and self._is_flush_pending():
            sleep(FLUSH_POLL_SECONDS)
        with self._write_lock:
            self.is_compacting = True
        try:
            self._db.compact_range(start=lo, stop=hi)
        finally:
            self.is_compacting = False

    def _is_flush_pending(self) -> bool:
        try:
            return len(wal_files(self._path)) > 1
        except OSError as error:  # This alone must not fail the database.
            log.debug("cannot list the WAL files in %s: %s", self._path, error)
            return False

    def reclaim(self) -> None:
        """Compact the whole database piece by piece, to free everything deleted since last time.

        Call this repeatedly while the disk is nearly full. It rewrites every table, so it runs only
        if something was deleted and there is space for that. Unless it is urgent, it also runs for
        at most a tenth of the time, and not while a view would retain the old tables. During an
        urgent one, `OpenViews` revokes the views if they retain too much.
        """
        if self._reclaiming or self.is_closing or not self._can_rewrite():
            return
        self._submit_buffer()
        deleted = self.deleted_bytes - self._reclaimed
        is_urgent = deleted >= URGENT_BYTES and not self._can_rewrite(SHORT_BYTES)
        is_due = deleted > 0 and perf_counter() >= self._reclaim_from and not self.has_views()
        if not (is_urgent or is_due):
            return
        self._reclaiming = True
        self._reclaimed += deleted
        log.info("compacting to reclaim deleted space", extra={"database": self._path.name})
        started = perf_counter()

        def done(_: BaseException | None) -> None:
            self._reclaiming = False
            now = perf_counter()
            self._reclaim_from = now + (now - started) / RECLAIM_TIME_FRACTION

        compact = partial(self._compact_all, is_urgent=is_urgent)
        self.compaction_worker().submit(lambda: self._run_guarded(compact), done)

    def wait_for_space(self) -> None:
        """Block the writer thread while a batch could take the space that `reclaim` needs.

        This cannot deadlock, because no job on the compaction thread waits for the writer thread.
        """
        while self._reclaiming and not self.is_closing and not self._can_rewrite(BATCHES_BYTES):
            sleep(FLUSH_POLL_SECONDS)

    def _can_rewrite(self, margin: int = 0) -> bool:
        if not self.can_create_files():
            return False
        return shutil.disk_usage(self._path).free // self.nodes >= max(self._step_bytes()) + margin

    def working_bytes(self) -> int:
        """Return the most that flushes and compactions write before they delete anything."""
        return 0 if self.is_closing else sum(self._step_bytes())

    def _step_bytes(self) -> tuple[int, int, int]:
        """Return the largest output of a flush, of a compaction of level 0, and of any other.

        Tables of level 0 overlap each other, so one compaction may rewrite all of them, the next
        flushed table, and level 1. Any other compaction takes at most a piece.
        """
        upper = lower = 0
        for level, mib in _LEVEL_SIZE.findall(self._db.get_property(b"leveldb.stats") or b""):
            if int(level) <= 1:
                upper += int(mib) * MIB
            else:
                lower += int(mib) * MIB
        wal = wal_bytes(self._path)
        return wal, wal + upper, min(lower, PIECE_BYTES)

    def _compact_all(self, *, is_urgent: bool) -> None:
        for lo, hi in split_range(b"", KEY_MAX, self.size, PIECE_BYTES):
            if self.is_closing or not self._can_rewrite() or (self.has_views() and not is_urgent):
                break
            self.compact_range(lo, hi)


def _ignore_result(error: BaseException | None) -> None:
    """Ignore a compaction's result. A failure terminates the process or fails the next write."""
