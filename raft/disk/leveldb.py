"""The LevelDB adapter, with workarounds for observed data loss, crashes and slowdowns.

`leveldb_files.py`, `leveldb_reclaim.py` and `leveldb_space.py` contain further workarounds. They
apply to both bindings (`leveldb_binding.py`).

Data loss:

- Without `paranoid_checks`, a flipped bit silently drops acknowledged records. Without
  `verify_checksums`, a read can return a wrong value. Both are always enabled.
- A LevelDB snapshot can make deleted keys return, so views are iterators (`leveldb_views.py`).
- Only an explicit `create` creates a database, and never over an existing one.
- After a failed append, LevelDB continues with a hole in its WAL. After a failed fsync, the page
  cache shows data that is not on disk. Any storage exception therefore terminates the process
  (`on_failure`), and `repair_db` is never called. A damaged value file is not such an exception.

Crashes:

- Closing a database during a call causes a segmentation fault, so `close` waits for the threads.

Performance:

- `DB.get` triggers seek compactions. A lookup that has to check a second table counts against the
  first, which after a few hundred such lookups is compacted with all overlapping tables in the next
  level. With 5 million keys and a lookup for each write, this causes three quarters of all
  compaction. Iterators count only one in thousands of reads, so point reads use an iterator too.
- An iterator that seeks a missing key skips all tombstones up to the next live row. If that is
  slow, `DB.get` is used for a while, because its compactions remove the tombstones. `DB.get` is
  also used while there are few writes. It then compacts each table once, after which every read
  finds its row in the first table it checks.
- Unsynced writes gain nothing from reaching LevelDB one at a time. They are buffered in memory
  (`write_buffer.py`), and the writer thread writes them in large batches.
- LevelDB 1.22 blocks all calls while it deletes files, so a thread frees them (`second_links.py`).
"""

import asyncio
import contextlib
import os
import re
import weakref
from bisect import bisect_left
from collections.abc import Callable, Generator, Iterable, Iterator, Sequence
from functools import partial
from itertools import chain
from math import inf
from pathlib import Path
from time import perf_counter, thread_time
from typing import TYPE_CHECKING, Final, NoReturn

from raft.disk import bulk_loads
from raft.disk.compaction_debt import DebtMeter
from raft.disk.delete_runs import is_cleanup_batch
from raft.disk.large_values.links import RecentValueFiles
from raft.disk.large_values.references import (
    REFERENCE_PREFIX,
    Reference,
    ValueDamaged,
    decode_reference,
)
from raft.disk.large_values.rewriter import FileRewriter, RewriterParts
from raft.disk.large_values.store import (
    DEAD_BYTES_MAX,
    DEAD_SECONDS,
    UNFLUSHED_BYTES_MAX,
    LargeValues,
    RetiredFile,
)
from raft.disk.leveldb_batches import fill_batch
from raft.disk.leveldb_binding import binding
from raft.disk.leveldb_files import (
    INFO_LOG,
    rotate_info_log,
    set_wal_aside,
    truncate_torn_tail,
)
from raft.disk.leveldb_opening import (
    check_existing_directory,
    finish_opening,
    locking,
    open_database,
    prepare_new_directory,
)
from raft.disk.leveldb_options import (
    DATA_OPTIONS,
    LOG_OPTIONS,
    MIB,
    LevelDBOptions,
)
from raft.disk.leveldb_reclaim import KEY_MAX, Reclaimer
from raft.disk.leveldb_rows import (
    KEYSPACE_END,
    read_head,
    rows_between,
    rows_from,
)
from raft.disk.leveldb_space import DatabaseParts, DatabaseSpace
from raft.disk.leveldb_views import IteratorView, OpenViews, ViewParts
from raft.disk.preallocation import WalPreallocator, newest_wal
from raft.disk.process import (
    OnFailure,
    abort_process,
    error_text,
    is_damage,
    lower_thread_priority,
    release_lock,
    to_storage_error,
)
from raft.disk.range_heads import Range, RangeHead, first_rows
from raft.disk.second_links import SecondLinks
from raft.disk.splits import repairing_splits
from raft.disk.worker import Worker, resolve_future
from raft.disk.write_buffer import MISSING, Batch, WriteBuffer, merge_writes
from raft.errors import StorageFailed, Unavailable, UnreadableValue
from raft.histogram import Histogram
from raft.ports import LazyWrite, Write

if TYPE_CHECKING:
    from raft.disk.leveldb_binding import RawIterator

__all__ = ["DATA_OPTIONS", "LOG_OPTIONS", "LevelDB", "LevelDBOptions"]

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
READER_SECONDS: Final = 1.0
"""Lifetime of the iterator used for point reads. While it is open, it keeps the input tables of
finished compactions on disk.
"""
SLOW_MISS_SECONDS: Final = 0.0002
"""An iterator that takes longer than this to find that a key is missing has probably skipped
tombstones.
"""
MISS_FRACTION_MAX: Final = 0.001
"""After a slow miss, `DB.get` is used long enough to keep slow misses below this fraction of the
time.
"""
QUIET_SECONDS: Final = 10.0
QUIET_ROWS: Final = 1000
"""If at most this many rows were written in `QUIET_SECONDS`, the compactions that `DB.get` triggers
are worth their cost. At that rate, new rows fill a table only every 15 minutes.
"""
GROWTH_BYTES: Final = MIB
LINKS_FROM_BYTES: Final = MIB
"""Until a process has written this much, LevelDB is far from filling a memtable, so only a manual
compaction needs second links. A short program thus spends no time on them.
"""
DIRECTORY_POLL_SECONDS: Final = 0.1
_TABLE_SIZE: Final = re.compile(rb"\n (\d+):(\d+)\[")  # in the property `leveldb.sstables`


class LevelDB:
    """A `raft.ports.Disk` backed by LevelDB. Use `open` or `create` to get an instance.

    Reads run on the event loop, and writes on one writer thread. All `sync` calls in one event loop
    iteration share one batch and one fsync, and calls made in the meantime form the next batch.
    Batches passed to `write` are buffered in memory until they are submitted to the thread. A
    database must use only `sync` or only `write`, because the order between the two is undefined.
    """

    supports_lazy_rows = True  # `WriteBuffer` encodes them on demand

    def __init__(
        self,
        path: Path,
        options: LevelDBOptions,
        locks: list[int],
        on_failure: OnFailure,
        create: bool,
        trust_log: bool,
        written: RecentValueFiles | None,
    ) -> None:
        """Use `open` or `create`, which check the directory and lock it first."""
        self.path = path
        self._lock_fd, self.directory_fd = locks
        self._on_failure = on_failure
        self._failed: BaseException | None = None
        self.before_sync: Callable[[], None] | None = None
        self.after_sync: Callable[[], asyncio.Future[None] | None] | None = None
        """Returns a future that must be done before a written batch counts as durable, or None."""
        self.can_create_files: Callable[[], bool] = lambda: True
        """While this returns False, flushes wait and manual compactions are skipped."""
        self._db = open_database(path, options, create)
        source, sink = (None, written) if trust_log else (written, None)
        self._large = finish_opening(path, self._db, options, source, sink, not trust_log)
        self._large.is_in_place = self._is_in_place
        self.on_unreadable: Callable[[UnreadableValue], None] | None = None
        """Called on the event loop before a read raises `UnreadableValue`."""
        self._is_closing = False
        self._shared_get: Callable[[bytes], bytes | None]
        self._shared_get = partial(self._db.get, verify_checksums=True)
        self._reader: RawIterator | None = None
        self._reader_timer: asyncio.TimerHandle | None = None
        self._reader_from = inf if options.bloom_filter_bits else 0.0
        """Until this time, point reads use `DB.get`. Iterators do not use Bloom filters."""
        self._window_start = self._busy_at = perf_counter()  # see `_count_rows`
        self._window_rows = 0
        self._worker = Worker(f"leveldb-{path.name}")
        self._links = SecondLinks(path, self.directory_fd, binding().deletes_under_mutex)
        self._preallocator = WalPreallocator(path, self._is_usable)
        self._buffer = WriteBuffer()
        self._load_detector = bulk_loads.LoadDetector()
        self._priority_check_at = options.write_buffer_bytes / 2  # see `_check_priority`
        self._queued_bytes = 0  # bytes queued for the writer thread
        self.backpressure: asyncio.Future[None] | None = None
        self.debt_gauge: Final = DebtMeter(
            path, self._db, self._worker, options.write_buffer_bytes, self._queue_share
        )
        self.views: Final = self._make_views()
        """The open results of `snapshot`."""
        self._reclaimer = self._make_reclaimer()
        self._rewriter = self._make_rewriter()
        self._uses_sync = False  # whether the database uses `sync` instead of `write`
        self.space: Final = self._make_space(options)
        """Measures and frees the space of deleted rows."""
        self._queued_syncs: list[tuple[Sequence[Write], asyncio.Future[None]]] = []
        self._in_flight: list[tuple[Sequence[Write], asyncio.Future[None]]] = []
        self._scheduled = False
        self._flush: asyncio.Future[None] | None = None  # the running flush
        self._flush_next: asyncio.Future[None] | None = None  # the flush that follows it
        self._idle: asyncio.Future[None] | None = None  # `close` waits for it
        self._dead_timer: asyncio.TimerHandle | None = None
        self.on_large_value: Callable[[], object] | None = None
        """Called once, when a batch from `write` is first stored while large-value files exist."""
        self.on_large_batch: Callable[[], object] | None = None
        """Called after each batch, once one has been large enough for a batch file."""
        self.on_growth: Callable[[], object] | None = None
        """Called after a batch if `GROWTH_BYTES` were written since the last call."""
        self._growth_at = GROWTH_BYTES
        self.syncs: Final = Histogram()
        """The latency of synced batches."""
        self.buffer_reads = self.table_reads = 0
        """The numbers of point reads served from the write buffer and from LevelDB."""

    def _make_views(self) -> OpenViews:
        return OpenViews(
            ViewParts(
                self.path,
                self._large,
                live_tables=self.live_tables,
                spare_bytes=lambda: self.space.spare_bytes(),
                delete_old_tables=self._delete_old_tables,
                get_current=self.get,
                fail=self._fail,
            )
        )

    def _make_reclaimer(self) -> Reclaimer:
        return Reclaimer(
            self.path,
            self._db,
            self._worker,
            links=self._links,
            submit_buffer=self._submit_buffer,
            guarded=self._guard,
            can_create_files=self._is_usable,
            has_views=lambda: len(self.views) > 0,
        )

    def _make_rewriter(self) -> FileRewriter:
        return FileRewriter(
            RewriterParts(
                self._large,
                write=self._write_rewritten,
                spare_bytes=lambda: self.space.spare_bytes(),
                submit=lambda job, done: self._worker.submit(lambda: self._guard(job), done),
                can_run=lambda: not self._reclaimer.is_closing and self.can_create_files(),
                has_snapshots=self._reclaimer.has_views,
                release_files=self._release_files,
            )
        )

    def _make_space(self, options: LevelDBOptions) -> DatabaseSpace:
        return DatabaseSpace(
            DatabaseParts(
                self.path,
                options,
                self._db,
                self._large,
                self._worker,
                self._reclaimer,
                self._rewriter,
                self._links,
                guarded=self._guard,
                buffered=lambda: self._buffer.bytes + self._queued_bytes,
                submit_buffer=self._submit_buffer,
                close_reader=self._close_reader,
                release_files=self._release_files,
                flush=self.flush,
            )
        )

    def _queue_share(self) -> float:
        return (self._buffer.bytes + self._queued_bytes) / QUEUED_BYTES_MAX

    # Opening

    @classmethod
    def create(
        cls,
        path: Path,
        options: LevelDBOptions = DATA_OPTIONS,
        *,
        on_failure: OnFailure = abort_process,
    ) -> "LevelDB":
        """Create an empty database in a directory that is new or contains no database.

        Raises:
            DataUnusable: The directory already contains data or cannot be created.
            DataInUse: The database is already open.
        """
        prepare_new_directory(path)
        return cls._lock_and_open(path, options, on_failure, create=True)

    @classmethod
    def open(
        cls,
        path: Path,
        options: LevelDBOptions = DATA_OPTIONS,
        *,
        trust_log: bool,
        on_failure: OnFailure = abort_process,
        written: RecentValueFiles | None = None,
    ) -> "LevelDB":
        """Open an existing database.

        Args:
            trust_log: Whether all writes were synced. If not, only the tables are used. The WAL
                files are moved to a subdirectory until `space.discard_old_wal` or the next startup.
                Such a database holds state that other replicas can restore, so a damaged value
                file does not fail it. Only the reads of its values raise `UnreadableValue`.
            written: The large-value files written by the database with the trusted WAL, which the
                other database links instead of rewriting.

        Raises:
            DataUnusable: The database is missing, unreadable or corrupt.
            DataInUse: The database is already open.
        """
        check_existing_directory(path)
        return cls._lock_and_open(
            path, options, on_failure, create=False, trust_log=trust_log, written=written
        )

    @classmethod
    def _lock_and_open(
        cls,
        path: Path,
        options: LevelDBOptions,
        on_failure: OnFailure,
        *,
        create: bool,
        trust_log: bool = True,
        written: RecentValueFiles | None = None,
    ) -> "LevelDB":
        with locking(path) as locks:
            if not trust_log:
                set_wal_aside(path)
                with repairing_splits(path):
                    opened = cls(path, options, locks, on_failure, create, trust_log, written)
                opened._large.remove_orphans()
                return opened
            try:
                opened = cls(path, options, locks, on_failure, create, trust_log, written)
            except binding().CorruptionError as damage:
                if create:
                    raise
                with truncate_torn_tail(path, damage):
                    opened = cls(path, options, locks, on_failure, create, trust_log, written)
            opened._uses_sync = not create
            return opened

    @property
    def has_large_values(self) -> bool:
        """Whether this database has ever stored a value in a separate file."""
        return self._large.used

    # For the checks in `integrity/`, which may call these from any thread until `close`

    @property
    def large_values(self) -> LargeValues:
        return self._large

    def live_tables(self) -> dict[int, int]:
        """Return the size of each table that the MANIFEST lists, by file number."""
        listing = self._db.get_property(b"leveldb.sstables") or b""
        return {int(table[1]): int(table[2]) for table in _TABLE_SIZE.finditer(listing)}

    def reference(self, key: bytes) -> Reference | None:
        """Return the reference that LevelDB stores for a key, if any."""
        stored = self._db.get(key, None, verify_checksums=True)
        return decode_reference(stored) if stored and stored.startswith(REFERENCE_PREFIX) else None

    def written_rows(self, lo: bytes, hi: bytes) -> Generator[tuple[bytes, bytes], None, None]:
        """Yield the stored rows that have left the write buffer.

        Unlike other reads, this raises the binding's errors, and does not fail the database.
        """
        with contextlib.closing(self._db.raw_iterator(verify_checksums=True)) as raw:
            yield from rows_from(raw, lo, hi)

    # Reading

    def get(self, key: bytes) -> bytes | None:
        value: bytes | None = self._buffer.get(key)
        if value is not MISSING:
            self.buffer_reads += 1
            return value
        self.table_reads += 1
        started = perf_counter()
        try:
            if started < self._reader_from or started > self._busy_at + QUIET_SECONDS:
                self._close_reader()  # it would keep compacted tables on disk
                stored: bytes | None = self._db.get(key, None, verify_checksums=True)
                return stored if stored is None else self._large.read(stored)
            rows = self._reader or self._open_reader()
            rows.seek(key)
            if rows.valid() and rows.key() == key:
                value = rows.value()
                return self._large.read(value) if value >= REFERENCE_PREFIX else value
            if perf_counter() - started > SLOW_MISS_SECONDS:
                self._check_slow_miss(rows, key)
        except ValueDamaged as damage:
            damage.key = key
            self._fail_read(damage)
        except binding().Error as error:
            self._fail(error)
        return None

    def verify_value(self, key: bytes, stored: bytes) -> None:
        """Read the value of a row from `stored_rows`, and fail as `get` would. Write nothing first.

        A reference to a file without an index row fails too, because that file is being deleted.
        """
        large, number = self._large, self._large.file_of(stored)
        try:
            large.read(stored)
            if number and number not in large.needed and number not in large.unlisted_files:
                raise ValueDamaged(f"{large.file_name(number)}: its space was already freed")
        except ValueDamaged as damage:
            damage.key = key
            self._fail_read(damage)

    def has_marker(self, key: bytes, reference: bytes, marker: bytes, at: int) -> bool:
        """See `raft/disk/stored_rows.py`."""
        try:
            return self._large.has_marker(reference, marker, at)
        except ValueDamaged as damage:
            damage.key = key
            self._fail_read(damage)

    def get_from_any_thread(self, key: bytes) -> bytes | None:
        """Like `get`, but thread-safe. Raise `Unavailable` if only `get` can answer.

        A thread refers to `_shared_get` exactly while it is inside LevelDB, so `close` waits until
        that object is freed. Unlike a lock or a counter, the reference cannot be leaked by an
        interrupt, or be held while a signal handler closes the database. Never keep it in a local.
        If `close` begins after the test of `_is_closing`, the thread calls `_reject_get` instead.
        """
        value = self._buffer.get(key)
        if value is not MISSING:
            return value
        if self._is_closing:
            raise Unavailable("the database is closed")
        try:
            value = self._shared_get(key)
            if value is None or value < REFERENCE_PREFIX:
                return value
            return self._large.read(value, False)
        except (binding().Error, ValueDamaged) as error:
            raise Unavailable(error_text(error)) from error

    def _check_slow_miss(self, rows: "RawIterator", key: bytes) -> None:
        """Check whether a slow miss was caused by tombstones, and if so, use `DB.get` for a while.

        The thread may only have been preempted or waiting for the disk, so the seek is timed again.
        """
        started = perf_counter()
        rows.seek(key)
        took = perf_counter() - started
        if took > SLOW_MISS_SECONDS:
            self._reader_from = started + took / MISS_FRACTION_MAX

    def _open_reader(self) -> "RawIterator":
        """Open an iterator over LevelDB's current contents.

        It does not see later writes, so it must be closed as soon as more rows have moved from the
        buffer to LevelDB.
        """
        if self._reader_timer is None:
            loop = asyncio.get_running_loop()
            self._reader_timer = loop.call_later(READER_SECONDS, self._expire_reader)
        self._reader = self._db.raw_iterator(verify_checksums=True, fill_cache=True)
        return self._reader

    def _expire_reader(self) -> None:
        self._reader_timer = None
        self._close_reader()

    def _close_reader(self) -> None:
        if self._reader is not None:
            self._reader.close()
            self._reader = None

    def range(
        self, lo: bytes, hi: bytes, *, reverse: bool = False
    ) -> Iterator[tuple[bytes, bytes]]:
        """Iterate over the rows with `lo <= key < hi`, as they are at the time of the call."""
        return self._scan(lo, hi, self._large, reverse=reverse)

    def stored_rows(
        self, lo: bytes, hi: bytes, *, reverse: bool = False
    ) -> Iterator[tuple[bytes, bytes]]:
        """Like `range`, but do not read value files. See `raft/disk/stored_rows.py`."""
        return self._scan(lo, hi, None, reverse=reverse)

    def _scan(
        self, lo: bytes, hi: bytes, large: LargeValues | None, *, reverse: bool
    ) -> Iterator[tuple[bytes, bytes]]:
        self._prepare_scan()
        writes = self._buffer.writes_in(lo, hi)
        rows = rows_between(self._db, lo, hi, reverse=reverse, fail=self._fail_read, large=large)
        if self.space.on_slow_scan is not None:
            rows = self.space.time_seek(rows, lo, hi, reverse)
        if not writes:
            return rows
        return merge_writes(rows, writes[::-1] if reverse else writes, reverse)

    def heads(
        self,
        ranges: Sequence[Range],
        rows_max: int,
        bytes_max: int,
        skip: int = 0,
        resolve: bool = True,
    ) -> list[RangeHead]:
        """Return the first rows of each range. See `raft/disk/range_heads.py`.

        One LevelDB iterator serves all ranges. `range` would create two for each, which costs more
        than reading all the rows of a listing.
        """
        if not ranges:
            return []
        layers: list[tuple[Batch, list[bytes]]] = []
        if not self._buffer.is_empty:
            start = min(lo for lo, _ in ranges)
            stop = max(hi for _, hi in ranges)
            layers = self._buffer.layers_in(start, stop)
        large = self._large if resolve else None
        found, started = [], thread_time()
        try:
            raw = self._db.raw_iterator(verify_checksums=True, fill_cache=True)
            try:
                for lo, hi in ranges:
                    if bytes_max <= 0:
                        break
                    rows = None
                    for batch, keys in layers:  # A page reads only the first of their rows.
                        if newer := keys[bisect_left(keys, lo) : bisect_left(keys, hi)]:
                            if rows is None:
                                rows = rows_from(raw, lo, hi)
                                if large is not None:
                                    rows = large.resolve_rows(rows, self._fail_read)
                            rows = merge_writes(rows, batch.writes(newer), reverse=False)
                    if rows is not None:
                        head = first_rows(rows, rows_max, bytes_max, skip)
                    else:
                        head = read_head(raw, lo, hi, rows_max, bytes_max, skip, large)
                    bytes_max -= head.size
                    found.append(head)
            finally:
                raw.close()
        except (binding().Error, ValueDamaged) as error:
            self._fail_read(error)
        self.space.record_scan(started, ranges, found, skip)
        self._prepare_scan()  # only now, or the writer thread would take the GIL after every row
        return found

    def _prepare_scan(self) -> None:
        """Submit the write buffer at a range scan if it holds many rows.

        A scan must check every buffered row, but only a few rows of a submitted batch. However,
        while LevelDB is busy, submitted batches queue up and every read has to search all of them.
        Fewer and larger batches are better then.
        """
        is_keeping_up = len(self._buffer.batches) < BATCHES_WAITING
        if len(self._buffer) > (RANGE_ROWS if is_keeping_up else RANGE_ROWS_BUSY):
            self._submit_buffer()

    def snapshot(self) -> IteratorView:
        """Return a point-in-time view. It retains disk space until it is closed or revoked."""
        self._submit_buffer()
        cursor = self._db.raw_iterator(verify_checksums=True, fill_cache=False)
        return self.views.open(cursor, self._buffer.batches)

    def _delete_old_tables(self) -> bool:
        """Start a flush, after which LevelDB deletes unused tables. Return whether it fits."""
        if not self.can_create_files() or self.space.is_exhausted():
            return False
        self._close_reader()
        self._reclaimer.start_compaction(KEYSPACE_END, KEYSPACE_END)
        return True

    # Writing

    def write(self, batch: Sequence[LazyWrite]) -> None:
        """Apply a batch atomically. It is visible immediately and durable after a later `flush`."""
        assert not self._in_flight and not self._queued_syncs, "cannot mix write() and sync()"
        self._raise_if_failed()
        self._buffer.put(batch)
        self._count_rows(len(batch))
        if len(batch) >= RUN_BATCH_MIN or is_cleanup_batch(batch):
            self._reclaimer.track_deletes(batch)
        if self._buffer.bytes >= BUFFER_BYTES_MAX:
            self._submit_buffer()
        if self._large.used and self._dead_timer is None:  # a file may have become obsolete
            loop = asyncio.get_running_loop()
            self._dead_timer = loop.call_later(DEAD_SECONDS, self._flush_on_timer)
        if self._queued_bytes >= QUEUED_BYTES_MAX and self.backpressure is None:
            self.backpressure = asyncio.get_running_loop().create_future()

    def _count_rows(self, rows: int) -> None:
        """Track the last time that more than `QUIET_ROWS` were written in `QUIET_SECONDS`."""
        now = perf_counter()
        if now > self._window_start + QUIET_SECONDS:
            self._window_start, self._window_rows = now, 0
        self._window_rows += rows
        if self._window_rows > QUIET_ROWS:
            self._busy_at = now

    def sync(self, batch: Sequence[Write]) -> "asyncio.Future[None]":
        """Apply a batch atomically and durably, sharing the fsync with concurrent calls."""
        self._raise_if_failed()
        loop = asyncio.get_running_loop()
        future: asyncio.Future[None] = loop.create_future()
        self._queued_syncs.append((batch, future))
        if not self._scheduled and not self._in_flight:
            self._scheduled = True
            loop.call_soon(self._start_sync)
        return future

    def size(self, lo: bytes, hi: bytes) -> int:
        """Return the approximate size of a key range on disk. Recent writes may not be included."""
        return self._reclaimer.size(lo, hi) + self._large.size(lo, hi)

    def reclaim(self) -> None:
        """Free the space of deleted rows on a nearly full disk. See `Reclaimer.reclaim`."""
        self._reclaimer.reclaim()
        self.reclaim_files()

    def reclaim_files(self) -> None:
        """Take a step toward freeing the dead space of value files on a nearly full disk."""
        if self._large.used and not self.space.is_exhausted():
            self._submit_buffer()  # Deletes free a file only once they reach the writer thread.
            self._rewriter.on_low_space()
            self._worker.submit(lambda: None, lambda _: self._flush_if_it_fits())

    def _flush_if_it_fits(self) -> None:
        if not self._reclaimer.is_closing and not self.space.is_exhausted():
            self._flush_obsolete_files(1)

    async def flush(self) -> None:
        """Wait until all earlier writes are stored in tables.

        All calls made during a flush share the next one. A flush runs on the writer thread, because
        it writes and syncs whole tables.
        """
        while self._failed is None and not self.can_create_files():
            await asyncio.sleep(DIRECTORY_POLL_SECONDS)
            if self._reclaimer.is_closing:
                raise StorageFailed(f"{self.path}: closed while it could not be flushed")
        await self.flush_now()

    async def flush_now(self) -> None:
        """Like `flush`, but do not wait for `can_create_files`."""
        self._raise_if_failed()
        if self._flush is None:
            self._flush = self._begin_flush()
            shared = self._flush
        else:
            if self._flush_next is None:
                self._flush_next = asyncio.get_running_loop().create_future()
            shared = self._flush_next
        await asyncio.shield(shared)

    async def close(self) -> None:
        """Wait for in-flight work and close the database. Only `close` may be called afterward.

        Data passed to `write` but not flushed is lost, as in a crash.
        """
        if self._db.closed:
            return
        if self._dead_timer is not None:
            self._dead_timer.cancel()
        self.views.close()
        if not self._is_closing:  # see `get_from_any_thread`
            self._is_closing = True
            in_use = weakref.ref(self._shared_get)
            self._shared_get = _reject_get
            while in_use() is not None:  # noqa: ASYNC110 - a reader cannot signal that it has left
                await asyncio.sleep(0.001)
        await self._reclaimer.close()
        if self._is_busy:
            self._idle = asyncio.get_running_loop().create_future()
            await self._idle
        self.debt_gauge.close()
        self._worker.stop()
        self._close_reader()
        if self._reader_timer is not None:
            self._reader_timer.cancel()
        self._preallocator.release()
        self._large.close()
        self._db.close()
        self._links.close()
        release_lock(self.directory_fd)
        release_lock(self._lock_fd)

    # Synced writes: one batch at a time, on the writer thread

    @property
    def pending_syncs(self) -> int:
        """The number of `sync` batches that are not yet durable."""
        return len(self._queued_syncs) + len(self._in_flight)

    def _start_sync(self) -> None:
        self._scheduled = False
        if self._in_flight or not self._queued_syncs:
            return
        if self.before_sync is not None:
            self.before_sync()
        self._in_flight, self._queued_syncs = self._queued_syncs, []
        self._uses_sync = True
        rows = chain.from_iterable([batch for batch, _ in self._in_flight])
        self._worker.submit(
            lambda: self._guard(lambda: self._write_synced(rows)), self._confirm_sync
        )

    def _write_synced(self, rows: Iterable[Write], retired: Sequence[RetiredFile] = ()) -> None:
        combined, large = self._db.write_batch(sync=True), self._large
        started = perf_counter()
        size, deletes = fill_batch(
            combined.put, combined.delete, rows, retired, large, yields=False
        )
        self._reclaimer.deletes += deletes
        self.space.written += size
        self._preallocator.reserve(size)
        self._reclaimer.write_batch(combined)
        large.mark_durable()
        self.syncs.observe(perf_counter() - started)

    def _confirm_sync(self, error: BaseException | None) -> None:
        check = self.after_sync() if error is None and self.after_sync is not None else None
        if check is None:
            self._on_synced(error)
        else:
            check.add_done_callback(self._on_sync_checked)

    def _on_sync_checked(self, _: "asyncio.Future[None]") -> None:
        self._on_synced(None if self._failed is None else to_storage_error(self.path, self._failed))

    def _on_synced(self, error: BaseException | None) -> None:
        done, self._in_flight = self._in_flight, []
        self.debt_gauge.record_sync(self.space.written)
        self._close_reader()
        self._large.remove_obsolete()
        for _, future in done:
            resolve_future(future, error)
        if error is not None:
            queued, self._queued_syncs = self._queued_syncs, []
            for _, future in queued:
                resolve_future(future, error)
        else:
            if self._queued_syncs:
                self._start_sync()
            self._after_batch()
        self._notify_closer()

    # Buffered writes and flushes

    def _submit_buffer(self) -> None:
        """Submit the buffered rows to the writer thread as one batch, after the earlier ones."""
        size = self._buffer.bytes
        batch = self._buffer.freeze()
        if batch is not None:
            self._queued_bytes += size
            self._large.is_loading = (
                self._load_detector.record(size, perf_counter())
                and self._reclaimer.size(b"", KEY_MAX) >= bulk_loads.TABLE_BYTES_MIN
            )
            self.debt_gauge.measure_soon()
            self.space.written += size
            self._worker.submit(
                lambda: self._guard(lambda: self._write_unsynced(batch.items())),
                lambda error: self._on_batch_written(batch, size, error),
            )

    def _write_unsynced(self, rows: Iterable[Write], retired: Sequence[RetiredFile] = ()) -> None:
        combined = self._db.write_batch()
        _, deletes = fill_batch(
            combined.put, combined.delete, rows, retired, self._large, yields=True
        )
        self._reclaimer.deletes += deletes
        self._reclaimer.write_batch(combined)
        self._check_priority()

    def _check_priority(self) -> None:
        """Lower the priority of the background thread if it starts before the first `flush`.

        LevelDB starts it when the first memtable is full, which cannot be observed directly. Until
        that flush, this method therefore looks for it after every MiB.
        """
        if self.space.written >= self._priority_check_at:
            self._priority_check_at = float(self.space.written + MIB)
            with contextlib.suppress(OSError):  # not a storage failure
                lower_thread_priority()

    def _on_batch_written(self, batch: Batch, size: int, error: BaseException | None) -> None:
        """Handle a finished batch. A failed one stays readable, and the next write raises."""
        self._queued_bytes -= size
        if error is None:
            self._buffer.drop_batch(batch)
            self._close_reader()
            if self._large.used and self.on_large_value is not None:
                callback, self.on_large_value = self.on_large_value, None
                callback()
            self._flush_obsolete_files(DEAD_BYTES_MAX)
            self._after_batch()
        if self.backpressure is not None and self._queued_bytes <= QUEUED_BYTES_MAX // 2:
            backpressure, self.backpressure = self.backpressure, None
            resolve_future(backpressure, None)
        self._notify_closer()

    def _flush_obsolete_files(self, bytes_min: int) -> None:
        """Flush if at least `bytes_min` bytes of obsolete files, or many new ones, wait for it."""
        can_flush = self._flush is None and self._failed is None and not self._db.closed
        large = self._large
        is_due = large.dead_bytes >= bytes_min or large.unflushed_bytes >= UNFLUSHED_BYTES_MAX
        if can_flush and is_due and self.can_create_files():
            self._flush = self._begin_flush()

    def _flush_on_timer(self) -> None:
        """Submit the buffer, which reveals the obsolete files, and then flush if there are any."""
        self._dead_timer = None
        self._submit_buffer()
        self._worker.submit(lambda: None, lambda _: self._flush_obsolete_files(1))

    def _begin_flush(self) -> "asyncio.Future[None]":
        self._submit_buffer()
        future: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        self._worker.submit(lambda: self._guard(self._flush_memtable), self._on_flushed)
        return future

    def _flush_memtable(self) -> None:
        if not self._uses_sync:
            self._rewriter.before_flush()
        # `compact_range` flushes the memtable for any range, and then compacts the tables in the
        # range, which is empty here. It does not report errors. If a table could not be written,
        # LevelDB stores the error and raises it on the next write. If the next WAL file could not
        # be created, nothing was flushed, and the only sign is that there is no new WAL file.
        before = newest_wal(self.path)
        self._db.compact_range(start=KEYSPACE_END, stop=KEYSPACE_END)
        self._db.write_batch().write()
        if newest_wal(self.path) == before:
            os.close(os.open(self.path, os.O_RDONLY | os.O_CLOEXEC))  # may raise the actual cause
            raise OSError("LevelDB could not create a new write-ahead log; check free disk space")
        self._large.mark_durable()
        rotate_info_log(self.path / INFO_LOG)
        if self._priority_check_at < inf:  # the background thread exists by now
            self._priority_check_at = inf
            with contextlib.suppress(OSError):  # not a storage failure
                lower_thread_priority()

    def _on_flushed(self, error: BaseException | None) -> None:
        done, self._flush = self._flush, None
        self.debt_gauge.measure_soon()
        assert done is not None
        self._remove_obsolete_files()
        resolve_future(done, error)
        following, self._flush_next = self._flush_next, None
        if following is not None and error is not None:
            resolve_future(following, error)
        elif following is not None:
            self._flush = following
            self._submit_buffer()
            self._worker.submit(lambda: self._guard(self._flush_memtable), self._on_flushed)
        self._notify_closer()

    @property
    def _is_busy(self) -> bool:
        writing = bool(self._buffer.batches) and self._failed is None
        return bool(self._queued_syncs or self._in_flight or writing or self._flush is not None)

    def _notify_closer(self) -> None:
        if self._idle is not None and not self._is_busy:
            resolve_future(self._idle, None)

    # Batch files

    def _after_batch(self) -> None:
        if self.space.written >= LINKS_FROM_BYTES:
            self._links.keep()
        written = self.space.written + self._large.written_bytes
        if written >= self._growth_at and self.on_growth is not None:
            self._growth_at = written + GROWTH_BYTES
            self.on_growth()
        if self._large.wants_batch_files and self.on_large_batch is not None:
            self.on_large_batch()
        if self._large.batch_files.files:
            self._rewriter.after_write(merge=not self._uses_sync)  # Log entries are short-lived.

    def _write_rewritten(self, rows: Sequence[Write], retired: Sequence[RetiredFile]) -> None:
        """Write the batch of a rewrite in the same way as the database's other batches."""
        if self._uses_sync:
            with self.space.rewriting():
                self._write_synced(rows, retired)
        else:
            self._write_unsynced(rows, retired)

    def _release_files(self) -> None:
        self._remove_obsolete_files()
        if self._uses_sync:
            return
        if self._rewriter.is_space_short:
            self._flush_if_it_fits()
        else:
            self._flush_obsolete_files(DEAD_BYTES_MAX)

    def _remove_obsolete_files(self) -> None:
        self._close_reader()  # It has no view, and may still see references to the files.
        self._large.remove_obsolete()

    # Failure handling

    @property
    def has_failed(self) -> bool:
        return self._failed is not None

    def abort(self, error: BaseException) -> None:
        """Stop writing and call `on_failure`, as after a failed write."""
        with contextlib.suppress(StorageFailed):
            self._fail(error)

    def _is_usable(self) -> bool:
        return self.can_create_files()

    def _guard(self, work: Callable[[], None]) -> None:
        """Run `work` on a worker thread, and call `on_failure` on that thread if it fails."""
        self._raise_if_failed()
        try:
            work()
        except BaseException as error:
            self._fail(error)

    def _raise_if_failed(self) -> None:
        if self._failed is not None:
            raise StorageFailed(f"{self.path}: unusable after an earlier failure: {self._failed}")

    def _fail_read(self, error: BaseException) -> NoReturn:
        """Raise `UnreadableValue` if only one value is affected, or else fail the database."""
        if not (isinstance(error, ValueDamaged) and self._is_value_lost(error)):
            self._fail(error)
        unreadable = UnreadableValue(error.key, str(error))
        if self.on_unreadable is not None:
            self.on_unreadable(unreadable)
        raise unreadable from error

    def _is_value_lost(self, damage: ValueDamaged) -> bool:
        """Return whether a replica may be given up for this failure.

        It may not if the file is intact, as after a wrong permission or a move of the directory.
        """
        return self._is_in_place() and self._large.allows_damage and is_damage(damage.__cause__)

    def _is_in_place(self) -> bool:
        """Return whether the path still leads to the directory that was opened."""
        try:
            return os.path.samestat(os.fstat(self.directory_fd), self.path.stat())
        except OSError:
            return False

    def _fail(self, error: BaseException) -> NoReturn:
        self._failed = error
        storage_error = to_storage_error(self.path, error)
        self._on_failure(storage_error)
        raise storage_error from error


def _reject_get(_key: bytes) -> bytes | None:
    raise Unavailable("the database is closed")
