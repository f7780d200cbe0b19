"""Read CSV as spreadsheets and people save it.

The first rows determine the separator, the header and the columns. If they allow more than one
reading, the reader asks for an option. No row may then have more cells or lack one that is needed,
so an unquoted separator or a truncated row is an error and never changes a value.
"""

import csv
import os
import re
from collections.abc import Generator, Iterator, Sequence
from contextlib import closing, suppress
from itertools import islice
from typing import BinaryIO, Final, NamedTuple

import msgspec

from shardkv.errors import InvalidArgument
from shardkv.transfer.formats import csv_escapes
from shardkv.transfer.formats.encoding import RECORD_CHARACTERS_MAX, open_text, read_lines
from shardkv.transfer.formats.rows import (
    WHOLE_RECORD,
    ImportOptions,
    MalformedFile,
    Record,
    UnknownFormat,
    UnusedFields,
    format_names,
    parse_ttl,
)
from shardkv.util.text import quoted
from shardkv.util.text_files import BOM

SEPARATORS: Final = (",", ";", "\t", "|")
SAMPLE_ROWS: Final = 20
_SEPARATOR_LINE: Final = re.compile(r'"?sep=([^"\r\n])"?[,;\t]*[\r\n]*', re.IGNORECASE)
_JOINED_ROWS: Final = re.compile(r"[\r\n][^\t\r\n]+\t|\t[^\r\n]*[\r\n][^\t\r\n]")
"""Tab-separated files often have no quoting, so two stray quotes can join rows into one cell."""
_new: Final = tuple.__new__  # Half the cost of a NamedTuple's constructor.


class _Row(NamedTuple):
    line: int
    cells: list[str]
    next_line: int


class Columns(NamedTuple):
    names: list[str]
    """The cells of the header, if there is one."""
    width: int
    key: int
    value: int | None
    """None stands for the whole row."""
    ttl: int | None
    escaped: int | None
    unused: list[int]
    """The columns that must be empty, because no option allows dropping them."""
    line: int


class CsvReader:
    """The rows of a CSV file. Each iteration reads the file from its beginning.

    Raises:
        MalformedFile: The layout is ambiguous or, during iteration, a row is invalid.
    """

    def __init__(self, file: BinaryIO, options: ImportOptions) -> None:
        # The limit is global to the process, and its default is below the size limit of a value.
        csv.field_size_limit(max(csv.field_size_limit(), RECORD_CHARACTERS_MAX))
        self._file = file
        self._options = options
        self._skips_spaces = False
        file.seek(max(file.seek(0, os.SEEK_END) - 1, 0))
        self._is_unterminated = file.read() not in b"\r\n\0"
        with open_text(file, options) as text:
            declared = _SEPARATOR_LINE.fullmatch(text.readline(100))
        self._first_line = 1 + max(options.skip_lines or 0, bool(declared))
        if options.separator is not None:
            self._separator = _parse_separator(options.separator)
        else:
            self._separator = declared[1] if declared else self._find_separator()
        with closing(self._rows(self._separator)) as rows:
            sample = [*islice(rows, SAMPLE_ROWS)]
        self.columns = self._read_header(sample) if sample else None

    def __iter__(self) -> Iterator[Record]:
        if (columns := self.columns) is not None:
            with closing(self._rows(self._separator)) as rows:
                for line, cells, _ in rows:
                    yield self._record(line, cells, columns)

    def _rows(self, separator: str) -> Generator[_Row]:
        """Yield the rows that are not blank, starting at `_first_line`."""
        line, options = self._first_line, self._options
        with open_text(self._file, options, newline="") as text:
            reader = csv.reader(
                islice(read_lines(text), line - 1, None),
                delimiter=separator,
                strict=True,
                skipinitialspace=self._skips_spaces,
                quoting=csv.QUOTE_NONE if options.quotes is False else csv.QUOTE_MINIMAL,
            )
            try:
                for cells in reader:
                    next_line = self._first_line + reader.line_num
                    if any(cells) and (len(cells) > 1 or cells[0].strip()):
                        yield _new(_Row, (line, cells, next_line))
                    line = next_line
            except csv.Error as error:
                raise MalformedFile(
                    f"invalid quoting ({error}); close each quoted cell and double the quotes "
                    f"inside it, or pass {options.spell('quotes', False)} if quotes are "
                    "ordinary characters in this file",
                    line,
                ) from None

    def _find_separator(self) -> str:
        """Return the separator that gives a header or, failing that, the only one that fits."""
        samples: dict[str, list[_Row]] = {separator: [] for separator in SEPARATORS}
        for separator, sample in samples.items():
            # Reading the rows reports the error if this separator is chosen.
            with suppress(MalformedFile), closing(self._rows(separator)) as rows:
                sample.extend(islice(rows, SAMPLE_ROWS))
        widths = {each: {len(row.cells) for row in samples[each]} for each in SEPARATORS}
        splitting = [each for each in SEPARATORS if widths[each] - {1}]
        possible = (
            [each for each in splitting if self._named_header(samples[each])]
            or [each for each in splitting if len(widths[each]) == 1]
            or [each for each in splitting if len(samples[each][0].cells) > 1]
            or splitting[:1]
        )
        if len(possible) > 1:
            raise MalformedFile(
                f"the separator could be any of {format_names(possible)}; choose one with "
                f"{self._options.spell('separator', '')}"
            )
        return possible[0] if possible else ","

    def _named_header(self, sample: Sequence[_Row]) -> _Row | None:
        """Return the first row with the names of the columns that the options select."""
        wanted = _field_names(self._options) or {"key", "value"}
        for row in sample if self._options.header is not False else ():
            if len(row.cells) > 1 and wanted <= set(map(normalize_name, row.cells)):
                return row
        return None

    def _read_header(self, sample: Sequence[_Row]) -> Columns:
        """Select the columns, and move `_first_line` past any title and header."""
        options, spell = self._options, self._options.spell
        named = self._named_header(sample)
        first = named or sample[0]
        if all(len(row.cells) < 2 for row in sample):
            raise UnknownFormat(
                f"expected a key and a value, but {quoted(first.cells[0])} is a single column; "
                f"name the separator with {spell('separator', '')}",
                first.line,
            )
        # A row above the header is certainly a title only if it is too short to be data.
        if named is not None:
            above = sample[: sample.index(named)]
            title = next((row for row in above if _filled(row) > 1), None)
        else:
            is_short = _filled(first) < max(map(_filled, sample))
            may_be_title = options.header is not False and options.skip_lines is None
            title = first if len(first.cells) < 2 or (is_short and may_be_title) else None
        if title is not None:
            table = named or max(sample, key=_filled)
            raise MalformedFile(
                f"{quoted(title.cells[0])} may be a title above the table; pass "
                f"{spell('skip_lines', table.line - 1)} if the table starts on line {table.line}, "
                "or the number of lines above it",
                title.line,
            )
        needs_header = _field_names(options) or options.value_field == WHOLE_RECORD
        if not (named or needs_header) and options.header is None:
            raise MalformedFile(
                f"cannot tell whether {format_names(first.cells)} is a header or data; "
                f"pass {spell('header', True)} or {spell('header', False)}, and "
                f"{spell('skip_lines', first.line)} if it is a title",
                first.line,
            )
        if options.header is not False:
            self._first_line = first.next_line
            # A header such as `key, value` shows that the spaces are not part of the data.
            self._skips_spaces = all(cell.startswith(" ") for cell in first.cells[1:])
        return _select_columns(first, options)

    def _record(self, line: int, cells: list[str], columns: Columns) -> Record:
        names, width, key_at, value_at, ttl_at, escaped_at, unused, _ = columns
        options, separator = self._options, self._separator
        if separator == "\t" and options.quotes is None and any(map(_JOINED_ROWS.search, cells)):
            raise MalformedFile(
                "a quoted cell spans lines that look like rows; pass "
                f"{options.spell('quotes', False)} if quotes are ordinary characters in this file, "
                f"or {options.spell('quotes', True)} if it is one cell",
                line,
            )
        if len(cells) < width:
            raise MalformedFile(
                f"expected {width} columns but found {len(cells)} in {format_names(cells)}; the "
                f"file may be truncated. Remove the row, or add a {quoted(separator)} for each "
                "empty cell",
                line,
            )
        if len(cells) > width and any(cells[width:]):
            raise MalformedFile(
                f"expected {width} columns but found {len(cells)}; quote cells that contain "
                f"{quoted(separator)}",
                line,
            )
        may_be_header = names and names[0].casefold() in cells[0].casefold()  # This is cheaper.
        if may_be_header and [*map(normalize_name, cells[: len(names)])] == [
            *map(normalize_name, names)
        ]:
            raise MalformedFile("the header is repeated; remove this line", line)
        if unused and (lost := [names[at] or str(at + 1) for at in unused if cells[at]]):
            raise UnusedFields(lost, line, options.spell)
        if value_at is None:
            value = msgspec.json.encode(dict(zip(names, cells, strict=False)))
        elif escaped_at is None:
            value = cells[value_at].encode()
        else:
            value = self._exported("value", cells[value_at], cells[escaped_at], line)
        ttl = None if ttl_at is None else parse_ttl(cells[ttl_at], line)
        if escaped_at is None:
            key = cells[key_at].encode()
        else:
            key = self._exported("key", cells[key_at], cells[escaped_at], line)
        return _new(Record, (line, key, value, ttl))

    def _exported(self, name: str, cell: str, escaped: str, line: int) -> bytes:
        """Decode a cell of an export, whose cell `escaped` names the row's escaped ones."""
        if name not in escaped.split():
            if self._is_unterminated and csv_escapes.may_be_escaped(cell):
                raise MalformedFile("the export is truncated: it lacks its last line break")
            return cell.encode()
        try:
            return csv_escapes.unescape(cell)
        except ValueError:
            raise MalformedFile(f"the {name} is not valid base64", line) from None


def _parse_separator(chosen: str) -> str:
    separator = "\t" if chosen in ("tab", "\\t") else chosen
    if len(separator) != 1 or separator in '"\r\n':
        raise InvalidArgument(
            f"the separator must be `tab` or one character other than a quote or line break, not "
            f"{quoted(chosen)}"
        )
    return separator


def normalize_name(name: str) -> str:
    return name.lstrip(BOM).strip().strip('"').casefold()


def _is_number(field: str) -> bool:
    return field.isascii() and field.isdigit() and len(field) < 10


def _field_names(options: ImportOptions) -> set[str]:
    """Return the columns that the options select by name."""
    fields = filter(None, (options.key_field, options.value_field, options.ttl_field))
    return {normalize_name(each) for each in fields if not _is_number(each)} - {WHOLE_RECORD}


def _filled(row: _Row) -> int:
    return sum(1 for cell in row.cells if cell.strip())


def _extent(row: _Row) -> int:
    """Return the number of cells up to the last one that is not blank."""
    return max((at for at, cell in enumerate(row.cells, 1) if cell.strip()), default=0)


def _select_columns(first: _Row, options: ImportOptions) -> Columns:
    has_header = options.header is not False
    cells = first.cells[: max(2, _extent(first))]
    width = len(cells if has_header or not options.selects_fields else first.cells)
    names = [normalize_name(cell) for cell in cells] if has_header else []

    def find(field: str | None, default: str | None) -> int | None:
        name = default if field is None else normalize_name(field)
        if name is not None and name in names:
            if names.count(name) > 1:
                reason = f"several columns are named {quoted(name)}; select one by its number"
                raise MalformedFile(reason, first.line)
            return names.index(name)
        if field is None:
            return None
        if _is_number(field) and 1 <= int(field) <= width:
            return int(field) - 1
        reason = (
            f"there is no column {quoted(field)} in {format_names(cells)}; use a name or a number"
        )
        raise MalformedFile(f"{reason} from 1 to {width}", first.line)

    is_whole = options.value_field == WHOLE_RECORD
    key = find(options.key_field, "key")
    value = None if is_whole else find(options.value_field, "value")
    if len(cells) == 2:
        if key is None:
            key = 1 if value == 0 else 0
        value = 1 - key if value is None and not is_whole else value
    if key is None or (value is None and not is_whole):
        raise MalformedFile(
            f"cannot tell which of {format_names(cells)} are the key and the value; select them "
            f"with {options.spell('key_field', '')} and {options.spell('value_field', '')} ('*' "
            "stores the whole row as JSON)",
            first.line,
        )
    if is_whole and (not has_header or len(set(names)) < len(names)):
        reason = "storing whole rows requires a header with distinct column names"
        raise MalformedFile(reason, first.line)
    # In a table of other data, such as DNS records, a `ttl` column must not make the keys expire.
    is_export = set(names) >= set(csv_escapes.COLUMNS)
    has_ttl = is_export or (set(names) == {"key", "value", "ttl"} and not is_whole)
    ttl = find(options.ttl_field, "ttl" if has_ttl else None)
    is_escaped = is_export and (key, value) == (names.index("key"), names.index("value"))
    escaped = names.index("escaped") if is_escaped else None
    used = range(width) if options.value_field else (key, value, ttl, escaped)
    unused = [at for at in range(width) if at not in used]
    header = [cell.strip() for cell in cells] if has_header else []
    return Columns(header, width, key, value, ttl, escaped, unused, first.line)
