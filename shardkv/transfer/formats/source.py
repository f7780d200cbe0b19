"""Open a file of any format, and validate all of it before anything is written."""

import os
import shutil
import sqlite3
import tempfile
from collections import deque
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import closing, contextmanager
from dataclasses import replace
from functools import partial
from pathlib import PurePath
from typing import BinaryIO, Final, cast

from shardkv.common.limits import KEY_BYTES_MAX, VALUE_BYTES_MAX
from shardkv.errors import InvalidArgument
from shardkv.protocol.files import is_head
from shardkv.protocol.hinted_handoff import original_of, sibling_prefix
from shardkv.protocol.indexes import Index
from shardkv.protocol.redis_collections import CollectionSurvey, parse_segment
from shardkv.transfer.formats import native
from shardkv.transfer.formats.csv_reader import CsvReader
from shardkv.transfer.formats.encoding import open_text
from shardkv.transfer.formats.json_reader import JsonReader
from shardkv.transfer.formats.omissions import is_internal, is_plain
from shardkv.transfer.formats.rows import ImportOptions, MalformedFile, Record, UnknownFormat
from shardkv.transfer.formats.writers import FORMAT_OF_SUFFIX, check_format
from shardkv.util.text import quoted

_NEUTRAL_SUFFIXES: Final = ("", ".txt")


@contextmanager
def open_rereadable(source: str | os.PathLike[str] | int) -> Iterator[BinaryIO]:
    """Open a file so that it can be read twice. Piped input is spooled to a temporary file."""
    with open(source, "rb", closefd=source != 0) as file:
        if file.seekable() and file.tell() == 0:
            yield file
            return
        with tempfile.TemporaryFile() as spooled:
            shutil.copyfileobj(file, spooled)
            yield cast(BinaryIO, spooled)


class Source:
    """A validated file of any format. Iterating reads it again and yields its rows.

    Args:
        file: A seekable file.
        name: The file's name, whose extension indicates the format.
        prefix: The prefix that the import will add to the keys.

    Attributes:
        rows: The number of rows to import.
        empty_keys: The number of rows that are skipped because their key is empty.
        survey: The large Redis collections among the rows.
        is_export: Whether the file is in the checksummed format.
        indexes: The indexes that an export lists.
        keeps_segments: Whether to restore segments without a head. In the exports of release 0.3.0,
            they are in a file of their own.

    Raises:
        MalformedFile: The file is damaged or ambiguous, or has a row that the store would reject.
        InvalidArgument: An option is invalid.
    """

    def __init__(self, file: BinaryIO, name: str, prefix: bytes, options: ImportOptions) -> None:
        self.rows = self.empty_keys = 0
        self.survey = CollectionSurvey()
        self.is_export = native.starts_with_header(file, options)
        self.indexes: Sequence[Index] = ()
        self.keeps_segments = False
        self._read: Callable[[], Iterator[Record | native.FilePart]]
        keys = self._checked_keys(prefix, options)
        if self.is_export:
            self._read = partial(native.read_export, file)
            deque(keys, maxlen=0)
            exported_prefix, self.indexes = native.read_header(file)
            self.keeps_segments = not prefix and exported_prefix.startswith(b"{")
            return
        self._read = open_reader(file, name, options).__iter__
        if options.keep_last and options.if_absent:
            both = f"{options.spell('keep_last', True)} and {options.spell('if_absent', True)}"
            raise InvalidArgument(f"{both} contradict each other; remove one")
        check_distinct(keys, options)

    def __iter__(self) -> Iterator[Record | native.FilePart]:
        return (row for row in self._read() if row.key)

    def _checked_keys(self, prefix: bytes, options: ImportOptions) -> Iterator[tuple[bytes, int]]:
        """Validate and survey every row, and yield the key and line of all but internal ones."""
        for row in self._read():
            if isinstance(row, native.FilePart):
                _survey_row(self.survey, prefix, row.key, b"", None)
                self.rows += not row.at
                continue
            line, key, value, ttl = row
            if not key:
                if not options.skip_empty_keys:
                    reason = (
                        "the key is empty; to skip such rows, pass "
                        f"{options.spell('skip_empty_keys', True)}"
                    )
                    raise MalformedFile(reason, line)
                self.empty_keys += 1
                continue
            self.rows += 1
            if _survey_row(self.survey, prefix, key, value, line) or not (
                self.survey.is_home(key) or is_internal(key, value, ttl)
            ):
                yield key, line


def check_distinct(keys: Iterable[tuple[bytes, int]], options: ImportOptions) -> None:
    """Consume keys with their lines. Without `keep_last`, raise `MalformedFile` at a duplicate.

    The keys go into an anonymous SQLite database, which spills to a temporary file when it outgrows
    its cache of a few megabytes.

    Raises:
        OSError: The temporary file cannot be written.
    """
    if options.keep_last:
        deque(keys, maxlen=0)
        return
    last = b"", 0
    with closing(sqlite3.connect("")) as database:
        try:
            database.execute("CREATE TABLE seen (key BLOB PRIMARY KEY, line) WITHOUT ROWID")
            database.executemany("INSERT INTO seen VALUES (?, ?)", (last := each for each in keys))
        except sqlite3.IntegrityError:
            key, line = last
            (first,) = database.execute("SELECT line FROM seen WHERE key = ?", (key,)).fetchone()
            raise MalformedFile(
                f"the key {quoted(key)} is a duplicate of the one on line {first}; remove one, or "
                f"pass {options.spell('keep_last', True)} to store the last row for each key",
                line,
            ) from None
        except sqlite3.OperationalError as error:
            raise OSError(
                f"cannot check the keys for duplicates in a temporary file: {error}; set TMPDIR to "
                "a directory with free space"
            ) from error


def _survey_row(
    survey: CollectionSurvey, prefix: bytes, key: bytes, value: bytes, line: int | None
) -> bool:
    """Validate a row and record its part in a collection. Return whether it is a plain row."""
    fits = len(prefix) + len(key) <= KEY_BYTES_MAX and len(value) <= VALUE_BYTES_MAX
    if fits and is_plain(key, value):
        return True
    length = len(native.add_prefix(prefix, key))
    if length > KEY_BYTES_MAX and parse_segment(key, value) is None:  # Segments are renamed.
        reason = f"the key is {length} bytes long{' with the prefix' if prefix else ''}"
        raise MalformedFile(f"{reason}, but the limit is {KEY_BYTES_MAX}: {quoted(key)}", line)
    if len(value) > VALUE_BYTES_MAX:
        reason = f"the value is {len(value)} bytes long, but the limit is {VALUE_BYTES_MAX}"
        raise MalformedFile(reason, line)
    if is_head(value):
        reason = f"the value of {quoted(key)} starts with a marker reserved for files"
        raise MalformedFile(reason, line)
    original = original_of(key) if prefix else None
    if original is not None and sibling_prefix(prefix + original) is None:
        raise MalformedFile(
            f"{quoted(original)} has siblings, which {quoted(prefix + original)} cannot have; use "
            "a shorter prefix, or one without braces",
            line,
        )
    survey.add(key, value)
    return False


def open_reader(file: BinaryIO, name: str, options: ImportOptions) -> Iterable[Record]:
    suffix = PurePath(name).suffix.lower()
    named = "csv" if suffix == ".tsv" else FORMAT_OF_SUFFIX.get(suffix)
    kind = named if options.format is None else check_format(options.format)
    is_table = options.describes_table
    if kind == native.NAME:
        raise MalformedFile('it lacks the header line {"shardkv":"export",...}')
    if kind is None and not is_table and suffix not in _NEUTRAL_SUFFIXES:
        raise UnknownFormat(
            f"the extension {quoted(suffix)} is unknown; if this is CSV, JSON Lines or JSON, pass "
            f"{options.spell('format', '')}"
        )
    with open_text(file, options) as text:
        start = text.read(KEY_BYTES_MAX + 3).lstrip() or text.read(1)
    # An empty file is more often a failed pipeline than an empty data set.
    if not start and kind != "jsonl" and options.format != "csv":
        raise UnknownFormat(
            f"it is empty; if it is an export of no keys, pass {options.spell('format', 'jsonl')}"
        )
    if kind == "csv" or (kind is None and (is_table or start[0] not in "[{")):
        if suffix == ".tsv" and options.separator is None and "\t" in start.partition("\n")[0]:
            options = replace(options, separator="\t")
        return CsvReader(file, options)
    if is_table:
        raise InvalidArgument(f"separator, header, quotes and lines apply to CSV, not to {kind}")
    return JsonReader(file, options, kind)
