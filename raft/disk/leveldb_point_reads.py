"""Point reads, which use either an iterator or `DB.get`, whichever costs less at the moment.

- `DB.get` triggers seek compactions. A lookup that has to check a second table counts against the
  first, which after a few hundred such lookups is compacted with all overlapping tables in the next
  level. With 5 million keys and a lookup for each write, this causes three quarters of all
  compaction. Iterators count only one in thousands of reads, so point reads use an iterator too.
- An iterator that seeks a missing key skips all tombstones up to the next live row. If that is
  slow, `DB.get` is used for a while, because its compactions remove the tombstones. `DB.get` is
  also used while there are few writes. It then compacts each table once, after which every read
  finds its row in the first table it checks.
"""

import asyncio
from math import inf
from time import perf_counter
from typing import TYPE_CHECKING, Final

from raft.disk.large_values.references import REFERENCE_PREFIX
from raft.disk.large_values.store import LargeValues
from raft.disk.leveldb_options import LevelDBOptions

if TYPE_CHECKING:
    from raft.disk.leveldb_binding import DB, RawIterator

ITERATOR_SECONDS: Final = 1.0
"""Lifetime of the iterator. While it is open, it keeps the input tables of finished compactions on
disk.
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


class PointReader:
    """Reads single rows of one database on the event loop. It does not see buffered writes."""

    def __init__(self, db: "DB", large: LargeValues, options: LevelDBOptions) -> None:
        self._db = db
        self._large = large
        self._iterator: RawIterator | None = None
        self._timer: asyncio.TimerHandle | None = None
        self._iterator_from = inf if options.bloom_filter_bits else 0.0
        """Until this time, reads use `DB.get`. Iterators do not use Bloom filters."""
        self._window_start = self._busy_at = perf_counter()  # see `count_written_rows`
        self._window_rows = 0

    def get(self, key: bytes) -> bytes | None:
        """Return a row's value. Raise `ValueDamaged` or one of the binding's errors."""
        started = perf_counter()
        if started < self._iterator_from or started > self._busy_at + QUIET_SECONDS:
            self.release_iterator()  # it would keep compacted tables on disk
            stored: bytes | None = self._db.get(key, None, verify_checksums=True)
            return stored if stored is None else self._large.read(stored)
        rows = self._iterator or self._open_iterator()
        rows.seek(key)
        if rows.valid() and rows.key() == key:
            value = rows.value()
            return self._large.read(value) if value >= REFERENCE_PREFIX else value
        if perf_counter() - started > SLOW_MISS_SECONDS:
            self._check_slow_miss(rows, key)
        return None

    def count_written_rows(self, rows: int) -> None:
        """Track the last time that more than `QUIET_ROWS` were written in `QUIET_SECONDS`."""
        now = perf_counter()
        if now > self._window_start + QUIET_SECONDS:
            self._window_start, self._window_rows = now, 0
        self._window_rows += rows
        if self._window_rows > QUIET_ROWS:
            self._busy_at = now

    def release_iterator(self) -> None:
        """Close the iterator. It does not see later writes, so call this after every batch."""
        if self._iterator is not None:
            self._iterator.close()
            self._iterator = None

    def avoid_iterator(self, seconds: float) -> None:
        """Use `DB.get` for this long, so that compactions can delete their inputs at once."""
        self._iterator_from = max(self._iterator_from, perf_counter() + seconds)
        self.release_iterator()

    def remove_obsolete_files(self) -> None:
        """Delete the value files that neither a row nor a view refers to."""
        self.release_iterator()  # It has no view, and may still see references to the files.
        self._large.remove_obsolete()

    def close(self) -> None:
        self.release_iterator()
        if self._timer is not None:
            self._timer.cancel()

    def _check_slow_miss(self, rows: "RawIterator", key: bytes) -> None:
        """Check whether a slow miss was caused by tombstones, and if so, use `DB.get` for a while.

        The thread may only have been preempted or waiting for the disk, so the seek is timed again.
        """
        started = perf_counter()
        rows.seek(key)
        took = perf_counter() - started
        if took > SLOW_MISS_SECONDS:
            self._iterator_from = started + took / MISS_FRACTION_MAX

    def _open_iterator(self) -> "RawIterator":
        if self._timer is None:
            loop = asyncio.get_running_loop()
            self._timer = loop.call_later(ITERATOR_SECONDS, self._expire_iterator)
        self._iterator = self._db.raw_iterator(verify_checksums=True, fill_cache=True)
        return self._iterator

    def _expire_iterator(self) -> None:
        self._timer = None
        self.release_iterator()
