"""The in-memory sorted rows of a simulated map, with copy-on-write snapshots and read faults."""

from bisect import bisect_left, insort
from collections.abc import Callable, Iterator, Mapping, Sequence
from typing import NoReturn

Write = tuple[bytes, bytes | None]
"""A key and the value to put, or None to delete the key."""


class SortedRows:
    """Rows in key order, which are shared with snapshots and copied on write."""

    _totals: dict[bytes, list[int]] | None = None  # see `usage_by_prefix`; None until it is called
    _prefix_bytes = 0

    def __init__(self, rows: dict[bytes, bytes]) -> None:
        self._rows = rows
        self._keys = sorted(rows)
        self._shared = False
        self.size = sum(map(len, rows)) + sum(map(len, rows.values()))
        """The total size of all keys and values."""

    def get(self, key: bytes) -> bytes | None:
        return self._rows.get(key)

    def range(
        self, lo: bytes, hi: bytes, *, reverse: bool = False
    ) -> Iterator[tuple[bytes, bytes]]:
        """Return the current rows with `lo <= key < hi`. Later writes do not affect the result."""
        keys = self._keys[bisect_left(self._keys, lo) : bisect_left(self._keys, hi)]
        if reverse:
            keys.reverse()
        rows = self._rows
        return iter([(key, rows[key]) for key in keys])

    def range_size(self, lo: bytes, hi: bytes) -> int:
        """Return the size of the keys and values with `lo <= key < hi`. This is not a read."""
        keys = self._keys[bisect_left(self._keys, lo) : bisect_left(self._keys, hi)]
        return sum(map(len, keys)) + sum(map(len, map(self._rows.__getitem__, keys)))

    def usage_by_prefix(self, prefix_bytes: int) -> Mapping[bytes, Sequence[int]]:
        """Return the row count and total size for each key prefix of length `prefix_bytes`.

        A shorter key is its own prefix, and sizes include the keys. This does not count as reading
        a row. The first call scans all rows. After that, each write updates the totals, so frequent
        calls cost time proportional to the changes instead of the data.
        """
        if self._totals is None or self._prefix_bytes != prefix_bytes:
            self._totals, self._prefix_bytes = {}, prefix_bytes
            for key, row in self._rows.items():
                self._add_usage(key, 1, len(key) + len(row))
        return self._totals

    def _add_usage(self, key: bytes, rows: int, size: int) -> None:
        """Add `rows` and `size` to the totals for this key's prefix."""
        totals, prefix = self._totals, key[: self._prefix_bytes]
        assert totals is not None
        total = totals.get(prefix)
        if total is None:
            totals[prefix] = [rows, size]
        else:
            total[0] += rows
            total[1] += size
            if not total[0]:
                del totals[prefix]

    def all(self) -> Sequence[tuple[bytes, bytes]]:
        """Return all current rows in no particular order."""
        return list(self._rows.items())

    def put(self, batch: Sequence[Write]) -> None:
        if self._shared:
            self._rows = dict(self._rows)
            self._keys = list(self._keys)
            self._shared = False
        rows = self._rows
        keys = self._keys
        size = self.size
        tracked = self._totals is not None
        for key, value in batch:
            before = rows.get(key)
            if value is None:
                if before is not None:
                    del rows[key]
                    del keys[bisect_left(keys, key)]
                    size -= len(key) + len(before)
                    if tracked:
                        self._add_usage(key, -1, -len(key) - len(before))
                continue
            if before is None:
                insort(keys, key)
                size += len(key) + len(value)
                if tracked:
                    self._add_usage(key, 1, len(key) + len(value))
            else:
                size += len(value) - len(before)
                if tracked and len(value) != len(before):
                    self._add_usage(key, 0, len(value) - len(before))
            rows[key] = value
        self.size = size

    def snapshot(self) -> "SortedRows":
        """Return a snapshot that later writes do not affect. It costs O(1) until the next write."""
        view = object.__new__(SortedRows)
        view._rows = self._rows
        view._keys = self._keys
        view.size = self.size
        view._shared = self._shared = True
        return view


class UnreadableRows(SortedRows):
    """Rows that stop the node when one in `corrupted` is read. None stands for all rows."""

    def __init__(
        self,
        rows: SortedRows,
        corrupted: dict[bytes, None] | None,
        fail: Callable[[bytes], NoReturn],
    ) -> None:
        self._rows = rows._rows
        self._keys = rows._keys
        self._shared = rows._shared
        self.size = rows.size
        self._totals = rows._totals
        self._prefix_bytes = rows._prefix_bytes
        self._corrupted = corrupted
        self._fail = fail

    def get(self, key: bytes) -> bytes | None:
        if self._corrupted is None or key in self._corrupted:
            self._fail(key)
        return super().get(key)

    def range(
        self, lo: bytes, hi: bytes, *, reverse: bool = False
    ) -> Iterator[tuple[bytes, bytes]]:
        return self._checked(list(super().range(lo, hi, reverse=reverse)))

    def _checked(self, rows: list[tuple[bytes, bytes]]) -> Iterator[tuple[bytes, bytes]]:
        for key, value in rows:
            if self._corrupted is None or key in self._corrupted:
                self._fail(key)
            yield key, value

    def put(self, batch: Sequence[Write]) -> None:
        super().put(batch)
        for key, _ in batch:
            if self._corrupted is not None:
                self._corrupted.pop(key, None)

    def snapshot(self) -> "SortedRows":
        return UnreadableRows(super().snapshot(), self._corrupted, self._fail)

    @property
    def fails_all_reads(self) -> bool:
        return self._corrupted is None

    def readable(self) -> SortedRows:
        rows = object.__new__(SortedRows)
        rows._rows = self._rows
        rows._keys = self._keys
        rows._shared = self._shared
        rows.size = self.size
        rows._totals, rows._prefix_bytes = self._totals, self._prefix_bytes
        return rows
