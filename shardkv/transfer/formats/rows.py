"""The rows, options, results and errors that all file formats share."""

import re
from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass, field
from itertools import islice
from typing import Final, NamedTuple

from shardkv.common.limits import TTL_SECONDS_MAX, TTL_SECONDS_MIN
from shardkv.errors import InvalidArgument
from shardkv.util.text import quoted

WHOLE_RECORD: Final = "*"
"""The value field that stands for the whole record, as a JSON object."""
_SECONDS: Final = re.compile(r"[0-9]+(\.[0-9]+)?([eE][-+]?[0-9]+)?")
_NAMES_SHOWN_MAX: Final = 12

OptionSyntax = Callable[[str, int | str], str]
"""Spells an option, given its Python name and its value. An empty value is the user's to choose."""


def as_flag(name: str, value: int | str) -> str:
    """Spell an option for the command line, such as `--no-header` or `--format jsonl`."""
    flag = name.replace("_", "-")
    if isinstance(value, bool):
        return f"--{flag}" if value else f"--no-{flag}"
    return f"--{flag} {value}" if value != "" else f"--{flag}"


def as_keyword(name: str, value: int | str) -> str:
    """Spell an option for Python, such as `header=False` or `format="jsonl"`."""
    if isinstance(value, str) and value:
        return f'{name}="{value}"'
    return f"{name}={value}"


class MalformedFile(InvalidArgument):
    """A file cannot be imported, because it is invalid or ambiguous. Nothing was written.

    Attributes:
        line: The number of the line on which the invalid row starts, counted from 1, or None if
            the error concerns the whole file.
    """

    def __init__(self, reason: str, line: int | None = None) -> None:
        super().__init__(reason if line is None else f"line {line}: {reason}")
        self.line = line


class UnknownFormat(MalformedFile):
    """The file is not in any format that can be imported."""


class UnusedFields(MalformedFile):
    """A row has fields that the import would drop, and no option says that it may."""

    def __init__(self, names: Sequence[str], line: int, spell: OptionSyntax) -> None:
        has_ttl = any(name.casefold() == "ttl" for name in names)
        super().__init__(
            f"the import would lose {format_names(names)}; store only the value with "
            f"{spell('value_field', 'value')}, or the whole row as JSON with the field '*'"
            + (f"; to make the keys expire, pass {spell('ttl_field', '')}" if has_ttl else ""),
            line,
        )


class ImportResult(NamedTuple):
    """The result of `import_file`."""

    rows: int
    """The number of rows that were imported. A key that appears twice counts twice."""
    size: int
    """The total size of their values in bytes."""


class ExportResult(NamedTuple):
    """The result of `export_file`."""

    rows: int
    """The number of keys that were exported."""
    size: int
    """The size of the export in bytes."""
    skipped_ttl: int
    """The number of keys with a TTL that were left out because `keep_ttl` was false."""
    skipped_files: int
    """The number of files and large Redis collections that `values_only` left out."""


class Record(NamedTuple):
    """A key that was read from a file."""

    line: int
    key: bytes
    value: bytes
    ttl: float | None = None


@dataclass(frozen=True, slots=True)
class ImportOptions:
    """How to read a file. None means that the file must show it. See `AsyncStore.import_file`."""

    format: str | None = None
    encoding: str | None = None
    separator: str | None = None
    header: bool | None = None
    key_field: str | None = None
    value_field: str | None = None
    ttl_field: str | None = None
    quotes: bool | None = None
    skip_empty_keys: bool = False
    if_absent: bool = False
    keep_last: bool = False
    skip_lines: int | None = None
    spell: OptionSyntax = field(default=as_flag, compare=False)
    """Spells the options that errors and warnings recommend."""

    @property
    def describes_table(self) -> bool:
        return (self.separator, self.header, self.quotes, self.skip_lines) != (None,) * 4

    @property
    def selects_fields(self) -> bool:
        return (self.key_field, self.value_field, self.ttl_field) != (None, None, None)


def parse_ttl(text: str, line: int) -> float | None:
    """Parse a TTL in seconds. An empty field means that the key does not expire."""
    if not (text := text.strip()):
        return None
    if _SECONDS.fullmatch(text) and TTL_SECONDS_MIN <= float(text) <= TTL_SECONDS_MAX:
        return float(text)
    raise MalformedFile(
        f"the TTL {quoted(text)} must be empty or a number of seconds from {TTL_SECONDS_MIN} to "
        f"{TTL_SECONDS_MAX:.0f}",
        line,
    )


def format_names(names: Iterable[str]) -> str:
    """Format field names for a message."""
    some = [quoted(name) for name in islice(names, _NAMES_SHOWN_MAX + 1)]
    return ", ".join(some[:_NAMES_SHOWN_MAX]) + (", ..." if len(some) > _NAMES_SHOWN_MAX else "")
