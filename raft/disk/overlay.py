"""An overlay that holds the writes of the entries being applied on top of the stored rows.

Each command sees the writes of all earlier commands, including those in the same entry. For
example, the second of two appends to a key builds on the first (safeguard H07).
"""

from collections.abc import Collection, Iterator, Sequence
from typing import cast

from raft.disk.range_heads import (
    Columns,
    Range,
    RangeHead,
    heads,
    scan_heads,
    small_rows,
    take_rows,
)
from raft.disk.stored_rows import stored_rows
from raft.disk.write_buffer import MISSING, materialize, merge_writes
from raft.ports import LazyRow, LazyWrite, Reader, Write


class LazyOverlay:
    """Buffers writes on top of a reader, and leaves lazy rows for the disk to encode."""

    __slots__ = ("_base", "_get", "_rows")

    def __init__(self, base: Reader) -> None:
        self._base = base
        self._get = base.get
        self._rows: dict[bytes, bytes | LazyRow | None] = {}  # None marks a delete

    def get(self, key: bytes) -> bytes | None:
        value = self._rows.get(key, MISSING)
        return self._get(key) if value is MISSING else materialize(value)

    def put(self, key: bytes, value: bytes) -> None:
        self._rows[key] = value

    def put_lazy(self, key: bytes, row: LazyRow) -> None:
        self._rows[key] = row

    def delete(self, key: bytes) -> None:
        self._rows[key] = None

    def range(
        self, lo: bytes, hi: bytes, *, reverse: bool = False
    ) -> Iterator[tuple[bytes, bytes]]:
        """Iterate over the rows with `lo <= key < hi`, as they are at the time of the call."""
        return self._merge(self._base.range(lo, hi, reverse=reverse), lo, hi, reverse)

    def stored_rows(
        self, lo: bytes, hi: bytes, *, reverse: bool = False
    ) -> Iterator[tuple[bytes, bytes]]:
        """Like `range`, but do not read value files. See `raft/disk/stored_rows.py`."""
        return self._merge(stored_rows(self._base, lo, hi, reverse=reverse), lo, hi, reverse)

    def _merge(
        self, stored: Iterator[tuple[bytes, bytes]], lo: bytes, hi: bytes, reverse: bool
    ) -> Iterator[tuple[bytes, bytes]]:
        keys = [key for key in self._rows if lo <= key < hi]
        if not keys:
            return stored
        keys.sort(reverse=reverse)
        return merge_writes(stored, [(key, materialize(self._rows[key])) for key in keys], reverse)

    def heads(
        self,
        ranges: Sequence[Range],
        rows_max: int,
        bytes_max: int,
        skip: int = 0,
        resolve: bool = True,
    ) -> list[RangeHead]:
        """Return the first rows of each range. See `raft/disk/range_heads.py`."""
        if any(lo <= key < hi for lo, hi in ranges for key in self._rows):
            return scan_heads(self, ranges, rows_max, bytes_max, skip)
        return heads(self._base, ranges, rows_max, bytes_max, skip, resolve)

    def small_rows(self, lo: bytes, hi: bytes, rows_max: int, skip: int, reverse: bool) -> Columns:
        """See `raft/disk/range_heads.py`."""
        if [key for key in self._rows if lo <= key < hi]:
            return take_rows(self.range(lo, hi, reverse=reverse), rows_max, skip)
        return small_rows(self._base, lo, hi, rows_max, skip, reverse)

    def writes(self) -> Collection[LazyWrite]:
        """Return a view of the last write of each key. They form one batch, in any order."""
        return self._rows.items()


class Overlay(LazyOverlay):
    """An overlay whose writes are all bytes, because it encodes lazy rows immediately."""

    __slots__ = ()

    def put_lazy(self, key: bytes, row: LazyRow) -> None:
        self._rows[key] = row.encode()

    def writes(self) -> list[Write]:
        return cast(list[Write], list(self._rows.items()))
