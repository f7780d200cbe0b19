"""The list data structure: a tree whose keys only define the order of the items.

A key is a tuple of integers. A push takes the next integer beyond one end, and so reads nothing. An
insert in the middle takes a key between those of its neighbors, which may have to be longer, as 2.5
is longer than 2 and 3.
"""

from collections.abc import Iterator, Mapping, Sequence
from itertools import count
from typing import Any, ClassVar, Final

from shardkv.redis.data.structures import Effect, Value, Verb, check_bytes
from shardkv.redis.data.tree import Tree

type Position = tuple[int, ...]

GAP: Final = 2**16
"""Distance between inserted keys where there is room, so that later inserts fit between them."""
KEY_LENGTH_MAX: Final = 8
"""An insert that would need a longer key gives the surrounding items shorter keys."""


class List(Value):
    """A Redis list."""

    kind = b"list"

    def __init__(self) -> None:
        self._items = Tree()
        self._low = self._high = 0  # Every key starts with a number in `[low, high)`.
        super().__init__(self._items)

    def __len__(self) -> int:
        return len(self._items)

    def as_effects(self) -> Iterator[Effect]:
        yield ("RPUSH", *self.read(0, len(self)))

    def metadata(self) -> Iterator[Effect]:
        yield ("LENDS", self._low, self._high)

    def read(self, start: int, stop: int) -> list[bytes]:
        """Return the items in `[start, stop)`."""
        return [item for _, item in self._items.slice(start, stop)]

    def indexes_of(self, item: bytes, is_forward: bool = True, maxlen: int = 0) -> Iterator[int]:
        """Yield the indexes of `item` among the `maxlen` items (0 for all) at one end.

        Segments are read lazily, so a caller that stops early reads few of them.
        """
        length = len(self)
        done, total = 0, min(maxlen or length, length)
        while done < total:
            more = min(max(3 * done, 64), total - done)
            start = done if is_forward else length - done - more
            some = self.read(start, start + more)
            found = [at for at, each in enumerate(some, start) if each == item]
            yield from found if is_forward else reversed(found)
            done += more

    def splice(self, at: int, removed: int, items: Sequence[bytes] = ()) -> None:
        """Replace the `removed` items starting at index `at` with `items`."""
        if removed and items:
            self.apply("LPUT", at, removed, *items)
        elif removed and at == 0:
            self.apply("LPOP", removed)
        elif removed and at + removed == len(self):
            self.apply("RPOP", removed)
        elif items and at == len(self):
            self.apply("RPUSH", *items)
        elif items and at == 0:
            self.apply("LPUSH", *reversed(items))
        elif removed or items:
            self.apply("LPUT", at, removed, *items)

    def _insert(self, at: int, items: Sequence[bytes]) -> None:
        keys = self._new_keys(at, at, len(items))
        if len(keys[0]) > KEY_LENGTH_MAX:
            start = stop = at
            while len(keys[0]) > KEY_LENGTH_MAX // 2:
                margin = stop - start + 1
                start, stop = max(start - margin, 0), min(stop + margin, len(self))
                keys = self._new_keys(start, stop, stop - start + len(items))
            items = [*self.read(start, at), *items, *self.read(at, stop)]
            self._items.remove(start, stop)
        self._items.insert(zip(keys, items, strict=True))

    def _new_keys(self, start: int, stop: int, number: int) -> list[Position]:
        """Return ascending keys for items that take the place of those in `[start, stop)`."""
        if stop == len(self):
            self._high += number
            return [(n,) for n in range(self._high - number, self._high)]
        if start == 0:
            self._low -= number
            return [(n,) for n in range(self._low, self._low + number)]
        (left, _), (right, _) = self._items.slices([(start - 1, start), (stop, stop + 1)])
        return _keys_between(left, right, number)

    # Effect implementations

    def _put(self, args: Sequence[Any]) -> None:
        at, removed, *items = args
        check_bytes(items)
        if not (type(at) is type(removed) is int and 0 <= at <= at + removed <= len(self)):
            raise IndexError("list range out of bounds")
        if shared := min(removed, len(items)):
            replaced = zip(self._items.slice(at, at + shared), items, strict=False)
            self._items.update({key: item for (key, _), item in replaced})
        if removed > shared:
            self._items.remove(at + shared, at + removed)
        elif len(items) > shared:
            self._insert(at + shared, items[shared:])

    def _set_ends(self, args: Sequence[Any]) -> None:
        self._low, self._high = map(int, args)

    verbs: ClassVar[Mapping[str, Verb]] = {
        "LPUSH": lambda self, args: self._put((0, 0, *reversed(args))),
        "RPUSH": lambda self, args: self._put((len(self), 0, *args)),
        "LPOP": lambda self, args: self._put((0, args[0])),
        "RPOP": lambda self, args: self._put((len(self) - args[0], args[0])),
        "LPUT": _put,
        "LENDS": _set_ends,
    }


def _keys_between(left: Position, right: Position, number: int) -> list[Position]:
    """Return the shortest ascending keys that all lie strictly between `left` and `right`."""
    for depth in count():
        prefix = left[:depth]
        low = left[depth] if depth < len(left) else None
        high = right[depth] if right[:depth] == prefix else None
        if low is None:
            low = (GAP if high is None else high) - GAP * (number + 1)
        step = GAP if high is None else (high - low) // (number + 1)
        if step:
            return [(*prefix, low + step * n) for n in range(1, number + 1)]
    raise AssertionError("there is always room after the last number of `left`")
