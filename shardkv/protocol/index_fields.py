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
`decimal`   `3`, for an integer or the text of a decimal number. See `_decimal`
==========  ========================================================================================

A field that *ignores case* folds text first (`case_folding.py`). The kind of a *list* is that of
its items. Its term is the distinct terms of those that are not null, in order, or else null.
"""

import re
from collections.abc import Callable, Mapping, Sequence
from datetime import UTC, datetime, timedelta
from enum import StrEnum
from typing import Any, Final, NamedTuple

from shardkv.common.limits import INDEX_LIST_ITEMS_MAX
from shardkv.protocol.case_folding import fold_case
from shardkv.protocol.index_terms import END, NULL, NUMBER, TEXT, Document, encode_text, term_of

MISFIT: Final = b"9" + END
"""Only a record that is older than its index has this term, which then fails the build."""
LIST_SUFFIX: Final = "[]"
"""Ends the name by which an index knows a list."""
DECIMAL_DIGITS_MAX: Final = 256

_DAY: Final = r"\d{4}-\d\d-\d\d"
_CLOCK: Final = (
    r"(?:[01]\d|2[0-3]):[0-5]\d:[0-5]\d(?:\.\d{1,6}0{0,3})?(?:Z|[+-](?:[01]\d|2[0-3]):[0-5]\d)?"
)
_DATE: Final = re.compile(_DAY, re.ASCII)
_TIME: Final = re.compile(_CLOCK, re.ASCII)
_DATETIME: Final = re.compile(f"{_DAY}[T ]{_CLOCK}", re.ASCII)
_UUID: Final = re.compile(r"[0-9a-f]{8}(?:-[0-9a-f]{4}){3}-[0-9a-f]{12}")
_DECIMAL: Final = re.compile(r"([+-]?)(?=\.?\d)(\d*+)\.?(\d*+)(?:[eE]([+-]?\d{1,19}))?", re.ASCII)
_INFINITIES: Final = {"-Infinity": NUMBER + b"0" + END, "Infinity": NUMBER + b"4" + END}
_EXPONENT_BIAS: Final = 2**64
_COMPLEMENTS: Final = bytes.maketrans(b"0123456789abcdef", b"fedcba9876543210")
_TERM: Final = rb"[0-49][^\0{]{0,600}\0"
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
    DECIMAL = "decimal"


CONVERTED: Final = frozenset({Kind.DATETIME, Kind.TIME, Kind.DECIMAL})
"""The kinds whose values are stored as text, but do not compare like that text."""
DESCRIPTIONS: Final[Mapping[Kind, str]] = {
    Kind.ANY: "text, a finite number or a boolean",
    Kind.BOOLEAN: "true or false",
    Kind.NUMBER: "a finite number",
    Kind.TEXT: "text",
    Kind.DATE: "a date such as 2030-05-01",
    Kind.UUID: "a UUID in lower case with hyphens",
    Kind.DATETIME: "an RFC 3339 timestamp with at most six decimals",
    Kind.TIME: "a time such as 09:30:00",
    Kind.DECIMAL: f'an integer or text such as "19.99", with at most {DECIMAL_DIGITS_MAX} digits',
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
    ignores_case: bool = False
    is_list: bool = False

    @property
    def is_basic(self) -> bool:
        """Whether an index without definitions can stand in for one with this field."""
        return not (self.ignores_case or self.is_list or self.kind is Kind.DECIMAL)

    def term_in(self, document: Document) -> bytes:
        """Return the term of this field in a record."""
        kind, steps, ignores_case, is_list = self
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
                    return self.term_of_member(value[joined])
            if name not in value:
                return default
            value, left = value[name], left - 1
        return self.term_of_member(value) if ignores_case or is_list else term_for(kind, value)

    def term_of_member(self, value: object) -> bytes:
        """Return the term of the JSON value that a record has for this field."""
        if not self.is_list or value is None:
            return self.term_of(value)
        if type(value) is not list or len(value) > INDEX_LIST_ITEMS_MAX:
            return MISFIT
        terms = {self.term_of(item) for item in value} - {NULL}
        return MISFIT if MISFIT in terms else b"".join(sorted(terms)) or NULL

    def term_of(self, value: object) -> bytes:
        """Return the term of one JSON value, such as an item of the list or a query's operand."""
        is_folded = self.ignores_case and type(value) is str
        return term_for(self.kind, fold_case(str(value)) if is_folded else value)

    @property
    def requirement(self) -> str:
        """What a record must hold, for the message about a misfit."""
        items = f"a list of at most {INDEX_LIST_ITEMS_MAX} items, each of them " * self.is_list
        text = f"must be {items}{DESCRIPTIONS[self.kind]}"
        if any(step.default == MISFIT for step in self.steps):
            text = f"must be present, and {text}"
        aliases = [repr(alias) for step in self.steps for alias in step.aliases]
        return f"{text}, and cannot be named {' or '.join(aliases)}" if aliases else text


def split_terms(terms: bytes) -> list[bytes]:
    """Return the single terms in those of an entry or a list."""
    return [term + END for term in terms.split(END)[:-1]]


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


def _decimal(text: str) -> bytes:
    """Return the sign, the exponent and the significant digits, which then sort like the number.

    A JSON number with a fraction is a misfit, because only some libraries round it to a float. So
    is NaN, which has no order.
    """
    if (found := _DECIMAL.fullmatch(text)) is None:
        return _INFINITIES.get(text, MISFIT)
    sign, whole, fraction, exponent = found.groups("0")
    digits = (whole + fraction).lstrip("0").encode()
    if not (significant := digits.rstrip(b"0")):
        return NUMBER + b"2" + END
    if len(significant) > DECIMAL_DIGITS_MAX:
        return MISFIT
    size = b"%017x%b" % (_EXPONENT_BIAS + int(exponent) + len(digits) - len(fraction), significant)
    if sign == "-":  # The last letter follows every digit, so that -1 sorts after -1.5.
        return NUMBER + b"1" + size.translate(_COMPLEMENTS) + b"g" + END
    return NUMBER + b"3" + size + END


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
    Kind.DECIMAL: {
        str: _decimal,
        bytes: lambda digits: _decimal(digits.decode()),
        int: lambda number: MISFIT if term_of(number) == NULL else _decimal(str(number)),
    },
}


def encode_field(field: Field) -> Sequence[object]:
    """Return the form of a field in a catalog."""
    return field if field.ignores_case or field.is_list else field[:2]


def decode_field(row: Sequence[Any]) -> Field:
    """Return a field from its form in a catalog. Raise `TypeError` or `ValueError` if malformed."""
    kind, rows, *flags = row
    steps = tuple([Step(name, default, tuple(aliases)) for name, default, aliases in rows])
    field = Field(Kind(kind), steps, *map(bool, flags))
    terms_max = INDEX_LIST_ITEMS_MAX if field.is_list else 1
    for name, default, aliases in steps:
        if not all(type(each) is str for each in (name, *aliases)) or type(default) is not bytes:
            raise TypeError("a field has an invalid path")
        if not re.fullmatch(b"(?:%b){1,%d}" % (_TERM, terms_max), default):
            raise ValueError("a field has an invalid default")
    return field
