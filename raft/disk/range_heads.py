"""The first rows of many ranges, read at once."""

from collections.abc import Iterator, Sequence
from typing import NamedTuple, Protocol, cast

from raft.ports import Reader

Range = tuple[bytes, bytes]
"""`lo <= key < hi`."""


class Head(NamedTuple):
    """The first rows of a range."""

    rows: list[tuple[bytes, bytes]]
    ended: bool
    """Whether the range certainly has no more rows."""
    size: int
    """The bytes of the values in `rows`."""


class HeadReader(Protocol):
    """A map that can read the first rows of many ranges faster than by one `range` for each."""

    def heads(
        self, ranges: Sequence[Range], rows_max: int, bytes_max: int, skip: int = 0
    ) -> list[Head]:
        """See the function `heads` of this module."""
        ...


def heads(
    reader: Reader, ranges: Sequence[Range], rows_max: int, bytes_max: int, skip: int = 0
) -> list[Head]:
    """The first rows of each range, all as they stand now.

    Args:
        rows_max: How many rows to read of each range at most.
        bytes_max: How many bytes of values to read in all; the last value may go beyond it. The
            ranges after that one are not looked at, and the list that is returned lacks them.
        skip: How many bytes to leave out at the beginning of each key.
    """
    if hasattr(reader, "heads"):  # `isinstance` with a protocol takes as long as the reading
        return cast(HeadReader, reader).heads(ranges, rows_max, bytes_max, skip)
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
) -> Head:
    """The first rows of one range: at least one, if the range has any, whatever its size."""
    taken: list[tuple[bytes, bytes]] = []
    size = 0
    for key, value in rows:
        taken.append((key[skip:], value))
        size += len(value)
        if len(taken) >= rows_max or size >= bytes_max:
            return Head(taken, False, size)
    return Head(taken, True, size)
