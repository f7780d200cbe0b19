"""Read CSV as spreadsheets and people save it.

The first rows determine the separator, the header and the columns. If they allow more than one
reading, the reader asks for an option instead of guessing. No row may then have more cells, so an
unquoted separator is an error and never truncates a value. A row with fewer cells is padded.
"""

import csv
import json
import re
from collections.abc import Generator, Iterator, Sequence
from contextlib import closing
from dataclasses import dataclass
from itertools import islice
from typing import BinaryIO, Final, NamedTuple

from shardkv.client.interchange import csv_escapes
from shardkv.client.interchange.encoding import open_text
from shardkv.client.interchange.rows import (
    RECORD_CHARACTERS_MAX,
    WHOLE_RECORD,
    ImportOptions,
    MalformedFile,
    Record,
    UnknownFormat,
    Warn,
    encode_utf8,
    format_ignored,
    format_names,
    parse_ttl,
)
from shardkv.errors import InvalidArgument
from shardkv.util.text import quoted
from shardkv.util.text_files import BOM

SEPARATORS: Final = (",", ";", "\t", "|")
SAMPLE_ROWS: Final = 100
TITLE_ROWS_MAX: Final = 10
_GUESS_CHARACTERS_MAX: Final = 256
"""How much of a cell the header guess inspects. Its patterns take quadratic time."""
_NOT_A_ROW: Final = re.compile(r"```|# |\([0-9]+ rows?\)$")
"""A Markdown fence, a comment or the footer of `psql`, none of which is a key without a value."""
_LINE_BREAK: Final = re.compile(r"\r\n|\r|\n")
_SEPARATOR_LINE: Final = re.compile(r'"?sep=([^"\r\n])"?[,;\t]*[\r\n]*', re.IGNORECASE)
_LOOKS_LIKE_KEY: Final = re.compile(r".*[0-9]|\S+[/:@]\S+$")
_LOOKS_LIKE_VALUE: Final = re.compile(r"[-+]?[0-9][-0-9.,:/]*$|[{\[]|\S+(@|://)\S+$")


class _Row(NamedTuple):
    line: int
    cells: list[str]


class _Shape(NamedTuple):
    """The result of splitting the first rows at one separator."""

    separator: str
    header_line: int | None
    """The line of the row that names the key or value column, if there is one."""
    splits: bool
    """Whether the first row has several cells."""
    is_regular: bool
    """Whether all rows parse and have the same number of cells."""


@dataclass(frozen=True, slots=True)
class _Columns:
    names: Sequence[str] | None
    width: int
    key: int
    value: int | None
    """None stands for the whole row."""
    ttl: int | None
    escaped: int | None


class CsvReader:
    """The rows of a CSV file. Each iteration reads the file from its beginning.

    Raises:
        MalformedFile: The layout is ambiguous or, during iteration, a row is invalid.
    """

    def __init__(self, file: BinaryIO, encoding: str, options: ImportOptions, warn: Warn) -> None:
        # The limit is global to the process, and its default is below the size limit of a value.
        csv.field_size_limit(max(csv.field_size_limit(), RECORD_CHARACTERS_MAX))
        self._file = file
        self._encoding = encoding
        self._options = options
        self._warn = warn
        self._skips_spaces = self._ends_with_newline = False
        self._warnings: set[str] = set()
        self._joined_line: int | None = None
        """The first line with a quoted cell that may have joined several rows."""
        with open_text(file, encoding) as text:
            declared = _SEPARATOR_LINE.fullmatch(text.readline(100))
        self._first_line = 2 if declared else 1
        chosen = options.separator
        if chosen is None and declared:
            chosen = declared[1]
        if chosen is None:
            shape = self._detect_shape()
        else:
            shape = self._try_separator(_parse_separator(chosen))
        self._separator = shape.separator
        self._columns = self._read_header(shape.header_line)

    def __iter__(self) -> Iterator[Record]:
        if (columns := self._columns) is None:
            return
        short_rows = first_short = 0
        with closing(self._rows(self._separator)) as rows:
            for row in rows:
                self._check_quotes(row, columns)
                if len(row.cells) < columns.width:
                    short_rows, first_short = short_rows + 1, first_short or row.line
                    row = self._pad_row(row, columns)
                yield _to_record(row, columns, self._separator)
        if short_rows:
            self._warn_once(
                f"{short_rows} rows have fewer than {columns.width} cells, the first on line "
                f"{first_short}; their last columns were read as empty"
            )

    def _warn_once(self, message: str) -> None:
        """Warn, unless an earlier iteration has given the same warning."""
        if message not in self._warnings:
            self._warnings.add(message)
            self._warn(message)

    def _pad_row(self, row: _Row, columns: _Columns) -> _Row:
        """Add the empty cells that a row omits, unless something else has shortened it."""
        line, cells = row
        found = f"expected {columns.width} columns but found {len(cells)}"
        if len(cells) == 1 and _NOT_A_ROW.match(cells[0]):
            raise MalformedFile(f"{found}; remove the line {quoted(cells[0])}", line)
        others = [each for each in SEPARATORS if each != self._separator]
        if len(cells) == 1 and any(cells[0].count(each) == columns.width - 1 for each in others):
            reason = f"{found}; separate the cells of every row with {quoted(self._separator)}"
            raise MalformedFile(reason, line)
        if columns.escaped is not None and not self._ends_with_newline:
            raise MalformedFile(f"{found}; the export is truncated", line)
        return _Row(line, cells + [""] * (columns.width - len(cells)))

    def _check_quotes(self, row: _Row, columns: _Columns) -> None:
        """Detect two stray quotes that join the rows between them into one cell.

        Tab-separated files often have no quoting, and their cells rarely contain tabs. With other
        separators, such a cell is more likely to be intended, so it only causes a warning.
        """
        separator = self._separator
        if self._options.quotes is not None or columns.escaped is not None:
            return
        if not any(separator in cell and _LINE_BREAK.search(cell) for cell in row.cells):
            return
        lines = [line.split(separator) for line in _LINE_BREAK.split(separator.join(row.cells))]
        like_rows = sum(len(cells) > 1 and any(cells[: columns.key + 1]) for cells in lines)
        if like_rows < 2:
            return
        reason = (
            f"a quoted cell spans {len(lines)} lines that look like rows; pass "
            f"{self._options.spell('quotes', False)} if "
            "quotes are ordinary characters in this file, or "
            f"{self._options.spell('quotes', True)} if it is one cell"
        )
        if separator == "\t":
            raise MalformedFile(reason, row.line)
        if self._joined_line in (None, row.line):
            self._joined_line = row.line
            self._warn_once(f"line {row.line}: {reason}")

    def _rows(self, separator: str) -> Generator[_Row, None, None]:
        """Yield the rows that are not blank, starting at `_first_line`."""
        line, size = self._first_line, 0

        def lines() -> Iterator[str]:
            nonlocal size
            while content := text.readline(RECORD_CHARACTERS_MAX + 1):
                size += len(content)
                if size > RECORD_CHARACTERS_MAX:
                    raise MalformedFile("the row is longer than 8 MiB; check its quotes", line)
                self._ends_with_newline = content.endswith(("\n", "\r"))
                yield content

        with open_text(self._file, self._encoding, newline="") as text:
            for _ in range(1, self._first_line):
                text.readline(RECORD_CHARACTERS_MAX + 1)
            reader = csv.reader(
                lines(),
                delimiter=separator,
                strict=True,
                skipinitialspace=self._skips_spaces,
                quoting=csv.QUOTE_NONE if self._options.quotes is False else csv.QUOTE_MINIMAL,
            )
            try:
                for cells in reader:
                    if any(cells) and (len(cells) > 1 or cells[0].strip()):
                        yield _Row(line, cells)
                    line, size = self._first_line + reader.line_num, 0
            except csv.Error as error:
                raise MalformedFile(
                    f"invalid quoting ({error}); close each quoted cell and double the quotes "
                    f"inside it, or pass {self._options.spell('quotes', False)} if quotes are "
                    "ordinary characters in this file",
                    line,
                ) from None

    def _try_separator(self, separator: str) -> _Shape:
        widths: list[int] = []
        header_line, is_valid = None, True
        may_be_header = self._options.header is not False
        try:
            with closing(self._rows(separator)) as rows:
                for line, cells in islice(rows, SAMPLE_ROWS):
                    if may_be_header and self._is_header(cells):
                        header_line = line
                    is_title = sum(map(bool, cells)) == 1 and len(widths) < TITLE_ROWS_MAX
                    may_be_header = may_be_header and header_line is None and is_title
                    widths.append(len(cells))
        except MalformedFile:  # Reading the rows reports it if this separator is chosen.
            is_valid = False
        splits = bool(widths) and widths[0] > 1
        return _Shape(separator, header_line, splits, is_valid and len(set(widths)) == 1)

    def _is_header(self, cells: Sequence[str]) -> bool:
        options = self._options
        named = [
            _normalize_name(field)
            for field in (options.key_field, options.value_field, options.ttl_field)
            if field is not None and field != WHOLE_RECORD and not _is_number(field)
        ]
        names = [_normalize_name(cell) for cell in cells]
        return len(names) > 1 and all(name in names for name in named or ["key", "value"])

    def _detect_shape(self) -> _Shape:
        shapes = [self._try_separator(separator) for separator in SEPARATORS]
        possible = [shape for shape in shapes if shape.header_line is not None]
        possible = possible or [shape for shape in shapes if shape.splits]
        if len(possible) <= 1:
            return (possible or shapes)[0]
        regular = [shape for shape in possible if shape.is_regular]
        if len(regular) != 1:
            names = format_names(shape.separator for shape in possible)
            raise MalformedFile(
                f"the separator could be any of {names}; choose one with "
                f"{self._options.spell('separator', '')}"
            )
        self._warn(
            f"the columns were split at {quoted(regular[0].separator)}; if that is wrong, import "
            f"the file again with {self._options.spell('separator', '')}"
        )
        return regular[0]

    def _read_header(self, header_line: int | None) -> _Columns | None:
        """Select the columns and move `_first_line` past the header. An empty file gives None."""
        with closing(self._rows(self._separator)) as rows:
            first = next(rows, None)
            if first is None:
                return None
            if header_line is not None and first.line < header_line:
                self._warn(f"the title above the header on line {header_line} was skipped")
                first = next(row for row in rows if row.line == header_line)
            if len(first.cells) < 2:
                raise UnknownFormat(
                    f"expected a key and a value, but {quoted(first.cells[0])} is a single column; "
                    "remove any title, or name the separator with "
                    f"{self._options.spell('separator', '')}",
                    first.line,
                )
            has_header = header_line is not None or self._has_header(first)
        if has_header:
            breaks = sum(len(_LINE_BREAK.findall(cell)) for cell in first.cells)
            self._first_line = first.line + breaks + 1
            # A header such as `key, value` shows that the spaces are not part of the data.
            self._skips_spaces = all(cell.startswith(" ") for cell in first.cells[1:])
        return _select_columns(first, has_header, self._options, self._warn)

    def _has_header(self, first: _Row) -> bool:
        """Decide about a first row that lacks the expected column names."""
        options = self._options
        if options.header is not None:
            return options.header
        fields = (options.key_field, options.value_field, options.ttl_field)
        if any(field not in (None, WHOLE_RECORD) and not _is_number(field) for field in fields):
            return True
        key, value = (cell.strip()[:_GUESS_CHARACTERS_MAX] for cell in first.cells[:2])
        if not _LOOKS_LIKE_KEY.match(key) and not _LOOKS_LIKE_VALUE.match(value):
            raise MalformedFile(
                f"cannot tell whether {format_names(first.cells)} is a header or data; "
                f"pass {options.spell('header', True)} or {options.spell('header', False)}",
                first.line,
            )
        self._warn(
            f"line {first.line} ({format_names(first.cells)}) was read as data, not as a header; "
            f"pass {options.spell('header', True)} or {options.spell('header', False)} to decide"
        )
        return False


def _parse_separator(chosen: str) -> str:
    separator = "\t" if chosen in ("tab", "\\t") else chosen
    if len(separator) != 1 or separator in '"\r\n':
        raise InvalidArgument(
            f"the separator must be `tab` or one character other than a quote or line break, not "
            f"{quoted(chosen)}"
        )
    return separator


def _normalize_name(name: str) -> str:
    return name.lstrip(BOM).strip().strip('"').casefold()


def _is_number(field: str | None) -> bool:
    return field is not None and field.isascii() and field.isdigit() and len(field) < 10


def _select_columns(first: _Row, has_header: bool, options: ImportOptions, warn: Warn) -> _Columns:
    cells = list(first.cells)
    while len(cells) > 2 and not cells[-1].strip():
        cells.pop()
    width = len(cells) if has_header else len(first.cells)
    names = [_normalize_name(cell) for cell in cells] if has_header else []

    def find(field: str | None, default: str | None) -> int | None:
        name = default if field is None else _normalize_name(field)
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
    unused = [cell for at, cell in enumerate(cells) if at not in (key, value, ttl, escaped)]
    if unused and options.value_field is None:
        warn(f"these columns were ignored: {format_ignored(unused, options.spell)}")
    header = [cell.strip() for cell in cells] if has_header else None
    return _Columns(
        header, width if options.selects_fields else len(cells), key, value, ttl, escaped
    )


def _to_record(row: _Row, columns: _Columns, separator: str) -> Record:
    line, cells = row
    if any(cells[columns.width :]):
        raise MalformedFile(
            f"expected {columns.width} columns but found {len(cells)}; quote cells that contain "
            f"{quoted(separator)}",
            line,
        )
    names = columns.names
    if names and all(c.lstrip(BOM).strip() == n for c, n in zip(cells, names, strict=False)):
        raise MalformedFile("the header is repeated; remove this line", line)
    escaped = () if columns.escaped is None else cells[columns.escaped].split()

    def content(name: str, column: int) -> bytes:
        if name not in escaped:
            return encode_utf8(cells[column], line)
        try:
            return csv_escapes.unescape(cells[column])
        except ValueError:
            raise MalformedFile(f"the {name} is not valid base64", line) from None

    if columns.value is None:
        fields = dict(zip(names or (), cells, strict=False))
        value = encode_utf8(json.dumps(fields, ensure_ascii=False, separators=(",", ":")), line)
    else:
        value = content("value", columns.value)
    ttl = None if columns.ttl is None else parse_ttl(cells[columns.ttl], line)
    return Record(line, content("key", columns.key), value, ttl)
