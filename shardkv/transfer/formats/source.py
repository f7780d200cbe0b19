"""Open a file of any format, and validate all of it before anything is written."""

import os
import shutil
import tempfile
from collections import deque
from collections.abc import Iterable, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import replace
from pathlib import PurePath
from typing import BinaryIO, Final, NamedTuple, cast

from shardkv.common.limits import KEY_BYTES_MAX, VALUE_BYTES_MAX
from shardkv.errors import InvalidArgument
from shardkv.protocol.files import is_head
from shardkv.protocol.hinted_handoff import original_of, sibling_prefix
from shardkv.protocol.indexes import Index
from shardkv.protocol.redis_collections import CollectionSurvey, parse_segment
from shardkv.transfer.formats import native
from shardkv.transfer.formats.csv_reader import CsvReader
from shardkv.transfer.formats.duplicates import check_distinct
from shardkv.transfer.formats.encoding import open_text
from shardkv.transfer.formats.json_reader import JsonReader
from shardkv.transfer.formats.omissions import is_internal, is_plain
from shardkv.transfer.formats.rows import (
    ImportOptions,
    MalformedFile,
    Record,
    UnknownFormat,
)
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
    """A validated CSV, JSON Lines or JSON file. Iterating reads it again and yields its rows.

    Args:
        file: A seekable file.
        name: The file's name, whose extension indicates the format.
        prefix: The prefix that the import will add to the keys.

    Attributes:
        rows: The number of rows to import.
        empty_keys: The number of rows that are skipped because their key is empty.
        survey: The large Redis collections among the rows.

    Raises:
        MalformedFile: The file is ambiguous or contains a row that the store would reject.
        InvalidArgument: An option is invalid.
    """

    def __init__(self, file: BinaryIO, name: str, prefix: bytes, options: ImportOptions) -> None:
        self._records = _open_reader(file, PurePath(name).suffix.lower(), options)
        self.rows = self.empty_keys = 0
        self.survey = CollectionSurvey()
        keys = self._checked_keys(prefix, options)
        if not options.keep_last:
            check_distinct(keys, options.spell)
        elif options.if_absent:
            both = f"{options.spell('keep_last', True)} and {options.spell('if_absent', True)}"
            raise InvalidArgument(f"{both} contradict each other; remove one")
        else:
            deque(keys, maxlen=0)

    def __iter__(self) -> Iterator[Record]:
        return (record for record in self._records if record.key)

    def _checked_keys(self, prefix: bytes, options: ImportOptions) -> Iterator[tuple[bytes, int]]:
        """Validate and survey every row, and yield the key and line of all but internal ones."""
        for line, key, value, ttl in self._records:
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


class CheckedExport(NamedTuple):
    """What validating an export in the checksummed format has found."""

    rows: int
    survey: CollectionSurvey
    keeps_segments: bool
    """Whether to restore segments without a head. With 0.3.0, a user exported them separately."""
    records: Iterator[Record]  # reads the export again, without its files
    indexes: Sequence[Index]


def validate(
    file: BinaryIO, name: str, prefix: bytes, options: ImportOptions
) -> Source | CheckedExport:
    """Check a whole file of any format, or raise `MalformedFile`."""
    if native.starts_with_header(file, options):
        return check_export(file, prefix)
    return Source(file, name, prefix, options)


def check_export(file: BinaryIO, prefix: bytes) -> CheckedExport:
    """Validate a whole export in the checksummed format.

    Raises:
        MalformedFile: The export is damaged, or contains a row that cannot be stored.
    """
    rows, survey = 0, CollectionSurvey()
    try:
        for row in native.read_export(file):
            if isinstance(row, native.FilePart):
                _survey_row(survey, prefix, row.key, b"", None)
                if not row.at:
                    rows += 1
            else:
                _survey_row(survey, prefix, row.key, row.value, None)
                rows += 1
        exported_prefix, indexes = native.read_header(file)
    except native.BadExport as error:
        raise MalformedFile(str(error)) from None
    values = (row for row in native.read_export(file) if not isinstance(row, native.FilePart))
    records = (Record(0, *row) for row in values)
    keeps_segments = not prefix and exported_prefix.startswith(b"{")
    return CheckedExport(rows, survey, keeps_segments, records, indexes)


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
    survey.add(key, value, line)
    return False


def _open_reader(file: BinaryIO, suffix: str, options: ImportOptions) -> Iterable[Record]:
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
