"""Long-lived, point-in-time views of a database, for backups, snapshots and comparisons.

**A view is a LevelDB iterator, never a LevelDB snapshot.** While a snapshot is open, compactions
keep several versions of a key, and a table can end between two of them. LevelDB 1.22 and 1.23 can
later drop the tombstone in one table and revive the old row in the next (google/leveldb#887; see
`shardkv/upgrade/splits.py`). An iterator does not influence compactions. It keeps the tables and
memtables that existed when it was created, so every table that a compaction writes has one version
of each key.

The price is disk space: a slow reader can retain an old copy of all data. `OpenViews` therefore
revokes the views before they can fill the disk, or make the node reject writes.
"""

import asyncio
import logging
from collections.abc import Callable, Iterator, Sequence
from contextlib import suppress
from pathlib import Path
from threading import Lock
from time import perf_counter
from typing import TYPE_CHECKING, Final, NamedTuple, NoReturn

from raft import file_checks
from raft.disk.large_values.references import REFERENCE_PREFIX, ValueDamaged
from raft.disk.large_values.store import LargeValues
from raft.disk.leveldb_binding import binding
from raft.disk.leveldb_options import MIB
from raft.disk.leveldb_rows import OnError
from raft.disk.process import error_text
from raft.disk.write_buffer import MISSING, Batch, find_in_batches, merge_writes, writes_in_batches
from raft.errors import SnapshotDamaged, SnapshotRevoked, UnreadableValue

if TYPE_CHECKING:
    from raft.disk.leveldb_binding import RawIterator

log = logging.getLogger("raft.disk.leveldb")

PAGE_ROWS: Final = 256
PAGE_BYTES: Final = 128 * 1024
"""A scan reads ahead until it reaches either limit, and then seeks again."""
HEADROOM_BYTES: Final = 256 * MIB
"""Views are never revoked while there is this much free space above the watermark."""
CHECK_SECONDS: Final = 0.1
CHECK_TIME_SHARE: Final = 0.02
"""With thousands of tables, the checks are spread out so that they take this share of the time."""

Row = tuple[bytes, bytes]


def must_revoke(free: int, watermark: int, retained: int) -> bool:
    """Return whether views retain too much. All arguments are in bytes.

    Views may use half of the space above the watermark, or all but `HEADROOM_BYTES` of it. If the
    disk would be below the watermark even without them, they may use half of what is left, so that
    a full node can still be backed up.
    """
    floor = watermark if free + retained > watermark else 0
    return retained > 0 and free - floor < min(retained, HEADROOM_BYTES)


class ViewParts(NamedTuple):
    """The internals of a `LevelDB` that `OpenViews` works with."""

    path: Path
    large: LargeValues
    live_tables: Callable[[], dict[int, int]]
    spare_bytes: Callable[[], int]
    """Returns the free space that would be left after a flush."""
    delete_old_tables: Callable[[], bool]
    """Makes LevelDB delete the tables that nothing uses. Returns False if it cannot do so now."""
    get_current: Callable[[bytes], bytes | None]
    fail: OnError


class OpenViews:
    """The views of one database, and the limit on the disk space that they retain."""

    def __init__(self, parts: ViewParts) -> None:
        self.parts: Final = parts
        self.watermark: Callable[[], int] = lambda: 0
        """Returns the free space in bytes below which the owner rejects client writes."""
        self._open: list[IteratorView] = []
        self._has_released = False  # whether a view was closed since old tables were last deleted
        self._timer: asyncio.TimerHandle | None = None

    def __len__(self) -> int:
        return len(self._open)

    def open(self, cursor: "RawIterator", batches: Sequence[Batch]) -> "IteratorView":
        """Return a view of a new iterator's rows, and of the batches that it may not see yet."""
        view = IteratorView(self, cursor, batches)
        self._open.append(view)
        if self._timer is None:
            self._timer = asyncio.get_running_loop().call_later(CHECK_SECONDS, self.check)
        return view

    def release(self, view: "IteratorView") -> None:
        self._has_released = True
        self._open.remove(view)

    def free_old_tables(self) -> None:
        """Delete the tables that other iterators have retained, unless a view needs them too."""
        self._has_released |= not self._open
        self.check()

    def close(self) -> None:
        """Revoke the views that are still open, before the database is closed."""
        if self._timer is not None:
            self._timer.cancel()
        for view in list(self._open):
            view.revoke("the database was closed")

    def check(self) -> None:
        """Revoke the views if space is short, and free what closed views have retained."""
        started = perf_counter()
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None
        try:
            if self._open:
                self._revoke_if_space_is_short()
            if self._has_released:
                # LevelDB deletes tables only after a flush or a compaction, which may never come.
                self._has_released = bool(self.old_tables()) and not self.parts.delete_old_tables()
        except OSError as error:  # A file was deleted meanwhile, or `integrity/` reports the cause.
            log.debug("cannot measure the space that views retain: %s", error)
        if self._open or self._has_released:
            pause = max(CHECK_SECONDS, (perf_counter() - started) / CHECK_TIME_SHARE)
            self._timer = asyncio.get_running_loop().call_later(pause, self.check)

    def old_tables(self) -> list[Path]:
        """Return the table files that are not part of the database.

        These include the output of a running compaction. It is about as large as the input, which
        the views are about to retain.
        """
        files = file_checks.entries(self.parts.path, ".ldb")
        live = self.parts.live_tables()
        return [file for file in files if file.stem.isdecimal() and int(file.stem) not in live]

    def _revoke_if_space_is_short(self) -> None:
        free, watermark = self.parts.spare_bytes(), self.watermark()
        if free >= watermark + HEADROOM_BYTES:
            return
        files = self.old_tables() + self.parts.large.retained_files()
        retained = sum(file.stat().st_size for file in files)
        if must_revoke(free, watermark, retained):
            reason = (
                f"the snapshot retained {retained / MIB:.1f} MiB of overwritten or deleted data, "
                f"and the disk has only {max(free, 0) / MIB:.1f} MiB of free space left. Free some "
                "disk space, or retry at a higher rate or while there are fewer writes"
            )
            log.warning("aborting all backups, snapshot transfers and comparisons: %s", reason)
            for view in list(self._open):
                view.revoke(reason)


class IteratorView:
    """A point-in-time view of a `LevelDB`. Implements `raft.ports.DiskSnapshot`.

    All reads share one cursor. Each positions it under a lock, so scans may be interleaved.
    """

    def __init__(self, views: OpenViews, cursor: "RawIterator", batches: Sequence[Batch]) -> None:
        self._views = views
        self._cursor = cursor
        self._batches = batches
        self._large = views.parts.large
        self._file_view = self._large.open_view()
        self._lock = Lock()
        self._close_reason = ""

    def get(self, key: bytes) -> bytes | None:
        value = find_in_batches(self._batches, key)
        if value is not MISSING:
            return value
        rows, _ = self._read_page(key, key + b"\0", False, 1)
        return rows[0][1] if rows else None

    def range(self, lo: bytes, hi: bytes, *, reverse: bool = False) -> Iterator[Row]:
        writes = writes_in_batches(self._batches, lo, hi, reverse)
        rows = self._scan(lo, hi, reverse)
        return merge_writes(rows, writes, reverse) if writes else rows

    def close(self) -> None:
        self.revoke("the snapshot was closed")

    def revoke(self, reason: str) -> None:
        """Release the tables, memtables and value files. Later reads raise `SnapshotRevoked`."""
        with self._lock:
            if self._close_reason:
                return
            self._close_reason = reason
            self._cursor.close()
            self._batches = ()
        self._large.close_view(self._file_view)
        self._views.release(self)

    def _scan(self, lo: bytes, hi: bytes, reverse: bool) -> Iterator[Row]:
        has_more = True
        while has_more:
            rows, has_more = self._read_page(lo, hi, reverse, PAGE_ROWS)
            yield from rows
            if has_more and reverse:
                hi = rows[-1][0]
            elif has_more:
                lo = rows[-1][0] + b"\0"

    def _read_page(
        self, lo: bytes, hi: bytes, reverse: bool, rows_max: int
    ) -> tuple[list[Row], bool]:
        """Return the first rows of a range with their values, and whether more may follow."""
        try:
            with self._lock:
                if self._close_reason:
                    raise SnapshotRevoked(self._close_reason)
                return self._read_rows(lo, hi, reverse, rows_max)
        except ValueDamaged as damage:
            # The row may have changed since. If not, this reports it like any other failed read.
            with suppress(UnreadableValue):
                self._views.parts.get_current(damage.key)
            self._abort(f"a value is unreadable: {damage}", damage)
        except binding().Error as error:
            self._fail(error)

    def _read_rows(
        self, lo: bytes, hi: bytes, reverse: bool, rows_max: int
    ) -> tuple[list[Row], bool]:
        cursor = self._cursor
        cursor.seek(hi if reverse else lo)
        if reverse and cursor.valid():
            cursor.prev()
        elif reverse:
            cursor.seek_to_last()
        is_valid, item, step = cursor.valid, cursor.item, cursor.prev if reverse else cursor.next
        rows: list[Row] = []
        size = 0
        while is_valid():
            key, value = row = item()
            if not lo <= key < hi:
                break
            if value >= REFERENCE_PREFIX:
                value = self._large.read_row(key, value)
                row = key, value
            rows.append(row)
            size += len(value)
            if size >= PAGE_BYTES or len(rows) == rows_max:
                return rows, True
            step()
        return rows, False

    def _fail(self, error: BaseException) -> NoReturn:
        """Fail the database, unless the lost file is one that only views still need."""
        text = error_text(error)
        parts = self._views.parts
        name = Path(text.partition(": ")[2].rpartition(": ")[0])  # "IO error: PATH: CAUSE"
        is_table = name.suffix == ".ldb" and name.stem.isdecimal()
        if is_table and int(name.stem) not in parts.live_tables():
            self._abort(f"a file that only the snapshot still needed is lost: {text}", error)
        parts.fail(error)

    def _abort(self, reason: str, cause: BaseException) -> NoReturn:
        self.revoke(reason)
        raise SnapshotDamaged(reason) from cause
