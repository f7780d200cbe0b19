"""Read JSON Lines, an array of records, an object of keys and values, or a dump of etcd or Consul.

A string is stored as UTF-8. Any other value is stored as its JSON text, without whitespace. msgspec
validates that text and returns it as `Raw`, so numbers keep their spelling.
"""

import base64
import mmap
import re
import tempfile
from collections.abc import Iterable, Iterator, Mapping
from itertools import islice
from typing import BinaryIO, Final, TextIO

import msgspec
from msgspec import Raw

from shardkv.common.limits import KIB
from shardkv.transfer.formats.encoding import RECORD_CHARACTERS_MAX, open_text, read_lines
from shardkv.transfer.formats.rows import (
    WHOLE_RECORD,
    ImportOptions,
    MalformedFile,
    Record,
    UnusedFields,
    format_names,
    parse_ttl,
)
from shardkv.util.text import quoted
from shardkv.util.text_files import BOM

_RECORD_FIELDS_MAX: Final = 32
"""A lone object with more members maps keys to values, even if `key` and `value` are among them."""
_WINDOW_CHARACTERS: Final = 64 * KIB
_KEY_FIELDS: Final = frozenset({"key", "key_base64"})
_VALUE_FIELDS: Final = frozenset({"value", "value_base64"})
_EXPORTED_FIELDS: Final = _KEY_FIELDS | _VALUE_FIELDS | {"ttl", "version"}
_POSITION: Final = re.compile(r"JSON is malformed: (.*) \(byte ([0-9]+)\)")
_BEFORE_RECORD: Final = re.compile(rb"[\s,\[]*+")
_ARRAY_START: Final = re.compile(rb"\s*+\[\s*+")
_AFTER_ELEMENT: Final = re.compile(rb",\s*+")
_BEFORE_MEMBER: Final = re.compile(rb'[\s,{]*+"(?:[^"\\]++|\\.)*+"\s*:\s*')
_ETCD_HEADER: Final = re.compile(rb'{[^{]*"cluster_id"[^{]*}')
_ETCD_FIELDS: Final = frozenset({"header", "kvs", "count", "more"})
_QUOTE, _BRACE, _BRACKET = b'"{['


class _Name(str):
    """The name of a member. With this hash, a repeated name does not replace the first one."""

    __slots__ = ()
    __hash__ = object.__hash__


_split: Final = msgspec.json.Decoder(Raw).decode_lines
_whole: Final = msgspec.json.Decoder(Raw).decode
_elements: Final = msgspec.json.Decoder(list[Raw]).decode
_members: Final = msgspec.json.Decoder(dict[_Name, Raw], dec_hook=type.__call__).decode
_string: Final = msgspec.json.Decoder(str).decode


class JsonReader:
    """The rows of a JSON or JSON Lines file. Each iteration reads the file from its beginning.

    Args:
        kind: The format that an option or the file's name gives, if any.

    Raises:
        MalformedFile: During iteration, the JSON or one of its records is invalid.
    """

    def __init__(self, file: BinaryIO, options: ImportOptions, kind: str | None) -> None:
        self._file = file
        self._options = options
        self._kind = kind
        self._has_default_fields = not options.selects_fields
        self._has_ttl_field = False

    def __iter__(self) -> Iterator[Record]:
        options = self._options
        with open_text(self._file, options) as text:
            is_lines = _starts_with_a_line(text)
            text.seek(0)
            yield from self._read_lines(text) if is_lines else self._read_array(text)
        if options.ttl_field is not None and not self._has_ttl_field:
            raise MalformedFile(f"no record has the field {quoted(options.ttl_field)}")

    def _read_lines(self, text: TextIO) -> Iterator[Record]:
        for line, content in enumerate(read_lines(text), 1):
            for record in _values(content.lstrip(BOM).rstrip().encode(), line):
                yield self._record(record, line)

    def _read_array(self, text: TextIO) -> Iterator[Record]:
        """Stream the elements of an array. Leave any other or invalid JSON to `_read_document`."""
        data, at, line, count = b"", 0, 1, 0
        while len(data) - at < RECORD_CHARACTERS_MAX:
            before = (_AFTER_ELEMENT if count else _ARRAY_START).match(data, at)
            if before and (end := _end_of_value(data, start := before.end())):
                line += data.count(b"\n", at, start)
                yield self._record(Raw(data[start:end]), line)
                at, line, count = end, line + data.count(b"\n", start, end), count + 1
            elif (before or not data[at:].strip()) and (more := text.read(_WINDOW_CHARACTERS)):
                data, at = data[at:] + more.encode(), 0
            else:
                break
        rest = data[at:] + text.read(64 * KIB).encode()
        if not count or rest.strip() != b"]" or text.read(1):
            text.seek(0)
            yield from islice(self._read_document(_mapped(text)), count, None)

    def _read_document(self, data: mmap.mmap) -> Iterator[Record]:
        records, start = _values(data, 1), 0
        first = memoryview(records[0])[0] if len(records) == 1 else None
        if first == _BRACKET:
            records = _elements(records[0])
        elif first == _BRACE:
            members = _members(records[0])
            few = {str(name): members[name] for name in islice(members, _RECORD_FIELDS_MAX + 1)}
            if (
                "header" in few
                and _ETCD_HEADER.fullmatch(few["header"])
                and few.keys() <= _ETCD_FIELDS
            ):
                records, start = _etcd_records(few), data.find(b"[")
            elif not self._is_record(few, data.find(b"\n", 0, len(records[0])) < 0):
                values = _located(data, 0, _BEFORE_MEMBER, members.values())
                for name, (value, line) in zip(members, values, strict=True):
                    yield Record(line, name.encode(), _content(value))
                return
        for record, line in _located(data, start, _BEFORE_RECORD, records):
            yield self._record(record, line)

    def _is_record(self, fields: Mapping[str, Raw], is_one_line: bool) -> bool:
        """Return whether a file's only object is a record, rather than its keys and values."""
        options = self._options
        if self._kind == "jsonl" or options.selects_fields:
            return True
        names = {name.casefold() for name in fields}
        has_fields = names & _KEY_FIELDS and names & _VALUE_FIELDS
        if options.format == "json" or not has_fields or len(fields) > _RECORD_FIELDS_MAX:
            return False
        if self._kind is None and is_one_line:
            return True
        raise MalformedFile(
            "the object could be one record with a key and a value, or map each of its names to a "
            f"value; pass {options.spell('format', 'jsonl')} for one record, or "
            f"{options.spell('format', 'json')} for one key per name"
        )

    def _record(self, record: Raw, line: int) -> Record:
        options = self._options
        try:
            members = _members(record)
        except msgspec.ValidationError:
            reason = 'expected a JSON object such as {"key": "a", "value": "1"}'
            raise MalformedFile(reason, line) from None
        names = tuple(map(str, members))
        if names == ("key", "value") and self._has_default_fields:  # Nearly every record.
            key, value = members.values()
            return Record(line, _key(key, line), _content(value))
        fields = dict(zip(names, members.values(), strict=True))
        if len(fields) < len(names):
            repeated = next(name for at, name in enumerate(fields) if name in names[at + 1 :])
            raise MalformedFile(f"the field {quoted(repeated)} appears twice", line)
        fields = _from_other_store(fields)
        name = self._field(fields, options.key_field, "key", line)
        if options.value_field == WHOLE_RECORD:
            content = msgspec.json.format(record, indent=-1)
        else:
            content = self._field(fields, options.value_field, "value", line)
        # In records of other data, such as DNS records, `ttl` must not make the keys expire.
        is_export = fields.keys() <= _EXPORTED_FIELDS and options.value_field != WHOLE_RECORD
        ttl_field = options.ttl_field or ("ttl" if is_export else None)
        if not is_export and options.value_field is None:
            used = {options.key_field, ttl_field, "version", *_KEY_FIELDS, *_VALUE_FIELDS}
            if unused := [each for each in fields if each not in used]:
                raise UnusedFields(unused, line, options.spell)
        ttl = None
        if ttl_field in fields:
            self._has_ttl_field = True
            if (seconds := _content(fields[ttl_field])) != b"null":
                ttl = parse_ttl(seconds.decode(), line)
        return Record(line, name, content, ttl)

    def _field(self, fields: Mapping[str, Raw], chosen: str | None, role: str, line: int) -> bytes:
        """Return the key or the value of a record, as `role` says."""
        name = role if chosen is None else chosen
        encoded = f"{name}_base64"
        if name in fields and encoded in fields:
            raise MalformedFile(f"the record has both {quoted(name)} and {quoted(encoded)}", line)
        if name in fields:
            return _key(fields[name], line) if role == "key" else _content(fields[name])
        if encoded not in fields:
            whole = " ('*' stores the whole record)" if role == "value" else ""
            raise MalformedFile(
                f"the record has no field {quoted(name)}, "
                f"only {format_names(fields) or 'an empty object'}; "
                f"select the {role} with {self._options.spell(f'{role}_field', '')}{whole}",
                line,
            )
        try:
            return base64.b64decode(_string(fields[encoded]), validate=True)
        except ValueError, msgspec.ValidationError:
            raise MalformedFile(f"the {role} is not valid base64", line) from None


def _starts_with_a_line(text: TextIO) -> bool:
    """Return whether the first line is a small, whole object, and is not the only one."""
    lines = filter(None, map(str.strip, iter(lambda: text.readline(64 * KIB), "")))
    try:
        _members(next(lines, ""))
    except msgspec.DecodeError, RecursionError:
        return False  # Reading the file as a document reports any error.
    return any(lines)


def _end_of_value(data: bytes, start: int) -> int | None:
    """Return the offset of what follows a valid value, which msgspec reports only as an error."""
    try:
        _whole(memoryview(data)[start:])
    except (msgspec.DecodeError, RecursionError) as error:
        if (found := _POSITION.fullmatch(str(error))) and found[1] == "trailing characters":
            return start + int(found[2]) - 1
    return None


def _mapped(text: TextIO) -> mmap.mmap:
    """Map a private copy in UTF-8, so that the values of a large document take no memory."""
    with tempfile.TemporaryFile() as copy:
        copy.writelines(iter(lambda: text.read(64 * KIB).encode(), b""))
        copy.write(b" ")  # An empty file cannot be mapped.
        copy.flush()
        return mmap.mmap(copy.fileno(), 0, access=mmap.ACCESS_READ)


def _values(data: bytes | mmap.mmap, line: int) -> list[Raw]:
    """Validate a sequence of JSON values that starts on this line."""
    try:
        return _split(data)
    except RecursionError:
        raise MalformedFile("the JSON is nested too deeply", line) from None
    except msgspec.DecodeError as error:
        found = _POSITION.fullmatch(str(error))
        reason, at = (found[1], int(found[2])) if found else ("it is truncated", len(data))
        # A missing or trailing comma belongs to the line before the whitespace.
        before = data[:at].rstrip() if re.search("','|comma|truncated", reason) else data[:at]
        if reason == "invalid character":
            reason += f" at {quoted(data[at : at + 10])}"
        raise MalformedFile(f"invalid JSON: {reason}", line + before.count(b"\n")) from None


def _located(
    data: mmap.mmap, at: int, gap: re.Pattern[bytes], values: Iterable[Raw]
) -> Iterator[tuple[Raw, int]]:
    """Add the line to each of the consecutive values that follow an offset."""
    line, counted = 1, 0
    for value in values:
        before = gap.match(data, at)
        assert before is not None, "the JSON was validated"
        line += data[counted : before.end()].count(b"\n")
        counted, at = before.end(), before.end() + len(value)
        yield value, line


def _content(value: Raw) -> bytes:
    if memoryview(value)[0] == _QUOTE:
        return _string(value).encode()
    return msgspec.json.format(value, indent=-1)


def _key(value: Raw, line: int) -> bytes:
    if memoryview(value)[0] not in b'"-0123456789':
        raise MalformedFile(f"the key {quoted(_content(value))} must be a string or a number", line)
    return _content(value)


def _etcd_records(reply: Mapping[str, Raw]) -> list[Raw]:
    """Return the keys in the output of `etcdctl get -w json`, which omits empty fields."""
    records = _elements(reply["kvs"]) if re.match(rb"\[", reply.get("kvs", b"")) else []
    has_values = not records or re.search(rb'"value"', reply["kvs"])
    if "more" in reply or not has_values or ("count" in reply and not records):
        raise MalformedFile(
            "this output of etcd lacks keys or values; run `etcdctl get --prefix -w json` without "
            "--limit, --keys-only or --count-only"
        )
    return records


def _from_other_store(fields: dict[str, Raw]) -> dict[str, Raw]:
    """Give a record of etcd or Consul the fields of an export. Others are unchanged.

    Both stores write base64 under the plain names. A lease or flags stay as fields of their own,
    because no key can hold them.
    """
    if "mod_revision" in fields and "create_revision" in fields and "key" in fields:
        known, extra = {"key_base64": fields["key"]}, ["lease"]
    elif fields.keys() - {"namespace", "partition"} == {"key", "flags", "value"}:
        known, extra = {"key": fields["key"]}, ["flags", "namespace", "partition"]
    else:
        return fields
    known["value_base64"] = fields.get("value", Raw(b'""'))
    return known | {name: fields[name] for name in extra if bytes(fields.get(name, b"0")) != b"0"}
