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
import json
from collections.abc import Iterator
from hashlib import blake2b
from json import JSONDecodeError
from json.encoder import encode_basestring_ascii as quote
from typing import Any, BinaryIO, Final, NamedTuple, TextIO

from shardkv.common.limits import (
    TTL_SECONDS_MAX,
    TTL_SECONDS_MIN,
)
from shardkv.errors import InvalidArgument
from shardkv.protocol.hinted_handoff import original_of, sibling_prefix
from shardkv.protocol.indexes import Index, decode_catalog
from shardkv.transfer.formats.encoding import open_text, read_lines
from shardkv.transfer.formats.rows import ImportOptions, MalformedFile, Record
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


class FilePart(NamedTuple):
    """A chunk of a stored file. The parts of a file are consecutive and start at offset 0."""

    key: bytes
    size: int
    """Size of the whole file in bytes."""
    data: bytes
    at: int
    ttl: float | None = None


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
        if _first_line(file).get("shardkv") != KIND:
            return False
    except MalformedFile:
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
    fields = _first_line(file)
    try:
        catalogs = [map(base64.b64decode, each) for each in fields.get("indexes", ())]
        indexes = [index for prefix, row in catalogs for index in decode_catalog(prefix, row)]
    except (TypeError, ValueError) as error:
        raise MalformedFile(f"an index is invalid: {error}", 1) from None
    return _field_bytes(fields, "prefix", 1), indexes


def canonical_line(fields: dict[str, Any]) -> bytes:
    """Serialize a line in the canonical form that the digest covers."""
    if tuple(fields) == _PLAIN_ROW:
        key, value, version = fields.values()
        if type(key) is type(value) is str and type(version) is int:
            return f'{{"key":{quote(key)},"value":{quote(value)},"version":{version}}}\n'.encode()
    ordered = {name: fields[name] for name in _ORDER if name in fields} | fields
    return json.dumps(ordered, ensure_ascii=True, separators=(",", ":")).encode() + b"\n"


def read_export(file: BinaryIO) -> Iterator[Record | FilePart]:
    """Yield the rows and file parts of an export, from the beginning, except expired ones.

    Each line is validated as it is read, but the digest is checked only at the end. Read the whole
    export once before using any of it.

    Raises:
        MalformedFile: The file is not an export, or was truncated or modified.
    """
    digest = blake2b(digest_size=16)
    rows = 0
    part: FilePart | None = None  # The latest part of an incomplete file.
    ttl: float | None = None
    with open_text(file, ImportOptions()) as text:
        lines = _parse_lines(text)
        _, header = next(lines, (1, {}))
        if header.get("shardkv") != KIND:
            raise MalformedFile('it lacks the header line {"shardkv":"export",...}')
        if (version := header.get("format")) not in range(1, FORMAT + 1):
            raise MalformedFile(f"unsupported export format {version!r:.20}; upgrade shardkv")
        digest.update(canonical_line(header))
        for line, fields in lines:
            if "end" in fields:
                if fields.get("rows") != rows or fields.get("digest") != digest.hexdigest():
                    raise MalformedFile(
                        "the file was modified: its rows do not match the checksum in its last "
                        "line; import the unedited export and change the keys afterward"
                    )
                if next(lines, None) is not None:
                    raise MalformedFile("unexpected data after the last line of the export")
                return
            if part is None:
                rows, ttl = rows + 1, _parse_ttl(fields, line)
            row: Record | FilePart
            if "at" in fields:
                row = _parse_file_part(fields, line, part, ttl)
                part = None if row.at + len(row.data) == row.size else row
            elif part is not None:
                raise MalformedFile("a part of a file is missing", line)
            else:
                key, value = _field_bytes(fields, "key", line), _field_bytes(fields, "value", line)
                row = Record(line, key, value, ttl)
            if ttl != 0:
                yield row
            digest.update(canonical_line(fields))
    raise MalformedFile("the file is truncated: its last line is missing")


def _first_line(file: BinaryIO) -> dict[str, Any]:
    with open_text(file, ImportOptions()) as text:
        text.reconfigure(errors="replace")  # An export with a damaged row is still an export.
        return next(_parse_lines(text), (1, {}))[1]


def _parse_lines(text: TextIO) -> Iterator[tuple[int, dict[str, Any]]]:
    """Yield the number and the fields of each line that is not empty."""
    for line, content in enumerate(read_lines(text), 1):
        if not (content := content.lstrip(BOM).strip()):
            continue
        try:
            fields = json.loads(content)
        except (ValueError, RecursionError) as error:
            why = f"{error.msg}, column {error.colno}" if type(error) is JSONDecodeError else error
            raise MalformedFile(f"it is truncated or is not valid JSON ({why})", line) from None
        if not isinstance(fields, dict):
            raise MalformedFile("it is not a JSON object", line)
        yield line, fields


def _parse_ttl(fields: dict[str, Any], line: int) -> float | None:
    """Return the seconds until a line's deadline, 0 if that has passed, or None if it has none."""
    if (ms := fields.get("expires_ms", fields.get("ttl_ms"))) is None:
        return None
    if type(ms) is not int or ms <= 0:
        raise MalformedFile("the TTL is invalid", line)
    left = ms - wall_ms() if "expires_ms" in fields else ms
    return min(max(left / 1000, TTL_SECONDS_MIN), TTL_SECONDS_MAX) if left > 0 else 0


def _parse_file_part(
    fields: dict[str, Any], line: int, before: FilePart | None, ttl: float | None
) -> FilePart:
    """Parse a file part that must follow `before`, or start a file if `before` is None."""
    key = _field_bytes(fields, "file", line)
    data = _field_bytes(fields, "data", line)
    size, at = fields.get("size"), fields.get("at")
    expected_at = 0 if before is None else before.at + len(before.data)
    if (
        type(size) is not int
        or at != expected_at
        or not at + len(data) <= size
        or not (data or not size)
        or (before is not None and (before.key, before.size) != (key, size))
    ):
        raise MalformedFile("this file part does not continue the previous one", line)
    return FilePart(key, size, data, at, ttl)


def _field_bytes(fields: dict[str, Any], name: str, line: int) -> bytes:
    text, encoded = fields.get(name), fields.get(f"{name}_base64")
    try:
        if isinstance(text, str) and encoded is None:
            return text.encode()
        if isinstance(encoded, str) and text is None:
            return base64.b64decode(encoded, validate=True)
    except ValueError:
        pass  # An unpaired surrogate, or invalid base64.
    raise MalformedFile(f"the {name} is missing or invalid", line)
