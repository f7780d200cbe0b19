"""The values of an indexed field: their kind, their order and their stored form.

This performs no I/O. A field is *usual* if it stores its values as msgspec and pydantic do by
default. An index can order those. Any other value is looked up in the form that the field's own
serializer gives it.
"""

from collections.abc import Mapping, Sequence
from datetime import UTC, date, datetime, time, timedelta, timezone
from decimal import Decimal
from enum import Enum
from pathlib import PurePath, PureWindowsPath
from typing import Any, Final
from uuid import UUID

from shardkv.errors import InvalidArgument
from shardkv.protocol.index_fields import CONVERTED, MISFIT, Kind, term_for
from shardkv.records.comparison import check_equal, unwrapped
from shardkv.records.models.base import Member, unless_rejected
from shardkv.util.text import quoted

_AWARE: Final = datetime(2030, 5, 1, 2, tzinfo=UTC)
_KINDS: Final[Mapping[type, tuple[Kind, Sequence[Any]]]] = {
    bool: (Kind.BOOLEAN, [True]),
    int: (Kind.NUMBER, [1]),
    float: (Kind.NUMBER, [1.0]),
    str: (Kind.TEXT, ["ab"]),
    datetime: (Kind.DATETIME, [_AWARE, _AWARE.replace(tzinfo=None)]),
    date: (Kind.DATE, [_AWARE.date()]),
    time: (Kind.TIME, [_AWARE.time()]),
    UUID: (Kind.UUID, [UUID(int=10)]),
    Decimal: (Kind.DECIMAL, [Decimal("1.000000000000000000001")]),
}
"""The kind of each class, and values that show whether a serializer writes the usual form."""
_PLAIN_KINDS: Final = frozenset({Kind.ANY, Kind.BOOLEAN, Kind.NUMBER, Kind.TEXT})
_INCOMPARABLE_AS_TEXT: Final = (bytes, timedelta, PureWindowsPath)


class FieldValues:
    """What one field can hold. Raises `InvalidArgument` if no index could compare that.

    Args:
        classes: See `Variant.cls`.

    Attributes:
        has_order: Whether Python orders the values, and does so as an index does.
        has_text: Whether a value can be a `str` that is stored as it is.
    """

    def __init__(self, name: str, member: Member, classes: Sequence[Any]) -> None:
        self._name, self._member = name, member
        self._classes = tuple(dict.fromkeys(classes))
        kinds = set(map(_kind_of, classes))
        # A serializer can store None as another value, such as empty text.
        self._none = self._through_field(None)
        self._is_usual = (
            None not in kinds and self._none is None and all(map(self._writes_as_usual, classes))
        )
        self._check_comparable(kinds)
        self.kind = (self._is_usual and len(kinds) == 1 and next(iter(kinds))) or Kind.ANY
        self.has_text = self._is_usual and any(
            cls is object or issubclass(cls, str) for cls in classes
        )
        self.has_order = (
            self._is_usual
            and (len(kinds) == 1 or kinds <= _PLAIN_KINDS)
            and all(cls is object or _has_usual_order(cls) for cls in classes)
        )

    def to_json(self, value: object, *, is_bound: bool = False) -> object:
        """Return what the model stores for a value, or raise `InvalidArgument`."""
        if (value := unwrapped(value)) is None:
            return self._none
        stored = self._as_usual(value) if self._is_usual else None
        if is_bound and self.kind is Kind.ANY and stored != value:
            stored = None  # Python could not compare it with the field's text.
        if stored is None and not is_bound and self._may_serialize(value):
            stored = self._through_field(value)
        if stored is not None:
            return stored
        name, given = quoted(self._name), type(value).__name__
        if self._classes == (object,):
            raise InvalidArgument(
                f"cannot compare {name} with a {given}, which JSON does not have; pass the stored "
                "text or number, or declare the field's type in a model"
            )
        held = " | ".join([cls.__name__ for cls in self._classes if cls]) or "a custom type"
        raise InvalidArgument(
            f"cannot look up this {given} in {name}, which holds {held}; pass a value that the "
            "field stores and reads back unchanged"
        )

    def _may_serialize(self, value: object) -> bool:
        """Return whether equal values of this class have the same stored form."""
        is_decimal = self.kind is Kind.DECIMAL or isinstance(value, Decimal)
        return not is_decimal and not isinstance(value, _INCOMPARABLE_AS_TEXT)

    def _as_usual(self, value: object) -> object:
        """Return the JSON value of a value that has the field's type, or is its stored form."""
        stored = usual_form(value)
        if self.kind is Kind.ANY:
            is_allowed = isinstance(value, self._classes) and _kind_of(type(value)) not in CONVERTED
        elif isinstance(value, Enum):
            is_allowed = type(value) in self._classes
        else:
            is_allowed = _kind_of(type(value)) is self.kind
        is_stored_form = stored == value and not (self.kind is Kind.DECIMAL and type(stored) is str)
        if not (is_allowed or is_stored_form):
            return None
        return stored if self.kind is Kind.ANY or term_for(self.kind, stored) != MISFIT else None

    def _through_field(self, value: object) -> object:
        """Return what the field's serializer writes, if the field reads that as the same value."""
        write, read = self._member.serializer, self._member.validator
        if write is None or read is None:
            return str(value) if not self._is_known and isinstance(value, PurePath | str) else None

        def convert() -> object:
            back = read(stored := write(value))
            if type(value) is not str or write(back) != value:  # It is not the stored text.
                check_equal(value, back)
            return stored

        return unless_rejected(convert)

    @property
    def _is_known(self) -> bool:
        return all(map(_kind_of, self._classes))

    def _writes_as_usual(self, cls: Any) -> bool:
        if (write := self._member.serializer) is None:
            return True
        kind = _kind_of(cls) or Kind.ANY

        def is_usual(sample: object) -> bool:
            stored = unless_rejected(lambda: write(sample))
            return term_for(kind, stored) == term_for(kind, usual_form(sample))

        if issubclass(cls, Enum):
            return all(map(is_usual, cls))
        _, samples = _KINDS.get(_bases(cls)[0], _KINDS[str])
        others = [each for each in samples if not is_usual(each)]  # It may be unable to hold these.
        return len(others) < len(samples) and all(
            self._through_field(each) is None for each in others
        )

    def _check_comparable(self, kinds: set[Kind | None]) -> None:
        for cls in filter(None, self._classes):
            if issubclass(cls, _INCOMPARABLE_AS_TEXT):
                raise not_indexable(
                    self._name,
                    f"{cls.__name__} is stored as text that does not compare like the value; "
                    "index an int, float, Decimal or str field instead",
                )
        if len(kinds) > 1 and kinds & CONVERTED:
            raise not_indexable(self._name, "it mixes times or Decimals with another type")
        if not self._is_usual:
            if Kind.DECIMAL in kinds:
                raise not_indexable(self._name, "its serializer does not store a Decimal as text")
            elsewhere = _AWARE.astimezone(timezone(timedelta(hours=1)))
            first, second = self._through_field(_AWARE), self._through_field(elsewhere)
            if None not in (first, second) and first != second:
                raise not_indexable(self._name, "its serializer gives one instant several forms")


def not_indexable(path: str, reason: str) -> InvalidArgument:
    return InvalidArgument(f"cannot index {quoted(path)}: {reason}")


def _bases(cls: type) -> list[Any]:
    """Return the classes with a kind that a class derives from, and finally `object`."""
    return [*[base for base in _KINDS if issubclass(cls, base)], object]


def _has_usual_order(cls: Any) -> bool:
    return any(cls.__lt__ is base.__lt__ for base in _bases(cls)[:-1])


def _kind_of(cls: Any) -> Kind | None:
    """Return the kind of a class, or None if only its serializer knows how it is stored."""
    if cls is None or cls is object:
        return None if cls is None else Kind.ANY
    if issubclass(cls, Enum):
        kinds = {_kind_of(type(each.value)) for each in cls.__members__.values()}
        return kinds.pop() if len(kinds) == 1 else Kind.ANY
    base = _bases(cls)[0]
    return None if base is object else _KINDS[base][0]


def usual_form(value: object) -> object:
    """Return the JSON scalar that usually stands for a value, or None if there is none."""
    if isinstance(value, Enum):
        return usual_form(value.value)
    if isinstance(value, str):
        return str.__str__(value)  # A subclass may override `__str__`.
    if isinstance(value, date | time):
        return value.isoformat()
    if isinstance(value, UUID | PurePath | Decimal):
        return str(value)
    return next((base(value) for base in (bool, int, float) if isinstance(value, base)), None)
