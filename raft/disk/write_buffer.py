"""Holds rows that were written and that the database was not given yet (pure).

After a crash nobody trusts writes that were not flushed, so they may as well wait in memory. The
database is then given a row once, however often it has changed meanwhile, and a row that was just
written is read without asking the database. Two things must hold:

- *A reader sees every write at once.* A row is looked for in the rows that gather, then in the
  batches that are being handed over, the newest first, and only then in the database. A batch that
  is being handed over may be in the database already: then both say the same.
- *The database holds the state after some write, never a mixture.* All that has gathered is handed
  over as one atomic batch, and the batches one after the other, in order.

A range or a snapshot, which is read for a while, keeps batches that were frozen and never change.

A value may be a *late row* (`raft/ports.py`): an object that makes the row's bytes when they are
needed. Whoever reads a row here gets bytes. For the database they are made in its own thread.
"""

from bisect import bisect_left
from collections.abc import Iterator, Sequence
from itertools import chain
from typing import Final, cast

from raft.ports import LateRow, LateWrite, Write

LATE_BYTES: Final = 1024
"""The size that each late row is counted with, since its bytes are not made yet."""
LOOKS_UNSORTED: Final = 8
"""A batch is sorted when this many ranges are looked for in it. Sorting costs as much as walking
over the batch a few times, and most batches are gone before that."""
MISSING: Final = bytes(bytearray(b"missing"))  # compared by `is`: no other bytes are this object


class Batch:
    """Rows that are handed over together. Each is in it once, and none changes any more.

    A late row's bytes are made when it is read. The value None means that the row is deleted.
    """

    __slots__ = ("_keys", "_looks", "_rows")

    def __init__(self, rows: dict[bytes, bytes | LateRow | None]) -> None:
        self._rows = rows
        self._keys: list[bytes] | None = None  # in order, once enough ranges were looked for
        self._looks = 0

    def __len__(self) -> int:
        return len(self._rows)

    def get(self, key: bytes) -> bytes | None:
        """The row's value; None if it is deleted, `MISSING` if the batch does not have it."""
        return materialize(self._rows.get(key, MISSING))

    def items(self) -> Iterator[tuple[bytes, bytes | None]]:
        for key, value in self._rows.items():
            yield key, value if value is None or type(value) is bytes else materialize(value)

    def written(self, lo: bytes, hi: bytes) -> dict[bytes, bytes | None]:
        """The rows with `lo <= key < hi`, in any order."""
        if self._keys is None:
            self._looks += 1
            if self._looks < LOOKS_UNSORTED:
                return {
                    key: materialize(value) for key, value in self._rows.items() if lo <= key < hi
                }
            self._keys = sorted(self._rows)
        keys = self._keys[bisect_left(self._keys, lo) : bisect_left(self._keys, hi)]
        return {key: materialize(self._rows[key]) for key in keys}


class WriteBuffer:
    """The rows that gather, and the batches that are on their way to the database."""

    __slots__ = ("_batches", "_rows", "bytes")

    def __init__(self) -> None:
        self._rows: dict[bytes, bytes | LateRow | None] = {}
        self._batches: tuple[Batch, ...] = ()  # the newest first
        self.bytes = 0
        """The size of the keys and values that gather."""

    def __len__(self) -> int:
        """How many rows gather."""
        return len(self._rows)

    @property
    def is_empty(self) -> bool:
        """Whether the database holds all that was written."""
        return not (self._rows or self._batches)

    @property
    def batches(self) -> tuple[Batch, ...]:
        """What is being handed over, the newest first."""
        return self._batches

    def put(self, batch: Sequence[LateWrite]) -> None:
        """Take a batch; its writes count in order."""
        rows = self._rows
        size = self.bytes
        for key, value in batch:
            old = rows.get(key, MISSING)
            if old is MISSING:
                size += len(key)
            elif type(old) is bytes:
                size -= len(old)
            elif old is not None:
                size -= LATE_BYTES
            if type(value) is bytes:
                size += len(value)
            elif value is not None:
                size += LATE_BYTES
            rows[key] = value
        self.bytes = size

    def get(self, key: bytes) -> bytes | None:
        """The value written last; None if the row was deleted, `MISSING` if it is not held here."""
        value = self._rows.get(key, MISSING)
        if value is MISSING and self._batches:
            value = find(self._batches, key)
        return value if type(value) is bytes else materialize(value)

    def written(self, lo: bytes, hi: bytes) -> list[Write]:
        """The rows held here with `lo <= key < hi`, ascending, in a new list."""
        found = written(self._batches, lo, hi) if self._batches else {}
        found.update((key, materialize(row)) for key, row in self._rows.items() if lo <= key < hi)
        return [(key, found[key]) for key in sorted(found)]

    def freeze(self) -> Batch | None:
        """Make a batch of all that gathered, to be handed over; None if there is nothing."""
        if not self._rows:
            return None
        batch = Batch(self._rows)
        self._batches = (batch, *self._batches)
        self._rows = {}
        self.bytes = 0
        return batch

    def forget(self, batch: Batch) -> None:
        """Drop the oldest batch: the database holds it now."""
        assert self._batches[-1] is batch, "batches must be written in order"
        self._batches = self._batches[:-1]


def materialize(value: bytes | LateRow | None) -> bytes | None:
    """A value as bytes."""
    if value is None or type(value) is bytes:
        return value
    return cast(LateRow, value).encode()


def find(batches: Sequence[Batch], key: bytes) -> bytes | None:
    """See `WriteBuffer.get`; the newest of the batches comes first."""
    for batch in batches:
        value = batch.get(key)
        if value is not MISSING:
            return value
    return MISSING


def written(batches: Sequence[Batch], lo: bytes, hi: bytes) -> dict[bytes, bytes | None]:
    """The rows with `lo <= key < hi` in some batches, of which the newest comes first."""
    found: dict[bytes, bytes | None] = {}
    for batch in reversed(batches):
        found.update(batch.written(lo, hi))
    return found


def merged(
    stored: Iterator[tuple[bytes, bytes]], writes: Sequence[Write], reverse: bool
) -> Iterator[tuple[bytes, bytes]]:
    """Merge stored rows with writes, both in the same order; of one key the write counts."""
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
