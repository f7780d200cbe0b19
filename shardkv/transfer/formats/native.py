"""The default format of `shardkv export`: JSON Lines with a trailing digest.

    {"shardkv": "export", "format": 3, "prefix": "user/", "indexes": [["...", "..."]]}
    {"key": "user/1", "value": "...", "version": 3}
    ...
    {"file": "video/a.mp4", "size": 3000000, "at": 0, "data_base64": "..."}
    {"end": true, "rows": 3, "digest": "..."}

A stored file (`shardkv files`) takes one line per part, in order, and counts as one row.

In format 2, a row may have `ttl_ms`, the key's remaining TTL. From format 3 on, a row or a part of
a file has `expires_ms` instead, the Unix time of its deadline, and the header may list each indexed
prefix with its catalog, both in base64 (`shardkv/protocol/indexes.py`). A reader rejects a newer
format, whose additions it would lose.

Keys and values that are not valid UTF-8 are base64-encoded as `key_base64` and `value_base64`. The
last line has the row count and the BLAKE2b digest of all preceding lines, so `import` can reject a
truncated or modified export before it writes to the store.

The digest covers the canonical form of each line (`canonical_line`). An editor, a mail client or
`jq -c` can therefore change line endings, the byte order mark, whitespace, escapes or field order
without invalidating it.
"""

import base64
import io
import json
from collections.abc import Generator, Iterator
from contextlib import closing
from hashlib import blake2b
from json import JSONDecodeError
from json.encoder import encode_basestring_ascii as quote
from typing import Any, BinaryIO, Final, NamedTuple, TypeAlias

from shardkv.common.limits import (
    KEY_BYTES_MAX,
    KEY_BYTES_MIN,
    TTL_SECONDS_MAX,
    TTL_SECONDS_MIN,
    VALUE_BYTES_MAX,
)
from shardkv.errors import InvalidArgument
from shardkv.protocol.hinted_handoff import original_of, sibling_prefix
from shardkv.protocol.indexes import Index, decode_catalog
from shardkv.transfer.formats.rows import RECORD_CHARACTERS_MAX, ImportOptions
from shardkv.util.text_files import BOM
from shardkv.util.wall_clock import wall_ms

FORMAT: Final = 3
KIND: Final = "export"
NAME: Final = "shardkv"
"""The name of this format in the `format` option."""
_ORDER: Final = (
    "shardkv", "format", "prefix", "prefix_base64", "indexes",
    "key", "key_base64", "value", "value_base64", "version",
    "file", "file_base64", "size", "at", "data_base64", "ttl_ms", "expires_ms",
    "end", "rows", "digest",
)  # fmt: skip
_PLAIN_ROW: Final = ("key", "value", "version")


class ExportRow(NamedTuple):
    key: bytes
    value: bytes


class ExpiringRow(NamedTuple):
    key: bytes
    value: bytes
    ttl: float
    """The remaining TTL in seconds."""


class FilePart(NamedTuple):
    """A chunk of a stored file. The parts of a file are consecutive and start at offset 0."""

    key: bytes
    size: int
    """Size of the whole file in bytes."""
    data: bytes
    at: int
    ttl: float | None = None


ExportRows: TypeAlias = Iterator[ExportRow | ExpiringRow | FilePart]


def add_prefix(prefix: bytes, key: bytes) -> bytes:
    """Prepend a prefix to a key. A sibling becomes a sibling of the prefixed key."""
    original = original_of(key) if prefix else None
    siblings = None if original is None else sibling_prefix(prefix + original)
    return prefix + key if siblings is None else siblings + key.rpartition(b"/")[2]


def starts_with_header(file: BinaryIO, options: ImportOptions | None = None) -> bool:
    """Return whether a file starts with an export header, without reading the rest.

    Raises:
        InvalidArgument: It does, but `options` describe another kind of file.
    """
    try:
        with closing(_read_lines(file)) as lines:
            number, line = next(lines, (1, ""))
        if _parse_line(line, number).get("shardkv") != KIND:
            return False
    except BadExport:
        return False
    options = options or ImportOptions()
    is_other = options.describes_table or options.selects_fields or options.encoding
    if is_other or options.format not in (None, "jsonl", NAME):
        raise InvalidArgument(
            "the file is a checksummed export, which has a fixed layout; remove the options that "
            "describe its format, encoding or fields"
        )
    return True


def read_header(file: BinaryIO) -> tuple[bytes, list[Index]]:
    """Return the prefix of the keys that an export was made of, and their indexes."""
    with closing(_read_lines(file)) as lines:
        fields = _parse_header(next(lines, None))
    try:
        catalogs = [map(base64.b64decode, each) for each in fields.get("indexes", ())]
        indexes = [index for prefix, row in catalogs for index in decode_catalog(prefix, row)]
    except (TypeError, ValueError) as error:
        raise BadExport(f"line 1 has an invalid index: {error}") from None
    return _field_bytes(fields, "prefix", 1), indexes


def canonical_line(fields: dict[str, Any]) -> bytes:
    """Serialize a line in the canonical form that the digest covers."""
    if tuple(fields) == _PLAIN_ROW:
        key, value, version = fields.values()
        if type(key) is type(value) is str and type(version) is int:
            return f'{{"key":{quote(key)},"value":{quote(value)},"version":{version}}}\n'.encode()
    ordered = {name: fields[name] for name in _ORDER if name in fields} | fields
    return json.dumps(ordered, ensure_ascii=True, separators=(",", ":")).encode() + b"\n"


class BadExport(Exception):
    """The file is not a valid, complete export. The message gives the reason and location."""


def read_export(file: BinaryIO) -> ExportRows:
    """Yield the rows and file parts of an export, from the beginning, except expired ones.

    Each line is validated as it is read, but the digest is checked only at the end. Read the whole
    export once before using any of it.

    Raises:
        BadExport: The file is not an export, or was truncated or modified.
    """
    digest = blake2b(digest_size=16)
    rows = 0
    part: FilePart | None = None  # latest part of an incomplete file
    is_expired = False
    lines = _read_lines(file)
    digest.update(canonical_line(_parse_header(next(lines, None))))
    for number, line in lines:
        fields = _parse_line(line, number)
        if "end" in fields:
            if fields.get("rows") != rows or fields.get("digest") != digest.hexdigest():
                raise BadExport(
                    "the file was modified: its rows do not match the checksum in its last "
                    "line; import the unedited export and change the keys afterward"
                )
            if next(lines, None) is not None:
                raise BadExport("unexpected data after the last line of the export")
            return
        if "at" in fields:
            part = _parse_file_part(fields, number, part)
            if not part.at:
                rows, is_expired = rows + 1, _is_expired(fields, number)
            if not is_expired:
                yield part
            if part.at + len(part.data) == part.size:
                part = None
        elif part is not None:
            raise BadExport(f"line {number}: a part of a file is missing")
        else:
            rows += 1
            row = _parse_row(fields, number)
            if type(row) is ExportRow or not _is_expired(fields, number):
                yield row
        digest.update(canonical_line(fields))
    raise BadExport("the file is truncated: its last line is missing")


def _read_lines(file: BinaryIO) -> Generator[tuple[int, str], None, None]:
    """Yield each line that is not empty, with its number. Any Unicode encoding is accepted."""
    file.seek(0)
    encoding = json.detect_encoding(file.read(4))
    file.seek(0)
    errors = "surrogateescape" if encoding.startswith("utf-8") else "replace"
    text = io.TextIOWrapper(file, encoding, errors)
    try:
        for number, line in enumerate(iter(lambda: text.readline(RECORD_CHARACTERS_MAX), ""), 1):
            if content := line.lstrip(BOM).strip():
                yield number, content
    finally:
        if not file.closed:
            text.detach()  # the caller reads the file again


def _parse_header(first: tuple[int, str] | None) -> dict[str, Any]:
    """Return the fields of an export's header line, or raise `BadExport` with a diagnosis."""
    if first is None:
        raise BadExport("it is empty")
    number, line = first
    fields = _parse_line(line, number)
    if fields.get("shardkv") != KIND:
        raise BadExport('it lacks the header line {"shardkv":"export",...}')
    if fields.get("format") not in range(1, FORMAT + 1):
        raise BadExport(f"unsupported export format {fields.get('format')!r:.20}; upgrade shardkv")
    return fields


def _parse_line(line: str, number: int) -> dict[str, Any]:
    try:
        line.encode()
        fields = json.loads(line)
    except UnicodeEncodeError:
        raise BadExport(f"line {number} is not UTF-8; save the file as UTF-8") from None
    except (ValueError, RecursionError) as error:
        why = f" ({error.msg}, column {error.colno})" if isinstance(error, JSONDecodeError) else ""
        raise BadExport(f"line {number} is truncated or is not valid JSON{why}") from None
    if not isinstance(fields, dict):
        raise BadExport(f"line {number} is not a JSON object")
    return fields


def _parse_row(fields: dict[str, Any], number: int) -> ExportRow | ExpiringRow:
    key = _field_bytes(fields, "key", number)
    value = _field_bytes(fields, "value", number)
    if not KEY_BYTES_MIN <= len(key) <= KEY_BYTES_MAX:
        raise BadExport(
            f"line {number}: a key must be {KEY_BYTES_MIN} to {KEY_BYTES_MAX} bytes long"
        )
    if len(value) > VALUE_BYTES_MAX:
        raise BadExport(f"line {number}: values are limited to {VALUE_BYTES_MAX} bytes")
    ttl = _parse_ttl(fields, number)
    return ExportRow(key, value) if ttl is None else ExpiringRow(key, value, ttl)


def _left_ms(fields: dict[str, Any], number: int) -> int | None:
    """Return the time until a line's deadline, which may have passed, or None if it has none."""
    ms = fields.get("expires_ms", fields.get("ttl_ms"))
    if ms is not None and (type(ms) is not int or ms <= 0):
        raise BadExport(f"line {number} has an invalid TTL")
    return ms - wall_ms() if ms and "expires_ms" in fields else ms


def _is_expired(fields: dict[str, Any], number: int) -> bool:
    return (ms := _left_ms(fields, number)) is not None and ms <= 0


def _parse_ttl(fields: dict[str, Any], number: int) -> float | None:
    ms = _left_ms(fields, number)
    return None if ms is None else min(max(ms / 1000, TTL_SECONDS_MIN), TTL_SECONDS_MAX)


def _parse_file_part(fields: dict[str, Any], number: int, before: FilePart | None) -> FilePart:
    """Parse a file part that must follow `before`, or start a file if `before` is None."""
    key = _field_bytes(fields, "file", number)
    data = _field_bytes(fields, "data", number)
    size, at = fields.get("size"), fields.get("at")
    expected_at = 0 if before is None else before.at + len(before.data)
    if (
        type(size) is not int
        or at != expected_at
        or not at + len(data) <= size
        or not (data or not size)
        or (before is not None and (before.key, before.size) != (key, size))
    ):
        raise BadExport(f"line {number}: this file part does not continue the previous one")
    return FilePart(key, size, data, at, _parse_ttl(fields, number))


def _field_bytes(fields: dict[str, Any], name: str, number: int) -> bytes:
    text, encoded = fields.get(name), fields.get(f"{name}_base64")
    try:
        if isinstance(text, str) and encoded is None:
            return text.encode()
        if isinstance(encoded, str) and text is None:
            return base64.b64decode(encoded, validate=True)
    except ValueError:
        pass  # An unpaired surrogate, or invalid base64.
    raise BadExport(f"line {number} has a missing or invalid {name}")
