"""Key/value separation: each large value is stored in its own file.

LevelDB writes a value to its WAL, then to a table, and again at every compaction of that table.
With two databases, a node's write amplification is 6 to 7. A value of 128 KiB or more is therefore
written to `large/NUMBER` in the database's directory, and LevelDB stores a short *reference*
instead. This is transparent to readers.

Values reach the data database through the Raft log. The data database hard-links the file that the
log database wrote (`ValueFile`) instead of writing the bytes again. The file system counts the
links, so each database can delete its own link independently.

**Invariant: every reference that can be read points to a complete file.**

- A file and its directory entry are synced before the reference is written to LevelDB (`sync`),
  because LevelDB may persist a row at any time.
- A file is deleted only when no crash can restore its row, that is, once the delete is synced or
  flushed (`mark_durable`). Deletion also waits for readers that may have seen the row. A *view* is
  open from the moment a reader takes its snapshot of LevelDB until it has read the last value.
- A crash can leave unreferenced files. Each reference is written in the same batch as an *index
  row* that records the file and the key. At startup, the database uses the index to delete unneeded
  files and to detect missing ones.

Every read verifies a checksum of the content, which gives the same protection as LevelDB's block
checksums.
"""

import asyncio
import contextlib
import os
import re
from collections import deque
from collections.abc import Callable, Iterator
from pathlib import Path
from queue import SimpleQueue
from struct import Struct
from threading import Thread
from typing import Final, NamedTuple, NoReturn
from zlib import crc32

from labrpc.system.durability import sync_directory, sync_file
from labrpc.system.threads import StorageThread
from raft import file_checks
from raft.disk.records import REJOIN_ADVICE
from raft.errors import DataUnusable

DIRECTORY: Final = "large"
REFERENCE_PREFIX: Final = b"\xf1shardkv large\xff\x01"
"""The prefix of a reference. A value with this prefix is stored in a file even if it is short."""
INDEX_PREFIX: Final = b"\xff" * 33
"""The key prefix of index rows. It sorts after every key that callers use."""
DEAD_BYTES_MAX: Final = 64 * 1024 * 1024
"""Flush once obsolete files, which can be deleted only after a flush, reach this size."""
DEAD_SECONDS: Final = 600.0
"""Flush after this long if fewer bytes are waiting. Each flush adds about 250 bytes to LevelDB's
MANIFEST, which is rewritten only at startup. At this interval that is 13 MB per year.
"""
OPEN_MAX: Final = 16
"""Maximum number of files written before they are synced, which limits open file descriptors."""
HEAD_BYTES: Final = 64
"""Number of leading bytes of a value that may differ from the log's file. They are stored in the
reference.
"""
END_BYTES: Final = 256
"""Maximum distance between the end of a linked value and the end of its file."""
PROBE_BYTES: Final = 32
LINK_FRACTION_MIN: Final = 4 / 5
"""Minimum fraction of a file that a value must occupy to be linked, because a link retains the
whole file. A batch or a shard transfer chunk puts many values into one file.
"""
COMPARISONS_MAX: Final = 4
"""Maximum number of files compared in full when several start and end like the value."""
SIZE_PREFIX_BYTES: Final = 28
"""Length of the key prefix by which sizes are tracked. In the data database, it identifies one
generation of a shard.
"""

_LOCATION: Final = Struct(">QQQI")  # file number, offset, length, CRC-32
_NUMBER: Final = Struct(">Q")
_NAME: Final = re.compile("[0-9a-f]{16}")
_HEAD_AT: Final = len(REFERENCE_PREFIX) + _LOCATION.size

Put = Callable[[bytes, bytes], object]
Delete = Callable[[bytes], object]


class Reference(NamedTuple):
    """What LevelDB stores instead of a large value. The value is `head` plus the file's content."""

    file: int
    """The file number."""
    begin: int
    """The offset of the content in the file."""
    length: int
    """The length of the content."""
    checksum: int
    """The CRC-32 of the content."""
    head: bytes = b""

    def encode(self) -> bytes:
        return REFERENCE_PREFIX + _LOCATION.pack(*self[:4]) + self.head


def decode_reference(raw: bytes) -> Reference:
    number, begin, length, checksum = _LOCATION.unpack_from(raw, len(REFERENCE_PREFIX))
    return Reference(number, begin, length, checksum, raw[_HEAD_AT:])


class ValueDamaged(Exception):
    """A value's file is missing or corrupt."""


def read_content(file: Path, reference: Reference) -> bytes:
    """Return the part of a file that a reference points to, or raise `ValueDamaged`."""
    _, begin, length, checksum, _ = reference
    try:
        content = _read(file, begin, length)
    except OSError as error:
        raise ValueDamaged(f"{file}: {error.strerror}") from error
    if len(content) != length or crc32(content) != checksum:
        raise ValueDamaged(f"{file}: wrong length or checksum")
    return content


class ValueFile(NamedTuple):
    """A file written by the log database."""

    file: Path
    size: int
    end: bytes
    """The file's last bytes."""


class RecentValueFiles:
    """The files that the log database wrote recently, which the data database may link."""

    def __init__(self) -> None:
        self._files: deque[ValueFile] = deque(maxlen=1024)  # two threads use it, atomically

    def add(self, written: ValueFile) -> None:
        """Record a file that has been synced."""
        self._files.append(written)

    def link(self, value: bytes, to: Path) -> int | None:
        """Hard-link `to` to a file that contains `value` without its first `HEAD_BYTES`.

        Returns:
            The offset of those bytes in the file, or None if no file matches or linking fails.
        """
        length, compared = len(value) - HEAD_BYTES, 0
        first, last = value[HEAD_BYTES : HEAD_BYTES + PROBE_BYTES], value[-PROBE_BYTES:]
        for file, size, end in reversed(tuple(self._files)):
            at = end.rfind(last)
            begin = size - len(end) + at + PROBE_BYTES - length
            if at < 0 or begin < 0 or length < size * LINK_FRACTION_MIN:
                continue
            with contextlib.suppress(OSError):  # the file was deleted
                if _read(file, begin, len(first)) != first:
                    continue
                compared += 1
                found = _read(file, begin, length)
                if len(found) == length and value.endswith(found):
                    return begin if _try_link(file, to) else None
            if compared == COMPARISONS_MAX:
                break
        return None


class LargeValues:
    """The large-value files of one database.

    Args:
        path: The database's directory.
        index: All index rows.
        source: Files that this database may link.
        sink: Records the files that this database writes.
        threshold: The minimum size of a value that is stored in a file.
    """

    def __init__(
        self,
        path: Path,
        index: Iterator[tuple[bytes, bytes]],
        *,
        source: RecentValueFiles | None,
        sink: RecentValueFiles | None,
        threshold: int,
    ) -> None:
        self._directory = path / DIRECTORY
        self._source, self._sink = source, sink
        self.threshold = threshold
        self.files_by_key: dict[bytes, tuple[int, int]] = {}
        """The file number and value size for each key whose value is in a file."""
        self._sizes: dict[bytes, int] = {}  # total value size by key prefix
        for row, record in index:
            number = _NUMBER.unpack(row[len(INDEX_PREFIX) :])[0]
            size = _NUMBER.unpack_from(record)[0]
            self._track(record[_NUMBER.size :], number, size)
        self.used = file_checks.is_dir(self._directory)
        """Whether LevelDB may contain references."""
        self._dead: list[int] = []  # files whose rows were overwritten or deleted
        self.dead_bytes = 0
        """The total size of the values in obsolete files."""
        self.needed: dict[int, file_checks.Fingerprint] = {}
        """The files that a restart may need: live ones, and obsolete ones until `mark_durable`."""
        self._next = 1 + self._scan_files({number for number, _ in self.files_by_key.values()})
        self._unsynced: list[tuple[int, ValueFile]] = []  # files waiting to be synced
        self._is_directory_dirty = False  # whether the directory needs an fsync
        self._deletable: deque[int] = deque()  # obsolete files that no crash can make live again
        self._views: dict[int, None] = {}  # open views, oldest first
        self._last_view = 0
        self._waiting: deque[tuple[int, list[int]]] = deque()  # (last view opened, files to delete)
        self._loop: asyncio.AbstractEventLoop | None = None  # set once files are waiting
        self._removals: SimpleQueue[list[int] | None] = SimpleQueue()
        self._remover: Thread | None = None
        self._removals_started = self._removals_done = 0  # each is written by one thread

    # Methods for the writer thread. A value is stored in a file if it has at least `threshold`
    # bytes or starts with `REFERENCE_PREFIX`.

    def put(self, key: bytes, value: bytes, put: Put, delete: Delete) -> int:
        """Write a value's file, and add its reference and index row to a batch.

        The caller must call `sync` before writing the batch.

        Returns:
            The number of bytes added to the batch.
        """
        self.discard(key, delete)
        if not file_checks.is_dir(self._directory):
            is_database_gone = not file_checks.is_dir(self._directory.parent)
            if is_database_gone and not value.startswith(REFERENCE_PREFIX):
                put(key, value)  # A failure would end the process, which has the only copy.
                return len(value)
            self._directory.mkdir(mode=0o700)
            sync_directory(self._directory.parent)
            self.used = True
        number = self._next
        self._next += 1
        file = self.file_path(number)
        begin = None
        if self._source is not None and len(value) > HEAD_BYTES:
            begin = self._source.link(value, file)
        if begin is None:
            begin, head = 0, b""
            self._write(file, value)
        else:
            head = value[:HEAD_BYTES]
        self._is_directory_dirty = True
        content = memoryview(value)[len(head) :]
        reference = Reference(number, begin, len(content), crc32(content), head).encode()
        record = _NUMBER.pack(len(value)) + key
        put(key, reference)
        put(INDEX_PREFIX + _NUMBER.pack(number), record)
        self._track(key, number, len(value))
        self.needed[number] = file_checks.fingerprint(file.stat())
        return len(reference) + len(record) + len(INDEX_PREFIX)

    def discard(self, key: bytes, delete: Delete) -> None:
        """Delete the index row of a key's file, if any, when the key is overwritten or deleted."""
        tracked = self.files_by_key.pop(key, None)
        if tracked is not None:
            number, size = tracked
            delete(INDEX_PREFIX + _NUMBER.pack(number))
            self._dead.append(number)
            self.dead_bytes += size
            prefix = key[:SIZE_PREFIX_BYTES]
            self._sizes[prefix] -= size
            if not self._sizes[prefix]:
                del self._sizes[prefix]

    def sync(self) -> None:
        """Sync the files and directory entries created since the last call."""
        if self._is_directory_dirty:
            self._sync_files()
            sync_directory(self._directory)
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

    def mark_durable(self) -> None:
        """Record that all overwrites and deletes so far are durable."""
        if self._dead:
            for number in self._dead:
                self.needed.pop(number, None)
            self._deletable.extend(self._dead)
            self._dead.clear()
            self.dead_bytes = 0

    # Methods for the event loop

    def read(self, value: bytes) -> bytes:
        """Return the value that a stored reference points to, or `value` if it is not a reference.

        Raises:
            ValueDamaged: The file is missing or corrupt.
        """
        if not value.startswith(REFERENCE_PREFIX):
            return value
        reference = decode_reference(value)
        file, head = self.file_path(reference.file), reference.head
        content = read_content(file, reference)
        if self._sink is not None:  # entries read from the log at startup will be applied again
            self._sink.add(_describe_file(file, content))
        return head + content if head else content

    def resolve_rows(
        self, rows: Iterator[tuple[bytes, bytes]], fail: Callable[[BaseException], NoReturn]
    ) -> Iterator[tuple[bytes, bytes]]:
        """Resolve references in `rows`, which must have been opened in this event loop callback."""
        return _ResolvedRows(self, rows, fail) if self.used else rows

    def size(self, lo: bytes, hi: bytes) -> int:
        """Return the approximate size of the files in a key range."""
        first = lo[:SIZE_PREFIX_BYTES]
        if len(first) == SIZE_PREFIX_BYTES and hi > first and hi.startswith(first):
            return self._sizes.get(first, 0)  # one shard, which must not cost a pass over all
        sizes = self._sizes.copy()  # an atomic copy, because the writer thread modifies it
        return sum(size for prefix, size in sizes.items() if first <= prefix < hi)

    def open_view(self) -> int:
        """Open a view, which keeps the files of all current rows until it is closed."""
        self._last_view += 1
        self._views[self._last_view] = None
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
            self._waiting.append((self._last_view, files))  # first, for `close_view` to see
            self._remove_unneeded()

    @property
    def is_removing(self) -> bool:
        """Whether the background thread still has files to delete."""
        return self._removals_done < self._removals_started

    def _remove_unneeded(self) -> None:
        oldest = next(iter(tuple(self._views)), self._last_view + 1)
        while self._waiting and self._waiting[0][0] < oldest:
            self._queue_removal(self._waiting.popleft()[1])

    def close(self) -> None:
        """Wait for pending file deletions.

        Files that a view still needs are left for the next startup. This object must not delete
        anything afterward, because file numbers can be reused.
        """
        self._waiting.clear()
        if self._remover is not None:
            self._removals.put(None)
            self._remover.join()
        while self._unsynced:  # left over from a failed write
            os.close(self._unsynced.pop()[0])

    # Methods for any thread

    def file_path(self, number: int) -> Path:
        return self._directory / f"{number:016x}"

    def file_name(self, number: int) -> str:
        """Like `file_path`, but faster."""
        return f"{self._directory}/{number:016x}"

    def files_on_disk(self) -> set[int]:
        """Return the numbers of the files that exist."""
        files = self._directory.iterdir() if file_checks.is_dir(self._directory) else ()
        return {int(file.name, 16) for file in files if _NAME.fullmatch(file.name)}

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
                with contextlib.suppress(OSError):  # the next startup retries
                    self.file_path(number).unlink()
            self._removals_done += 1

    def _track(self, key: bytes, number: int, size: int) -> None:
        self.files_by_key[key] = number, size
        prefix = key[:SIZE_PREFIX_BYTES]
        self._sizes[prefix] = self._sizes.get(prefix, 0) + size

    def _write(self, file: Path, value: bytes) -> None:
        if len(self._unsynced) >= OPEN_MAX:
            self._sync_files()
        handle = os.open(file, os.O_WRONLY | os.O_CREAT | os.O_EXCL | os.O_CLOEXEC, 0o600)
        self._unsynced.append((handle, _describe_file(file, value)))
        unwritten = memoryview(value)
        while unwritten:
            unwritten = unwritten[os.write(handle, unwritten) :]

    def _scan_files(self, needed: set[int]) -> int:
        """Compare the files on disk with the index, and return the highest file number.

        Orphaned files are deleted only after the first durable write, or by `remove_orphans`. Until
        then, it may still turn out that LevelDB has lost rows, and an operator can restore its
        files.

        Raises:
            DataUnusable: A referenced file is missing.
        """
        found = self.files_on_disk()
        self._dead += sorted(found - needed)
        self.dead_bytes = len(self._dead)  # a lower bound
        if missing := needed - found:
            raise DataUnusable(
                f"{self.file_path(min(missing))}: large-value file is missing, along with "
                f"{len(missing) - 1} others. Restore the files if you have them. Otherwise: "
                f"{REJOIN_ADVICE}"
            )
        for number in needed:
            self.needed[number] = file_checks.fingerprint(self.file_path(number).stat())
        return max(found, default=0)


class _ResolvedRows:
    """An iterator that resolves references and holds a view for as long as it exists."""

    def __init__(
        self,
        large: LargeValues,
        rows: Iterator[tuple[bytes, bytes]],
        fail: Callable[[BaseException], NoReturn],
    ) -> None:
        self._large, self._rows, self._fail = large, rows, fail
        self._view = large.open_view()

    def __iter__(self) -> "_ResolvedRows":
        return self

    def __next__(self) -> tuple[bytes, bytes]:
        key, value = next(self._rows)
        try:
            return key, self._large.read(value)
        except ValueDamaged as error:
            self._fail(error)

    def __del__(self) -> None:
        self._large.close_view(self._view)


def _describe_file(file: Path, value: bytes) -> ValueFile:
    return ValueFile(file, len(value), value[-END_BYTES:])


def _try_link(file: Path, to: Path) -> bool:
    """Create a hard link. Return False if that fails, as across disks or at the link limit."""
    try:
        os.link(file, to)
    except OSError:
        return False
    return True


def _read(file: Path, begin: int, length: int) -> bytes:
    handle = os.open(file, os.O_RDONLY | os.O_CLOEXEC)
    try:
        return os.pread(handle, length, begin)
    finally:
        os.close(handle)
