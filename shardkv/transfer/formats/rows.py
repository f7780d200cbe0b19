"""The rows, options, results and errors that all file formats share."""

import re
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass, field
from functools import partial
from itertools import islice
from typing import Final, NamedTuple, TextIO

from shardkv.common.limits import MIB, TTL_SECONDS_MAX, TTL_SECONDS_MIN
from shardkv.errors import InvalidArgument
from shardkv.transfer.formats.option_syntax import OptionSyntax, as_flag
from shardkv.util.text import quoted

RECORD_CHARACTERS_MAX: Final = 8 * MIB
"""Maximum record length: enough for a 1 MiB value with every byte escaped as `\\u0000`."""
WHOLE_RECORD: Final = "*"
"""The value field that stands for the whole record, as a JSON object."""
_SECONDS: Final = re.compile(r"[0-9]+(\.[0-9]+)?([eE][-+]?[0-9]+)?")
_NAMES_SHOWN_MAX: Final = 12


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


class IncompleteCollection(MalformedFile):
    """The file has the head of a large Redis collection, but not all of its segments."""

    def __init__(self, key: bytes, line: int | None, spell: OptionSyntax) -> None:
        super().__init__(
            f"{quoted(key)} is a large Redis collection whose contents are missing from the file, "
            "so importing it would destroy the key; export it again in the default format of "
            f"`shardkv export`, or import the other keys with {spell('skip_incomplete', True)}",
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
    skip_incomplete: bool = False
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


def read_lines(text: TextIO) -> Iterator[str]:
    """Yield the lines of a file, and raise `MalformedFile` at one that no record could fill."""
    for line, content in enumerate(iter(partial(text.readline, RECORD_CHARACTERS_MAX + 1), ""), 1):
        if len(content) > RECORD_CHARACTERS_MAX:
            raise MalformedFile("the line is longer than 8 MiB; values are limited to 1 MiB", line)
        yield content


def format_names(names: Iterable[str]) -> str:
    """Format field names for a message."""
    some = [quoted(name) for name in islice(names, _NAMES_SHOWN_MAX + 1)]
    return ", ".join(some[:_NAMES_SHOWN_MAX]) + (", ..." if len(some) > _NAMES_SHOWN_MAX else "")
