"""Encode keys as CSV, JSON Lines or one JSON object. Importing the result restores them exactly."""

import csv
import io
import json
from abc import ABC, abstractmethod
from collections.abc import Sequence
from json.encoder import encode_basestring_ascii as quote
from typing import Final

from shardkv.client.interchange import csv_escapes
from shardkv.client.interchange.option_syntax import OptionSyntax, as_flag
from shardkv.errors import InvalidArgument
from shardkv.util.text import quoted, text_fields
from shardkv.util.text_files import BOM

FORMAT_OF_SUFFIX: Final = {".csv": "csv", ".jsonl": "jsonl", ".ndjson": "jsonl", ".json": "json"}
_QUOTE, _COMMA = b'",'  # Searching bytes for an integer is ten times as fast as for a substring.


class Writer(ABC):
    """The encoder of one export. The file is `begin()`, each `row()` and `end()`, concatenated."""

    def __init__(self, spell: OptionSyntax = as_flag) -> None:
        self._spell = spell

    def begin(self) -> bytes:
        return b""

    @abstractmethod
    def row(self, key: bytes, value: bytes, ttl: float | None) -> bytes:
        """Encode a key, or raise `InvalidArgument` if the format cannot represent it."""

    def end(self) -> bytes:
        return b""


class CsvWriter(Writer):
    """RFC 4180 in UTF-8. Without the byte order mark, Excel would assume a legacy code page."""

    def begin(self) -> bytes:
        return BOM.encode() + _csv_line(csv_escapes.COLUMNS)

    def row(self, key: bytes, value: bytes, ttl: float | None) -> bytes:
        if ttl is None and csv_escapes.is_harmless(key) and csv_escapes.is_harmless(value):
            return b"%b,%b,,\r\n" % (_csv_cell(key), _csv_cell(value))
        cells = csv_escapes.escape_row(key, value)
        escaped = " ".join(name for name, (_, is_escaped) in cells.items() if is_escaped)
        return _csv_line([cells["key"][0], cells["value"][0], "" if ttl is None else ttl, escaped])


class JsonLinesWriter(Writer):
    def row(self, key: bytes, value: bytes, ttl: float | None) -> bytes:
        return json_line(key, value, "" if ttl is None else f',"ttl":{ttl}')


class JsonObjectWriter(Writer):
    """One object that maps keys to strings. It has no place for TTLs or binary data."""

    def __init__(self, spell: OptionSyntax = as_flag) -> None:
        super().__init__(spell)
        self._comma = ""

    def begin(self) -> bytes:
        return b"{"

    def row(self, key: bytes, value: bytes, ttl: float | None) -> bytes:
        if ttl is not None:
            raise InvalidArgument(
                f"key {quoted(key)} has a TTL, which a JSON object cannot hold; use the jsonl or "
                f"csv format, or skip such keys with {self._spell('keep_ttl', False)}"
            )
        try:
            member = f"{self._comma}\n  {quote(key.decode())}: {quote(value.decode())}"
        except UnicodeDecodeError:
            raise InvalidArgument(
                f"key {quoted(key)} or its value is not UTF-8, which a JSON object cannot hold; "
                "use the jsonl or csv format"
            ) from None
        self._comma = ","
        return member.encode()

    def end(self) -> bytes:
        return b"\n}\n"


WRITERS: Final[dict[str, type[Writer]]] = {
    "csv": CsvWriter,
    "jsonl": JsonLinesWriter,
    "json": JsonObjectWriter,
}


def check_format(name: str) -> str:
    """Return the name of a format, or raise `InvalidArgument` if it is unknown."""
    if name not in WRITERS:
        raise InvalidArgument(f"format must be csv, jsonl or json, not {quoted(str(name))}")
    return name


def json_line(key: bytes, value: bytes, more: str) -> bytes:
    """Return a compact JSON object with a key, a value and `more`, which starts with a comma."""
    try:
        members = f'"key":{quote(key.decode())},"value":{quote(value.decode())}'
    except UnicodeDecodeError:
        fields = text_fields("key", key) | text_fields("value", value)
        members = json.dumps(fields, separators=(",", ":"))[1:-1]
    return f"{{{members}{more}}}\n".encode()


def _csv_cell(text: bytes) -> bytes:
    """Quote a cell without line breaks as `_csv_line` would."""
    return b'"%b"' % text.replace(b'"', b'""') if _QUOTE in text or _COMMA in text else text


def _csv_line(cells: Sequence[object]) -> bytes:
    line = io.StringIO()
    csv.writer(line).writerow(cells)
    return line.getvalue().encode()
