"""What changes in a shard while it is copied: one change row for each row put or deleted.

Whatever the state machine does to a row of a shard in `MOVING`, it does through `ChangeLog.noting`.
That goes for every row that is put or deleted: a client's, a session's, the session counter, the
highest versions. The change row goes into the same batch, so a replica that has the new row has its
change row too.

A row that one entry changes several times gets one change row for it. No reader can miss anything
by that: nobody sees the state between two commands of an entry. And since the entry's index is the
same on every replica, all of them number their change rows alike.

A row that many entries change has as many change rows, but needs to be sent only once.
`is_superseded` says which of its change rows may be skipped (`chunks.py` says why that is right).
What it goes by is held in memory only and may be forgotten; then a row is sent once more. So
replicas need not agree on it.
"""

from collections.abc import Iterator, Sequence
from typing import Final

from raft.ports import LateRow, LateWrite, Reader, Rows
from raft.types import Index
from shardkv.statemachine.rows import change_counter, change_key, end_of_copy

LATEST_BYTES_MAX: Final = 16 * 1024 * 1024
"""Memory for the rows whose last change is remembered, of all shards that leave a group."""
LATEST_OVERHEAD_BYTES: Final = 100
"""What remembering one row takes besides its key."""


class ChangeLog:
    """The change rows of one copy.

    Args:
        prefix: What the keys of the change rows begin with.
        skip: The length of the prefix of the copy's rows; a change row holds the rest of a row's
            key.
        count: How many change rows there are, which is the counter of the next one.
    """

    __slots__ = ("_index", "_latest", "_noted", "_skip", "_taken", "bytes_max", "count", "prefix")

    def __init__(self, prefix: bytes, skip: int, count: int = 0) -> None:
        self.prefix = prefix
        self.count = count
        self._skip = skip
        self._index = Index(0)
        self._noted: dict[bytes, None] = {}  # rows that the entry at `_index` changed
        self._latest: dict[bytes, int] = {}  # row -> its last change row, for some rows
        self._taken = 0  # bytes that `_latest` takes
        self.bytes_max = LATEST_BYTES_MAX

    def noting(self, rows: Rows, index: Index) -> "ChangeTrackingRows":
        """`rows`, but each change to them gets its change row, as one of the entry at `index`."""
        if index != self._index:
            self._index = index
            self._noted.clear()
        return ChangeTrackingRows(rows, self)

    def note(self, key: bytes, rows: Rows) -> None:
        """The row at `key` is put or deleted."""
        if key not in self._noted:
            self._noted[key] = None
            row = key[self._skip :]
            rows.put(change_key(self.prefix, self.count), row)
            if row not in self._latest:
                self._taken += len(row) + LATEST_OVERHEAD_BYTES
                if self._taken > self.bytes_max:
                    self._latest.clear()
                    self._taken = 0
            self._latest[row] = self.count
            self.count += 1

    def is_superseded(self, row: bytes, counter: int) -> bool:
        """Whether `row` is known to have changed again after the change row at `counter`."""
        return self._latest.get(row, -1) > counter


class ChangeTrackingRows:
    """Rows of one shard that is being copied, as its commands see and change them."""

    __slots__ = ("_log", "_rows")

    def __init__(self, rows: Rows, log: ChangeLog) -> None:
        self._rows = rows
        self._log = log

    def get(self, key: bytes) -> bytes | None:
        return self._rows.get(key)

    def range(
        self, lo: bytes, hi: bytes, *, reverse: bool = False
    ) -> Iterator[tuple[bytes, bytes]]:
        return self._rows.range(lo, hi, reverse=reverse)

    def put(self, key: bytes, value: bytes) -> None:
        self._rows.put(key, value)
        self._log.note(key, self._rows)

    def put_late(self, key: bytes, row: LateRow) -> None:
        self._rows.put_late(key, row)
        self._log.note(key, self._rows)

    def delete(self, key: bytes) -> None:
        self._rows.delete(key)
        self._log.note(key, self._rows)

    def writes(self) -> Sequence[LateWrite]:
        return self._rows.writes()


def count_changes(rows: Reader, prefix: bytes) -> int:
    """How many change rows a copy has, read off the last one."""
    last = next(iter(rows.range(prefix, end_of_copy(prefix), reverse=True)), None)
    return 0 if last is None else change_counter(last[0]) + 1
