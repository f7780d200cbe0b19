"""Discovery of the log inside a student's Raft object, so that the visualization can show it.

This requires no support from the class. After `start` accepts a command, some list in the server
ends with an element that contains that command and the term. That list is taken to be the log, and
the positions of the two fields are assumed to be the same in every element. A log that is stored in
any other way is not shown.
"""

from collections.abc import Iterator, Mapping, Sequence
from typing import Any, Final, NamedTuple

from simulator.page.record import Slot, abbreviate

PLAIN: Final = (int, float, str, bytes, bool, type(None))


class Layout(NamedTuple):
    """The location of a log and the layout of its elements."""

    path: tuple[str, ...]
    """The attribute names that lead from the server to the list."""
    term: int | str
    command: int | str
    """`term` and `command` are each an index, a key or an attribute name within an element."""


class LogChange(NamedTuple):
    """A change to a log: the entries from index `first` onward are now `slots`."""

    base: int
    """The last index that is covered only by a snapshot."""
    first: int
    slots: list[Slot]


class _Read(NamedTuple):
    """A shallow copy of a server's list, as of the last read."""

    elements: list[Any]
    offset: int
    """The log index of the first element."""
    ours: int
    """The number of placeholder elements before the first entry, for a snapshot or index 0."""


class LogReader:
    """Reads the logs of one run's servers, which are all of the same class."""

    def __init__(self) -> None:
        self._layouts: list[Layout] = []
        self._indexes: dict[tuple[int, Any], int | None] = {}  # None if ambiguous
        self._reads: dict[int, _Read] = {}

    def taken(self, server: object, index: int, term: int, command: Any) -> None:
        """Learn the layout from a command that `server` has just accepted at `index` in `term`."""
        key = (term, command)
        self._indexes[key] = index if self._indexes.get(key, index) == index else None
        found = list(_layouts(server, term, command))
        both = [layout for layout in self._layouts if layout in found]
        self._layouts = both or self._layouts or found

    def read(self, number: int, server: object) -> LogChange | None:
        """Return the change to a server's log, or None if it is unchanged or cannot be found."""
        if not self._layouts:
            return None
        layout = self._layouts[0]
        log = _at(server, layout.path)
        if not isinstance(log, list) or not log:
            return None
        last = self._reads.get(number)
        same = 0  # length of the unchanged prefix
        if last is not None and log[0] is last.elements[0]:
            same = min(len(log), len(last.elements))
            while same > 0 and not _is_same(log[same - 1], last.elements[same - 1]):
                same -= 1
            if same == len(log) == len(last.elements):
                return None
        parts = [_parts(element) for element in log[same:]]
        pairs = [(one.get(layout.term), one.get(layout.command)) for one in parts]
        if last is not None and same > 0:
            offset, ours = last.offset, last.ours
        else:
            # Elements that were never proposed are placeholders for a snapshot or for index 0.
            known = [self._knows(pair) for pair in pairs]
            ours = known.index(True) if True in known else len(pairs)
            offset = self._offset(pairs, last)
        self._reads[number] = _Read(log[:], offset, ours)
        begin = max(ours, same)
        slots = [
            Slot(_number(term), abbreviate(command)) for term, command in pairs[begin - same :]
        ]
        return LogChange(max(offset + ours - 1, 0), offset + begin, slots)

    def forget(self, number: int) -> None:
        """Discard the cached log of a server that has restarted."""
        self._reads.pop(number, None)

    def _offset(self, pairs: Sequence[tuple[Any, Any]], last: _Read | None) -> int:
        for place in range(len(pairs) - 1, -1, -1):
            index = self._indexes.get(pairs[place]) if self._knows(pairs[place]) else None
            if index is not None:
                return index - place
        return 0 if last is None else last.offset

    def _knows(self, pair: tuple[Any, Any]) -> bool:
        try:
            return pair in self._indexes
        except TypeError:  # an unhashable value cannot be a command
            return False


def _is_same(one: object, other: object) -> bool:
    return one is other or bool(one == other)


def _layouts(server: object, term: int, command: Any) -> Iterator[Layout]:
    for path, log in _sequences(server):
        parts = _parts(log[-1])
        terms = [place for place, part in parts.items() if type(part) is int and part == term]
        commands = [
            place for place, part in parts.items() if type(part) is type(command)
            and part == command
        ]  # fmt: skip
        for at in terms:
            yield from (Layout(path, at, place) for place in commands if place != at)


def _sequences(server: object) -> Iterator[tuple[tuple[str, ...], Sequence[Any]]]:
    """Yield the nonempty lists among a server's attributes and their attributes."""
    for name, held in _attributes(server).items():
        if isinstance(held, list):
            if held:
                yield (name,), held
        elif not isinstance(held, PLAIN):
            for inner, within in _attributes(held).items():
                if isinstance(within, list) and within:
                    yield (name, inner), within


def _at(server: object, path: Sequence[str]) -> object:
    for name in path:
        server = _attributes(server).get(name)
    return server


def _attributes(thing: object) -> Mapping[str, Any]:
    """Return an object's attributes without invoking properties, which may have side effects."""
    return getattr(thing, "__dict__", {})


def _parts(element: object) -> Mapping[Any, Any]:
    """Return the fields of a log element, by position or name."""
    if isinstance(element, (list, tuple)):
        return dict(enumerate(element))
    if isinstance(element, Mapping):
        return element
    slots = getattr(type(element), "__slots__", ())
    named = {name: getattr(element, name, None) for name in slots if isinstance(name, str)}
    return dict(_attributes(element)) | named


def _number(term: object) -> int:
    return term if isinstance(term, int) else 0
