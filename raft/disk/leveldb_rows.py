"""Reading ranges of rows from LevelDB, and snapshots of it."""

from collections.abc import Callable, Iterator, Sequence
from pathlib import Path
from typing import Final, NoReturn

import plyvel

from raft.disk.large_values import INDEX, LargeValues, ValueDamaged
from raft.disk.process import error_text
from raft.disk.range_heads import Head
from raft.disk.records import START_AGAIN
from raft.disk.write_buffer import MISSING, Batch, find, merged, written
from raft.errors import DataUnusable

OnError = Callable[[BaseException], NoReturn]
BEYOND: Final = INDEX + b"\xff" * 16
"""Above every key, those of index rows too."""


def rows_between(
    db: "plyvel.DB | plyvel.Snapshot",
    lo: bytes,
    hi: bytes,
    *,
    reverse: bool,
    fill_cache: bool,
    fail: OnError,
    large: LargeValues,
) -> Iterator[tuple[bytes, bytes]]:
    """Rows as they stand now: LevelDB's iterators are made here, and read when rows are wanted."""
    try:
        raw = db.raw_iterator(verify_checksums=True, fill_cache=fill_cache)
        if reverse:
            return large.rows(_backwards(raw, lo, hi, fail), fail)
        rows = db.iterator(start=lo, stop=hi, verify_checksums=True, fill_cache=fill_cache)
        return large.rows(_forwards(rows, raw, lo, fail), fail)
    except plyvel.Error as error:
        fail(error)


def _forwards(
    rows: "plyvel.Iterator", raw: "plyvel.RawIterator", lo: bytes, fail: OnError
) -> Iterator[tuple[bytes, bytes]]:
    """Rows in key order; an error if some cannot be read.

    plyvel's iterator asks for LevelDB's status only if it has a row. So if it comes to a table that
    cannot be read, it ends as if there were no more rows (plyvel 1.5.1, measured). Therefore a raw
    iterator, which always asks, looks in the end for the row that would be next.
    """
    last = None
    try:
        for row in rows:
            yield row
            last = row[0]
        raw.seek(lo if last is None else last + b"\0")
    except plyvel.Error as error:
        fail(error)
    finally:
        rows.close()
        raw.close()


def rows_from(raw: "plyvel.RawIterator", lo: bytes, hi: bytes) -> Iterator[tuple[bytes, bytes]]:
    """Rows in key order, by a raw iterator that the caller uses again."""
    raw.seek(lo)
    while raw.valid() and (row := raw.item())[0] < hi:
        yield row
        raw.next()


def index_rows(db: "plyvel.DB", path: Path) -> Iterator[tuple[bytes, bytes]]:
    """The index rows of large values: all of them, since a file without one is deleted. So a raw
    iterator reads them (see `_forwards`).

    Raises:
        DataUnusable: some are damaged.
    """
    raw = db.raw_iterator(verify_checksums=True)
    try:
        yield from rows_from(raw, INDEX, BEYOND)
    except plyvel.CorruptionError as damage:
        raise DataUnusable(
            f"{path}: the index of large values is damaged: {error_text(damage)}. No file was "
            f"changed. {START_AGAIN}"
        ) from damage
    finally:
        raw.close()


def head_of(
    raw: "plyvel.RawIterator", lo: bytes, hi: bytes, rows_max: int, bytes_max: int, skip: int
) -> Head:
    """As `first_rows(rows_from(...), ...)`, in half the time: a list needs this for each shard."""
    rows: list[tuple[bytes, bytes]] = []
    size = 0
    valid, item = raw.valid, raw.item
    raw.seek(lo)
    while valid():
        key, value = item()
        if key >= hi:
            break
        rows.append((key[skip:], value))
        size += len(value)
        if len(rows) >= rows_max or size >= bytes_max:
            return Head(rows, False, size)
        raw.next()
    return Head(rows, True, size)


def _backwards(
    raw: "plyvel.RawIterator", lo: bytes, hi: bytes, fail: OnError
) -> Iterator[tuple[bytes, bytes]]:
    """Rows from the last to the first.

    By a raw iterator: plyvel's other one leaves out a row whose key is `lo` if it is the only one
    (plyvel 1.5.1, measured).
    """
    try:
        raw.seek(hi)
        if raw.valid():
            raw.prev()
        else:
            raw.seek_to_last()
        while raw.valid() and (row := raw.item())[0] >= lo:
            yield row
            raw.prev()
    except plyvel.Error as error:
        fail(error)
    finally:
        raw.close()


class LevelDBSnapshot:
    """The map as it stood when the snapshot was taken; the ports' `DiskSnapshot`."""

    def __init__(
        self,
        snapshot: "plyvel.Snapshot",
        batches: Sequence[Batch],
        fail: Callable[[BaseException], NoReturn],
        closed: Callable[[], None],
        large: LargeValues,
    ) -> None:
        self._snapshot, self._batches, self._fail = snapshot, batches, fail
        self._large = large
        self._closed: Callable[[], None] | None = closed

    def get(self, key: bytes) -> bytes | None:
        value = find(self._batches, key)
        if value is not MISSING:
            return value
        try:
            held: bytes | None = self._snapshot.get(key, None, verify_checksums=True)
            return held if held is None else self._large.read(held)
        except (plyvel.Error, ValueDamaged) as error:
            self._fail(error)

    def range(
        self, lo: bytes, hi: bytes, *, reverse: bool = False
    ) -> Iterator[tuple[bytes, bytes]]:
        writes = sorted(written(self._batches, lo, hi).items())
        rows = rows_between(
            self._snapshot,
            lo,
            hi,
            reverse=reverse,
            fill_cache=False,
            fail=self._fail,
            large=self._large,
        )
        return merged(rows, writes[::-1] if reverse else writes, reverse) if writes else rows

    def close(self) -> None:
        self._snapshot.close()
        closed, self._closed = self._closed, None
        if closed is not None:
            closed()
