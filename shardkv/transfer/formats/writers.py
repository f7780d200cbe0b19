"""Encode keys in each format. Importing the result restores them exactly."""

import base64
import csv
import io
import json
from abc import ABC, abstractmethod
from collections.abc import Sequence
from hashlib import blake2b
from json.encoder import encode_basestring_ascii as quote
from typing import Any, Final

from shardkv.errors import InvalidArgument
from shardkv.protocol.indexes import Index, encode_catalog
from shardkv.transfer.formats import csv_escapes, native
from shardkv.transfer.formats.rows import OptionSyntax, as_flag
from shardkv.util.text import quoted, text_fields
from shardkv.util.text_files import BOM
from shardkv.util.wall_clock import wall_ms

FORMAT_OF_SUFFIX: Final = {
    ".csv": "csv",
    ".jsonl": "jsonl",
    ".ndjson": "jsonl",
    ".json": "json",
    ".shardkv": native.NAME,
}
_QUOTE, _COMMA = b'",'  # Searching bytes for an integer is ten times as fast as for a substring.


class Writer(ABC):
    """The encoder of one export. The file is the results of its methods, concatenated.

    Each method raises `InvalidArgument` for data that the format cannot hold.
    """

    _OPENING = b""

    def __init__(self, spell: OptionSyntax = as_flag) -> None:
        self._spell = spell

    def begin(self, prefix: bytes = b"", indexes: Sequence[Index] = ()) -> bytes:
        if indexes:
            raise self._unfit(f"{quoted(indexes[0].prefix)} has an index", "values_only", True)
        return self._OPENING

    @abstractmethod
    def row(self, key: bytes, value: bytes, ttl: float | None, version: int = 0) -> bytes: ...

    def file_part(self, part: native.FilePart) -> bytes:
        raise self._unfit(f"{quoted(part.key)} is a stored file", "values_only", True)

    def end(self, rows: int = 0) -> bytes:
        return b""

    def _unfit(self, what: str, option: str, value: bool | str) -> InvalidArgument:
        return InvalidArgument(
            f"{what}, which this format cannot hold; pass {self._spell('format', native.NAME)} for "
            f"a complete copy, or {self._spell(option, value)}"
        )


class NativeWriter(Writer):
    """The checksummed format that `native.py` describes. It holds everything."""

    def __init__(self, spell: OptionSyntax = as_flag) -> None:
        super().__init__(spell)
        self._digest = blake2b(digest_size=16)
        self._file_expiry: dict[str, int] = {}

    def begin(self, prefix: bytes = b"", indexes: Sequence[Index] = ()) -> bytes:
        header = {"shardkv": native.KIND, "format": native.FORMAT, **text_fields("prefix", prefix)}
        catalogs = [[_base64(each.prefix), _base64(encode_catalog([each]))] for each in indexes]
        return self._line(header | ({"indexes": catalogs} if catalogs else {}))

    def row(self, key: bytes, value: bytes, ttl: float | None, version: int = 0) -> bytes:
        expiry = "" if ttl is None else f',"expires_ms":{_deadline(ttl)}'
        line = json_line(key, value, f',"version":{version}{expiry}')
        self._digest.update(line)
        return line

    def file_part(self, part: native.FilePart) -> bytes:
        place = {"size": part.size, "at": part.at, "data_base64": _base64(part.data)}
        if not part.at:
            self._file_expiry = {} if part.ttl is None else {"expires_ms": _deadline(part.ttl)}
        return self._line({**text_fields("file", part.key), **place, **self._file_expiry})

    def end(self, rows: int = 0) -> bytes:
        return self._line({"end": True, "rows": rows, "digest": self._digest.hexdigest()})

    def _line(self, fields: dict[str, Any]) -> bytes:
        line = native.canonical_line(fields)
        self._digest.update(line)
        return line


def _deadline(ttl: float) -> int:
    return wall_ms() + round(ttl * 1000)


class CsvWriter(Writer):
    """RFC 4180 in UTF-8. Without the byte order mark, Excel would assume a legacy code page."""

    _OPENING = f"{BOM}{','.join(csv_escapes.COLUMNS)}\r\n".encode()

    def row(self, key: bytes, value: bytes, ttl: float | None, version: int = 0) -> bytes:
        if ttl is None and csv_escapes.is_harmless(key) and csv_escapes.is_harmless(value):
            return b"%b,%b,,\r\n" % (_csv_cell(key), _csv_cell(value))
        cells = csv_escapes.escape_row(key, value)
        escaped = " ".join(name for name, (_, is_escaped) in cells.items() if is_escaped)
        return _csv_line([cells["key"][0], cells["value"][0], "" if ttl is None else ttl, escaped])


class JsonLinesWriter(Writer):
    def row(self, key: bytes, value: bytes, ttl: float | None, version: int = 0) -> bytes:
        return json_line(key, value, "" if ttl is None else f',"ttl":{ttl}')


class JsonObjectWriter(Writer):
    """One object that maps keys to strings. It has no place for TTLs or binary data."""

    _OPENING = b"{"
    _comma = ""

    def row(self, key: bytes, value: bytes, ttl: float | None, version: int = 0) -> bytes:
        if ttl is not None:
            raise self._unfit(f"key {quoted(key)} has a TTL", "keep_ttl", False)
        try:
            member = f"{self._comma}\n  {quote(key.decode())}: {quote(value.decode())}"
        except UnicodeDecodeError:
            what = f"key {quoted(key)} or its value is not UTF-8"
            raise self._unfit(what, "format", "jsonl") from None
        self._comma = ","
        return member.encode()

    def end(self, rows: int = 0) -> bytes:
        return b"\n}\n"


WRITERS: Final[dict[str, type[Writer]]] = {
    native.NAME: NativeWriter,
    "csv": CsvWriter,
    "jsonl": JsonLinesWriter,
    "json": JsonObjectWriter,
}


def check_format(name: str) -> str:
    """Return the name of a format, or raise `InvalidArgument` if it is unknown."""
    if name not in WRITERS:
        raise InvalidArgument(
            f"format must be shardkv, csv, jsonl or json, not {quoted(str(name))}"
        )
    return name


def json_line(key: bytes, value: bytes, more: str) -> bytes:
    """Return a compact JSON object with a key, a value and `more`, which starts with a comma."""
    try:
        return f'{{"key":{quote(key.decode())},"value":{quote(value.decode())}{more}}}\n'.encode()
    except UnicodeDecodeError:
        fields = text_fields("key", key) | text_fields("value", value)
        members = json.dumps(fields, separators=(",", ":"))[1:-1]
        return f"{{{members}{more}}}\n".encode()


def _base64(data: bytes) -> str:
    return base64.b64encode(data).decode()


def _csv_cell(text: bytes) -> bytes:
    """Quote a cell without line breaks as `_csv_line` would."""
    return b'"%b"' % text.replace(b'"', b'""') if _QUOTE in text or _COMMA in text else text


def _csv_line(cells: Sequence[object]) -> bytes:
    line = io.StringIO()
    csv.writer(line).writerow(cells)
    return line.getvalue().encode()
