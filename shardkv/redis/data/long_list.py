"""What lists are made of (pure). A long one has most of its items in *pieces*: `list_segments.py`.

A list is a row of *parts*. Each is some items, or a `Span` of a piece. A piece never changes. So a
push touches the items at an end, a pop shortens a span, and a change in the middle takes the items
of the pieces that it touches, and drops these. Each piece has one span at most.
"""

from collections.abc import Callable, Iterator, Mapping, Sequence
from typing import Any, ClassVar, Final, NamedTuple, TypeAlias

from shardkv.limits import KIB
from shardkv.redis.data.replies import ErrorReply
from shardkv.redis.data.structures import CHANGED, Effect, Value, Verb, expect_texts

PIECE_BYTES: Final = 16 * KIB
"""A piece has about so much, up to twice that. An end with more than that is cut into pieces."""
ITEM_BYTES: Final = 8
"""What an item counts besides its bytes."""
NEARBY: Final = 3
"""So many parts to each side are read with a piece that is missing: pops go on there."""


class Span(NamedTuple):
    """The items `[start, stop)` of a piece."""

    number: int
    start: int
    stop: int


Part: TypeAlias = list[bytes] | Span
Fetch: TypeAlias = Callable[[bytes, Sequence[Span], Sequence[Span]], Sequence[list[bytes]]]
"""Gives the items of spans of the list with this home. Others are named that may soon be wanted."""


class List(Value):
    """
    Attributes:
        home: What the names of its pieces begin with; empty: it never had any.
        owner: The name of the key that these belong to.
        dropped: Pieces that commands have left no span of, since it was read.
        fetch: Of the run that has it.
    """

    kind = b"list"

    def __init__(self) -> None:
        super().__init__()
        self.home = self.owner = b""
        self.dropped: list[int] = []
        self.fetch: Fetch | None = None
        self._parts: list[Part] = []  # none is empty, and no items stand beside items
        self._length = 0
        self._next = 0  # the number of the next piece

    def __len__(self) -> int:
        return self._length

    def __deepcopy__(self, _: object) -> "List":
        """No piece belongs to two lists."""
        copy = List()
        copy.splice(0, 0, self.read(0, len(self)))
        return copy

    @property
    def pieces(self) -> list[int]:
        """The numbers of those that it has."""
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
        """The items from `start` on, before `stop`. Raises what `fetch` does."""
        if start >= stop:
            return []
        (first, begin), (last, end) = self._place(start), self._place(stop - 1)
        parts = self._parts[first : last + 1]
        parts[-1] = _slice(parts[-1], begin if first == last else 0, end + 1)
        if first < last:
            parts[0] = _slice(parts[0], begin, _size(parts[0]))
        fetched: Iterator[list[bytes]] = iter(())
        if spans := _spans(parts):
            if self.fetch is None:  # pieces without a home
                raise ErrorReply(CHANGED)
            nearby = self._parts[max(first - NEARBY, 0) : last + 1 + NEARBY]
            fetched = iter(self.fetch(self.home, spans, _spans(nearby)))
        found: list[bytes] = []
        for part in parts:
            found += next(fetched) if isinstance(part, Span) else part
        return found

    def places(self, item: bytes, is_forward: bool = True, longest: int = 0) -> Iterator[int]:
        """Where this item stands among the `longest` (0: all) at one end. Whoever stops early has
        read few pieces."""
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
        """Put these items in the place of the `gone` ones from `at` on."""
        stop = at + gone
        if self.home and at > 0 and stop < len(self) and (gone or items):  # in the middle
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
        """Make pieces of ends that have grown long, and of all items between pieces. Returns them
        with their numbers."""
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
        """Say where its pieces lie, and whose they are. That is stored first, so it is written
        anew."""
        self.do("LHOME", home, owner, self._next)
        self.data = None

    def _place(self, at: int) -> tuple[int, int]:
        """Which part has this item, and where; behind the last part for the length. It is looked
        for from the nearer end."""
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
        low = max(first - 1, 0)  # with a neighbour to each side, which it may join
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

    # The verbs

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
        if len(parts) == 1 or (parts and at + gone in (gone, len(self))):  # most: in place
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
    """What was stored may come from another program."""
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
    """The items as pieces, none of which is light, unless all are together."""
    begin = taken = 0
    for at, item in enumerate(items, 1):
        taken += len(item) + ITEM_BYTES
        if taken >= PIECE_BYTES and weight - taken >= PIECE_BYTES:
            yield items[begin:at]
            begin, weight, taken = at, weight - taken, 0
    yield items[begin:]
