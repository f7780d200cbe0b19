"""The format of the long Redis lists that version 0.3.0 wrote.

Such a list is stored as effects, starting with `LHOME`. They build a sequence of *parts*, each of
which is either a run of inline items or a range of a segment.
"""

from collections.abc import Sequence
from typing import Any, NamedTuple


class SegmentRange(NamedTuple):
    number: int
    indexes: range


type _Part = list[bytes] | SegmentRange


class Parts:
    """The parts of a list. None is empty, and no two inline parts are adjacent."""

    def __init__(self) -> None:
        self.parts: list[_Part] = []
        self._length = 0

    def replay(self, verb: str, args: Sequence[Any]) -> None:
        """Apply an effect. Raise one of `DECODE_ERRORS` if it is malformed."""
        match verb, args:
            case "LPUSH", items:
                self._replace(0, 0, [*reversed(items)])
            case "RPUSH", items:
                self._replace(self._length, 0, [*items])
            case "LPOP", [removed]:
                self._replace(0, removed, [])
            case "RPOP", [removed]:
                self._replace(self._length - removed, removed, [])
            case "LPUT", [at, removed, *items]:
                self._replace(at, removed, items)
            case "LCUT", [at, count, number]:
                self._replace(at, count, _range(number, 0, count))
            case "RPIECES", numbers:
                for each in zip(numbers[::3], numbers[1::3], numbers[2::3], strict=True):
                    self._replace(self._length, 0, _range(*each))
            case _:
                raise ValueError(f"{verb} is not an effect of a list")

    def _replace(self, at: int, removed: int, new: _Part) -> None:
        if not (type(at) is type(removed) is int and 0 <= at <= at + removed <= self._length):
            raise IndexError("list range out of bounds")
        if isinstance(new, list) and not set(map(type, new)) <= {bytes}:
            raise TypeError("list items must be bytes")
        parts = self.parts
        (first, begin), (last, end) = self._locate(at), self._locate(at + removed)
        self._length += part_size(new) - removed
        low = max(first - 1, 0)  # Include a neighbor, with which the new part may merge.
        before = [*parts[low:first], *[_slice(part, 0, begin) for part in parts[first : first + 1]]]
        after = [_slice(part, end, part_size(part)) for part in parts[last : last + 1]]
        joined: list[_Part] = []
        for part in (*before, new, *after):
            if joined and isinstance(joined[-1], list) and isinstance(part, list):
                joined[-1] += part
            elif part_size(part):
                joined.append(part)
        parts[low : last + 1] = joined

    def _locate(self, at: int) -> tuple[int, int]:
        """Return the index of the part that holds item `at`, and the item's offset in that part.

        If `at` is the list's length, the index is one past the last part.
        """
        if 2 * at < self._length:
            index = 0
            while at >= (size := part_size(self.parts[index])):
                index, at = index + 1, at - size
            return index, at
        index, begins = len(self.parts), self._length
        while at < begins:
            index -= 1
            begins -= part_size(self.parts[index])
        return index, at - begins


def _range(number: Any, start: Any, stop: Any) -> SegmentRange:
    if {type(number), type(start), type(stop)} != {int} or not 0 <= start < stop < 2**32:
        raise ValueError("invalid range of a segment")
    return SegmentRange(number, range(start, stop))


def part_size(part: _Part) -> int:
    return len(part.indexes if isinstance(part, SegmentRange) else part)


def _slice(part: _Part, start: int, stop: int) -> _Part:
    if isinstance(part, SegmentRange):
        return SegmentRange(part.number, part.indexes[start:stop])
    return part[start:stop]
