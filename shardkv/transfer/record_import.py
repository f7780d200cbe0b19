"""Turns the rows of a file into the records of a view, for `View.import_file`.

**Invariant: exactly the validated records are written.** The file is parsed once, and its encoded
records go to a temporary file, from which the import writes them. A later change of the file
therefore has no effect, and a computed default is computed only once.
"""

import os
from collections.abc import Collection, Iterator
from difflib import get_close_matches
from functools import lru_cache
from typing import IO, Any, BinaryIO, Final, NamedTuple

import msgpack
import msgspec

from shardkv.errors import InvalidArgument, reason_of
from shardkv.records.models.base import REQUIRED
from shardkv.records.schema import Schema
from shardkv.transfer.formats.csv_escapes import unescape_cells
from shardkv.transfer.formats.csv_reader import CsvReader, normalize_name
from shardkv.transfer.formats.native import starts_with_header
from shardkv.transfer.formats.omissions import is_plain
from shardkv.transfer.formats.rows import ImportOptions, MalformedFile, Record
from shardkv.transfer.formats.source import check_distinct, open_reader
from shardkv.transfer.record_cells import CellReader
from shardkv.util.text import quoted

_decode_members: Final = msgspec.json.Decoder(dict[str, msgspec.Raw]).decode
_encode: Final = msgspec.json.Encoder(decimal_format="number").encode


def stage_records(
    name: str,
    options: ImportOptions,
    schema: Schema[Any],
    ignored: Collection[str],
    staged: IO[bytes],
    file: BinaryIO,
) -> None:
    """Validate all rows of a file and write them to `staged`, or raise `MalformedFile`."""
    before = os.fstat(file.fileno())
    if starts_with_header(file):
        raise MalformedFile("it is a checksummed export; load it with the store's import_file")
    reader = open_reader(file, name, options)
    table = reader.columns if isinstance(reader, CsvReader) else None
    key_name = str(options.key_field) if table is None else table.names[table.key]
    converter = _Converter(schema, key_name, ignored)
    convert = converter.from_json if table is None else converter.from_cells

    def keys() -> Iterator[tuple[bytes, int]]:
        pack = msgpack.Packer().pack
        for line, key, row, _ in reader:
            try:
                key, data = convert(key, row)
            except Exception as error:  # A validator may raise anything.
                at = table.line if table and isinstance(error, _WrongName) else line
                raise MalformedFile(reason_of(error), at) from error
            staged.write(pack((line, key, data)))
            yield key, line

    check_distinct(keys(), options)
    after = os.fstat(file.fileno())
    if (before.st_size, before.st_mtime_ns) != (after.st_size, after.st_mtime_ns):
        raise MalformedFile("the file changed while it was being read")


def staged_records(staged: IO[bytes], ttl: Any) -> Iterator[Record]:
    staged.seek(0)
    return (Record(line, key, data, ttl) for line, key, data in msgpack.Unpacker(staged))


class _WrongName(InvalidArgument):
    """A column or member does not stand for a field of its own."""


class _Column(NamedTuple):
    name: str
    """Its name in the file."""
    cells: CellReader = CellReader([], has_validators=False)
    accepts_none: bool = False
    has_default: bool = False


class _Converter:
    """Returns the stored key and value of each row, or raises an error that names a field."""

    def __init__(self, schema: Schema[Any], key_name: str, ignored: Collection[str]) -> None:
        self._schema, self._key_name, self._ignored = schema, key_name, ignored
        self._model = model = schema._model_codec
        self._variants = [] if model is None else [*model.variants(model.shape)]
        self._members = {
            name: member
            for variant in self._variants
            for member in variant.members or ()
            for name in (*member.aliases, member.attribute, member.stored or member.attribute)
        }
        self._columns = lru_cache(maxsize=256)(self._find_columns)

    def from_cells(self, key: bytes, row: bytes) -> tuple[bytes, bytes]:
        cells: dict[str, str] = msgspec.json.decode(row)
        escaped: Collection[str] = ()
        key = cells[self._key_name].encode()
        if self._is_query_output(next(reversed(cells)), "escaped"):
            cells, escaped = unescape_cells(cells)
            key = cells.pop(self._key_name).encode().removeprefix(self._schema.prefix)
        members: dict[str, object] = {}
        for field, (name, reader, accepts_none, has_default) in self._columns(*cells).items():
            cell = cells[name]
            is_empty = not (cell if reader.is_text else cell.strip()) and name not in escaped
            if is_empty and accepts_none:
                members[field] = None
            elif not (is_empty and has_default):
                members[field] = reader.read(name, cell)
        return self._record(key, members)

    def from_json(self, key: bytes, row: bytes) -> tuple[bytes, bytes]:
        given = _decode_members(row)
        if len(given) == 2 and self._is_query_output([*given][1], "record"):
            key, given = key.removeprefix(self._schema.prefix), _decode_members(given.popitem()[1])
        columns = self._columns(*given).items()
        return self._record(
            key, {field: each.cells.exact(given[each.name]) for field, each in columns}
        )

    def _is_query_output(self, last: str, mark: str) -> bool:
        """Recognize a row of `shardkv query` by its last name. Underscores avoid fields' names."""
        names = self._key_name.lstrip("_"), last.lstrip("_")
        return names == ("key", mark) and last not in self._members

    def _record(self, key: bytes, members: dict[str, object]) -> tuple[bytes, bytes]:
        if not key:
            raise InvalidArgument(f"the key {quoted(self._key_name)} is empty")
        name = key.decode("utf-8", "surrogateescape")
        stored, text, model = self._schema.key(name), _encode(members), self._model
        value = msgspec.json.decode(text) if model is None else model.loads(text)
        data = self._schema.encode(stored, value)
        if model and data != text and (text.count(b"{") > 1 or len(self._variants) > 1):
            model.unknown_members.check_none(text, value)
        if not is_plain(stored, data):
            raise InvalidArgument(f"the key {quoted(stored)} or its value has a reserved form")
        return stored, data

    def _find_columns(self, *names: str) -> dict[str, _Column]:
        """Return the column of each field, by the name under which the model reads the field."""
        columns: dict[str, _Column] = {}
        similar = {normalize_name(name): member for name, member in self._members.items()}
        for name in [each for each in names if each not in self._ignored]:
            member = self._members.get(name) or similar.get(normalize_name(name))
            if member is None or self._model is None:
                if self._keeps_unknown(name, names):
                    columns[name] = _Column(name)
                continue
            field = name if name in member.aliases else member.stored or member.attribute
            for other in columns.keys() & {member.stored, *member.aliases}:
                both = f"{quoted(columns[other].name)} and {quoted(name)}"
                raise _WrongName(f"{both} are both the field {quoted(member.attribute)}")
            variants = self._model.variants(member.shape) if member.shape else ()
            columns[field] = _Column(
                name,
                CellReader(variants, has_validators=bool(self._model.reader)),
                bool(member.shape) and self._model.accepts_none(member.shape),
                member.default is not REQUIRED,
            )
        return columns

    def _keeps_unknown(self, name: str, names: Collection[str]) -> bool:
        """Return whether the record holds a column that is not a field. Only a key may be lost."""
        if not self._members or name == self._key_name:
            return not self._members
        closest = get_close_matches(name, self._members.keys() - names, n=1, cutoff=0.75)
        config = getattr(self._variants[0].cls, "model_config", {})
        if config.get("extra") == "allow" and not closest:
            return True
        raise _WrongName(
            f"{self._schema.model_name} has no field {quoted(name)}; rename it"
            f"{f' to {quoted(closest[0])}' if closest else ''}, or pass ignore=[{quoted(name)}]"
        )
