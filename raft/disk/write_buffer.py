"""An in-memory buffer for writes that have not reached the database yet.

Unflushed writes are discarded after a crash anyway, so they can safely wait in memory. A row then
reaches the database once however often it changes, and recently written rows are read without a
database lookup. There are two invariants:

- *Readers see every write immediately.* A lookup checks the buffered rows, then the frozen batches
  from newest to oldest, and then the database. A frozen batch may already be in the database, in
  which case both agree.
- *The database always reflects a prefix of the writes.* All buffered rows are frozen into one
  atomic batch, and batches are written in order.

Range scans and snapshots hold on to frozen batches, which are immutable.

A value may be a `raft.ports.LazyRow`, which is encoded on demand. Readers always get bytes, and
encoding for the database happens on its writer thread.
"""

from bisect import bisect_left
from collections.abc import Iterable, Iterator, Sequence
from heapq import merge
from itertools import chain, groupby
from operator import itemgetter
from typing import Final, cast

from raft.ports import LazyRow, LazyWrite, Write

LAZY_ROW_BYTES: Final = 1024
"""The size assumed for a lazy row, which is not encoded yet."""
SCANS_BEFORE_SORT: Final = 8
"""A batch is sorted after this many range lookups. Sorting costs as much as a few full scans, and
most batches are written before then.
"""
MISSING: Final = bytes(bytearray(b"missing"))  # a sentinel, compared by identity
_KEY: Final = itemgetter(0)
_GROUP: Final = itemgetter(1)


class Batch:
    """An immutable set of rows that is written to the database atomically.

    Lazy rows are encoded when they are read. A value of None marks a delete.
    """

    __slots__ = ("_keys", "_rows", "_scans")

    def __init__(self, rows: dict[bytes, bytes | LazyRow | None]) -> None:
        self._rows = rows
        self._keys: list[bytes] | None = None  # sorted keys, built after enough range lookups
        self._scans = 0

    def __len__(self) -> int:
        return len(self._rows)

    def items(self) -> Iterator[tuple[bytes, bytes | None]]:
        for key, value in self._rows.items():
            yield key, value if value is None or type(value) is bytes else materialize(value)

    def keys_in(self, lo: bytes, hi: bytes) -> list[bytes]:
        """Return the sorted keys with `lo <= key < hi`."""
        if self._keys is None:
            self._scans += 1
            if self._scans < SCANS_BEFORE_SORT:
                keys = [key for key in self._rows if lo <= key < hi]
                if 2 * len(keys) < len(self._rows):  # Otherwise, sorting all costs little more.
                    return sorted(keys)
            self._keys = sorted(self._rows)
        return self._keys[bisect_left(self._keys, lo) : bisect_left(self._keys, hi)]

    def writes(self, keys: Iterable[bytes]) -> Iterator[Write]:
        """Yield the rows of these keys, and encode each only when it is reached."""
        for key in keys:
            yield key, materialize(self._rows[key])


class WriteBuffer:
    """The buffered rows, and the frozen batches that are being written to the database."""

    __slots__ = ("_rows", "batches", "bytes", "scanned")

    def __init__(self) -> None:
        self._rows: dict[bytes, bytes | LazyRow | None] = {}
        self.batches: tuple[Batch, ...] = ()
        """The frozen batches, newest first."""
        self.bytes = 0
        """The size of the buffered keys and values."""
        self.scanned = 0
        """How many buffered rows `writes_in` has checked since the last `freeze`."""

    def __len__(self) -> int:
        """Return the number of buffered rows, excluding frozen batches."""
        return len(self._rows)

    @property
    def is_empty(self) -> bool:
        """Whether all writes have reached the database."""
        return not (self._rows or self.batches)

    @property
    def unwritten_rows(self) -> int:
        """The number of buffered rows, including frozen batches."""
        return len(self._rows) + sum(map(len, self.batches))

    def put(self, batch: Sequence[LazyWrite]) -> None:
        """Buffer the writes of a batch, in order."""
        rows = self._rows
        size, count = self.bytes, len(rows)
        for key, value in batch:
            old = rows.setdefault(key, value)  # Most rows of a large batch are new.
            if len(rows) > count:
                count += 1
                size += len(key)
            else:
                size -= len(old) if type(old) is bytes else 0 if old is None else LAZY_ROW_BYTES
                rows[key] = value
            size += len(value) if type(value) is bytes else 0 if value is None else LAZY_ROW_BYTES
        self.bytes = size

    def get(self, key: bytes) -> bytes | None:
        """Return the latest value, None if the key is deleted, or `MISSING` if it is not held."""
        value = self._rows.get(key, MISSING)
        if value is MISSING and self.batches:
            value = find_in_batches(self.batches, key)
        return value if type(value) is bytes else materialize(value)

    def writes_in(self, lo: bytes, hi: bytes, reverse: bool = False) -> Iterable[Write]:
        """Return the current writes of a range, like `writes_in_batches`. Thread-safe."""
        rows = self._rows  # Another thread must read this before the batches that it may join.
        self.scanned += len(rows)
        buffered = [(key, materialize(rows[key])) for key in list(rows) if lo <= key < hi]
        buffered.sort(key=_KEY, reverse=reverse)
        return writes_in_batches(self.batches, lo, hi, reverse, buffered)

    def layers_in(self, lo: bytes, hi: bytes) -> list[tuple[Batch, list[bytes]]]:
        """Return the batches with keys in a range, and those keys, from oldest to newest.

        The buffered rows come last, so the result is valid only until the next `put`.
        """
        batches = [*reversed(self.batches), Batch(self._rows)]
        return [(batch, keys) for batch in batches if (keys := batch.keys_in(lo, hi))]

    def freeze(self) -> Batch | None:
        """Freeze the buffered rows into a batch and return it, or None if there are none."""
        if not self._rows:
            return None
        batch = Batch(self._rows)
        self.batches = (batch, *self.batches)
        self._rows = {}
        self.bytes = self.scanned = 0
        return batch

    def drop_batch(self, batch: Batch) -> None:
        """Drop the oldest frozen batch, which the database now contains."""
        assert self.batches[-1] is batch, "batches must be written in order"
        self.batches = self.batches[:-1]


def materialize(value: bytes | LazyRow | None) -> bytes | None:
    """Encode `value` if it is a lazy row, and return it unchanged otherwise."""
    if value is None or type(value) is bytes:
        return value
    return cast(LazyRow, value).encode()


def find_in_batches(batches: Sequence[Batch], key: bytes) -> bytes | None:
    """Like `WriteBuffer.get`, for batches ordered newest first."""
    for batch in batches:
        if key in batch._rows:  # Under load, most lookups pass many batches, so avoid calls.
            return materialize(batch._rows[key])
    return MISSING


def writes_in_batches(
    batches: Sequence[Batch], lo: bytes, hi: bytes, reverse: bool, newer: Sequence[Write] = ()
) -> Iterable[Write]:
    """Return the newest write of each key with `lo <= key < hi`, sorted, or `()` if there is none.

    The merge is lazy, because most scans stop after a few rows, however many are waiting.

    Args:
        batches: Ordered newest first.
        newer: Writes that take precedence, in the order of the result.
    """
    layers: list[Iterable[Write]] = [newer] if newer else []
    for batch in batches:
        if keys := batch.keys_in(lo, hi):
            layers.append(batch.writes(reversed(keys) if reverse else keys))
    if len(layers) < 2:
        return layers[0] if layers else ()
    merged = merge(*layers, key=_KEY, reverse=reverse)  # It is stable, so the newest comes first.
    return map(next, map(_GROUP, groupby(merged, _KEY)))


def merge_writes(
    stored: Iterator[tuple[bytes, bytes]], writes: Iterable[Write], reverse: bool
) -> Iterator[tuple[bytes, bytes]]:
    """Merge stored rows with writes, both sorted the same way. Writes take precedence."""
    row = next(stored, None)
    for key, value in writes:
        while row is not None and (row[0] > key if reverse else row[0] < key):
            yield row
            row = next(stored, None)
        if row is not None and row[0] == key:
            row = next(stored, None)
        if value is not None:
            yield key, value
    if row is not None:
        yield from chain((row,), stored)
