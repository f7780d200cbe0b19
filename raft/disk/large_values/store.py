"""Writes, reads and deletes the files of one database. The package states the invariant."""

import asyncio
import contextlib
import logging
import os
from collections import deque
from collections.abc import Callable, Iterator, Mapping, Sequence
from pathlib import Path
from queue import SimpleQueue
from struct import Struct
from sys import maxsize
from threading import Thread
from typing import Final, NamedTuple, NoReturn

from labrpc.system.durability import sync_directory, sync_file
from labrpc.system.threads import StorageThread
from raft import file_checks
from raft.checksum import crc32
from raft.disk.large_values.batch_format import Catalog, encode_file, read_catalog
from raft.disk.large_values.batch_index import BatchFile, BatchIndex, draw_samples
from raft.disk.large_values.links import HEAD_BYTES, RecentValueFiles, ValueFile, describe_file
from raft.disk.large_values.open_files import OpenFile, OpenFiles
from raft.disk.large_values.references import (
    BATCH_FLAG,
    BATCH_INDEX_PREFIX,
    DIRECTORY,
    HEAD_AT,
    INDEX_PREFIX,
    LOCATION,
    LOCATION_AT,
    REFERENCE_PREFIX,
    Reference,
    ValueDamaged,
    decode_reference,
    name_of,
    number_of,
    read_range,
)
from raft.disk.leveldb_options import MIB, LevelDBOptions
from raft.disk.process import is_damage, open_files_hint
from raft.disk.records import REJOIN_ADVICE
from raft.errors import DataUnusable

log = logging.getLogger("raft.disk.leveldb")

DEAD_BYTES_MAX: Final = 64 * 1024 * 1024
"""Flush once obsolete files, which can be deleted only after a flush, reach this size."""
UNFLUSHED_BYTES_MAX: Final = 128 * MIB
"""Flush once this much was written to batch files. References hardly fill the memtable, so a
restart would otherwise have to replay gigabytes of the log.
"""
DEAD_SECONDS: Final = 600.0
"""Flush after this long if fewer bytes are waiting. Each flush adds about 250 bytes to LevelDB's
MANIFEST, which is rewritten only at startup. At this interval that is 13 MB per year.
"""
WRITE_BYTES: Final = 256 * 1024
"""The size of each write to a batch file. A buffer of this size stays in the CPU cache."""
OPEN_MAX: Final = 16
"""Maximum number of files written before they are synced, which limits open file descriptors."""
SIZE_PREFIX_BYTES: Final = 28
"""Length of the key prefix by which sizes are tracked. In the data database, it identifies one
generation of a shard.
"""

_NUMBER: Final = Struct(">Q")
_CREATE: Final = os.O_CREAT | os.O_EXCL | os.O_CLOEXEC
_unpack_location: Final = LOCATION.unpack_from

Put = Callable[[bytes, bytes], object]
Delete = Callable[[bytes], object]
FindReferences = Callable[[int, Sequence[bytes]], dict[bytes, bytes]]
"""Given a file number and sorted keys, returns the stored rows that refer to that file."""


class RetiredFile(NamedTuple):
    """A batch file whose live values are being written again."""

    file: BatchFile
    catalog: Catalog


class LargeValues:
    """The large-value files of one database.

    Args:
        path: The database's directory.
        index: All index rows.
        source: Files that this database may link.
        sink: Records the files that this database writes.
        allows_damage: Whether to accept lost files, so that only reads of their values fail.

    Raises:
        DataUnusable: A file is missing, or the catalog of a batch file is damaged, and
            `allows_damage` is false.
    """

    def __init__(
        self,
        path: Path,
        index: Iterator[tuple[bytes, bytes]],
        find_references: FindReferences,
        options: LevelDBOptions,
        *,
        source: RecentValueFiles | None,
        sink: RecentValueFiles | None,
        allows_damage: bool = False,
    ) -> None:
        self.allows_damage: Final = allows_damage
        self._directory = path / DIRECTORY
        self.is_in_place: Callable[[], bool] = lambda: True
        """Whether the path still leads to this database. Otherwise, it may lead to another."""
        self._source = source
        self._sink = sink
        self.find_references = find_references
        self.threshold = maxsize if options.compression else options.large_bytes
        """The minimum size of a value that has its own file."""
        self.batch_threshold = min(options.batch_value_bytes, self.threshold)
        """The minimum size of a value in a batch file."""
        self.bulk_threshold = min(options.bulk_value_bytes, self.batch_threshold)
        """The same during a sustained load, and for values that are already in a batch file."""
        self.is_loading = False
        """Whether there is such a load. The event loop sets this, and any value is safe."""
        self._batch_file_bytes = maxsize if options.compression else options.batch_file_bytes
        self.is_compressed = options.compression is not None
        self.batch_files = BatchIndex()
        self.unflushed_bytes = 0
        """The size of the values written to batch files since `mark_durable`."""
        self.written_bytes = 0
        """The size of all values written to files since the database was opened."""
        self.open_files = OpenFiles(options.open_batch_files_max)
        self.files_by_key: dict[bytes, tuple[int, int]] = {}
        """The file number and value size for each key whose value has its own file."""
        self._sizes: dict[bytes, int] = {}  # total value size by key prefix
        catalogs = self._load_index(index)
        self.used = file_checks.is_dir(self._directory)
        """Whether LevelDB may contain references."""
        self._dead: list[int] = []  # files whose rows were overwritten or deleted
        self.dead_bytes = 0
        """The total size of the values in obsolete files."""
        self.needed: dict[int, file_checks.Fingerprint] = {}
        """The files that a restart may need: live ones, and obsolete ones until `mark_durable`."""
        self.unlisted_files: set[int] = set()
        """The batch files whose catalog could not be read at startup. They are never rewritten."""
        indexed = {number for number, _ in self.files_by_key.values()}
        self._next = 1 + self._scan_files(indexed | {catalog.file for catalog in catalogs})
        for catalog in catalogs:
            self._load_batch_file(catalog)
        self._unsynced: list[tuple[int, ValueFile]] = []  # files waiting to be synced
        self._is_directory_dirty = False  # whether the directory needs an fsync
        self._is_parent_dirty = True  # An earlier process may have died before it synced this.
        self._deletable: deque[int] = deque()  # obsolete files that no crash can make live again
        self._views: dict[int, int] = {}  # `_next` at the opening of each view, oldest first
        self._last_view = 0
        self._waiting: dict[int, list[int]] = {}  # by the newest view that may need the files
        self._loop: asyncio.AbstractEventLoop | None = None  # set once files are waiting
        self._removals: SimpleQueue[list[int] | None] = SimpleQueue()
        self._remover: Thread | None = None
        self._removals_started = self._removals_done = 0  # each is written by one thread

    def _load_index(self, index: Iterator[tuple[bytes, bytes]]) -> list[Reference]:
        """Track the values that have their own file, and return the catalogs of the batch files."""
        catalogs: list[Reference] = []
        for row, record in index:
            if row.startswith(BATCH_INDEX_PREFIX):
                catalogs.append(decode_reference(record))
            else:
                number = _NUMBER.unpack(row[len(INDEX_PREFIX) :])[0]
                size = _NUMBER.unpack_from(record)[0]
                self._track(record[_NUMBER.size :], number, size)
        return catalogs

    # Methods for the writer thread. Call `discard` before a key is written, and `sync` before the
    # batch is.

    def put(self, key: bytes, value: bytes, put: Put) -> int:
        """Write a value's file, and add its reference and index row to a batch.

        Returns:
            The number of bytes added to the batch.
        """
        if not (self.is_in_place() and file_checks.is_dir(self._directory.parent)):
            return self._put_inline(key, value, put)
        if not file_checks.is_dir(self._directory):
            self._create_directory()
        number = self._next
        self._next += 1
        file = self.file_path(number)
        begin = None
        if self._source is not None and len(value) > HEAD_BYTES:
            begin = self._source.link(value, file)
        if begin is None:
            begin, head = 0, b""
            self._write(file, value)
            self.written_bytes += len(value)
        else:
            head = value[:HEAD_BYTES]
        if not self.is_in_place():  # The file may have been created in another directory.
            return self._put_inline(key, value, put)
        self._is_directory_dirty = True
        content = memoryview(value)[len(head) :]
        reference = Reference(number, begin, len(content), crc32(content), head).encode()
        record = _NUMBER.pack(len(value)) + key
        put(key, reference)
        put(INDEX_PREFIX + _NUMBER.pack(number), record)
        self._track(key, number, len(value))
        self.needed[number] = file_checks.fingerprint(file.stat())
        return len(reference) + len(record) + len(INDEX_PREFIX)

    def _put_inline(self, key: bytes, value: bytes, put: Put) -> int:
        """Keep a value in LevelDB. A failure would end the process, which has the only copy."""
        if value.startswith(REFERENCE_PREFIX):  # It would be mistaken for a reference.
            raise FileNotFoundError(f"{self._directory.parent} was deleted, moved or replaced")
        put(key, value)
        return len(value)

    def put_together(self, rows: Mapping[bytes, bytes], put: Put) -> int:
        """Add rows to a batch, with their values in one file if they are large enough for that.

        Returns:
            The approximate number of bytes added to the batch.
        """
        size = sum(map(len, rows.values()))
        if size >= self._batch_file_bytes and self._put_batch_file(rows, put):
            self.unflushed_bytes += size
            self.written_bytes += size
            return len(rows) * HEAD_AT
        for key, value in rows.items():
            put(key, value)
        return size

    def _put_batch_file(self, rows: Mapping[bytes, bytes], put: Put) -> bool:
        """Write and sync a batch file. Return False, with `put` unused, if it cannot be created."""
        if not self.is_in_place():
            return False
        number = self._next + BATCH_FLAG
        self._next += 1
        try:
            if not file_checks.is_dir(self._directory):
                self._create_directory()
            file = OpenFile(os.open(self.file_name(number), _CREATE | os.O_RDWR, 0o600))
        except OSError as error:
            # The WAL is already open, so the node can continue. `integrity/` reports the cause.
            log.debug("storing a batch in LevelDB, because no file can be created: %s", error)
            return False
        pieces, catalog, location = encode_file(number, rows)
        with open(file.descriptor, "wb", buffering=WRITE_BYTES, closefd=False) as stream:
            stream.writelines(pieces)
        sync_file(file.descriptor)
        if not (self._sync_new_entry() and self.is_in_place()):
            self._make_obsolete(number, location.begin)
            return False
        for key, begin, end, checksum in catalog.locations():
            put(key, REFERENCE_PREFIX + LOCATION.pack(number, begin, end - begin, checksum))
        put(BATCH_INDEX_PREFIX + _NUMBER.pack(number), location.encode())
        samples = draw_samples(number, catalog)
        self.batch_files.add(location, samples, live=samples)
        self._count_catalog(catalog, 1)
        self.needed[number] = file_checks.fingerprint(os.fstat(file.descriptor))
        self.open_files.add(number, file)
        return True

    def _sync_new_entry(self) -> bool:
        """Call `sync` for a new batch file. Return False if the directory cannot be opened.

        The file may have taken the last descriptor, or the directory may have been deleted.
        """
        was_dirty, self._is_directory_dirty = self._is_directory_dirty, True
        try:
            self.sync()
        except OSError as error:
            if error.filename is None:  # An fsync has failed, which is never retried.
                raise
            log.debug("storing a batch in LevelDB, because its file cannot be synced: %s", error)
            self._is_directory_dirty = was_dirty
            return False
        return True

    def retire(self, retired: RetiredFile, delete: Delete) -> None:
        """Delete the index row of a batch file, in the batch that replaces its last references."""
        file, catalog = retired
        delete(BATCH_INDEX_PREFIX + _NUMBER.pack(file.number))
        self.batch_files.remove(file)
        self._count_catalog(catalog, -1)
        self._make_obsolete(file.number, file.size)

    def discard(self, key: bytes, delete: Delete) -> None:
        """Record an overwrite or delete. If the key has its own file, delete its index row."""
        self.batch_files.discard(key)
        tracked = self.files_by_key.pop(key, None)
        if tracked is not None:
            number, size = tracked
            delete(INDEX_PREFIX + _NUMBER.pack(number))
            self._make_obsolete(number, size)
            self._count_size(key[:SIZE_PREFIX_BYTES], -size)

    def sync(self) -> None:
        """Sync the files and directory entries created since the last call."""
        if self._is_directory_dirty:
            self._sync_files()
            sync_directory(self._directory)
            if self._is_parent_dirty:
                sync_directory(self._directory.parent)
                self._is_parent_dirty = False
            self.used = True
            self._is_directory_dirty = False

    def _sync_files(self) -> None:
        while self._unsynced:
            handle, written = self._unsynced.pop()
            try:
                sync_file(handle)
            finally:
                os.close(handle)
            if self._sink is not None:
                self._sink.add(written)

    def remove_orphans(self) -> None:
        """Delete the files orphaned by a crash now, instead of after the first durable write.

        This is for a database whose WAL is not trusted, where each startup rewrites everything that
        was not flushed. A program that opens it only briefly would never flush, and would fill the
        disk.
        """
        orphans, self._dead = self._dead, []
        self.dead_bytes = 0
        if orphans:
            self._queue_removal(orphans)

    def forget_unlisted(self, numbers: set[int]) -> list[tuple[bytes, None]]:
        """Return the deletes of these files' index rows. No row may refer to the files any longer.

        Once the deletes are durable, the next startup removes the files as orphans.
        """
        self.unlisted_files -= numbers
        return [(BATCH_INDEX_PREFIX + _NUMBER.pack(number), None) for number in sorted(numbers)]

    def mark_durable(self) -> None:
        """Record that all overwrites and deletes so far are durable."""
        self.unflushed_bytes = 0
        if self._dead:
            for number in self._dead:
                self.needed.pop(number, None)
            self._deletable.extend(self._dead)
            self._dead.clear()
            self.dead_bytes = 0

    # Methods for the event loop

    def resolve_rows(
        self, rows: Iterator[tuple[bytes, bytes]], fail: Callable[[BaseException], NoReturn]
    ) -> Iterator[tuple[bytes, bytes]]:
        """Resolve references in `rows`, which must have been opened in this event loop callback."""
        return self._resolve_rows(rows, _View(self), fail) if self.used else rows

    def _resolve_rows(
        self,
        rows: Iterator[tuple[bytes, bytes]],
        view: "_View",
        fail: Callable[[BaseException], NoReturn],
    ) -> Iterator[tuple[bytes, bytes]]:
        """Yield the resolved rows. The generator keeps `view` open until it ends or is dropped."""
        read = self.read_row
        try:
            for row in rows:
                yield row if row[1] < REFERENCE_PREFIX else (row[0], read(*row))
        except ValueDamaged as error:
            fail(error)

    def size(self, lo: bytes, hi: bytes) -> int:
        """Return the approximate size of the files in a key range."""
        first = lo[:SIZE_PREFIX_BYTES]
        if len(first) == SIZE_PREFIX_BYTES and hi > first and hi.startswith(first):
            return self._sizes.get(first, 0)  # one shard, which must not cost a pass over all
        sizes = self._sizes.copy()  # an atomic copy, because the writer thread modifies it
        return sum(size for prefix, size in sizes.items() if first <= prefix < hi)

    def open_view(self) -> int:
        """Open a view, which keeps the files of all current rows until it is closed.

        Call this after creating LevelDB's iterator, in the same event loop callback. The view does
        not keep later files, so it retains at most one copy of the data.
        """
        self._last_view += 1
        self._views[self._last_view] = self._next
        return self._last_view

    def close_view(self, view: int) -> None:
        """Close a view.

        The garbage collector can call this from any thread at any time, so it leaves the deletion
        of files to the event loop.
        """
        self._views.pop(view, None)
        if self._waiting and self._loop is not None:
            with contextlib.suppress(RuntimeError):  # loop closed: the next startup deletes them
                self._loop.call_soon_threadsafe(self._remove_unneeded)

    def remove_obsolete(self) -> None:
        """Delete the files released by `mark_durable` as soon as no view needs them."""
        if self._deletable:
            files = [self._deletable.popleft() for _ in range(len(self._deletable))]
            self._loop = asyncio.get_running_loop()
            self._waiting[self._last_view + 1] = files  # No open view has this number.
            self._remove_unneeded()

    def retained_files(self) -> list[Path]:
        """Return the obsolete files that are kept only because a view may need them."""
        return [self.file_path(number) for files in self._waiting.values() for number in files]

    @property
    def is_removing(self) -> bool:
        """Whether the background thread still has files to delete."""
        return self._removals_done < self._removals_started

    def _remove_unneeded(self) -> None:
        """Pass the files of each closed view to the next older one, or delete them.

        `_waiting` is never empty in between, so a concurrent `close_view` schedules another call.
        """
        views = self._views.copy()
        for closed in self._waiting.keys() - views.keys():
            older = max((view for view in views if view < closed), default=0)
            unneeded = []
            for number in self._waiting[closed]:
                if older and number % BATCH_FLAG < views[older]:
                    self._waiting.setdefault(older, []).append(number)
                else:
                    unneeded.append(number)
            del self._waiting[closed]
            if unneeded:
                self._queue_removal(unneeded)

    def close(self) -> None:
        """Wait for pending file deletions.

        Files that a view still needs are left for the next startup. This object must not delete
        anything afterward, because file numbers can be reused.
        """
        self._waiting.clear()
        self.open_files.close()
        if self._remover is not None:
            self._removals.put(None)
            self._remover.join()
        while self._unsynced:  # left over from a failed write
            os.close(self._unsynced.pop()[0])

    # Methods for any thread

    def read(self, value: bytes, is_protected: bool = True) -> bytes:
        """Return the value that a stored reference points to, or `value` if it is not a reference.

        Args:
            is_protected: Whether the file cannot be deleted during the call, as with a view,
                and on the event loop and the writer thread. Otherwise, the call takes no lock and
                may fail although nothing is damaged. It still never returns a wrong value, because
                files are immutable and an open database does not reuse their numbers.

        Raises:
            ValueDamaged: The file is missing or corrupt.
        """
        if value[:LOCATION_AT] != REFERENCE_PREFIX:
            return value
        number, begin, length, checksum = _unpack_location(value, LOCATION_AT)
        try:
            file = self.open_files.get(number)
            if file is None and is_protected and number >= BATCH_FLAG:
                file = self.open_files.open(number, self.file_name(number))
            if file is None:
                content = read_range(self.file_name(number), begin, length)
            else:
                content = os.pread(file.descriptor, length, begin)
        except OSError as error:
            raise ValueDamaged(f"{self.file_name(number)}: {error.strerror}") from error
        if len(content) != length or crc32(content) != checksum:
            raise ValueDamaged(f"{self.file_name(number)}: wrong length or checksum")
        if number >= BATCH_FLAG:
            return content
        if self._sink is not None:  # entries read from the log at startup will be applied again
            self._sink.add(describe_file(self.file_path(number), content))
        return value[HEAD_AT:] + content

    def read_row(self, key: bytes, stored: bytes) -> bytes:
        """Like `read`, but the error names the row."""
        try:
            return self.read(stored)
        except ValueDamaged as damage:
            damage.key = key
            raise

    def has_marker(self, reference: bytes, marker: bytes, at: int) -> bool:
        """Return whether a value has `marker` at offset `at`. Call this on the event loop.

        In a batch file, it reads only those bytes, and so cannot verify the value's checksum.

        Raises:
            ValueDamaged: The file is missing or too short.
        """
        number, begin, length, _ = _unpack_location(reference, LOCATION_AT)
        if number < BATCH_FLAG or length < at + len(marker):
            return self.read(reference).startswith(marker, at)
        try:
            file = self.open_files.get(number) or self.open_files.open(
                number, self.file_name(number)
            )
            found = os.pread(file.descriptor, len(marker), begin + at)
        except OSError as error:
            raise ValueDamaged(f"{self.file_name(number)}: {error.strerror}") from error
        if len(found) != len(marker):
            raise ValueDamaged(f"{self.file_name(number)}: wrong length")
        return found == marker

    def file_of(self, stored: bytes) -> int:
        """Return the number of the file that a stored row refers to, or 0 for an inline value."""
        if not stored.startswith(REFERENCE_PREFIX):
            return 0
        number: int = _unpack_location(stored, LOCATION_AT)[0]
        return number

    def file_path(self, number: int) -> Path:
        return self._directory / name_of(number)

    def file_name(self, number: int) -> str:
        """Like `file_path`, but faster."""
        return f"{self._directory}/{name_of(number)}"

    def files_on_disk(self) -> set[int]:
        """Return the numbers of the files that exist."""
        files = self._directory.iterdir() if file_checks.is_dir(self._directory) else ()
        return {number for file in files if (number := number_of(file.name)) is not None}

    # Internals

    def _queue_removal(self, files: list[int]) -> None:
        if self._remover is None:
            name = f"leveldb-{self._directory.parent.name}-large"
            self._remover = StorageThread(target=self._run_remover, name=name, daemon=True)
            self._remover.start()
        self._removals_started += 1
        self._removals.put(files)

    def _run_remover(self) -> None:
        while (files := self._removals.get()) is not None:
            for number in files:
                self.open_files.forget(number)
                with contextlib.suppress(OSError):  # the next startup retries
                    if self.is_in_place():
                        self.file_path(number).unlink()
            self._removals_done += 1

    def _track(self, key: bytes, number: int, size: int) -> None:
        self.files_by_key[key] = number, size
        self._count_size(key[:SIZE_PREFIX_BYTES], size)

    def _count_catalog(self, catalog: Catalog, sign: int) -> None:
        for prefix, size in catalog.sizes_by_prefix(SIZE_PREFIX_BYTES):
            self._count_size(prefix, sign * size)

    def _count_size(self, prefix: bytes, change: int) -> None:
        self._sizes[prefix] = self._sizes.get(prefix, 0) + change
        if not self._sizes[prefix]:
            del self._sizes[prefix]

    def _make_obsolete(self, number: int, size: int) -> None:
        self._dead.append(number)
        self.dead_bytes += size

    def _create_directory(self) -> None:
        self._directory.mkdir(mode=0o700)
        self._is_parent_dirty = True

    def _load_batch_file(self, location: Reference) -> None:
        try:
            catalog = read_catalog(self.file_path(location.file), location)
        except ValueDamaged as damage:
            if self.allows_damage and is_damage(damage.__cause__):
                log.warning("cannot read the catalog of a batch file: %s", damage)
                self.unlisted_files.add(location.file)
                self.needed.pop(location.file, None)
                return
            advice = f"Restore the file if you have a copy. Otherwise: {REJOIN_ADVICE}"
            raise DataUnusable(f"{damage}. {open_files_hint(damage) or advice}") from damage
        samples = draw_samples(location.file, catalog)
        live = self.find_references(location.file, sorted(samples))
        self.batch_files.add(location, samples, live)
        self._count_catalog(catalog, 1)

    def _write(self, file: Path, value: bytes) -> None:
        if len(self._unsynced) >= OPEN_MAX:
            self._sync_files()
        handle = os.open(file, _CREATE | os.O_WRONLY, 0o600)
        self._unsynced.append((handle, describe_file(file, value)))
        unwritten = memoryview(value)
        while unwritten:
            unwritten = unwritten[os.write(handle, unwritten) :]

    def _scan_files(self, needed: set[int]) -> int:
        """Compare the files on disk with the index, and return the highest file number.

        Orphaned files are deleted only after the first durable write, or by `remove_orphans`. Until
        then, it may still turn out that LevelDB has lost rows, and an operator can restore its
        files.

        Raises:
            DataUnusable: A referenced file is missing, and damage is not allowed.
        """
        found = self.files_on_disk()
        self._dead += sorted(found - needed)
        self.dead_bytes = len(self._dead)  # a lower bound
        if (missing := needed - found) and not self.allows_damage:
            raise DataUnusable(
                f"{self.file_path(min(missing))}: large-value file is missing, along with "
                f"{len(missing) - 1} others. Restore the files if you have them. Otherwise: "
                f"{REJOIN_ADVICE}"
            )
        for number in needed & found:
            self.needed[number] = file_checks.fingerprint(self.file_path(number).stat())
        return max((number % BATCH_FLAG for number in found | needed), default=0)


class _View:
    """Holds a view for as long as it exists."""

    def __init__(self, large: LargeValues) -> None:
        self._large = large
        self._view = large.open_view()

    def __del__(self) -> None:
        self._large.close_view(self._view)
