"""Reads conditions that arrive as text, such as `age__gte=18`. This performs no I/O.

Text has no type, so `FIELD=TEXT` matches every value that the text spells in the field's kind. In
plain JSON, `id=36` thus finds both the number and the text. `FIELD:=JSON` names exactly one value.
"""

import json
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from datetime import date, datetime, time
from typing import Final, NamedTuple
from uuid import UUID

from shardkv.errors import InvalidArgument
from shardkv.protocol.index_fields import DESCRIPTIONS, MISFIT, Kind, term_for
from shardkv.records.indexes.conditions import OPERATORS
from shardkv.settings.values import parse_boolean
from shardkv.util.text import quoted


class TextCondition(NamedTuple):
    """One condition.

    Attributes:
        operator: One of `OPERATORS`. Equality is `in`, since text may spell several values.
        operands: One value, or those of `__in`. They are JSON values if it is exact, or else text.
    """

    path: str
    operator: str
    operands: Sequence[object]
    is_exact: bool

    @property
    def is_range(self) -> bool:
        return self.operator not in ("in", "contains")

    def arguments(self, kind: Kind, is_ordered: bool) -> Sequence[object]:
        """Return the argument of `where`, or one for each reading if no query takes them all."""
        values = self._values(kind)
        if self.operator != "in":
            return values[:1] if self.is_range else values
        without_text = [each for each in values if type(each) is not str]
        only_text = [each for each in values if each is None or type(each) is str]
        is_mixed = values not in (without_text, only_text)
        return [without_text, only_text] if is_ordered and is_mixed else [values]

    def _values(self, kind: Kind) -> list[object]:
        found: list[object] = []
        for operand in self.operands:
            if self.is_exact or self.operator == "startswith":
                found.append(operand)
                continue
            readings = _readings(kind, str(operand))
            if operand == "null" and self.operator == "in":
                readings.append(None)
            if not readings:
                raise InvalidArgument(
                    f"cannot compare {quoted(self.path)} with {quoted(str(operand))}, because its "
                    f"index holds {DESCRIPTIONS[kind]}"
                )
            found += readings
        return found

    def hint(self, kind: Kind) -> str:
        """Return how to ask for the other reading of a bound, or else empty text."""
        is_bound = self.is_range and self.operator != "startswith" and not self.is_exact
        if not is_bound or len(readings := _readings(kind, str(self.operands[0]))) < 2:
            return ""
        name = f"{self.path}__{self.operator}"
        if kind is Kind.ANY:
            return f". To compare text, write {quoted(f'{name}:={json.dumps(readings[1])}')}"
        return f". To give an offset, write {quoted(f'{name}={readings[1]}')}"


def parse_condition(text: str) -> TextCondition:
    """Split a condition into its parts, or raise `InvalidArgument`."""
    name, equals, operand = text.partition("=")
    is_exact, name = name.endswith(":"), name.removesuffix(":").strip()
    if not name or not equals or name.endswith(("<", ">", "!")):
        raise InvalidArgument(
            f"a condition must have the form FIELD=VALUE, as in tier=gold or age__gte=18, not "
            f"{quoted(text)}; the operators are {', '.join([f'__{each}' for each in OPERATORS])}"
        )
    path, _, operator = name.rpartition("__")
    is_list = operator == "in" and path != ""
    if not path or operator not in OPERATORS:
        path, operator = name, "in"
    if not is_exact:
        return TextCondition(path, operator, operand.split(",") if is_list else [operand], is_exact)
    with suppress(ValueError, RecursionError):
        values = json.loads(operand) if is_list else [json.loads(operand)]
        if type(values) is list and all(term_for(Kind.ANY, each) != MISFIT for each in values):
            return TextCondition(path, operator, values, is_exact)
    example = '["a,b", 36, null]' if is_list else '"36", 36, true or null'
    raise InvalidArgument(f"{quoted(name)}:= needs JSON such as {example}, not {quoted(operand)}")


def _readings(kind: Kind, text: str) -> list[object]:
    found = []
    for read in _READERS[kind]:
        with suppress(ValueError, RecursionError):
            if (value := read(text)) is not None and term_for(kind, value) != MISFIT:
                found.append(value)
    return found


def _number_or_boolean(text: str) -> object:
    value = json.loads(text.lower())
    return None if type(value) is str else value


def _times(cls: type[datetime | time]) -> list[Callable[[str], object]]:
    """A time without an offset is naive, or else in UTC. With one, the second form is a misfit."""
    return [
        lambda text: cls.fromisoformat(text).isoformat(),
        lambda text: cls.fromisoformat(text).isoformat() + "Z",
    ]


_READERS: Final[Mapping[Kind, Sequence[Callable[[str], object]]]] = {
    Kind.ANY: [_number_or_boolean, str],
    Kind.TEXT: [str],
    Kind.BOOLEAN: [parse_boolean],
    Kind.NUMBER: [lambda text: int(text) if text.strip("+- ").isdigit() else float(text)],
    Kind.DECIMAL: [str.strip],
    Kind.DATE: [lambda text: date.fromisoformat(text).isoformat()],
    Kind.UUID: [lambda text: str(UUID(text))],
    Kind.DATETIME: _times(datetime),
    Kind.TIME: _times(time),
}
