"""Converters between the scalar fields of a dataclass and JSON values.

The stored forms are those of msgspec.
"""

import math
import re
from base64 import b64decode, b64encode
from collections.abc import Callable, Sequence
from datetime import date, datetime, time, timedelta
from decimal import Decimal
from enum import Enum
from pathlib import PurePath
from types import NoneType
from typing import Any, Final, NamedTuple
from uuid import UUID

from shardkv.client.views.json_scalars import iso_text, to_json_scalar
from shardkv.errors import InvalidArgument


class Mismatch(ValueError):
    """A value does not have the declared type."""

    def __init__(self, reason: str) -> None:
        self.reason = reason
        self.path: list[str] = []
        """The fields that lead to the value, innermost first."""

    def __str__(self) -> str:
        return f"{'.'.join(reversed(self.path))}: {self.reason}" if self.path else self.reason


def expected(name: str, value: object) -> Mismatch:
    return Mismatch(f"expected {name}, not {'None' if value is None else type(value).__name__}")


class Converter(NamedTuple):
    """Converts the values of one type. Both functions raise `Mismatch` for any other value.

    Attributes:
        encode: Returns the JSON value of a Python value.
        decode: The inverse of `encode`.
        forms: The types of the JSON values.
        samples: Typical JSON values, which show whether another member of a union would read them.
        is_plain: Whether each value is equal to its JSON value.
    """

    encode: Callable[[Any], Any]
    decode: Callable[[Any], Any]
    forms: frozenset[type]
    samples: Sequence[object] = ()
    is_plain: bool = False


def _exactly(cls: type) -> Converter:
    def convert(value: Any) -> Any:
        if type(value) is cls or (isinstance(value, cls) and type(value) is not bool):
            return value
        raise expected("None" if cls is NoneType else cls.__name__, value)

    return Converter(convert, convert, frozenset({cls}), is_plain=True)


def _float(value: Any) -> float:
    if isinstance(value, float):
        if not math.isfinite(value):
            raise Mismatch(f"JSON cannot represent {value}")
        return value
    if not isinstance(value, int) or isinstance(value, bool):
        raise expected("float", value)
    if value.bit_length() > 1023 or float(value) != value:
        raise Mismatch("expected float, not an int that is too large for one")
    return float(value)


def _float_from_json(value: Any) -> float:
    """JavaScript writes 1e20 without an exponent, so an integer is rounded like any number."""
    return float(value) if type(value) is int and value.bit_length() <= 1023 else _float(value)


def _any(value: Any) -> Any:
    if isinstance(value, list):
        for each in value:
            _any(each)
    elif isinstance(value, dict):
        for key, each in value.items():
            if not isinstance(key, str):
                raise expected("str keys in an untyped dict", key)
            _any(each)
    elif isinstance(value, float):
        _float(value)
    elif value is not None and not isinstance(value, str | int):
        raise expected("a JSON value in an untyped field", value)
    return value


ANY: Final = Converter(
    _any, lambda value: value, frozenset({NoneType, bool, int, float, str, list, dict}), (), True
)
_PLAIN: Final[dict[type, Converter]] = {
    **{cls: _exactly(cls) for cls in (NoneType, bool, int, str)},
    float: Converter(_float, _float_from_json, frozenset({int, float}), is_plain=True),
}

_DURATION: Final = re.compile(
    r"(-?)P(?=.)(?:(\d+)D)?(?:T(?=.)(?:(\d+)H)?(?:(\d+)M)?(?:(\d+)(?:\.(\d+))?S)?)?"
)


def _duration_text(value: timedelta) -> str:
    size = abs(value)
    seconds = f"{size.seconds}.{size.microseconds:06}".rstrip("0").removesuffix(".")
    days = f"{size.days}D" if size.days or seconds == "0" else ""
    return f"{'-' if value.days < 0 else ''}P{days}{'' if seconds == '0' else f'T{seconds}S'}"


def _parse_duration(text: str) -> timedelta:
    if (match := _DURATION.fullmatch(text)) is None:
        raise ValueError("not an ISO 8601 duration")
    sign, days, hours, minutes, seconds, fraction = match.groups("0")
    total = (int(hours) * 60 + int(minutes)) * 60 + int(seconds)
    size = timedelta(int(days), total, int(fraction[:6].ljust(6, "0")))
    return -size if sign else size


def _datetime_parser(cls: type[datetime]) -> Callable[[str], datetime]:
    def parse(text: str) -> datetime:
        if len(text) <= len("2000-01-01"):  # Otherwise `datetime | date` would be ambiguous.
            raise ValueError("no time of day")
        return cls.fromisoformat(text)

    return parse


def _date_text(value: date) -> str:
    if isinstance(value, datetime):
        raise expected("date", value)
    return value.isoformat()


def _decimal_text(value: Decimal) -> str:
    if not value.is_finite():
        raise Mismatch(f"expected a finite Decimal, not {value}")
    return str(value)


def _converted(
    cls: type,
    write: Callable[[Any], Any],
    parse: Callable[[Any], Any],
    *samples: object,
) -> Converter:
    """Return the converter of a class whose JSON values have the type of the samples."""
    form = type(samples[0])
    check_form = _PLAIN[form].decode

    def encode(value: Any) -> Any:
        if not isinstance(value, cls):
            raise expected(cls.__name__, value)
        return write(value)

    def decode(value: Any) -> Any:
        checked = check_form(value)
        try:
            return parse(checked)
        except (ValueError, ArithmeticError) as error:
            raise Mismatch(f"not a valid {cls.__name__}") from error

    return Converter(encode, decode, _PLAIN[form].forms, samples)


def scalar_converter(cls: type) -> Converter | None:
    """Return the converter of a class that is stored as a JSON scalar, or else None."""
    digits = ("12", "1234", "20000101", "1" * 32)  # These also parse as a time, date or UUID.
    if cls in _PLAIN:
        return _PLAIN[cls]
    if issubclass(cls, Enum):
        return _enum_converter(cls)
    if issubclass(cls, datetime):
        return _converted(cls, iso_text, _datetime_parser(cls), "2000-01-01T00:00:00")
    if issubclass(cls, date):
        return _converted(cls, _date_text, cls.fromisoformat, "2000-01-01")
    if issubclass(cls, time):
        return _converted(cls, iso_text, cls.fromisoformat, "00:00:00")
    if cls is timedelta:
        return _converted(cls, _duration_text, _parse_duration, "P0D", "P10D")
    if issubclass(cls, UUID):
        return _converted(cls, str, cls, str(UUID(int=0)))
    if issubclass(cls, Decimal):
        return _converted(cls, _decimal_text, cls, *digits)
    if cls is bytes:
        return _converted(cls, _base64, lambda text: b64decode(text, validate=True), *digits)
    if issubclass(cls, PurePath):
        return _converted(cls, str, cls, "a")
    for base in (str, int, float):
        if issubclass(cls, base):
            return _converted(cls, _PLAIN[base].encode, cls, base())
    return None


def _base64(value: bytes) -> str:
    return b64encode(value).decode()


def _stored_forms(choices: Sequence[object]) -> list[object]:
    """Return the JSON values of enum members or literals, or raise `TypeError`."""
    for choice in choices:
        value = choice.value if isinstance(choice, Enum) else choice
        if type(value) not in _PLAIN:
            raise TypeError(f"{choice!r} is not a str, int, float, bool or None")
    try:
        return [to_json_scalar(choice) for choice in choices]
    except InvalidArgument as error:
        raise TypeError("JSON cannot represent NaN or infinity") from error


def _enum_converter(cls: type[Enum]) -> Converter:
    samples = _stored_forms(list(cls.__members__.values()))
    forms = frozenset(map(type, samples))

    def encode(value: Any) -> Any:
        if type(value) is not cls:
            raise expected(cls.__name__, value)
        return value._value_

    def decode(value: Any) -> Any:
        if type(value) not in forms:
            raise expected(f"a value of {cls.__name__}", value)
        try:
            return cls(value)
        except ValueError as error:
            raise Mismatch(f"not a value of {cls.__name__}") from error

    return Converter(encode, decode, forms, samples)


def literal_converter(choices: Sequence[object]) -> Converter:
    samples = _stored_forms(choices)
    # The keys include the type, because 1 and True are equal.
    written = {(type(each), each): stored for each, stored in zip(choices, samples, strict=True)}
    read = {(type(stored), stored): each for each, stored in zip(choices, samples, strict=True)}
    if len(read) < len(written):
        raise TypeError("two of the literals have the same stored form")

    def lookup(table: dict[tuple[type, object], object]) -> Callable[[Any], Any]:
        def convert(value: Any) -> Any:
            try:
                return table[type(value), value]
            except (KeyError, TypeError):
                raise Mismatch(f"expected one of {', '.join(map(repr, choices))}") from None

        return convert

    is_plain = not any(isinstance(each, Enum) for each in choices)
    return Converter(
        lookup(written), lookup(read), frozenset(map(type, samples)), samples, is_plain
    )
