"""Converts the text of a CSV cell to the JSON value of a model's field. This performs no I/O.

The field's type decides, never the look of the text, and a spelling with two readings is rejected.
The lax modes of msgspec and pydantic would not do: they read `1.000` as 1, and a spreadsheet's day
number as a time in 1970.
"""

import re
from collections.abc import Callable, Iterable, Mapping
from datetime import date, datetime, time
from decimal import Decimal
from enum import Enum
from typing import Any, Final

import msgspec

from shardkv.errors import InvalidArgument
from shardkv.records.models.base import Variant
from shardkv.settings.values import parse_boolean
from shardkv.util.text import quoted

_NUMBER: Final = re.compile(r"[-+]?(?:[0-9]+\.?[0-9]*|\.[0-9]+)(?:[eE][-+]?[0-9]+)?")
_INTEGER: Final = re.compile(r"([-+]?[0-9]+)(?:\.00?)?")


def _matched(pattern: re.Pattern[str], text: str) -> str:
    if (found := pattern.fullmatch(text)) is None:
        raise ValueError
    return found[found.lastindex or 0]


def _time_of(cls: type[datetime | time], text: str) -> Any:
    if _NUMBER.fullmatch(text):  # ISO 8601 would take some timestamps for dates without hyphens.
        raise ValueError
    return cls.fromisoformat(text)


def _date(text: str) -> str:
    if (moment := _time_of(datetime, text)).timetz() != time():
        raise ValueError
    return str(moment.date())


_FORMS: Final[Mapping[type, tuple[str, Callable[[str], object]]]] = {
    bool: ("true or false", parse_boolean),
    int: ("an integer such as 1234", lambda text: int(_matched(_INTEGER, text))),
    float: ("a number such as 1234.5", lambda text: Decimal(_matched(_NUMBER, text))),
    Decimal: ("a number such as 1234.5", lambda text: _matched(_NUMBER, text)),
    datetime: ("a time such as 2030-05-31 14:30", lambda text: _time_of(datetime, text)),
    date: ("a date such as 2030-05-31", _date),
    time: ("a time such as 14:30", lambda text: _time_of(time, text)),
    list: ("JSON", lambda text: msgspec.json.decode(text, type=msgspec.Raw)),
}
"""For each class, what a cell must hold and the function that reads it. Subclasses come first."""


class CellReader:
    """Reads the cells of one field. If the field can hold text, they stay as they are.

    Args:
        has_validators: Whether the model has code that may know another spelling.
    """

    def __init__(self, variants: Iterable[Variant], has_validators: bool) -> None:
        classes = [cls for variant in variants for cls in _stored_classes(variant)]
        self.is_text = not classes or any(cls is object or issubclass(cls, str) for cls in classes)
        bases = [next((base for base in _FORMS if issubclass(cls, base)), None) for cls in classes]
        self._forms = [_FORMS[base] for base in _FORMS if base in bases]
        self._has_other_class = None in bases
        self._is_decimal = bases == [Decimal]
        self._has_validators = has_validators

    def read(self, column: str, cell: str) -> object:
        """Return a value for msgspec to encode, in which a `Decimal` stands for a number."""
        if self.is_text:
            return cell
        text = cell.strip()
        for _, read in self._forms:
            try:
                return read(text)
            except ValueError, RecursionError:
                continue
        if self._has_other_class or (self._has_validators and not _NUMBER.fullmatch(text)):
            return cell
        expected = " or ".join([form for form, _ in self._forms])
        raise InvalidArgument(f"{quoted(column)} must be {expected}, not {quoted(cell)}")

    def exact(self, value: msgspec.Raw) -> object:
        """Return a member of a JSON row. pydantic would read a number for a decimal as a float."""
        if self._is_decimal and _NUMBER.fullmatch(text := str(value, "utf-8")):
            return text
        return value


def _stored_classes(variant: Variant) -> list[type]:
    """Return the classes of a type's stored values. `list` stands for arrays and objects."""
    cls = variant.cls or object
    if issubclass(cls, Enum):
        return [type(each.value) for each in cls]
    return [list if cls in (dict, tuple, set, frozenset) or variant.members is not None else cls]
