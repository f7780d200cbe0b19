"""Reading the long lists of version 0.3.0, whose segments become the leaves of a tree.

Such a list is stored as effects, starting with `LHOME`. They build a sequence of *parts*, each of
which is either a run of inline items or a range of a segment. No segment is read or rewritten here.
The first write to the list stores it in the current format, and keeps its segments.
"""

from collections.abc import Sequence
from typing import Any, Final, NamedTuple, TypeAlias

from shardkv.limits import KIB
from shardkv.redis.data.lists import List
from shardkv.redis.data.structures import Effect, expect_texts
from shardkv.redis.data.tree import Branch, Child, Leaf, Span

SEGMENT_BYTES: Final = 24 * KIB
"""The typical size of a segment, which the old format does not record."""


class _Range(NamedTuple):
    number: int
    indexes: range


_Part: TypeAlias = list[bytes] | _Range


def decode_list(effects: Sequence[Effect]) -> List:
    """Replay the effects of a long list. Raise one of `DECODE_ERRORS` if they are malformed."""
    value, parts = List(), _Parts()
    for verb, *args in effects:
        if verb == "LHOME":
            home, owner, _ = args
            expect_texts((home, owner))
            value.segment(home, owner)
        else:
            parts.replay(verb, args)
    children, first = [], 0
    for part in parts.parts:
        child = Child((first,), _size(part), 0, None, None, {})
        if isinstance(part, _Range):
            child.size, child.number = SEGMENT_BYTES, part.number
            child.summary = Span(part.indexes.start, part.indexes.stop, first)
        else:
            child.node = Leaf([(first + n,) for n in range(len(part))], part)
        children.append(child)
        first += child.count
    value.trees[0].root = Branch(1, children) if children else Leaf()
    value.verbs["LENDS"](value, (0, first))
    return value


class _Parts:
    """The parts of a list. None is empty, and no two inline parts are adjacent."""

    def __init__(self) -> None:
        self.parts: list[_Part] = []
        self._length = 0

    def replay(self, verb: str, args: Sequence[Any]) -> None:
        match verb, args:
            case "LPUSH", items:
                self._replace(0, 0, [*reversed(items)])
            case "RPUSH", items:
                self._replace(self._length, 0, [*items])
            case "LPOP", [gone]:
                self._replace(0, gone, [])
            case "RPOP", [gone]:
                self._replace(self._length - gone, gone, [])
            case "LPUT", [at, gone, *items]:
                self._replace(at, gone, items)
            case "LCUT", [at, count, number]:
                self._replace(at, count, _range(number, 0, count))
            case "RPIECES", numbers:
                for each in zip(numbers[::3], numbers[1::3], numbers[2::3], strict=True):
                    self._replace(self._length, 0, _range(*each))
            case _:
                raise ValueError(f"{verb} is not an effect of a list")

    def _replace(self, at: int, gone: int, new: _Part) -> None:
        if not (type(at) is type(gone) is int and 0 <= at <= at + gone <= self._length):
            raise IndexError("list range out of bounds")
        if isinstance(new, list):
            expect_texts(new)
        parts = self.parts
        (first, begin), (last, end) = self._locate(at), self._locate(at + gone)
        self._length += _size(new) - gone
        low = max(first - 1, 0)  # Include a neighbor, with which the new part may merge.
        before = [*parts[low:first], *[_slice(part, 0, begin) for part in parts[first : first + 1]]]
        after = [_slice(part, end, _size(part)) for part in parts[last : last + 1]]
        joined: list[_Part] = []
        for part in (*before, new, *after):
            if joined and isinstance(joined[-1], list) and isinstance(part, list):
                joined[-1] += part
            elif _size(part):
                joined.append(part)
        parts[low : last + 1] = joined

    def _locate(self, at: int) -> tuple[int, int]:
        """Return the index of the part that holds item `at`, and the item's offset in that part.

        If `at` is the list's length, the index is one past the last part.
        """
        if 2 * at < self._length:
            index = 0
            while at >= (size := _size(self.parts[index])):
                index, at = index + 1, at - size
            return index, at
        index, begins = len(self.parts), self._length
        while at < begins:
            index -= 1
            begins -= _size(self.parts[index])
        return index, at - begins


def _range(number: Any, start: Any, stop: Any) -> _Range:
    if {type(number), type(start), type(stop)} != {int} or not 0 <= start < stop < 2**32:
        raise ValueError("invalid range of a segment")
    return _Range(number, range(start, stop))


def _size(part: _Part) -> int:
    return len(part.indexes if isinstance(part, _Range) else part)


def _slice(part: _Part, start: int, stop: int) -> _Part:
    if isinstance(part, _Range):
        return _Range(part.number, part.indexes[start:stop])
    return part[start:stop]
