"""The definition of an indexed field: which values it accepts, and the term of each.

A program sees decoded records, but a shard sees only JSON. The definition therefore tells the shard
how the program's model reads the field. A value whose reading the shard cannot predict is a
*misfit*, and its write is rejected.

**This is a stored format,** under the rules of `index_terms.py`. `tests/formats/index-fields-2.txt`
pins it. Every kind accepts null. Values that Python cannot compare, such as naive and aware times,
have terms of different types.

==========  ========================================================================================
`any`       Text, a number or a boolean. As in Python, true is 1 and false is 0
`boolean`   `1` or `2`
`number`    `3`, if a float can hold it
`text`      `4`, without the conversion of timestamps
`date`      Text of the form `2030-05-01`
`uuid`      Text in lower case, with hyphens
`datetime`  RFC 3339, to the microsecond. `4` and the time in UTC, or `3` and a naive time
`time`      `4` and a naive time, or `3` and the microseconds since the previous midnight in UTC
==========  ========================================================================================
"""

import re
from collections.abc import Callable, Mapping, Sequence
from datetime import UTC, datetime, timedelta
from enum import StrEnum
from typing import Any, Final, NamedTuple

from shardkv.protocol.index_terms import END, NULL, NUMBER, TEXT, Document, encode_text, term_of

MISFIT: Final = b"9" + END
"""Only a record that is older than its index has this term, which then fails the build."""

_DAY: Final = r"\d{4}-\d\d-\d\d"
_CLOCK: Final = (
    r"(?:[01]\d|2[0-3]):[0-5]\d:[0-5]\d(?:\.\d{1,6}0{0,3})?(?:Z|[+-](?:[01]\d|2[0-3]):[0-5]\d)?"
)
_DATE: Final = re.compile(_DAY, re.ASCII)
_TIME: Final = re.compile(_CLOCK, re.ASCII)
_DATETIME: Final = re.compile(f"{_DAY}[T ]{_CLOCK}", re.ASCII)
_UUID: Final = re.compile(r"[0-9a-f]{8}(?:-[0-9a-f]{4}){3}-[0-9a-f]{12}")
_OBJECT_START: Final = re.compile(rb"(?:\xef\xbb\xbf|\0{0,2}\xfe\xff|\xff\xfe)?[ \t\r\n\0]*\{")


class Kind(StrEnum):
    """Which values a field holds. The values are stored in catalogs."""

    ANY = "any"
    BOOLEAN = "boolean"
    NUMBER = "number"
    TEXT = "text"
    DATE = "date"
    UUID = "uuid"
    DATETIME = "datetime"
    TIME = "time"


TIMES: Final = frozenset({Kind.DATETIME, Kind.TIME})
DESCRIPTIONS: Final[Mapping[Kind, str]] = {
    Kind.ANY: "text, a finite number or a boolean",
    Kind.BOOLEAN: "true or false",
    Kind.NUMBER: "a finite number",
    Kind.TEXT: "text",
    Kind.DATE: "a date such as 2030-05-01",
    Kind.UUID: "a UUID in lower case with hyphens",
    Kind.DATETIME: "an RFC 3339 timestamp with at most six decimals",
    Kind.TIME: "a time such as 09:30:00",
}


class Step(NamedTuple):
    """One member on the path to a field.

    Attributes:
        default: The field's term if this member is missing, or `MISFIT` if it must be present.
        aliases: Other members that the model would read instead, and that must be absent.
    """

    name: str
    default: bytes = NULL
    aliases: tuple[str, ...] = ()


class Field(NamedTuple):
    """The definition of one field of an index."""

    kind: Kind
    steps: tuple[Step, ...]

    def term_in(self, document: Document) -> bytes:
        """Return the term of this field in a record."""
        kind, steps = self
        value: Any = document
        left = len(steps)
        for name, default, aliases in steps:
            if type(value) is not dict:
                return MISFIT if default == MISFIT and value is not None else NULL
            if aliases and not value.keys().isdisjoint(aliases):
                return MISFIT
            if left > 1 and kind is Kind.ANY and type(value.get(name)) is not dict:
                # Without a model, `region__c` may be one name as well as a path.
                joined = "__".join([step.name for step in steps[-left:]])
                if joined in value:
                    return term_for(kind, value[joined])
            if name not in value:
                return default
            value, left = value[name], left - 1
        return term_for(kind, value)

    @property
    def requirement(self) -> str:
        """What a record must hold, for the message about a misfit."""
        text = f"must be {DESCRIPTIONS[self.kind]}"
        if any(step.default == MISFIT for step in self.steps):
            text = f"must be present, and {text}"
        aliases = [repr(alias) for step in self.steps for alias in step.aliases]
        return f"{text}, and cannot be named {' or '.join(aliases)}" if aliases else text


def starts_like_an_object(value: bytes) -> bool:
    """Return whether some parser could take a value for a JSON object, in any encoding."""
    return _OBJECT_START.match(value) is not None


def term_for(kind: Kind, value: object) -> bytes:
    """Return the term of a JSON value in a field of this kind, or `MISFIT`."""
    if value is None:
        return NULL
    convert = _TERMS[kind].get(type(value))
    return MISFIT if convert is None else convert(value)


def _number(value: object) -> bytes:
    term = term_of(value)
    return MISFIT if term == NULL else term


def _text(value: str) -> bytes:
    return TEXT + encode_text(value.encode(errors="surrogatepass"))


def _datetime(text: str) -> bytes:
    if not _DATETIME.fullmatch(text):
        return MISFIT
    try:
        when = datetime.fromisoformat(text)
        start, when = (TEXT, when.astimezone(UTC)) if when.tzinfo else (NUMBER, when)
    except ValueError, OverflowError:  # There is no such day.
        return MISFIT
    return start + when.isoformat(timespec="microseconds").encode() + END


def _time(text: str) -> bytes:
    if not _TIME.fullmatch(text):
        return MISFIT
    when = datetime.fromisoformat(f"2000-01-02T{text}")
    if when.tzinfo is None:
        return _text(when.time().isoformat())
    microseconds = (when - datetime(2000, 1, 1, tzinfo=UTC)) // timedelta(microseconds=1)
    return b"%b%012d%b" % (NUMBER, microseconds, END)


_NUMBERS: Final[Mapping[type, Callable[[Any], bytes]]] = dict.fromkeys((bytes, int, float), _number)
"""A `Document` holds integers as bytes."""
_TERMS: Final[Mapping[Kind, Mapping[type, Callable[[Any], bytes]]]] = {
    Kind.ANY: {**_NUMBERS, str: _text, bool: lambda value: term_of(int(value))},
    Kind.BOOLEAN: {bool: term_of},
    Kind.NUMBER: _NUMBERS,
    Kind.TEXT: {str: _text},
    Kind.DATE: {str: lambda text: _text(text) if _DATE.fullmatch(text) else MISFIT},
    Kind.UUID: {str: lambda text: _text(text) if _UUID.fullmatch(text) else MISFIT},
    Kind.DATETIME: {str: _datetime},
    Kind.TIME: {str: _time},
}


def decode_field(row: Sequence[Any]) -> Field:
    """Return a field from its form in a catalog. Raise `TypeError` or `ValueError` if malformed."""
    kind, rows = row
    steps = tuple([Step(name, default, tuple(aliases)) for name, default, aliases in rows])
    for name, default, aliases in steps:
        if not all(type(each) is str for each in (name, *aliases)) or type(default) is not bytes:
            raise TypeError("a field has an invalid path")
        if not re.fullmatch(rb"[0-49][^\0{]{0,600}\0", default):
            raise ValueError("a field has an invalid default")
    return Field(Kind(kind), steps)
