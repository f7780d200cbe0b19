"""The list data structure. A long list stores most of its items in segments (`list_segments.py`).

A list is a sequence of *parts*, each of which is either a run of inline items or a `Span` of a
segment (*piece* in identifiers). Segments are immutable. A push changes the inline items at one
end, and a pop shortens a span. A change in the middle inlines the items of the affected segments
and drops those segments. At most one span refers to each segment.
"""

from collections.abc import Callable, Iterator, Mapping, Sequence
from typing import Any, ClassVar, Final, NamedTuple, TypeAlias

from shardkv.limits import KIB
from shardkv.redis.data.replies import ErrorReply
from shardkv.redis.data.structures import CHANGED, Effect, Value, Verb, expect_texts

PIECE_BYTES: Final = 16 * KIB
"""Target size of a segment, which may be up to twice as large.

An inline end of more than twice this size is split into segments.
"""
ITEM_BYTES: Final = 8
"""Per-item overhead in size estimates."""
NEARBY: Final = 3
"""Number of parts on each side to prefetch with a missing segment, because pops continue there."""


class Span(NamedTuple):
    """The items `[start, stop)` of a segment."""

    number: int
    start: int
    stop: int


Part: TypeAlias = list[bytes] | Span
Fetch: TypeAlias = Callable[[bytes, Sequence[Span], Sequence[Span]], Sequence[list[bytes]]]
"""Returns the items of spans, given the list's owner record, the spans, and spans to prefetch."""


class List(Value):
    """A Redis list.

    Attributes:
        home: The key of the list's owner record, which is also the prefix of its segments' keys.
            Empty if the list never had segments.
        owner: The store key that the segments belong to.
        dropped: The segments that commands have stopped referring to since the list was read.
        fetch: Loads segments. It is set by the run that is using the list.
    """

    kind = b"list"

    def __init__(self) -> None:
        super().__init__()
        self.home = self.owner = b""
        self.dropped: list[int] = []
        self.fetch: Fetch | None = None
        self._parts: list[Part] = []  # No part is empty, and no two inline parts are adjacent.
        self._length = 0
        self._next = 0  # The number of the next segment.

    def __len__(self) -> int:
        return self._length

    def __deepcopy__(self, _: object) -> "List":
        """Copy all items, because two lists must never share a segment."""
        copy = List()
        copy.splice(0, 0, self.read(0, len(self)))
        return copy

    @property
    def pieces(self) -> list[int]:
        """The numbers of the list's segments."""
        return [part.number for part in self._parts if isinstance(part, Span)]

    def anew(self) -> Iterator[Effect]:
        if self.home:
            yield ("LHOME", self.home, self.owner, self._next)
        numbers: list[int] = []
        for part in self._parts:
            if isinstance(part, Span):
                numbers += part
                continue
            if numbers:
                yield ("RPIECES", *numbers)
                numbers = []
            yield ("RPUSH", *part)
        if numbers:
            yield ("RPIECES", *numbers)

    def read(self, start: int, stop: int) -> list[bytes]:
        """Return the items in `[start, stop)`. Exceptions from `fetch` propagate."""
        if start >= stop:
            return []
        (first, begin), (last, end) = self._place(start), self._place(stop - 1)
        parts = self._parts[first : last + 1]
        parts[-1] = _slice(parts[-1], begin if first == last else 0, end + 1)
        if first < last:
            parts[0] = _slice(parts[0], begin, _size(parts[0]))
        fetched: Iterator[list[bytes]] = iter(())
        if spans := _spans(parts):
            if self.fetch is None:  # The list has segments but no owner record.
                raise ErrorReply(CHANGED)
            nearby = self._parts[max(first - NEARBY, 0) : last + 1 + NEARBY]
            fetched = iter(self.fetch(self.home, spans, _spans(nearby)))
        found: list[bytes] = []
        for part in parts:
            found += next(fetched) if isinstance(part, Span) else part
        return found

    def places(self, item: bytes, is_forward: bool = True, longest: int = 0) -> Iterator[int]:
        """Yield the indexes of `item` among the `longest` items (0 for all) at one end.

        Segments are read lazily, so a caller that stops early reads few of them.
        """
        length = len(self)
        done, count = 0, min(longest or length, length)
        while done < count:
            more = min(max(3 * done, 64), count - done)
            start = done if is_forward else length - done - more
            some = self.read(start, start + more)
            found = [at for at, each in enumerate(some, start) if each == item]
            yield from found if is_forward else reversed(found)
            done += more

    def splice(self, at: int, gone: int, items: Sequence[bytes] = ()) -> None:
        """Replace the `gone` items starting at index `at` with `items`."""
        stop = at + gone
        if self.home and at > 0 and stop < len(self) and (gone or items):  # A change in the middle.
            (first, before), (last, behind) = self._place(at), self._place(stop)
            low, high = at, stop
            if isinstance(self._parts[first], Span):
                low -= before
            if isinstance(self._parts[last], Span) and behind:
                high += _size(self._parts[last]) - behind
            items = [*self.read(low, at), *items, *self.read(stop, high)]
            at, gone = low, high - low
        if self.home and gone:
            (first, begin), (last, _) = self._place(at), self._place(at + gone)
            whole = self._parts[first + bool(begin) : last]
            self.dropped += [span.number for span in _spans(whole)]
        if gone and at == 0:
            self.do("LPOP", gone)
        elif gone and at + gone == len(self):
            self.do("RPOP", gone)
        elif gone:
            self.do("LPUT", at, gone, *items)
            return
        if items and at == len(self):
            self.do("RPUSH", *items)
        elif items and at == 0:
            self.do("LPUSH", *reversed(items))
        elif items:
            self.do("LPUT", at, 0, *items)

    def cut(self) -> list[tuple[int, list[bytes]]]:
        """Move long ends, and all inline items between segments, into new segments.

        Returns:
            The number and items of each new segment.
        """
        parts = self._parts
        runs: list[tuple[int, Part]] = []
        if len(parts) <= 2 or any(effect[0] == "LPUT" for effect in self.effects):
            at = 0
            for part in parts:
                runs.append((at, part))
                at += _size(part)
        else:
            runs = [(0, parts[0]), (len(self) - _size(parts[-1]), parts[-1])]
        made: list[tuple[int, list[bytes]]] = []
        for at, run in runs:
            if isinstance(run, Span):
                continue
            weight = sum(map(len, run)) + ITEM_BYTES * len(run)
            if weight <= 2 * PIECE_BYTES and (at == 0 or at + len(run) == len(self)):
                continue
            for items in _evenly([*run], weight):
                made.append((self._next, items))
                self.do("LCUT", at, len(items), self._next)
                at += len(items)
        return made

    def settle(self, home: bytes, owner: bytes) -> None:
        """Set the list's owner record and owning key.

        They must come first in the stored value, so this forces a full rewrite.
        """
        self.do("LHOME", home, owner, self._next)
        self.data = None

    def _place(self, at: int) -> tuple[int, int]:
        """Return the index of the part that holds item `at`, and the item's offset in that part.

        If `at` is the list's length, the index is one past the last part. The search starts from
        the nearer end.
        """
        parts = self._parts
        if 2 * at < self._length:
            index = 0
            while at >= (size := _size(parts[index])):
                index, at = index + 1, at - size
            return index, at
        index, begins = len(parts), self._length
        while at < begins:
            index -= 1
            begins -= _size(parts[index])
        return index, at - begins

    def _replace(self, at: int, gone: int, new: Part) -> None:
        if not (type(at) is type(gone) is int and 0 <= at <= at + gone <= self._length):
            raise IndexError("list range out of bounds")
        parts = self._parts
        (first, begin), (last, end) = self._place(at), self._place(at + gone)
        self._length += _size(new) - gone
        # Include a neighbor on each side, with which the new part may merge.
        low = max(first - 1, 0)
        row = parts[low:first]
        if begin:
            row.append(_slice(parts[first], 0, begin))
        row.append(new)
        if last < len(parts):
            row.append(_slice(parts[last], end, _size(parts[last])) if end else parts[last])
        joined: list[Part] = []
        for part in row:
            if joined and isinstance(joined[-1], list) and isinstance(part, list):
                joined[-1] += part
            elif _size(part):
                joined.append(part)
        parts[low : last + 1] = joined

    # Effect implementations

    def _push_first(self, args: Sequence[Any]) -> None:
        self._put((0, 0, *reversed(args)))

    def _push_last(self, args: Sequence[Any]) -> None:
        self._put((len(self), 0, *args))

    def _pop_first(self, args: Sequence[Any]) -> None:
        (count,) = args
        self._put((0, count))

    def _pop_last(self, args: Sequence[Any]) -> None:
        (count,) = args
        self._put((len(self) - count, count))

    def _put(self, args: Sequence[Any]) -> None:
        at, gone, *items = args
        expect_texts(items)
        parts = self._parts
        # The common case is an in-place update.
        if len(parts) == 1 or (parts and at + gone in (gone, len(self))):
            part = parts[-1] if at else parts[0]
            begin = at and at - (len(self) - _size(part))
            if isinstance(part, list) and 0 <= begin <= begin + gone <= len(part) > gone:
                part[begin : begin + gone] = items
                self._length += len(items) - gone
                return
        self._replace(at, gone, items)

    def _cut(self, args: Sequence[Any]) -> None:
        at, count, number = args
        self._replace(at, count, _span(number, 0, count))
        self._next = number + 1

    def _push_pieces(self, args: Sequence[Any]) -> None:
        if not self.home:
            raise ValueError("a list with segments must have an owner record")
        spans = [_span(*each) for each in zip(args[::3], args[1::3], args[2::3], strict=True)]
        self._parts += spans
        self._length += sum(map(_size, spans))

    def _home(self, args: Sequence[Any]) -> None:
        self.home, self.owner, self._next = args
        expect_texts(args[:2])
        _span(self._next, 0, 1)

    verbs: ClassVar[Mapping[str, Verb]] = {
        "LPUSH": _push_first,
        "RPUSH": _push_last,
        "LPOP": _pop_first,
        "RPOP": _pop_last,
        "LPUT": _put,
        "LHOME": _home,
        "LCUT": _cut,
        "RPIECES": _push_pieces,
    }


def _span(number: Any, start: Any, stop: Any) -> Span:
    """Validate a span, because another program may have written the stored value."""
    if {type(number), type(start), type(stop)} != {int} or not 0 <= start < stop < 2**32:
        raise ValueError("invalid segment span")
    return Span(number, start, stop)


def _size(part: Part) -> int:
    return part.stop - part.start if isinstance(part, Span) else len(part)


def _slice(part: Part, start: int, stop: int) -> Part:
    if isinstance(part, Span):
        return Span(part.number, part.start + start, part.start + stop)
    return part[start:stop]


def _spans(parts: Sequence[Part]) -> list[Span]:
    return [part for part in parts if isinstance(part, Span)]


def _evenly(items: list[bytes], weight: int) -> Iterator[list[bytes]]:
    """Split items into segments of at least `PIECE_BYTES`, unless their total is smaller."""
    begin = taken = 0
    for at, item in enumerate(items, 1):
        taken += len(item) + ITEM_BYTES
        if taken >= PIECE_BYTES and weight - taken >= PIECE_BYTES:
            yield items[begin:at]
            begin, weight, taken = at, weight - taken, 0
    yield items[begin:]
