"""Shows stored records without a model, as JSON or as the cells of a table. This performs no I/O.

As in a `Document`, a number stays its digits, as bytes. Here that includes fractions, so that no
number is ever rounded.
"""

import json
from collections.abc import Iterable, Sequence
from json.encoder import encode_basestring, encode_basestring_ascii
from typing import Any, Final, NamedTuple

from shardkv.errors import InvalidArgument
from shardkv.protocol.index_terms import Document, parse
from shardkv.util.text import quoted, text_fields

COLUMNS_MAX: Final = 1000
"""Once a table has more columns, it notes no further ones, which bounds its memory."""
_decode: Final = json.JSONDecoder(
    parse_int=str.encode, parse_float=str.encode, parse_constant=str
).decode
"""NaN and infinity become text, because JSON does not have them."""
_CONSTANTS: Final = {None: "null", True: "true", False: "false"}
_ABSENT: Final = object()


class TableRow(NamedTuple):
    """A key with the selected fields of its record, or with None if its value is not a record."""

    key: bytes
    record: Document | None

    @property
    def document(self) -> Document:
        return {**text_fields("key", self.key), "record": self.record}

    def cells(self, columns: Iterable[str], null: str | None = "null") -> list[str | None]:
        """Return text as it is, a missing field as None, and any other value as JSON."""
        texts = {
            name: null if each is None else _text(each)
            for name, each in (self.record or {}).items()
        }
        return [*map(texts.get, columns)]


class Table:
    """Selects the columns of records, and notes which ones they have.

    Args:
        columns: Names of fields, separated by commas. By default, each member is a column.
    """

    def __init__(self, columns: str | None) -> None:
        self.chosen = [] if columns is None else [name.strip() for name in columns.split(",")]
        if not all(self.chosen) or len(set(self.chosen)) < len(self.chosen):
            raise InvalidArgument(
                "the columns must be different fields, as in name,address.city, not "
                + quoted(columns or "")
            )
        self._seen: dict[str, None] = {}
        self.has_rows = False

    @property
    def columns(self) -> Sequence[str]:
        """The chosen columns, or else those of the rows so far, in the order of appearance."""
        return self.chosen or [*self._seen]

    @property
    def missing(self) -> Sequence[str]:
        """The chosen columns that none of the rows has had, and that may thus be misspelled."""
        return [name for name in self.chosen if self.has_rows and name not in self._seen]

    def heading(self, name: str) -> str:
        """Return the heading of an added column, which differs from that of every field."""
        return self.heading(f"_{name}") if name in self.columns else name

    def row(self, key: bytes, value: bytes) -> TableRow:
        self.has_rows = True
        if parse(value) is None:  # This also limits the depth of the recursion in `to_json`.
            return TableRow(key, None)
        record = _decode(value.decode())
        if self.chosen:
            found = [(name, _member(record, name)) for name in self.chosen]
            record = {name: each for name, each in found if each is not _ABSENT}
        if len(self._seen) <= COLUMNS_MAX:
            self._seen |= dict.fromkeys(record)
        return TableRow(key, record)


def _text(value: object) -> str:
    return value if type(value) is str else to_json(value, is_ascii=False)


def _member(record: Document, name: str) -> object:
    """Return a member, or the field at a path that dots or `__` separate, as in a condition."""
    if name in record:
        return record[name]
    value: Any = record
    for step in name.split("." if "." in name else "__"):
        if value is not None:  # A field below null is null.
            value = value.get(step, _ABSENT) if type(value) is dict else _ABSENT
    return value


def to_json(value: Any, *, is_ascii: bool = True) -> str:
    """Return the compact JSON of a decoded value, by default in printable ASCII."""
    quote = encode_basestring_ascii if is_ascii else encode_basestring

    def encode(value: Any) -> str:
        if type(value) is str:
            return quote(value)
        if type(value) is bytes:
            return value.decode()
        if type(value) is dict:
            return "{" + ",".join([f"{quote(name)}:{encode(value[name])}" for name in value]) + "}"
        if type(value) is list:
            return "[" + ",".join(map(encode, value)) + "]"
        return _CONSTANTS[value]

    return encode(value)
