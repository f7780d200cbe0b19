"""Change tracking for a shard that accepts writes while it is being transferred.

While a shard is `MOVING`, the state machine makes every put and delete through `ChangeLog.track`,
which appends a *change row* that names the modified row. This covers all rows of the shard: client
data, sessions, the session counter and the highest versions. The change row is written in the same
disk batch as the change, so a replica that has one also has the other.

A row that is modified several times by one log entry gets a single change row. No reader can miss a
change as a result, because the state between two commands of an entry is never visible. An entry
has the same index on every replica, so all replicas number their change rows identically.

A row that is modified by many entries gets one change row per entry, but has to be sent only once.
`is_superseded` identifies the change rows that can be skipped; `chunks.py` explains why that is
safe. It relies on an in-memory index that may be discarded at any time, which only causes a row to
be sent again. Replicas therefore need not agree on that index.
"""

from collections.abc import Collection, Iterator
from typing import Final

from raft.ports import LazyRow, LazyWrite, Reader, Rows
from raft.types import Index
from shardkv.group.statemachine.rows import change_counter, change_key, end_of_rows

LATEST_BYTES_MAX: Final = 16 * 1024 * 1024
"""Memory budget for the index of each row's latest change, shared by a group's outgoing shards."""
LATEST_OVERHEAD_BYTES: Final = 100
"""Memory used by one entry of that index, in addition to its key."""


class ChangeLog:
    """The change rows of one shard transfer.

    Args:
        prefix: The key prefix of the change rows.
        row_prefix_len: The length of the shard copy's row prefix. A change row stores the modified
            row's key without that prefix.
        count: The number of existing change rows, which is also the counter of the next one.
    """

    __slots__ = (
        "_changed_in_entry",
        "_index",
        "_latest",
        "_latest_bytes",
        "_row_prefix_len",
        "bytes_max",
        "count",
        "prefix",
    )

    def __init__(self, prefix: bytes, row_prefix_len: int, count: int = 0) -> None:
        self.prefix = prefix
        self.count = count
        self._row_prefix_len = row_prefix_len
        self._index = Index(0)
        self._changed_in_entry: dict[bytes, None] = {}  # rows modified by the entry at `_index`
        self._latest: dict[bytes, int] = {}  # row -> its latest change row; may be incomplete
        self._latest_bytes = 0  # bytes used by `_latest`
        self.bytes_max = LATEST_BYTES_MAX

    def track(self, rows: Rows, index: Index) -> "ChangeTrackingRows":
        """Wrap `rows` so that each change made by the entry at `index` gets a change row."""
        if index != self._index:
            self._index = index
            self._changed_in_entry.clear()
        return ChangeTrackingRows(rows, self)

    def record_change(self, key: bytes, rows: Rows) -> None:
        """Record a put or delete of the row at `key`."""
        if key not in self._changed_in_entry:
            self._changed_in_entry[key] = None
            row = key[self._row_prefix_len :]
            rows.put(change_key(self.prefix, self.count), row)
            if row not in self._latest:
                self._latest_bytes += len(row) + LATEST_OVERHEAD_BYTES
                if self._latest_bytes > self.bytes_max:
                    self._latest.clear()
                    self._latest_bytes = 0
            self._latest[row] = self.count
            self.count += 1

    def is_superseded(self, row: bytes, counter: int) -> bool:
        """Return whether `row` is known to have a change row later than `counter`."""
        return self._latest.get(row, -1) > counter


class ChangeTrackingRows:
    """A view of an outgoing shard's rows that writes a change row for each modification."""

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
        self._log.record_change(key, self._rows)

    def put_lazy(self, key: bytes, row: LazyRow) -> None:
        self._rows.put_lazy(key, row)
        self._log.record_change(key, self._rows)

    def delete(self, key: bytes) -> None:
        self._rows.delete(key)
        self._log.record_change(key, self._rows)

    def writes(self) -> Collection[LazyWrite]:
        return self._rows.writes()


def count_changes(rows: Reader, prefix: bytes) -> int:
    """Return the number of change rows under `prefix`, from the counter of the last one."""
    last = next(iter(rows.range(prefix, end_of_rows(prefix), reverse=True)), None)
    return 0 if last is None else change_counter(last[0]) + 1
