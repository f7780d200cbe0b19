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

- `DB.get` triggers costly compactions, so most point reads use an iterator
  (`leveldb_point_reads.py`).
- Unsynced writes are buffered, and reach LevelDB in large batches (`leveldb_writers.py`).
"""

import asyncio
import contextlib
import os
import re
import weakref
from bisect import bisect_left
from collections.abc import Callable, Generator, Iterator, Sequence
from functools import partial
from operator import call
from pathlib import Path
from time import thread_time
from typing import Any, Final, NoReturn

from raft.disk.compaction_debt import DebtMeter
from raft.disk.large_values.links import RecentValueFiles
from raft.disk.large_values.references import (
    REFERENCE_PREFIX,
    Reference,
    ValueDamaged,
    decode_reference,
)
from raft.disk.large_values.rewriter import FileRewriter, RewriterParts
from raft.disk.large_values.store import (
    LargeValues,
    RetiredFile,
)
from raft.disk.leveldb_binding import binding
from raft.disk.leveldb_failure import FailureGuard
from raft.disk.leveldb_files import (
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
from raft.disk.leveldb_point_reads import PointReader
from raft.disk.leveldb_reclaim import Reclaimer
from raft.disk.leveldb_rows import (
    KEYSPACE_END,
    read_head,
    rows_between,
    rows_from,
    rows_in_bulk,
)
from raft.disk.leveldb_space import DatabaseParts, DatabaseSpace
from raft.disk.leveldb_views import IteratorView, OpenViews, ViewParts
from raft.disk.leveldb_writers import RANGE_ROWS, BufferedWriter, SyncedWriter, WriterParts
from raft.disk.process import (
    OnFailure,
    abort_process,
    error_text,
    is_damage,
    release_lock,
)
from raft.disk.range_heads import Columns, Range, RangeHead, first_rows, take_rows
from raft.disk.worker import Worker, resolve_future
from raft.disk.write_buffer import MISSING, Batch, merge_writes
from raft.errors import StorageFailed, Unavailable, UnreadableValue
from raft.ports import LazyWrite, Write

__all__ = ["DATA_OPTIONS", "LOG_OPTIONS", "LevelDB", "LevelDBOptions"]

RECLAIM_SECONDS: Final = 5.0
"""For this long after `reclaim`, point reads hold no iterator, which would retain old tables."""
GROWTH_BYTES: Final = MIB
DIRECTORY_POLL_SECONDS: Final = 0.1
UNWRITTEN_ROWS_MAX: Final = 256
"""With more rows in the write buffer, a scan is left to the event loop, which can submit them."""
SCANNED_ROWS_MAX: Final = 8192
"""The same once scans have checked this many buffered rows, which costs as much as submitting."""
_TABLE_SIZE: Final = re.compile(rb"\n (\d+):(\d+)\[")  # in the property `leveldb.sstables`


class LevelDB:
    """A `raft.ports.Disk` backed by LevelDB. Use `open` or `create` to get an instance.

    Reads run on the event loop, and writes on one writer thread. A database must use only `sync` or
    only `write`, because the order between the two is undefined.
    """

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
        self._failure = FailureGuard(path, on_failure)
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
        self._shared_call: Callable[..., Any] = partial(call)
        self._reader = PointReader(self._db, self._large, options)
        self._worker = Worker(f"leveldb-{path.name}")
        self.debt_gauge: Final = DebtMeter(
            path, self._db, self._worker, options.write_buffer_bytes, self._queue_share
        )
        self.views: Final = self._make_views()
        """The open results of `snapshot`."""
        self._reclaimer = self._make_reclaimer()
        self._rewriter = self._make_rewriter()
        self.space: Final = self._make_space(options)
        """Measures and frees the space of deleted rows."""
        parts = self._make_writer_parts(options)
        self.synced: Final = SyncedWriter(parts)
        self.buffered: Final = BufferedWriter(parts, self._before_flush)
        self._buffer = self.buffered.buffer
        self._idle: asyncio.Future[None] | None = None  # `close` waits for it
        self.on_growth: Callable[[], object] | None = None
        """Called after a batch if `GROWTH_BYTES` were written since the last call."""
        self._growth_at = GROWTH_BYTES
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
                fail=self._failure.fail,
            )
        )

    def _make_reclaimer(self) -> Reclaimer:
        return Reclaimer(
            self.path,
            self._db,
            self._worker,
            submit_buffer=self._submit_buffer,
            guarded=self._failure.run,
            can_create_files=self._is_usable,
            has_views=lambda: len(self.views) > 0,
        )

    def _make_rewriter(self) -> FileRewriter:
        return FileRewriter(
            RewriterParts(
                self._large,
                write=self._write_rewritten,
                spare_bytes=lambda: self.space.spare_bytes(),
                submit=lambda job, done: self._worker.submit(lambda: self._failure.run(job), done),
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
                guarded=self._failure.run,
                buffered=lambda: self.buffered.pending_bytes,
                submit_buffer=self._submit_buffer,
                close_reader=self._reader.release_iterator,
                release_files=self._release_files,
                flush=self.flush,
            )
        )

    def _make_writer_parts(self, options: LevelDBOptions) -> WriterParts:
        return WriterParts(
            self.path,
            options,
            self._db,
            self._large,
            self._worker,
            self._failure,
            self._reader,
            self._reclaimer,
            self.space,
            self.debt_gauge,
            after_batch=self._after_batch,
            after_job=self._notify_closer,
        )

    def _queue_share(self) -> float:
        return self.buffered.queue_share

    def _submit_buffer(self) -> None:
        self.buffered.submit()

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
            opened.synced.is_used = not create
            return opened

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

    def written_rows(self, lo: bytes, hi: bytes) -> Generator[tuple[bytes, bytes]]:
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
        try:
            return self._reader.get(key)
        except ValueDamaged as damage:
            damage.key = key
            self._fail_read(damage)
        except binding().Error as error:
            self._failure.fail(error)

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
        If `close` begins after the test of `_is_closing`, the thread calls `_reject_read` instead.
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

    def small_rows_from_any_thread(
        self, lo: bytes, hi: bytes, rows_max: int, skip: int, reverse: bool
    ) -> Columns:
        """Like `small_rows`, but thread-safe. Raise `Unavailable` if only that method can answer.

        `_shared_call` protects each step as `_shared_get` does a get. No step runs Python code.
        """
        buffer = self._buffer
        is_overdue = buffer.scanned > SCANNED_ROWS_MAX and len(buffer) > RANGE_ROWS
        if is_overdue or buffer.unwritten_rows > UNWRITTEN_ROWS_MAX:
            raise Unavailable("too many rows are buffered")
        started, writes = thread_time(), [*buffer.writes_in(lo, hi, reverse)]
        wanted = rows_max + len(writes)  # Each write may delete a row.
        try:
            rows = rows_in_bulk(self._db, self._call, lo, hi, wanted, reverse)
        except binding().Error as error:
            raise Unavailable(error_text(error)) from error
        if rows is None:
            raise Unavailable("the scan has reached the end of the database")
        self.space.record_rows(started, lo, hi, rows, len(rows) < wanted, reverse)
        merged = merge_writes(iter(rows), writes, reverse) if writes else rows
        keys, values = take_rows(merged, rows_max, skip)
        if max(values, default=b"") >= REFERENCE_PREFIX:
            raise Unavailable("a value may be in a file")
        return keys, values

    def _call(self, *arguments: Any, **options: Any) -> Any:
        return self._shared_call(*arguments, **options)

    def small_rows(self, lo: bytes, hi: bytes, rows_max: int, skip: int, reverse: bool) -> Columns:
        """See `raft/disk/range_heads.py`."""
        try:
            return self.small_rows_from_any_thread(lo, hi, rows_max, skip, reverse)
        except Unavailable:
            return take_rows(self.range(lo, hi, reverse=reverse), rows_max, skip)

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
        self.buffered.prepare_scan()
        writes = self._buffer.writes_in(lo, hi, reverse)
        rows = rows_between(self._db, lo, hi, reverse=reverse, fail=self._fail_read, large=large)
        if self.space.on_slow_scan is not None:
            rows = self.space.time_seek(rows, lo, hi, reverse)
        return merge_writes(rows, writes, reverse) if writes else rows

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
        # This comes last, or the writer thread would take the GIL after every row.
        self.buffered.prepare_scan()
        return found

    def snapshot(self) -> IteratorView:
        """Return a point-in-time view. It retains disk space until it is closed or revoked."""
        self.buffered.submit()
        cursor = self._db.raw_iterator(verify_checksums=True, fill_cache=False)
        return self.views.open(cursor, self._buffer.batches)

    def _delete_old_tables(self) -> bool:
        """Start a flush, after which LevelDB deletes unused tables. Return whether it fits."""
        if not self.can_create_files() or self.space.is_exhausted():
            return False
        self._reader.release_iterator()
        self._reclaimer.start_compaction(KEYSPACE_END, KEYSPACE_END)
        return True

    # Writing

    def write(self, batch: Sequence[LazyWrite]) -> None:
        """Apply a batch atomically. It is visible immediately and durable after a later `flush`."""
        assert not self.synced.pending, "cannot mix write() and sync()"
        self.buffered.write(batch)

    @property
    def backpressure(self) -> "asyncio.Future[None] | None":
        return self.buffered.backpressure

    def sync(self, batch: Sequence[Write]) -> "asyncio.Future[None]":
        """Apply a batch atomically and durably, sharing the fsync with concurrent calls."""
        return self.synced.sync(batch)

    def size(self, lo: bytes, hi: bytes) -> int:
        """Return the approximate size of a key range on disk. Recent writes may not be included."""
        return self._reclaimer.size(lo, hi) + self._large.size(lo, hi)

    def reclaim(self, nodes: int = 1) -> None:
        """Free the space of deleted rows on a nearly full disk. See `Reclaimer.reclaim`."""
        self._reclaimer.nodes = nodes
        self._reader.avoid_iterator(RECLAIM_SECONDS)
        if not self._is_closing and not self._reclaimer.is_compacting:
            self.views.free_old_tables()  # They may take the space that a compaction needs.
        self._reclaimer.reclaim()
        self.reclaim_files()

    def reclaim_files(self) -> None:
        """Take a step toward freeing the dead space of value files on a nearly full disk."""
        if self._large.used and not self.space.is_exhausted():
            self.buffered.submit()  # Deletes free a file only once they reach the writer thread.
            self._rewriter.on_low_space()
            self._worker.submit(lambda: None, lambda _: self._flush_if_it_fits())

    def _flush_if_it_fits(self) -> None:
        if not self._reclaimer.is_closing and not self.space.is_exhausted():
            self.buffered.flush_obsolete_files(at_once=True)

    async def flush(self) -> None:
        """Wait until all earlier writes are stored in tables.

        All calls made during a flush share the next one. A flush runs on the writer thread, because
        it writes and syncs whole tables.
        """
        while not self.has_failed and not self.can_create_files():
            await asyncio.sleep(DIRECTORY_POLL_SECONDS)
            if self._reclaimer.is_closing:
                raise StorageFailed(f"{self.path}: closed while it could not be flushed")
        await self.flush_now()

    async def flush_now(self) -> None:
        """Like `flush`, but do not wait for `can_create_files`."""
        await self.buffered.flush()

    async def close(self) -> None:
        """Wait for in-flight work and close the database. Only `close` may be called afterward.

        Data passed to `write` but not flushed is lost, as in a crash.
        """
        if self._db.closed:
            return
        self.buffered.stop_timer()
        self.views.close()
        if not self._is_closing:  # see `get_from_any_thread`
            self._is_closing = True
            in_use = weakref.WeakSet([self._shared_get, self._shared_call])
            self._shared_get = self._shared_call = _reject_read
            while in_use:  # noqa: ASYNC110 - a reader cannot signal that it has left
                await asyncio.sleep(0.001)
        await self._reclaimer.close()
        if self._is_busy:
            self._idle = asyncio.get_running_loop().create_future()
            await self._idle
        self.debt_gauge.close()
        self._worker.stop()
        self._reader.close()
        self.synced.close()
        self._large.close()
        self._db.close()
        release_lock(self.directory_fd)
        release_lock(self._lock_fd)

    @property
    def _is_busy(self) -> bool:
        return self.synced.pending > 0 or self.buffered.is_busy

    def _notify_closer(self) -> None:
        if self._idle is not None and not self._is_busy:
            resolve_future(self._idle, None)

    # Batch files

    def _after_batch(self) -> None:
        written = self.space.written + self._large.written_bytes
        if written >= self._growth_at and self.on_growth is not None:
            self._growth_at = written + GROWTH_BYTES
            self.on_growth()
        if self._large.batch_files.files:
            # Log entries are short-lived, so their files are not worth merging.
            self._rewriter.after_write(merge=not self.synced.is_used)

    def _before_flush(self) -> None:
        if not self.synced.is_used:
            self._rewriter.before_flush()

    def _write_rewritten(self, rows: Sequence[Write], retired: Sequence[RetiredFile]) -> None:
        """Write the batch of a rewrite in the same way as the database's other batches."""
        if self.synced.is_used:
            with self.space.rewriting():
                self.synced.write_batch(rows, retired)
        else:
            self.buffered.write_batch(rows, retired)

    def _release_files(self) -> None:
        self._reader.remove_obsolete_files()
        if self.synced.is_used:
            return
        if self._rewriter.is_space_short:
            self._flush_if_it_fits()
        else:
            self.buffered.flush_obsolete_files(at_once=False)

    # Failure handling

    @property
    def has_failed(self) -> bool:
        return self._failure.error is not None

    def abort(self, error: BaseException) -> None:
        """Stop writing and call `on_failure`, as after a failed write."""
        with contextlib.suppress(StorageFailed):
            self._failure.fail(error)

    def _is_usable(self) -> bool:
        return self.can_create_files()

    def _fail_read(self, error: BaseException) -> NoReturn:
        """Raise `UnreadableValue` if only one value is affected, or else fail the database."""
        if not (isinstance(error, ValueDamaged) and self._is_value_lost(error)):
            self._failure.fail(error)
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


def _reject_read(*_: object, **_options: object) -> NoReturn:
    raise Unavailable("the database is closed")
