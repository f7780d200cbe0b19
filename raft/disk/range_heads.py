"""Batched reads of the first rows of many key ranges."""

from collections.abc import Iterable, Iterator, Sequence
from itertools import islice
from typing import NamedTuple, Protocol, cast

from raft.ports import Reader

Range = tuple[bytes, bytes]
"""The bounds of the half-open range `lo <= key < hi`."""


type Columns = tuple[list[bytes], list[bytes]]
"""The keys and the values of some rows."""


class RangeHead(NamedTuple):
    """The first rows of a range."""

    rows: list[tuple[bytes, bytes]]
    is_complete: bool
    """Whether the range is known to have no more rows."""
    size: int
    """The total size of the values in `rows`, in bytes."""


class HeadReader(Protocol):
    """A map that reads the first rows of many ranges faster than separate `range` calls would."""

    def heads(
        self,
        ranges: Sequence[Range],
        rows_max: int,
        bytes_max: int,
        skip: int = 0,
        resolve: bool = True,
    ) -> list[RangeHead]:
        """See the module-level function `heads`."""
        ...


class SmallRowReader(Protocol):
    """A map that reads small rows faster than `range` does."""

    def small_rows(self, lo: bytes, hi: bytes, rows_max: int, skip: int, reverse: bool) -> Columns:
        """See the module-level function `small_rows`."""
        ...


def small_rows(
    reader: Reader, lo: bytes, hi: bytes, rows_max: int, skip: int, reverse: bool = False
) -> Columns:
    """Return the first rows of a range whose values are so small that only their number matters.

    Args:
        skip: The number of leading bytes to strip from each key.
    """
    if hasattr(reader, "small_rows"):
        return cast(SmallRowReader, reader).small_rows(lo, hi, rows_max, skip, reverse)
    return take_rows(reader.range(lo, hi, reverse=reverse), rows_max, skip)


def take_rows(rows: Iterable[tuple[bytes, bytes]], rows_max: int, skip: int) -> Columns:
    """Return the first rows, without the first `skip` bytes of each key."""
    taken = [*islice(rows, rows_max)]
    return [key[skip:] for key, _ in taken], [value for _, value in taken]


def heads(
    reader: Reader,
    ranges: Sequence[Range],
    rows_max: int,
    bytes_max: int,
    skip: int = 0,
    resolve: bool = True,
) -> list[RangeHead]:
    """Return the first rows of each range, all read from the same state.

    Args:
        rows_max: The maximum number of rows per range.
        bytes_max: The limit on the total size of the values. The last value may exceed it. Later
            ranges are then not read and are omitted from the result.
        skip: The number of leading bytes to strip from each key.
        resolve: If False, a value may be replaced by its reference, as in `stored_rows.py`.
    """
    if hasattr(reader, "heads"):  # `isinstance` on a protocol would take as long as the read
        return cast(HeadReader, reader).heads(ranges, rows_max, bytes_max, skip, resolve)
    return scan_heads(reader, ranges, rows_max, bytes_max, skip)


def scan_heads(
    reader: Reader, ranges: Sequence[Range], rows_max: int, bytes_max: int, skip: int
) -> list[RangeHead]:
    """Implement `heads` with one `range` call for each range."""
    found = []
    for lo, hi in ranges:
        if bytes_max <= 0:
            break
        head = first_rows(reader.range(lo, hi), rows_max, bytes_max, skip)
        bytes_max -= head.size
        found.append(head)
    return found


def first_rows(
    rows: Iterator[tuple[bytes, bytes]], rows_max: int, bytes_max: int, skip: int
) -> RangeHead:
    """Return the first rows of one range. The first row is included regardless of its size."""
    taken: list[tuple[bytes, bytes]] = []
    size = 0
    for key, value in rows:
        taken.append((key[skip:], value))
        size += len(value)
        if len(taken) >= rows_max or size >= bytes_max:
            return RangeHead(taken, False, size)
    return RangeHead(taken, True, size)
