"""Keeps the members of a record that a model does not know. This performs no I/O.

During a rolling deployment, an older model rewrites records that a newer one has written. The
stored JSON is walked beside the object that the model reads from it, to find the members that no
field accounts for. Each is copied, byte for byte, to the object that has taken the place of its
own, unless that has another class. If that place is unclear, the write is refused.
"""

from collections import defaultdict, deque
from collections.abc import Callable, Collection, Container, Mapping, Sequence, Set
from typing import Any, Final, NamedTuple
from uuid import UUID

import msgspec
from msgspec import Raw

from shardkv.errors import ValueChanged
from shardkv.records.comparison import fields_of, have_one_class, unwrapped

_decode: Final = msgspec.json.Decoder(dict[str, Raw] | list[Raw] | str | float | bool | None).decode


class _Level(NamedTuple):
    """One JSON object or array, beside the value that it stands for.

    Attributes:
        texts: Its members by name, or its items by position.
        parts: For each attribute, key or position of the value: its place in `texts`, and its part.
        unknown: The texts that belong to no part.
    """

    texts: dict[Any, Raw]
    is_array: bool
    parts: dict[Any, tuple[Any, Any]]
    unknown: dict[Any, Raw]


class _Found(NamedTuple):
    """A stored value that has unknown members, at its own level or in the parts `below`."""

    value: Any
    text: Raw
    level: _Level
    below: dict[Any, "_Found"]

    @property
    def names(self) -> list[Any]:
        return [*self.level.unknown, *[name for each in self.below.values() for name in each.names]]


class UnknownMembers:
    """Works on the records of one model.

    Args:
        names: For each class in the model, the names under which each attribute may be stored.
    """

    def __init__(self, names: Mapping[Any, dict[str, list[Any]]]) -> None:
        self._names = names

    def keep(
        self, stored: bytes, old: Any, data: bytes, new: Any, reads_back: Callable[[bytes], bool]
    ) -> bytes:
        """Return the JSON of a new value with the unknown members of the stored one.

        Args:
            reads_back: Returns whether a text reads as the new value.
        """
        if (found := self._find(Raw(stored), old)) is None:
            return data

        def merge(names: Container[Any]) -> bytes:
            return bytes(self._copy(found, Raw(data), new, names))

        if reads_back(merged := merge(names := set(found.names))):
            return merged
        # A validator reads some of them, for example to convert an older form of the record.
        merged = merge({name for name in names if reads_back(merge({name}))})
        return merged if reads_back(merged) else data

    def check_none(self, data: bytes, value: Any) -> None:
        """Raise `ValueChanged` if the JSON that a value was read from has an unknown member."""
        if (found := self._find(Raw(data), value)) is not None:
            error = ValueChanged("is not a field of the model, and would be lost")
            while not found.level.unknown:
                name, found = next(iter(found.below.items()))
                error.path.append(name)
            error.path.append(found.names[0])
            raise error

    def _find(self, text: Raw, value: Any) -> _Found | None:
        if (level := self._open(text, value := unwrapped(value))) is None:
            return None
        found = {key: self._find(level.texts[at], part) for key, (at, part) in level.parts.items()}
        below = {key: each for key, each in found.items() if each is not None}
        return _Found(value, text, level, below) if level.unknown or below else None

    def _copy(self, found: _Found, text: Raw, value: Any, names: Container[Any]) -> Raw:
        level = self._open(text, value := unwrapped(value))
        is_model = fields_of(value) is not None
        if level is None or level.is_array != found.level.is_array:
            return text
        if (is_model or fields_of(found.value) is not None) and not have_one_class(
            value, found.value
        ):
            return text
        if isinstance(found.value, Set):  # Its items are not in the order of their texts.
            if found.value & set(value) and found.value != value:
                raise _unclear(found)
            return found.text if found.value == value else text
        moves = _match(found, [*value]) if level.is_array and not is_model else None
        for key, each in found.below.items():
            if (target := key if moves is None else moves.get(key)) in level.parts:
                at, part = level.parts[target]
                try:
                    level.texts[at] = self._copy(each, level.texts[at], part, names)
                except ValueChanged as error:
                    error.path.insert(0, target)
                    raise
        kept = {name: each for name, each in found.level.unknown.items() if name in names}
        texts = level.texts | {name: each for name, each in kept.items() if name not in level.texts}
        if level.is_array and [*texts] != [*range(len(texts))]:
            raise _unclear(found)
        return Raw(msgspec.json.encode([*texts.values()] if level.is_array else texts))

    def _open(self, text: Raw, value: Any) -> _Level | None:
        """Return None for a scalar, and for a value that a serializer gives another structure."""
        fields = fields_of(value)
        if fields is None and (isinstance(value, str | bytes) or not isinstance(value, Collection)):
            return None
        json = _decode(text)
        known: set[Any] = set()
        parts: dict[Any, tuple[Any, Any]]
        if type(json) is dict and fields is not None:
            names = {name: [name] for name in fields} | self._names_in(value)
            known = {name for each in names.values() for name in each}
            places = {key: next((at for at in names[key] if at in json), None) for key in fields}
            parts = {key: (at, fields[key]) for key, at in places.items() if at is not None}
        elif type(json) is dict and isinstance(value, Mapping):
            # A `TypedDict` can have fewer keys than its text, but only keys that are text.
            in_order = dict(zip(value, json, strict=False)) if len(value) == len(json) else {}
            places = {key: key if key in json else in_order.get(key) for key in value}
            parts = {key: (at, value[key]) for key, at in places.items() if at is not None}
        elif type(json) is list and hasattr(value, "__struct_config__"):  # It is `array_like`.
            known = {0} if value.__struct_config__.tag is not None else set()
            items = enumerate((fields or {}).items(), len(known))
            parts = {key: (at, part) for at, (key, part) in items if at < len(json)}
        elif type(json) is list and fields is None and len(json) == len(value):
            parts = {at: (at, part) for at, part in enumerate(value)}
        else:
            return None
        texts: dict[Any, Raw] = json if type(json) is dict else dict(enumerate(json))
        known |= {at for at, _ in parts.values()}
        unknown = {at: each for at, each in texts.items() if at not in known}
        return _Level(texts, type(json) is list, parts, unknown)

    def _names_in(self, value: object) -> dict[str, list[Any]]:
        if (names := self._names.get(type(value))) is None:  # pydantic's `Box` for `Box[int]`
            related = [each for cls, each in self._names.items() if issubclass(cls, type(value))]
            return related[0] if related else {}
        return names


def _match(found: _Found, new: Sequence[Any]) -> dict[int, int]:
    """Return the new position of each item of a list that is still there, changed or not."""
    old = [*found.value]
    # A field that is not stored may get another value from every read.
    samples = [each.level.parts for each in found.below.values()]
    names = [name for name in samples[0] if all(name in each for each in samples)]
    old_rows, new_rows = ([_row(item, names) for item in items] for items in (old, new))
    moves: dict[int, int] = {}
    for column in (None, _identifier(names, old_rows)):  # first the unchanged items
        taken = set(moves.values())
        free = defaultdict[str, deque[int]](deque)
        for at, row in enumerate(new_rows):
            if at not in taken:
                free[repr(row.get(column, row))].append(at)
        for at, row in enumerate(old_rows):
            if at not in moves and (positions := free[repr(row.get(column, row))]):
                moves[at] = positions.popleft()
    # A new item in the place of a missing one could be that item with another identifier.
    places = set(_predecessors(len(new), set(moves.values())).values())
    for at, before in _predecessors(len(old), moves.keys()).items():
        if at in found.below and moves.get(before, -1) in places:
            raise _unclear(found.below[at])
    return moves


def _row(item: Any, names: Sequence[Any]) -> dict[Any, Any]:
    parts = fields_of(item := unwrapped(item)) or item
    if not isinstance(parts, Mapping):
        return {0: item}
    return {name: parts.get(name) for name in names}


def _identifier(names: Sequence[Any], rows: Sequence[Mapping[Any, Any]]) -> Any:
    """Return the field that tells items apart: `id`, or else the first such text, or any other."""
    distinct = [name for name in names if len({repr(row.get(name)) for row in rows}) == len(rows)]
    texts = [name for name in distinct if isinstance(rows[0].get(name), str | UUID)]
    return "id" if "id" in distinct else next(iter(texts + distinct[:1]), None)


def _predecessors(count: int, matched: Container[int]) -> dict[int, int]:
    """Return the last matched position before each of the others, or -1 if there is none."""
    found, last = {}, -1
    for at in range(count):
        if at in matched:
            last = at
        else:
            found[at] = last
    return found


def _unclear(found: _Found) -> ValueChanged:
    return ValueChanged(
        f"has changed so much that it could lose the member {found.names[0]!r}, which the model "
        "does not know"
    )
