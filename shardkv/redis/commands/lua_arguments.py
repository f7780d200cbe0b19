"""Argument checks for the Lua libraries, with Lua's coercion between numbers and strings."""

import re
from collections.abc import Sequence
from dataclasses import dataclass
from typing import Any, Final

NUMBER: Final = re.compile(
    rb"[-+]?(?:0x(?:[0-9a-f]+\.?[0-9a-f]*|\.[0-9a-f]+)(?:p[-+]?\d+)?"
    rb"|(?:\d+\.?\d*|\.\d+)(?:e[-+]?\d+)?|inf(?:inity)?|nan)",
    re.IGNORECASE,
)
"""The syntax of C's `strtod`, with which Lua and cjson parse numbers."""
_TYPES: Final = {type(None): "nil", bool: "boolean", bytes: "string", dict: "table"}


@dataclass(frozen=True, slots=True)
class Opaque:
    """A function, a coroutine or `cjson.null`, of which the libraries know only the type."""

    kind: str


def type_name(value: Any) -> str:
    return value.kind if isinstance(value, Opaque) else _TYPES.get(type(value), "number")


def parse_number(text: bytes) -> float:
    """Convert a match of `NUMBER`."""
    return float.fromhex(text.decode()) if b"x" in text.lower() else float(text)


def to_number(value: Any) -> float | None:
    """Return the number that a Lua value stands for, or None."""
    if isinstance(value, bytes):
        return parse_number(value.strip()) if NUMBER.fullmatch(value.strip()) else None
    return value if type(value) in (int, float) else None


def to_text(value: Any) -> bytes | None:
    """Return the string that a Lua value stands for, or None."""
    if type(value) in (int, float):
        return b"%.14g" % float(value)
    return value if isinstance(value, bytes) else None


class Arguments:
    """The arguments of one call of a library function. Positions start at 1, as in Lua."""

    def __init__(self, function: str, values: Sequence[Any]) -> None:
        self._function = function
        self.values = values

    def _at(self, position: int) -> Any:
        return self.values[position - 1] if position <= len(self.values) else None

    def number(self, position: int, default: float | None = None) -> float:
        """Return a numeric argument. Raise `ValueError` if it has another type."""
        if default is not None and self._at(position) is None:
            return default
        number = to_number(self._at(position))
        if number is None:
            raise self._wrong_type(position, "number")
        return number

    def text(self, position: int) -> bytes:
        """Return a string argument. Raise `ValueError` if it has another type."""
        text = to_text(self._at(position))
        if text is None:
            raise self._wrong_type(position, "string")
        return text

    def single(self) -> Any:
        """Return the only argument. Raise `ValueError` if there is not exactly one."""
        if len(self.values) != 1:
            raise self.error(1, "expected 1 argument")
        return self.values[0]

    def error(self, position: int, reason: str) -> ValueError:
        return ValueError(f"bad argument #{position} to '{self._function}' ({reason})")

    def _wrong_type(self, position: int, expected: str) -> ValueError:
        found = "no value" if position > len(self.values) else type_name(self._at(position))
        return self.error(position, f"{expected} expected, got {found}")
