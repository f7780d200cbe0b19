"""The database: LevelDB, with something done about each way in which it was measured to lose data,
to crash or to get slow. `leveldb_files.py` and `leveldb_reclaim.py` have more of them. Only these
modules and `leveldb_rows.py` import plyvel.

Losing data:

- Without `paranoid_checks` a flipped bit silently drops acknowledged records; without
  `verify_checksums` a wrong value is read. Both are always on.
- Only an explicit `create` creates a database, and never where there is one already.
- After a failed append LevelDB goes on with a hole in its log, and after a failed fsync the page
  cache shows what is not on the disk. So any storage exception ends the process (`on_failure`), and
  `repair_db` is never called.

Crashes:

- To close a database while a call runs is a segmentation fault. So `close` waits for the threads.

Speed:

- `DB.get` makes LevelDB merge tables: if it has to look into a second table, that counts against
  the first, which after some hundred times is merged with all that it overlaps in the next level.
  With five million keys that was three quarters of all merging, since each put looks its key up. An
  iterator counts only one look in thousands, so an iterator reads single rows as well.
- An iterator that looks for an absent row goes on to the next row there is, past all deleted ones
  between. If that takes long, `DB.get` is used for a while: its merging removes the deleted rows.
  `DB.get` is also used while hardly anybody writes: it then merges each table once, after which a
  read finds its row in the first table that it looks into.
- Rows that need no sync gain nothing from being given to LevelDB one by one. They gather in memory
  (`write_buffer.py`), and the thread gives it many at once.
"""

import asyncio
import contextlib
import os
from bisect import bisect_left
from collections.abc import Callable, Iterator, Sequence
from math import inf
from pathlib import Path
from sys import maxsize
from time import perf_counter, sleep
from typing import Final, NoReturn

import plyvel

from raft.disk.delete_runs import is_clean_up
from raft.disk.large_values import (
    DEAD_BYTES_MAX,
    DEAD_SECONDS,
    MARK,
    LargeValues,
    RecentValueFiles,
    ValueDamaged,
)
from raft.disk.leveldb_files import (
    NOTES,
    OWNER,
    allow_info_log_rotation,
    is_data,
    lock,
    rotate_info_log,
    set_logs_aside,
    without_torn_end,
)
from raft.disk.leveldb_options import DATA_OPTIONS, LOG_OPTIONS, MIB, LevelDBOptions
from raft.disk.leveldb_reclaim import Reclaimer
from raft.disk.leveldb_rows import (
    BEYOND,
    LevelDBSnapshot,
    head_of,
    index_rows,
    rows_between,
    rows_from,
)
from raft.disk.preallocation import RECORD_BYTES, WalPreallocator, newest_log
from raft.disk.process import (
    OnFailure,
    abort_process,
    error_text,
    failure,
    lower_thread_priority,
    open_files_hint,
    release_lock,
    sync_directory,
)
from raft.disk.range_heads import Head, Range, first_rows
from raft.disk.records import START_AGAIN
from raft.disk.worker import Worker, settle
from raft.disk.write_buffer import MISSING, Batch, WriteBuffer, merged
from raft.errors import DataUnusable, StorageFailed
from raft.histogram import Histogram
from raft.ports import LateWrite, Write

__all__ = ["DATA_OPTIONS", "LOG_OPTIONS", "LevelDB", "LevelDBOptions"]

RUN_BATCH_MIN: Final = 100
"""A batch is searched for runs of deletes if it is a clean-up's, or has at least this many rows."""
BUFFER_BYTES_MAX: Final = 8 * MIB
"""Un-synced rows are handed to LevelDB once this much has gathered."""
BUFFER_BEHIND_MAX: Final = 4 * BUFFER_BYTES_MAX
"""If LevelDB is this far behind, writers are asked to wait until half of it is done (`relief`)."""
RANGE_ROWS: Final = 16
"""A range has to walk over all rows that gather. If there are more than this, they are handed over
first, so that the next ranges need not do it again."""
BATCHES_WAITING: Final = 8
RANGE_ROWS_BUSY: Final = 2048
"""While `BATCHES_WAITING` batches wait for LevelDB, a range hands rows over only past this many."""
READER_SECONDS: Final = 1.0
"""How long the iterator that reads single rows is used before it is renewed. While it is open, the
old copies of tables that were merged stay on the disk."""
SLOW_MISS_SECONDS: Final = 0.0002
"""An iterator that takes longer than this to miss a row has probably walked over deleted ones."""
MISS_SHARE: Final = 0.001
"""After a slow miss `DB.get` is used for as long as keeps the time spent on such misses below this
share."""
QUIET_SECONDS: Final = 10.0
QUIET_ROWS: Final = 1000
"""If no more rows than this were written within `QUIET_SECONDS`, the merging of `DB.get` is worth
its cost: at that rate new rows fill a table only once in a quarter of an hour."""
_YIELD_ROWS: Final = 256
"""After this many rows the thread that hands them to LevelDB lets the loop run."""


class LevelDB:
    """An ordered bytes map on disk; the ports' `Disk`. Made by `open` or `create`.

    Reads run on the loop; writes go through one thread. The batches that `sync` is given in one
    turn of the loop become one batch and one fsync, and all that come meanwhile become the next.
    The batches that `write` is given gather in memory until the thread hands them over. A database
    is written either by `sync` alone or by `write` alone: otherwise their order would be open.
    """

    takes_late_rows = True  # they gather in a `WriteBuffer`, which makes their bytes when needed

    def __init__(
        self,
        path: Path,
        options: LevelDBOptions,
        owner: int,
        on_failure: OnFailure,
        create: bool,
        source: RecentValueFiles | None = None,
        sink: RecentValueFiles | None = None,
    ) -> None:
        """Use `open` or `create`, which check the directory and lock it first."""
        self.path = path
        self._owner = owner
        self._on_failure = on_failure
        self._failed: BaseException | None = None
        self._db = plyvel.DB(
            os.fspath(path),
            create_if_missing=create,
            error_if_exists=create,
            paranoid_checks=True,
            write_buffer_size=options.write_buffer_bytes,
            max_open_files=options.open_files_max,
            lru_cache_size=options.cache_bytes,
            block_size=options.block_bytes,
            max_file_size=options.file_bytes,
            compression=options.compression,
            bloom_filter_bits=options.bloom_filter_bits,
        )
        try:
            sync_directory(path)  # LevelDB does not, after it has renamed CURRENT
            allow_info_log_rotation(path / NOTES)
            self._large = LargeValues(
                path,
                index_rows(self._db, path),
                source=source,
                sink=sink,
                least=maxsize if options.compression else options.large_bytes,
            )
        except BaseException:
            self._db.close()  # whoever keeps the error keeps this object, and LevelDB's lock
            raise
        self._reader: plyvel.RawIterator | None = None
        self._reader_timer: asyncio.TimerHandle | None = None
        self._reader_from = inf if options.bloom_filter_bits else 0.0
        """Until then `DB.get` reads single rows, not an iterator, which asks no filter."""
        self._counted_from = self._busy_at = perf_counter()  # see `_count_rows`
        self._counted = 0
        self._worker = Worker(f"leveldb-{path.name}")
        self._room = WalPreallocator(path)
        self._buffer = WriteBuffer()
        self._yields = False
        self._behind = 0  # bytes of the batches on their way to LevelDB
        self.relief: asyncio.Future[None] | None = None
        self._reclaimer = Reclaimer(path, self._db, self._worker, self._hand_over, self._job)
        self._gathered: list[tuple[Sequence[Write], asyncio.Future[None]]] = []
        self._under_way: list[tuple[Sequence[Write], asyncio.Future[None]]] = []
        self._scheduled = False
        self._flush: asyncio.Future[None] | None = None  # under way
        self._flush_next: asyncio.Future[None] | None = None  # begins after it
        self._idle: asyncio.Future[None] | None = None  # `close` waits for it
        self._dead_timer: asyncio.TimerHandle | None = None
        self.when_large: Callable[[], object] | None = None
        """Called once, when the first rows that `write` was given have files of their own."""
        self.syncs: Final = Histogram()
        """How long the thread's synced batches took."""
        self.reads_of_memory = 0
        """Single rows that were read, and had been written so lately that LevelDB was not asked."""
        self.reads_of_tables = 0
        """Single rows that LevelDB was asked for."""

    # Opening

    @classmethod
    def create(
        cls,
        path: Path,
        options: LevelDBOptions = DATA_OPTIONS,
        *,
        on_failure: OnFailure = abort_process,
    ) -> "LevelDB":
        """Create an empty database in a directory that is new or holds none.

        Raises:
            DataUnusable: there is data already, or the directory cannot be made.
            DataInUse: somebody has it open.
        """
        try:
            path.mkdir(parents=True, exist_ok=True)
            sync_directory(path.parent)
            held = [file.name for file in sorted(path.iterdir()) if is_data(file)]
        except OSError as error:
            raise DataUnusable(f"{path}: cannot be created: {error_text(error)}") from error
        if held:
            raise DataUnusable(
                f"{path}: already contains a database ({held[0]}); nothing was changed. Choose "
                "an empty directory."
            )
        return cls._locked(path, options, on_failure, create=True)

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
        """Open a database that was created before; never creates one.

        Args:
            trust_log: Whether all writes were synced. If not, only the tables count: the
                write-ahead logs are moved to a subdirectory, and the next start deletes them.
            written: Large values that the database whose log is trusted has written: the other one
                need not write them again.

        Raises:
            DataUnusable: it is not there, or damaged.
            DataInUse: somebody has it open.
        """
        if not path.is_dir():
            raise DataUnusable(f"{path}: not initialized; create the node first")
        if not (path / "CURRENT").is_file():
            raise DataUnusable(
                f"{path / 'CURRENT'}: file is missing, so the directory is not a database or "
                "is damaged. If the node was never initialized, do that first. Otherwise: "
                f"{START_AGAIN}"
            )
        return cls._locked(
            path, options, on_failure, create=False, trust_log=trust_log, written=written
        )

    @classmethod
    def _locked(
        cls,
        path: Path,
        options: LevelDBOptions,
        on_failure: OnFailure,
        *,
        create: bool,
        trust_log: bool = True,
        written: RecentValueFiles | None = None,
    ) -> "LevelDB":
        owner = lock(path / OWNER)
        source, sink = (None, written) if trust_log else (written, None)
        try:
            if not trust_log:
                set_logs_aside(path)
                opened = cls(path, options, owner, on_failure, create, source, sink)
                opened._large.remove_left()
                return opened
            try:
                return cls(path, options, owner, on_failure, create, source, sink)
            except plyvel.CorruptionError as damage:
                if create:
                    raise
                with without_torn_end(path, damage):
                    return cls(path, options, owner, on_failure, create, source, sink)
        except (plyvel.Error, OSError) as error:
            release_lock(owner)
            reason = open_files_hint(error) or (
                "Check free space and write permissions. If files are damaged or missing: "
                f"{START_AGAIN}"
            )
            raise DataUnusable(
                f"{path}: LevelDB cannot open the database: {error_text(error)}. {reason}"
            ) from error
        except BaseException:
            release_lock(owner)
            raise

    @property
    def has_large_values(self) -> bool:
        """Whether values lie in files of their own, or did."""
        return self._large.used

    # Reading

    def get(self, key: bytes) -> bytes | None:
        value: bytes | None = self._buffer.get(key)
        if value is not MISSING:
            self.reads_of_memory += 1
            return value
        self.reads_of_tables += 1
        begun = perf_counter()
        try:
            if begun < self._reader_from or begun > self._busy_at + QUIET_SECONDS:
                self._close_reader()  # it would keep the tables that are merged now on the disk
                held: bytes | None = self._db.get(key, None, verify_checksums=True)
                return held if held is None else self._large.read(held)
            rows = self._reader or self._open_reader()
            rows.seek(key)
            if rows.valid() and rows.key() == key:
                value = rows.value()
                return self._large.read(value) if value >= MARK else value
            if perf_counter() - begun > SLOW_MISS_SECONDS:
                self._note_slow_miss(rows, key)
        except (plyvel.Error, ValueDamaged) as error:
            self._fail(error)
        return None

    def _note_slow_miss(self, rows: "plyvel.RawIterator", key: bytes) -> None:
        """An absent row took long to look for: find out whether deleted rows are the reason.

        This thread may just have lost the processor, or waited for the disk. So look once more, and
        if that is slow, too, let `DB.get` read for a while.
        """
        begun = perf_counter()
        rows.seek(key)
        took = perf_counter() - begun
        if took > SLOW_MISS_SECONDS:
            self._reader_from = begun + took / MISS_SHARE

    def _open_reader(self) -> "plyvel.RawIterator":
        """Open an iterator over what LevelDB holds now.

        It does not see later rows. So it must be closed as soon as LevelDB was given more, and the
        buffer has dropped them.
        """
        if self._reader_timer is None:
            loop = asyncio.get_running_loop()
            self._reader_timer = loop.call_later(READER_SECONDS, self._renew_reader)
        self._reader = self._db.raw_iterator(verify_checksums=True, fill_cache=True)
        return self._reader

    def _renew_reader(self) -> None:
        self._reader_timer = None
        self._close_reader()

    def _close_reader(self) -> None:
        if self._reader is not None:
            self._reader.close()
            self._reader = None

    def range(
        self, lo: bytes, hi: bytes, *, reverse: bool = False
    ) -> Iterator[tuple[bytes, bytes]]:
        """Rows with `lo <= key < hi` as they stand now, whatever is written while iterating."""
        self._make_way()
        writes = self._buffer.written(lo, hi)
        rows = rows_between(
            self._db, lo, hi, reverse=reverse, fill_cache=True, fail=self._fail, large=self._large
        )
        return merged(rows, writes[::-1] if reverse else writes, reverse) if writes else rows

    def heads(
        self, ranges: Sequence[Range], rows_max: int, bytes_max: int, skip: int = 0
    ) -> list[Head]:
        """The first rows of many ranges; see `raft/disk/range_heads.py`.

        One iterator of LevelDB goes from range to range. `range` would make two for each, which
        costs more than reading all the rows that a list shows.
        """
        if not ranges:
            return []
        self._make_way()
        writes: list[Write] = []
        if not self._buffer.is_empty:
            writes = self._buffer.written(min(lo for lo, _ in ranges), max(hi for _, hi in ranges))
        keys = [key for key, _ in writes]
        found = []
        try:
            raw = self._db.raw_iterator(verify_checksums=True, fill_cache=True)
            try:
                for lo, hi in ranges:
                    if bytes_max <= 0:
                        break
                    at = bisect_left(keys, lo) if writes else 0
                    if at < len(keys) and keys[at] < hi:
                        newer = writes[at : bisect_left(keys, hi)]
                        rows = self._large.rows(rows_from(raw, lo, hi), self._fail)
                        rows = merged(rows, newer, reverse=False)
                        head = first_rows(rows, rows_max, bytes_max, skip)
                    else:
                        head = head_of(raw, lo, hi, rows_max, bytes_max, skip)
                        if self._large.used and any(v.startswith(MARK) for _, v in head.rows):
                            rows = self._large.rows(rows_from(raw, lo, hi), self._fail)
                            head = first_rows(rows, rows_max, bytes_max, skip)
                    bytes_max -= head.size
                    found.append(head)
            finally:
                raw.close()
        except (plyvel.Error, ValueDamaged) as error:
            self._fail(error)
        return found

    def _make_way(self) -> None:
        """Before a range is read: hand over the rows that gather, if they are many.

        A range has to look at each of them, but only at a few rows of a batch that is handed over.
        While LevelDB is busy, such batches wait, and each read looks for its row in all of them. So
        then there should be fewer and larger ones.
        """
        few = len(self._buffer.batches) < BATCHES_WAITING
        if len(self._buffer) > (RANGE_ROWS if few else RANGE_ROWS_BUSY):
            self._hand_over()

    def snapshot(self) -> "LevelDBSnapshot":
        self._hand_over()
        self._reclaimer.snapshots += 1
        view = self._large.view()

        def closed() -> None:
            self._reclaimer.snapshots -= 1
            self._large.close_view(view)

        return LevelDBSnapshot(
            self._db.snapshot(), self._buffer.batches, self._fail, closed, self._large
        )

    # Writing

    def write(self, batch: Sequence[LateWrite]) -> None:
        """Apply a batch atomically. It is visible at once, and durable after a later `flush`."""
        assert not self._under_way and not self._gathered, "cannot mix write() and sync()"
        self._check()
        self._buffer.put(batch)
        self._count_rows(len(batch))
        if len(batch) >= RUN_BATCH_MIN or is_clean_up(batch):
            self._reclaimer.note(batch)
        if self._buffer.bytes >= BUFFER_BYTES_MAX:
            self._hand_over()
        if self._large.used and self._dead_timer is None:  # a large value may have ended
            loop = asyncio.get_running_loop()
            self._dead_timer = loop.call_later(DEAD_SECONDS, self._flush_at_last)
        if self._behind >= BUFFER_BEHIND_MAX and self.relief is None:
            self.relief = asyncio.get_running_loop().create_future()

    def _count_rows(self, rows: int) -> None:
        """Note when this was busy last: when more than `QUIET_ROWS` came in `QUIET_SECONDS`."""
        now = perf_counter()
        if now > self._counted_from + QUIET_SECONDS:
            self._counted_from, self._counted = now, 0
        self._counted += rows
        if self._counted > QUIET_ROWS:
            self._busy_at = now

    def sync(self, batch: Sequence[Write]) -> "asyncio.Future[None]":
        """Apply a batch atomically and durably, along with all others of this turn of the loop."""
        self._check()
        loop = asyncio.get_running_loop()
        future: asyncio.Future[None] = loop.create_future()
        self._gathered.append((batch, future))
        if not self._scheduled and not self._under_way:
            self._scheduled = True
            loop.call_soon(self._begin)
        return future

    def size(self, lo: bytes, hi: bytes) -> int:
        """About how many bytes these rows take in the tables. The newest ones may not count yet."""
        return self._reclaimer.size(lo, hi) + self._large.size(lo, hi)

    def reclaim(self) -> None:
        """Give back the space of what was deleted; for a disk that is nearly full. See
        `Reclaimer.reclaim`."""
        self._reclaimer.reclaim()
        self._flush_for_the_dead(1)

    async def flush(self) -> None:
        """Return when everything written before the call is in tables.

        All calls that come while one flush runs share the next. It runs in the thread, since it
        writes and syncs whole tables.
        """
        self._check()
        if self._flush is None:
            self._flush = self._begin_flush()
            shared = self._flush
        else:
            if self._flush_next is None:
                self._flush_next = asyncio.get_running_loop().create_future()
            shared = self._flush_next
        await asyncio.shield(shared)

    async def close(self) -> None:
        """Finish what is under way, then close. Only `close` may be called after that.

        What `write` was given and no flush has covered is lost, as in a crash.
        """
        if self._db.closed:
            return
        if self._dead_timer is not None:
            self._dead_timer.cancel()
        await self._reclaimer.close()
        if self._busy:
            self._idle = asyncio.get_running_loop().create_future()
            await self._idle
        self._worker.stop()
        self._close_reader()
        if self._reader_timer is not None:
            self._reader_timer.cancel()
        self._room.give_back()
        self._large.close()
        self._db.close()
        release_lock(self._owner)

    # One batch at a time, in the thread

    @property
    def waiting(self) -> int:
        """Batches that were handed over for a sync and are not on the disk yet."""
        return len(self._gathered) + len(self._under_way)

    def _begin(self) -> None:
        self._scheduled = False
        if self._under_way or not self._gathered:
            return
        self._under_way, self._gathered = self._gathered, []
        batches = [batch for batch, _ in self._under_way]
        self._worker.submit(lambda: self._job(lambda: self._put(batches)), self._synced)

    def _put(self, batches: Sequence[Sequence[Write]]) -> None:
        joined = self._db.write_batch(sync=True)
        put, delete, large = joined.put, joined.delete, self._large
        size, deletes = RECORD_BYTES, 0
        begun = perf_counter()
        for batch in batches:
            for key, value in batch:
                size += len(key) + RECORD_BYTES
                if value is not None and (
                    len(value) >= large.least or (value >= MARK and value.startswith(MARK))
                ):
                    size += large.put(key, value, put, delete)
                    continue
                if large.held:
                    large.forget(key, delete)
                if value is None:
                    delete(key)
                    deletes += 1
                else:
                    size += len(value)
                    put(key, value)
        self._reclaimer.deletes += deletes
        large.settle()
        self._room.take(size)
        joined.write()
        large.ended()
        self.syncs.observe(perf_counter() - begun)

    def _synced(self, error: BaseException | None) -> None:
        done, self._under_way = self._under_way, []
        self._close_reader()
        self._large.remove()
        for _, future in done:
            settle(future, error)
        if error is not None:
            gathered, self._gathered = self._gathered, []
            for _, future in gathered:
                settle(future, error)
        elif self._gathered:
            self._begin()
        self._notify_closer()

    # What gathered, in the thread

    def _hand_over(self) -> None:
        """Have the thread give LevelDB all that gathered, as one batch, after the earlier ones."""
        size = self._buffer.bytes
        batch = self._buffer.freeze()
        if batch is not None:
            self._behind += size
            self._worker.submit(
                lambda: self._job(lambda: self._tell(batch)),
                lambda error: self._told(batch, size, error),
            )

    def _tell(self, batch: Batch) -> None:
        joined = self._db.write_batch()
        put, delete, large = joined.put, joined.delete, self._large
        deletes = 0
        for number, (key, value) in enumerate(batch.items(), 1):
            if value is not None and (
                len(value) >= large.least or (value >= MARK and value.startswith(MARK))
            ):
                large.put(key, value, put, delete)
                continue
            if large.held:
                large.forget(key, delete)
            if value is None:
                delete(key)
                deletes += 1
            else:
                put(key, value)
            if number % _YIELD_ROWS == 0:
                sleep(0)
        self._reclaimer.deletes += deletes
        large.settle()
        joined.write()

    def _told(self, batch: Batch, size: int, error: BaseException | None) -> None:
        """A batch was handed over. If that failed it stays readable, and the next call says why."""
        self._behind -= size
        if error is None:
            self._buffer.forget(batch)
            self._close_reader()
            if self._large.used and self.when_large is not None:
                tell, self.when_large = self.when_large, None
                tell()
            self._flush_for_the_dead(DEAD_BYTES_MAX)
        if self.relief is not None and self._behind <= BUFFER_BEHIND_MAX // 2:
            relief, self.relief = self.relief, None
            settle(relief, None)
        self._notify_closer()

    def _flush_for_the_dead(self, least: int) -> None:
        """Flush if files with so many bytes wait for that to be deleted."""
        may = self._flush is None and self._failed is None and not self._db.closed
        if may and self._large.dead_bytes >= least:
            self._flush = self._begin_flush()

    def _flush_at_last(self) -> None:
        """Which files are dead is known once the thread has told LevelDB of what gathers."""
        self._dead_timer = None
        self._hand_over()
        self._worker.submit(lambda: None, lambda _: self._flush_for_the_dead(1))

    def _begin_flush(self) -> "asyncio.Future[None]":
        self._hand_over()
        future: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        self._worker.submit(lambda: self._job(self._compact), self._flushed)
        return future

    def _compact(self) -> None:
        # `compact_range` flushes the memtable, whatever the range, and then compacts the tables in
        # the range: here there are none. It does not say whether it failed. If a table could not be
        # written, LevelDB keeps the error, and any write raises it. If the next log could not be
        # begun, nothing was flushed, and the only sign is that there is no new log.
        before = newest_log(self.path)
        self._db.compact_range(start=BEYOND, stop=BEYOND)
        self._db.write_batch().write()
        if newest_log(self.path) == before:
            os.close(os.open(self.path, os.O_RDONLY | os.O_CLOEXEC))  # if that fails, it says why
            raise OSError("LevelDB could not create a new write-ahead log; check free disk space")
        self._large.ended()
        rotate_info_log(self.path / NOTES)
        if not self._yields:  # not earlier: LevelDB starts its thread when it has work for it
            self._yields = True
            with contextlib.suppress(OSError):  # this is no failure of the storage
                lower_thread_priority()

    def _flushed(self, error: BaseException | None) -> None:
        done, self._flush = self._flush, None
        assert done is not None
        self._large.remove()
        settle(done, error)
        following, self._flush_next = self._flush_next, None
        if following is not None and error is not None:
            settle(following, error)
        elif following is not None:
            self._flush = following
            self._hand_over()
            self._worker.submit(lambda: self._job(self._compact), self._flushed)
        self._notify_closer()

    @property
    def _busy(self) -> bool:
        telling = bool(self._buffer.batches) and self._failed is None
        return bool(self._gathered or self._under_way or telling or self._flush is not None)

    def _notify_closer(self) -> None:
        if self._idle is not None and not self._busy:
            settle(self._idle, None)

    # Failing

    def _job(self, work: Callable[[], None]) -> None:
        """Do work in the thread. If it fails, `on_failure` is called there and then."""
        self._check()
        try:
            work()
        except BaseException as error:
            self._fail(error)

    def _check(self) -> None:
        if self._failed is not None:
            raise StorageFailed(f"{self.path}: unusable after an earlier failure: {self._failed}")

    def _fail(self, error: BaseException) -> NoReturn:
        self._failed = error
        told = failure(self.path, error)
        self._on_failure(told)
        raise told from error
