"""Read JSON Lines, a JSON array of records, or one JSON object that maps keys to values.

A string is stored as UTF-8. Any other value is stored as its JSON text, without whitespace.
"""

import base64
from collections.abc import Iterator, Mapping
from itertools import islice
from typing import BinaryIO, Final, NamedTuple

from shardkv.client.interchange.encoding import open_text
from shardkv.client.interchange.json_scanner import Scanner, Value
from shardkv.client.interchange.rows import (
    RECORD_CHARACTERS_MAX,
    WHOLE_RECORD,
    ImportOptions,
    MalformedFile,
    Record,
    Warn,
    encode_utf8,
    format_ignored,
    format_names,
    parse_ttl,
)
from shardkv.util.text import quoted

FIELDS_MAX: Final = 10_000
_GUESSED_FIELDS_MAX: Final = 32
"""A lone object with more members maps keys to values, even if `key` and `value` are among them."""
_KEY_FIELDS: Final = frozenset({"key", "key_base64"})
_VALUE_FIELDS: Final = frozenset({"value", "value_base64"})
_EXPORTED_FIELDS: Final = _KEY_FIELDS | _VALUE_FIELDS | {"ttl", "version"}
_COMMON_LAYOUTS: Final = (("key", "value"), ("key", "value", "ttl"))


class FirstObject(NamedTuple):
    """What the first object of a file says about the file's format."""

    has_more: bool = False
    """Whether another object follows it."""
    is_record: bool = False
    """Whether it has a key field, a value field and few others."""
    is_one_line: bool = False


def inspect_first_object(file: BinaryIO, encoding: str) -> FirstObject:
    with open_text(file, encoding) as text:
        scanner = Scanner(text)
        if scanner.peek() != "{":
            return FirstObject()
        start, members = scanner.line, scanner.members()
        names = [name.text[:20].casefold() for _, name, _ in islice(members, FIELDS_MAX)]
        if next(members, None) is not None:
            return FirstObject()
        has_fields = not _KEY_FIELDS.isdisjoint(names) and not _VALUE_FIELDS.isdisjoint(names)
        is_record = has_fields and len(names) <= _GUESSED_FIELDS_MAX
        is_one_line = scanner.line == start
        return FirstObject(scanner.peek() == "{", is_record, is_one_line)


class JsonReader:
    """The rows of a JSON or JSON Lines file. Each iteration reads the file from its beginning.

    Raises:
        MalformedFile: During iteration, the JSON or one of its records is invalid.
    """

    def __init__(
        self, file: BinaryIO, encoding: str, options: ImportOptions, warn: Warn, *, lines: bool
    ) -> None:
        self._file = file
        self._encoding = encoding
        self._options = options
        self._warn = warn
        self._is_lines = lines
        self._has_warned = False
        self._has_default_fields = not options.selects_fields

    def __iter__(self) -> Iterator[Record]:
        with open_text(self._file, self._encoding) as text:
            scanner = Scanner(text)
            if scanner.peek() == "[":
                for _ in scanner.elements():
                    yield self._read_record(scanner)
            elif self._is_lines:
                while scanner.peek():
                    yield self._read_line_record(scanner)
            elif self._options.selects_fields:
                raise MalformedFile(
                    "fields can be selected only in JSON Lines or an array of records, but this "
                    "file is a single object; remove the field options or pass "
                    f"{self._options.spell('format', 'jsonl')}"
                )
            else:
                for line, name, value in scanner.members():
                    yield Record(line, encode_utf8(name.text, line), encode_utf8(value.text, line))
            if scanner.peek():
                raise MalformedFile("unexpected text after the end of the JSON", scanner.line)

    def _read_line_record(self, scanner: Scanner) -> Record:
        """Consume a JSON Lines record. A truncated one is detected only on the following line."""
        start = scanner.line
        try:
            return self._read_record(scanner)
        except MalformedFile as error:
            if error.line == start:
                raise
            raise MalformedFile(f"the record is invalid or incomplete ({error})", start) from None

    def _read_record(self, scanner: Scanner) -> Record:
        options, line = self._options, scanner.line
        if self._has_default_fields and (texts := scanner.flat_object(*_COMMON_LAYOUTS)):
            key, value = encode_utf8(texts[0], line), encode_utf8(texts[1], line)
            return Record(line, key, value, parse_ttl(texts[2], line) if len(texts) > 2 else None)
        fields = _read_fields(scanner)
        key = _field_bytes(fields, options.key_field, "key", line)
        if options.value_field == WHOLE_RECORD:
            members = (f"{name.source}:{value.compact}" for name, value in fields.values())
            value = encode_utf8("{" + ",".join(members) + "}", line)
        else:
            value = _field_bytes(fields, options.value_field, "value", line)
        # In records of other data, such as DNS records, `ttl` must not make the keys expire.
        is_export = fields.keys() <= _EXPORTED_FIELDS and options.value_field != WHOLE_RECORD
        ttl_field = options.ttl_field or ("ttl" if is_export else None)
        if not (is_export or self._has_warned) and options.value_field is None:
            used = {options.key_field, ttl_field, *_KEY_FIELDS, *_VALUE_FIELDS}
            if unused := [name for name in fields if name not in used]:
                self._has_warned = True
                ignored = format_ignored(unused, self._options.spell)
                self._warn(f"these fields were ignored, first on line {line}: {ignored}")
        ttl = None
        if ttl_field is not None and ttl_field in fields:
            seconds = fields[ttl_field][1]
            ttl = None if seconds.source == "null" else parse_ttl(seconds.text, line)
        return Record(line, key, value, ttl)


def _read_fields(scanner: Scanner) -> dict[str, tuple[Value, Value]]:
    """Consume a record, and return the name and value of each field by name."""
    line, size = scanner.line, 0
    if scanner.peek() != "{":
        raise MalformedFile('expected a JSON object such as {"key": "a", "value": "1"}', line)
    fields: dict[str, tuple[Value, Value]] = {}
    for _, name, value in scanner.members():
        if name.text in fields:
            raise MalformedFile(f"the field {quoted(name.text)} appears twice", line)
        fields[name.text] = name, value
        size += len(name.source) + len(value.source)
        if size > RECORD_CHARACTERS_MAX or len(fields) > FIELDS_MAX:
            raise MalformedFile(f"a record is limited to 8 MiB and {FIELDS_MAX} fields", line)
    return fields


def _field_bytes(
    fields: Mapping[str, tuple[Value, Value]], chosen: str | None, role: str, line: int
) -> bytes:
    """Return the key or the value of a record, as `role` says."""
    name = role if chosen is None else chosen
    encoded = f"{name}_base64"
    if name in fields and encoded in fields:
        raise MalformedFile(f"the record has both {quoted(name)} and {quoted(encoded)}", line)
    if name in fields:
        value = fields[name][1]
        if role == "key" and value.string is None and value.source[0] not in "-0123456789":
            raise MalformedFile(f"the key {quoted(value.text)} must be a string or a number", line)
        return encode_utf8(value.text, line)
    if encoded not in fields:
        whole = " ('*' stores the whole record)" if role == "value" else ""
        raise MalformedFile(
            f"the record has no field {quoted(name)}, "
            f"only {format_names(fields) or 'an empty object'}; "
            f"select the {role} with --{role}-field{whole}",
            line,
        )
    try:
        if (string := fields[encoded][1].string) is None:
            raise ValueError("not a string")
        return base64.b64decode(string, validate=True)
    except ValueError:
        raise MalformedFile(f"the field {quoted(encoded)} is not valid base64", line) from None
