"""Open a CSV, JSON Lines or JSON file, and validate all of it before anything is written."""

import os
import shutil
import tempfile
from collections.abc import Iterable, Iterator
from contextlib import contextmanager
from dataclasses import replace
from pathlib import PurePath
from typing import BinaryIO, Final, cast

from shardkv.errors import InvalidArgument
from shardkv.interchange.csv_reader import CsvReader
from shardkv.interchange.encoding import detect_encoding, text_of
from shardkv.interchange.json_reader import JsonReader, first_object
from shardkv.interchange.json_scanner import Scanner
from shardkv.interchange.rows import ImportOptions, MalformedFile, Record, UnknownFormat, Warn
from shardkv.interchange.writers import FORMAT_OF_SUFFIX, check_format
from shardkv.limits import KEY_BYTES_MAX, VALUE_BYTES_MAX
from shardkv.protocol.files import is_head
from shardkv.util.text import quoted

_NEUTRAL_SUFFIXES: Final = ("", ".txt")


@contextmanager
def rereadable(source: str | os.PathLike[str] | int) -> Iterator[BinaryIO]:
    """Open a file so that it can be read twice. Piped input is spooled to a temporary file."""
    with open(source, "rb", closefd=source != 0) as file:
        if file.seekable() and file.tell() == 0:
            yield file
            return
        with tempfile.TemporaryFile() as kept:
            shutil.copyfileobj(file, kept)
            yield cast(BinaryIO, kept)


class Source:
    """A validated file. Iterating reads it again and yields its rows with prefixed keys.

    Args:
        file: A seekable file.
        name: The file's name, whose extension indicates the format.

    Attributes:
        rows: The number of rows.

    Raises:
        MalformedFile: The file is ambiguous or contains a row that the store would reject.
        InvalidArgument: An option is invalid.
    """

    def __init__(
        self, file: BinaryIO, name: str, prefix: bytes, options: ImportOptions, warn: Warn
    ) -> None:
        self._prefix = prefix
        self._records = _reader(file, PurePath(name).suffix.lower(), options, warn)
        self.rows, has_ttl = 0, False
        for record in self:
            self.rows += 1
            has_ttl = has_ttl or record.ttl is not None
        if options.ttl_field is not None and not has_ttl:
            warn(f"no row has a TTL in the field {quoted(options.ttl_field)}")

    def __iter__(self) -> Iterator[Record]:
        for line, key, value, ttl in self._records:
            if not key:
                raise MalformedFile("the key is empty", line)
            key = self._prefix + key
            if len(key) > KEY_BYTES_MAX:
                reason = f"the key is {len(key)} bytes long, but the limit is {KEY_BYTES_MAX}"
                raise MalformedFile(reason, line)
            if len(value) > VALUE_BYTES_MAX:
                reason = f"the value is {len(value)} bytes long, but the limit is {VALUE_BYTES_MAX}"
                raise MalformedFile(reason, line)
            if is_head(value):
                raise MalformedFile("the value starts with a marker reserved for files", line)
            yield Record(line, key, value, ttl)


def _reader(file: BinaryIO, suffix: str, options: ImportOptions, warn: Warn) -> Iterable[Record]:
    kind = None if options.format is None else check_format(options.format)
    is_table = options.separator is not None or options.header is not None
    if (
        kind is None
        and not is_table
        and suffix not in (*FORMAT_OF_SUFFIX, ".tsv", *_NEUTRAL_SUFFIXES)
    ):
        raise UnknownFormat(
            f"the extension {quoted(suffix)} is unknown; if this is CSV, JSON Lines or JSON, pass "
            "--format"
        )
    encoding = detect_encoding(file, options.encoding, warn)
    kind = kind or _detect_format(file, encoding, suffix, options)
    if kind != "csv":
        if is_table:
            raise InvalidArgument(f"the separator and header options apply to CSV, not to {kind}")
        return JsonReader(file, encoding, options, warn, lines=kind == "jsonl")
    if suffix == ".tsv" and options.separator is None:
        with text_of(file, encoding) as text:
            if "\t" in text.readline(KEY_BYTES_MAX + 3):
                options = replace(options, separator="\t")
    return CsvReader(file, encoding, options, warn)


def _detect_format(file: BinaryIO, encoding: str, suffix: str, options: ImportOptions) -> str:
    with text_of(file, encoding) as text:
        first = Scanner(text).peek()
    if not first:  # This is more often a failed pipeline than an empty data set.
        raise UnknownFormat("it is empty")
    named = "csv" if suffix == ".tsv" else FORMAT_OF_SUFFIX.get(suffix)
    if named in ("csv", "jsonl"):
        return named
    if named is None and (first not in "[{" or options.separator or options.header is not None):
        return "csv"
    has_more, is_record = first_object(file, encoding)
    is_lines = has_more or (named is None and (is_record or options.selects_fields))
    return "jsonl" if is_lines else "json"
