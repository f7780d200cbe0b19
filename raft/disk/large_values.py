"""Large values of a database, each in a file of its own.

LevelDB writes a value to its log, then to a table, and once more whenever it merges that table.
With two databases a node writes six or seven times what is put. So a value of 128 KiB or more
is written to `large/NUMBER` in the database's directory, and LevelDB is given a short *reference*
in its place. Readers see the value, and nothing above knows of this.

The data database holds what came through the log. It takes a hard link of the file that the log has
written (`ValueFile`), and writes no byte of it again. The file system counts the links: each
database deletes its own name, and nobody needs to know of the other's.

What must hold: *a reference that is read has its file, whole*.

- A file and its name are synced before LevelDB is given the reference (`settle`). LevelDB may put
  rows into tables whenever it likes.
- A file is deleted only once no crash can bring its row back: the delete is synced or flushed, as
  the database's writes are (`ended`). And only once everybody who may have seen the row has read
  it: a *view* is open from the moment at which LevelDB's rows are looked at until the last of them
  was read.
- A crash leaves files that no row refers to. With each reference LevelDB is given, in the same
  batch, an *index row* that names the file and the key. So the next start knows which files are
  needed, deletes the others, and finds out if one is gone.

The content has a checksum, which every read compares: it is as well guarded as LevelDB's blocks.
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

from raft.disk.process import sync_directory
from raft.disk.records import START_AGAIN
from raft.errors import DataUnusable

DIRECTORY: Final = "large"
MARK: Final = b"\xf1shardkv large\xff\x01"
"""What a reference begins with. A value that begins so has a file, too, however short it is."""
INDEX: Final = b"\xff" * 33
"""What the keys of index rows begin with: above every key that anybody asks for."""
DEAD_BYTES_MAX: Final = 64 * 1024 * 1024
"""Once so much waits for a flush to be deleted, there should be one ..."""
DEAD_SECONDS: Final = 600.0
"""... and after so long, if it is less. Each adds a quarter of a kilobyte to LevelDB's MANIFEST,
which only the next start writes anew: 13 MB in a year."""
OPEN_MAX: Final = 16
"""Files that are written before they are synced: a process may not open many."""
HEAD_BYTES: Final = 64
"""How much of a value may differ from what the log wrote: it lies in the reference."""
END_BYTES: Final = 256
"""How far from the end of a file a value may end that is linked."""
PROBE_BYTES: Final = 32
LINK_SHARE: Final = 4 / 5
"""A link keeps the whole file while the value lives, so the value must have at least this share of
it. In a batch, or a chunk of a shard, many lie in one file."""
LOOKS_MAX: Final = 4
"""How many files are read through to find one to link, if many begin and end as the value does."""
PLACE_BYTES: Final = 28
"""Sizes are known for keys that share so many first bytes: in the data database, a copy of a shard.
"""

_PLACE: Final = Struct(">QQQI")  # number, where the content begins in the file, its length, crc32
_NUMBER: Final = Struct(">Q")
_NAME: Final = re.compile("[0-9a-f]{16}")
_HEAD_AT: Final = len(MARK) + _PLACE.size

Put = Callable[[bytes, bytes], object]
Delete = Callable[[bytes], object]


class Reference(NamedTuple):
    """What LevelDB holds in the place of a large value: `head`, and then what a file has."""

    file: int
    """Its number."""
    begin: int
    """Where the content begins in it ..."""
    length: int
    """... and its length."""
    checksum: int
    """crc32 of the content."""
    head: bytes = b""

    def encode(self) -> bytes:
        return MARK + _PLACE.pack(*self[:4]) + self.head


def decode_reference(raw: bytes) -> Reference:
    number, begin, length, checksum = _PLACE.unpack_from(raw, len(MARK))
    return Reference(number, begin, length, checksum, raw[_HEAD_AT:])


class ValueDamaged(Exception):
    """The file of a value is gone or holds something else."""


class ValueFile(NamedTuple):
    """A file that the log has written."""

    file: Path
    size: int
    end: bytes
    """Its last bytes."""


class RecentValueFiles:
    """What a node's log has written to files lately, for its data database to link."""

    def __init__(self) -> None:
        self._files: deque[ValueFile] = deque(maxlen=1024)  # two threads use it, in whole steps

    def note(self, written: ValueFile) -> None:
        """The file is synced."""
        self._files.append(written)

    def link(self, value: bytes, to: Path) -> int | None:
        """Make `to` a link of a file that has all of `value` but its first `HEAD_BYTES`.

        Returns:
            Where these bytes begin in it; None if there is no such file, or no link can be made.
        """
        length, looks = len(value) - HEAD_BYTES, 0
        first, last = value[HEAD_BYTES : HEAD_BYTES + PROBE_BYTES], value[-PROBE_BYTES:]
        for file, size, end in reversed(tuple(self._files)):
            at = end.rfind(last)
            begin = size - len(end) + at + PROBE_BYTES - length
            if at < 0 or begin < 0 or length < size * LINK_SHARE:
                continue
            with contextlib.suppress(OSError):  # it was deleted
                if _read(file, begin, len(first)) != first:
                    continue
                looks += 1
                found = _read(file, begin, length)
                if len(found) == length and value.endswith(found):
                    return begin if _link(file, to) else None
            if looks == LOOKS_MAX:
                break
        return None


class LargeValues:
    """The files of one database. What is said of a *thread* is called in the one that writes.

    Args:
        path: The database's directory.
        index: All index rows.
        source: Where this database may find files to link.
        sink: Who is told of those that it writes.
        least: How long a value is that gets a file.
    """

    def __init__(
        self,
        path: Path,
        index: Iterator[tuple[bytes, bytes]],
        *,
        source: RecentValueFiles | None,
        sink: RecentValueFiles | None,
        least: int,
    ) -> None:
        self._directory = path / DIRECTORY
        self._source, self._sink = source, sink
        self.least = least
        self.held: dict[bytes, tuple[int, int]] = {}
        """For each key whose value has a file: its number, and the value's size."""
        self._sizes: dict[bytes, int] = {}  # of all files, by what their keys begin with
        for row, said in index:
            number, size = _NUMBER.unpack(row[len(INDEX) :])[0], _NUMBER.unpack_from(said)[0]
            self._hold(said[_NUMBER.size :], number, size)
        self._made = self._directory.is_dir()
        self.used = self._made
        """Whether LevelDB may hold references."""
        self._dead: list[int] = []  # files whose rows were forgotten
        self.dead_bytes = 0
        """The size of their values."""
        self._next = 1 + self._find({number for number, _ in self.held.values()})
        self._open: list[tuple[int, ValueFile]] = []  # files that are to be synced
        self._unsettled = False  # whether there are new names
        self._ended: deque[int] = deque()  # files of dead rows that no crash brings back
        self._views: dict[int, None] = {}  # the oldest first
        self._views_made = 0
        self._waiting: deque[tuple[int, list[int]]] = deque()  # files, and the last view before
        self._loop: asyncio.AbstractEventLoop | None = None  # there is one once files wait
        self._removals: SimpleQueue[list[int] | None] = SimpleQueue()
        self._remover: Thread | None = None

    # In the thread. A value has a file if it has `least` bytes, or begins with `MARK`.

    def put(self, key: bytes, value: bytes, put: Put, delete: Delete) -> int:
        """Write a value's file, and put what refers to it into a batch. `settle` comes before that
        batch is written.

        Returns:
            How many bytes were put into the batch.
        """
        self.forget(key, delete)
        if not self._made:
            self._directory.mkdir(mode=0o700)
            sync_directory(self._directory.parent)
            self._made = self.used = True
        number = self._next
        self._next += 1
        file = self._file(number)
        begin = None
        if self._source is not None and len(value) > HEAD_BYTES:
            begin = self._source.link(value, file)
        if begin is None:
            begin, head = 0, b""
            self._write(file, value)
        else:
            head = value[:HEAD_BYTES]
        self._unsettled = True
        content = memoryview(value)[len(head) :]
        reference = Reference(number, begin, len(content), crc32(content), head).encode()
        said = _NUMBER.pack(len(value)) + key
        put(key, reference)
        put(INDEX + _NUMBER.pack(number), said)
        self._hold(key, number, len(value))
        return len(reference) + len(said) + len(INDEX)

    def forget(self, key: bytes, delete: Delete) -> None:
        """A key gets another value, or none: delete the index row of its file, if it has one."""
        held = self.held.pop(key, None)
        if held is not None:
            number, size = held
            delete(INDEX + _NUMBER.pack(number))
            self._dead.append(number)
            self.dead_bytes += size
            place = key[:PLACE_BYTES]
            self._sizes[place] -= size
            if not self._sizes[place]:
                del self._sizes[place]

    def settle(self) -> None:
        """Sync the files and names that were made since the last call."""
        if self._unsettled:
            self._sync()
            sync_directory(self._directory)
            self._unsettled = False

    def _sync(self) -> None:
        while self._open:
            handle, written = self._open.pop()
            try:
                os.fsync(handle)
            finally:
                os.close(handle)
            if self._sink is not None:
                self._sink.note(written)

    def remove_left(self) -> None:
        """Delete what a crash has left, now rather than once a write has ended.

        This is for a database whose log is not trusted: each start writes anew what no flush has
        covered. A program that opens it for moments only would never flush it, and fill the disk.
        """
        left, self._dead = self._dead, []
        self.dead_bytes = 0
        if left:
            self._remove(left)

    def ended(self) -> None:
        """No crash brings back the rows that were forgotten until now."""
        if self._dead:
            self._ended.extend(self._dead)
            self._dead.clear()
            self.dead_bytes = 0

    # On the loop

    def read(self, value: bytes) -> bytes:
        """What LevelDB holds of a value, or the value that it refers to.

        Raises:
            ValueDamaged: its file is gone, or damaged.
        """
        if not value.startswith(MARK):
            return value
        number, begin, length, checksum, head = decode_reference(value)
        file = self._file(number)
        try:
            content = _read(file, begin, length)
        except OSError as error:
            raise ValueDamaged(f"{file}: {error.strerror}") from error
        if len(content) != length or crc32(content) != checksum:
            raise ValueDamaged(f"{file}: wrong length or checksum")
        if self._sink is not None:  # a log that is read at a start: its entries are applied again
            self._sink.note(_written(file, content))
        return head + content if head else content

    def rows(
        self, rows: Iterator[tuple[bytes, bytes]], fail: Callable[[BaseException], NoReturn]
    ) -> Iterator[tuple[bytes, bytes]]:
        """Rows of LevelDB's, with their values. They were looked at in this turn of the loop."""
        return _Rows(self, rows, fail) if self.used else rows

    def size(self, lo: bytes, hi: bytes) -> int:
        """About how many bytes the files of a range of keys have."""
        first = lo[:PLACE_BYTES]
        sizes = self._sizes.copy()  # in one step: the thread changes it
        return sum(size for place, size in sizes.items() if first <= place < hi)

    def view(self) -> int:
        """Whoever looks at LevelDB's rows now, to read their values later, opens a view."""
        self._views_made += 1
        self._views[self._views_made] = None
        return self._views_made

    def close_view(self, view: int) -> None:
        """By any thread, at any moment: the last who knows of an iterator may be one that collects
        garbage. So nothing is decided here."""
        self._views.pop(view, None)
        if self._waiting and self._loop is not None:
            with contextlib.suppress(RuntimeError):  # the loop was closed: the next start does it
                self._loop.call_soon_threadsafe(self._remove_unneeded)

    def remove(self) -> None:
        """Delete the files whose rows have `ended`, as soon as no view needs them."""
        if self._ended:
            files = [self._ended.popleft() for _ in range(len(self._ended))]
            self._loop = asyncio.get_running_loop()
            self._waiting.append((self._views_made, files))  # first: who closes a view looks here
            self._remove_unneeded()

    def _remove_unneeded(self) -> None:
        oldest = next(iter(tuple(self._views)), self._views_made + 1)
        while self._waiting and self._waiting[0][0] < oldest:
            self._remove(self._waiting.popleft()[1])

    def close(self) -> None:
        """Wait until the files are deleted that nobody needs.

        What a view still needs is left to the next start. This object must delete nothing after
        that: the numbers are given again.
        """
        self._waiting.clear()
        if self._remover is not None:
            self._removals.put(None)
            self._remover.join()
        while self._open:  # if a write has failed
            os.close(self._open.pop()[0])

    # How

    def _remove(self, files: list[int]) -> None:
        if self._remover is None:
            name = f"leveldb-{self._directory.parent.name}-large"
            self._remover = Thread(target=self._unlink, name=name, daemon=True)
            self._remover.start()
        self._removals.put(files)

    def _unlink(self) -> None:
        while (files := self._removals.get()) is not None:
            for number in files:
                with contextlib.suppress(OSError):  # the next start finds it
                    self._file(number).unlink()

    def _hold(self, key: bytes, number: int, size: int) -> None:
        self.held[key] = number, size
        place = key[:PLACE_BYTES]
        self._sizes[place] = self._sizes.get(place, 0) + size

    def _file(self, number: int) -> Path:
        return self._directory / f"{number:016x}"

    def _write(self, file: Path, value: bytes) -> None:
        if len(self._open) >= OPEN_MAX:
            self._sync()
        handle = os.open(file, os.O_WRONLY | os.O_CREAT | os.O_EXCL | os.O_CLOEXEC, 0o600)
        self._open.append((handle, _written(file, value)))
        left = memoryview(value)
        while left:
            left = left[os.write(handle, left) :]

    def _find(self, needed: set[int]) -> int:
        """Look which files are there; returns the highest number.

        What a crash has left is deleted once a write has ended, or by `remove_left`. Until then
        somebody may find that LevelDB has lost rows, and put its files back.

        Raises:
            DataUnusable: a file is gone that is needed.
        """
        files = self._directory.iterdir() if self._made else ()
        found = {int(file.name, 16) for file in files if _NAME.fullmatch(file.name)}
        self._dead += sorted(found - needed)
        self.dead_bytes = len(self._dead)  # at least
        if gone := needed - found:
            raise DataUnusable(
                f"{self._file(min(gone))}: large-value file is missing, along with "
                f"{len(gone) - 1} others. Restore the files if you have them. Otherwise: "
                f"{START_AGAIN}"
            )
        return max(found, default=0)


class _Rows:
    """Rows of LevelDB's with their values, and the view that they need while they are read."""

    def __init__(
        self,
        large: LargeValues,
        rows: Iterator[tuple[bytes, bytes]],
        fail: Callable[[BaseException], NoReturn],
    ) -> None:
        self._large, self._rows, self._fail = large, rows, fail
        self._view = large.view()

    def __iter__(self) -> "_Rows":
        return self

    def __next__(self) -> tuple[bytes, bytes]:
        key, value = next(self._rows)
        try:
            return key, self._large.read(value)
        except ValueDamaged as error:
            self._fail(error)

    def __del__(self) -> None:
        self._large.close_view(self._view)


def _written(file: Path, value: bytes) -> ValueFile:
    return ValueFile(file, len(value), value[-END_BYTES:])


def _link(file: Path, to: Path) -> bool:
    """Returns False if none can be made: on another disk, say, or as the file has too many."""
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
