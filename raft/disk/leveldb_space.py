"""Measures and frees the dead space of one LevelDB database, off the event loop.

`shardkv/node/compaction.py` decides when to call this. Estimates and compactions run on the
database's compaction thread, so neither the event loop nor the writer thread waits for them.
"""

import asyncio
import contextlib
import shutil
from collections import deque
from collections.abc import Awaitable, Callable, Iterator, Sequence
from functools import partial
from pathlib import Path
from time import thread_time
from typing import TYPE_CHECKING, Final, NamedTuple

from labrpc.system.files import inode_usage
from raft import file_checks
from raft.disk import dead_space
from raft.disk.dead_space import PIECE_BYTES, Row, SizedRange, Table
from raft.disk.large_values.batch_index import BatchFile
from raft.disk.large_values.rewriter import FileRewriter
from raft.disk.large_values.store import LargeValues
from raft.disk.leveldb_files import SET_ASIDE
from raft.disk.leveldb_options import MIB, LevelDBOptions
from raft.disk.leveldb_reclaim import Reclaimer
from raft.disk.leveldb_rows import KEYSPACE_END, rows_from
from raft.disk.preallocation import wal_bytes
from raft.disk.range_heads import Range, RangeHead, first_rows
from raft.disk.worker import Job, Worker, resolve_future
from raft.errors import RaftError

if TYPE_CHECKING:
    from raft.disk.leveldb_binding import DB, RawIterator

SPARE_BYTES: Final = 16 * MIB
"""Free space that a compaction leaves for the writes that arrive while it runs."""
FLUSH_SPARE_BYTES: Final = 4 * MIB
"""The same for a flush, which is brief and ends by deleting the WAL file."""
SPARE_INODES: Final = 8
"""Free inodes without which a flush or compaction is deferred."""
LIVE_ROWS_MAX: Final = 20_000
"""A slowly scanned range with more live rows is left to `estimate`, which only samples them."""
UNLINK_POLL_SECONDS: Final = 0.01
SCAN_SECONDS: Final = 3e-5
SEEK_SECONDS: Final = 1e-5
ROW_SECONDS: Final = 2e-6
BYTE_SECONDS: Final = 1e-9
"""A scan is *slow* if it takes more CPU time than this for itself and each seek, row and byte."""
LEVELS: Final = 7
"""The number of levels in LevelDB."""


class CompactionDeferred(RaftError):
    """A compaction would be useless or could fill the disk now. The message says why."""


class SpaceEstimate(NamedTuple):
    """The pieces of a database in key order, and the CPU time that it took to measure them."""

    pieces: Sequence[SizedRange]
    cpu_seconds: float


class DatabaseParts(NamedTuple):
    """The internals of a `LevelDB` that `DatabaseSpace` works with."""

    path: Path
    options: LevelDBOptions
    db: "DB"
    large: LargeValues
    writer: Worker
    reclaimer: Reclaimer
    rewriter: FileRewriter
    guarded: Callable[[Job], None]
    """Runs a job on a thread, and fails the database if the job fails."""
    buffered: Callable[[], int]
    """Returns the size of the writes that have not reached LevelDB yet."""
    submit_buffer: Callable[[], None]
    close_reader: Callable[[], None]
    release_files: Callable[[], None]
    flush: Callable[[], Awaitable[None]]


class DatabaseSpace:
    """The disk space of one database. Cancel all calls before closing the database."""

    def __init__(self, parts: DatabaseParts) -> None:
        self._parts = parts
        self._size = parts.reclaimer.size
        self.written = 0
        """The approximate number of bytes passed to LevelDB since the database was opened."""
        self.rewrites = 0
        """Counts the starts and the ends of `rewriting`, so it is odd during a rewrite."""
        self.on_slow_scan: Callable[[float, Sequence[Range]], None] | None = None
        """Called with the excess CPU time of each slow scan, and the ranges that it passed over."""
        self._stored = partial(
            dead_space.stored_bytes,
            block_bytes=parts.options.block_bytes,
            compressed=parts.options.compression is not None,
        )

    @property
    def obsolete_bytes(self) -> int:
        """The size of the large-value files that the next flush deletes."""
        return self._parts.large.dead_bytes

    @property
    def dead_file_bytes(self) -> int:
        """The estimated dead space in batch files."""
        return self._parts.large.batch_files.dead_bytes

    def spare_bytes(self) -> int:
        """Return the free space that would be left after a flush. This blocks."""
        buffered = 2 * self._parts.buffered()  # once in the WAL, once in a table
        return self._free_bytes() - buffered - FLUSH_SPARE_BYTES

    def working_bytes(self) -> int:
        """Return the free space needed to store the buffered writes, and to free dead space."""
        parts = self._parts
        copied = min(parts.large.batch_files.size, SPARE_BYTES)  # the live values of a batch file
        return 2 * parts.buffered() + parts.reclaimer.working_bytes() + copied

    def is_exhausted(self) -> bool:
        """Return whether a flush cannot fit even without a margin, or the directory is unusable."""
        try:
            return self._free_bytes() <= self._parts.buffered()
        except OSError:  # `integrity/` reports it.
            return True

    async def check_free_space(self) -> None:
        """Check that `drain_buffer` and a flush fit on the disk. A failed write ends the process.

        Raises:
            CompactionDeferred: The disk has too little free space.
        """
        self._check_directory()
        _defer_if_missing(-await self._run(self._parts.writer, self.spare_bytes))

    def _check_snapshots(self) -> None:
        if self._parts.reclaimer.has_views():
            raise CompactionDeferred(
                "a backup, snapshot transfer or replica check still reads the old data; retry "
                "when it has finished"
            )

    def _check_directory(self) -> None:
        if not self._parts.reclaimer.can_create_files():
            raise CompactionDeferred(f"{self._parts.path} is missing, damaged or not writable")
        free, total = inode_usage(self._parts.path)
        if total and free < SPARE_INODES:
            raise CompactionDeferred(f"only {free} inodes are free; delete some files and retry")

    async def drain_buffer(self) -> None:
        """Pass the buffered writes to LevelDB, so that measurements include them."""
        self._parts.submit_buffer()
        await self._run(self._parts.writer, lambda: None)

    async def flush(self) -> None:
        """Replace the WAL file by a table, and delete the files that are no longer needed.

        LevelDB deletes a compacted table only after a flush or compaction during which no iterator
        refers to it, so the iterator for point reads is closed first.
        """
        parts = self._parts
        parts.close_reader()
        if parts.large.dead_bytes:
            await parts.flush()  # only this kind of flush releases large-value files
        else:
            await self.flush_in_background()
        while parts.large.is_removing:  # noqa: ASYNC110 - the thread does not notify the loop
            await asyncio.sleep(UNLINK_POLL_SECONDS)

    async def has_obsolete_tables(self) -> bool:
        """Return whether the directory has tables that LevelDB no longer uses. See `flush`."""

        def count_files() -> int:
            names = [b"leveldb.num-files-at-level%d" % level for level in range(LEVELS)]
            used = sum([int(self._parts.db.get_property(name) or 0) for name in names])
            return len(file_checks.entries(self._parts.path, ".ldb")) - used

        return await self._in_background(count_files) > 0

    async def flush_in_background(self) -> None:
        """Flush the memtable, but not on the writer thread, where that would delay the fsyncs."""
        if self._parts.reclaimer.can_create_files():
            flush = partial(self._parts.reclaimer.compact_range, KEYSPACE_END, KEYSPACE_END)
            await self._in_background(flush)

    async def discard_old_wal(self) -> None:
        """Delete the untrusted WAL files that were set aside at startup. Nothing reads them."""
        aside = self._parts.path / SET_ASIDE

        def discard() -> None:
            for file in file_checks.entries(aside, ".log"):
                file.unlink(missing_ok=True)

        if self._parts.reclaimer.can_create_files():
            await self._run(self._parts.writer, discard)

    async def estimate(self) -> SpaceEstimate:
        """Estimate the dead space of every piece of the tables."""
        return await self._in_background(self._estimate)

    def record_scan(
        self, started: float, ranges: Sequence[Range], found: Sequence[RangeHead], skip: int = 0
    ) -> None:
        """Report a call of `heads` that began at the `thread_time` `started`, if it was slow."""
        excess = thread_time() - started - SCAN_SECONDS - len(found) * SEEK_SECONDS
        if excess > 0:
            excess -= sum([len(rows) * ROW_SECONDS + n * BYTE_SECONDS for rows, _, n in found])
        if excess > 0 and self.on_slow_scan is not None:
            passed = [
                (lo, hi if head.is_complete else lo[:skip] + head.rows[-1][0])
                for (lo, hi), head in zip(ranges, found, strict=False)
            ]
            self.on_slow_scan(excess, passed)

    def record_rows(
        self, started: float, lo: bytes, hi: bytes, rows: list[Row], is_all: bool, reverse: bool
    ) -> None:
        """Like `record_scan`, for the first rows of one range. Thread-safe."""
        excess = thread_time() - started - SCAN_SECONDS - SEEK_SECONDS - len(rows) * ROW_SECONDS
        if excess > 0 and (report := self.on_slow_scan) is not None:
            excess -= sum([len(value) for _, value in rows]) * BYTE_SECONDS
            passed = (lo, hi) if is_all else (rows[-1][0], hi) if reverse else (lo, rows[-1][0])
            if excess > 0:
                report(excess, [passed])

    def time_seek(self, rows: Iterator[Row], lo: bytes, hi: bytes, reverse: bool) -> Iterator[Row]:
        """Yield the rows of a range scan, and report it if finding the first one was slow."""
        started = thread_time()
        head = first_rows(rows, 1, 1, 0)
        self.record_rows(started, lo, hi, head.rows, head.is_complete, reverse)
        yield from head.rows
        yield from rows

    async def find_dead_pieces(self, ranges: Sequence[Range]) -> list[SizedRange]:
        """Return the pieces in which these scans step over many dead rows. Call `flush` first."""
        return await self._in_background(partial(self._find_dead_pieces, ranges))

    async def compact(self, piece: SizedRange) -> int:
        """Rewrite a piece without its dead rows, and return by how many bytes the tables shrank.

        Call `flush` after the last piece.

        Raises:
            CompactionDeferred: A snapshot is open, or the disk has too little free space.
        """
        parts = self._parts
        lo = piece.starts[0]
        hi = piece.end
        self._check_directory()
        self._check_snapshots()

        def missing_bytes() -> int:
            needed = dead_space.bytes_to_compact(piece, self._tables()) + SPARE_BYTES
            return needed - self._free_bytes()

        _defer_if_missing(await self._in_background(missing_bytes))
        await self._run(parts.writer, partial(self._rewrite, piece.starts))
        parts.close_reader()

        def compact() -> int:
            parts.reclaimer.compact_range(KEYSPACE_END, KEYSPACE_END)  # flushes, adding a table
            before = self._size(b"", KEYSPACE_END)  # a table may extend far beyond the piece
            parts.reclaimer.compact_range(lo, hi)
            return max(0, before - self._size(b"", KEYSPACE_END))

        return await self._in_background(compact)

    async def choose_files(self, *, everything: bool) -> deque[BatchFile]:
        """Return all batch files, or those that are worth rewriting now, the deadest first."""
        index = self._parts.large.batch_files
        choose = partial(index.deadest, 0) if everything else index.settled
        return deque(await self._run(self._parts.writer, choose))

    async def rewrite_files(self, files: deque[BatchFile]) -> int:
        """Take at least one file from `files`, drop its dead values, and return their size.

        Call `flush` after the last file.

        Raises:
            CompactionDeferred: A snapshot is open, or the disk has too little free space.
        """
        parts, count = self._parts, len(files)
        self._check_directory()
        self._check_snapshots()
        step = partial(parts.rewriter.step, files, keep_full_files=not parts.large.is_compressed)
        freed = await self._run(parts.writer, step)
        if len(files) == count and (parts.large.dead_bytes or parts.large.is_removing):
            await self.check_free_space()
            await self.flush()  # The files of earlier steps still occupy the disk.
            freed = await self._run(parts.writer, step)
        if len(files) == count:
            _defer_if_missing(files[0].size)
        parts.release_files()
        return freed

    def _free_bytes(self) -> int:
        """Return the free space, minus what it takes to turn the WAL into a table."""
        return shutil.disk_usage(self._parts.path).free - wal_bytes(self._parts.path)

    def _rewrite(self, keys: Sequence[bytes]) -> None:
        """Write the current state of `keys` again, so that their tables get compacted.

        LevelDB rewrites a table of the deepest level only to merge a newer row into it. A table
        that holds both rows and their tombstones would otherwise stay forever.

        Invariant: this changes no row. It runs on the writer thread, so no other write can come
        between the read and the write. It is synced because a trusted WAL requires that.
        """
        db = self._parts.db
        batch = db.write_batch(sync=True)
        for key in keys:
            value = db.get(key, None, verify_checksums=True, fill_cache=False)
            if value is None:
                batch.delete(key)
            else:
                batch.put(key, value)
        with self.rewriting():
            self._parts.reclaimer.write_batch(batch)

    @contextlib.contextmanager
    def rewriting(self) -> Iterator[None]:
        """Announce a write to the WAL that no caller requested, so that it is not taken for damage.

        As with a seqlock, `WalStatus` reads `rewrites` on another thread to learn whether such a
        write has run or is running. One that fails never counts as ended.
        """
        self.rewrites += 1
        yield
        self.rewrites += 1

    def _tables(self) -> list[Table]:
        return dead_space.parse_tables(self._parts.db.get_property(b"leveldb.sstables") or b"")

    def _estimate(self) -> SpaceEstimate:
        parts, started = self._parts, thread_time()
        found = []
        raw = parts.db.raw_iterator(verify_checksums=True, fill_cache=False)
        try:
            raw.seek_to_first()
            for lo, hi, disk_bytes in dead_space.segments(self._tables(), self._size):
                if parts.reclaimer.is_closing:
                    break
                rows = _scan_next_range(raw, lo, hi)
                dead = dead_space.dead_bytes(lo, disk_bytes, rows, self._size, self._stored)
                found.append(SizedRange((lo,), hi, disk_bytes, dead))
        finally:
            raw.close()
        return SpaceEstimate(dead_space.join_pieces(found), thread_time() - started)

    def _find_dead_pieces(self, ranges: Sequence[Range]) -> list[SizedRange]:
        parts, end = self._parts, b""
        pieces: list[SizedRange] = []
        with contextlib.closing(parts.db.raw_iterator(verify_checksums=True)) as raw:
            for start, hi in sorted(ranges):
                if hi <= end or parts.reclaimer.is_closing:
                    continue
                raw.seek(hi)  # LevelDB stops only at a live row, even if that is beyond the range
                lo, end = max(start, end), raw.key() if raw.valid() else KEYSPACE_END
                if (size := self._size(lo, end)) > PIECE_BYTES:
                    continue  # `estimate` finds this much dead space, and cuts it into pieces
                live = first_rows(rows_from(raw, lo, end), LIVE_ROWS_MAX, 4 * MIB, 0)
                dead = size - self._stored(live.rows) if live.is_complete else 0
                if dead < size / 3 + parts.options.block_bytes:  # sizes count whole blocks
                    continue
                joined = SizedRange((), end, 0, 0)
                if pieces and self._size(pieces[-1].starts[0], end) <= PIECE_BYTES:
                    joined = pieces.pop()  # each piece costs a flush
                starts = (*joined.starts, lo, end)
                pieces.append(SizedRange(starts, end, joined.size + size, joined.dead + dead))
        return pieces

    async def _in_background[T](self, work: Callable[[], T]) -> T:
        return await self._run(self._parts.reclaimer.compaction_worker(), work)

    async def _run[T](self, thread: Worker, work: Callable[[], T]) -> T:
        done: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        results: list[T] = []
        job = partial(self._parts.guarded, lambda: results.append(work()))
        thread.submit(job, partial(resolve_future, done))
        await done
        return results[0]


def _defer_if_missing(missing_bytes: int) -> None:
    if missing_bytes > 0:
        raise CompactionDeferred(
            f"compaction needs {-(-missing_bytes // MIB)} MiB more free disk space for temporary "
            "files; free some space and retry"
        )


def _scan_next_range(raw: "RawIterator", lo: bytes, hi: bytes) -> Iterator[Row]:
    """Yield the rows of a range that follows the iterator's previous range.

    The iterator never seeks backward, so it skips a long run of tombstones only once.
    """
    if raw.valid() and raw.key() < lo:
        raw.seek(lo)
    while raw.valid() and (row := raw.item())[0] < hi:
        yield row
        raw.next()
