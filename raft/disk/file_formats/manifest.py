"""Reads and writes a MANIFEST, the log of changes to a database's set of tables."""

from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass, field
from pathlib import Path
from typing import Final, NamedTuple

from raft.disk.file_formats.encoding import (
    DELETE,
    BadFormat,
    Decoder,
    InternalKey,
    decode_internal_key,
    encode_internal_key,
    encode_string,
    encode_varint,
)
from raft.disk.file_formats.log_format import decode_records, encode_record
from raft.disk.records import REJOIN_ADVICE
from raft.errors import DataUnusable

# The tags of a record's fields
_COMPARATOR: Final = 1
_LOG_NUMBER: Final = 2
_NEXT_FILE: Final = 3
_LAST_SEQUENCE: Final = 4
_COMPACT_POINTER: Final = 5
_DELETED_FILE: Final = 6
_NEW_FILE: Final = 7
_PREVIOUS_LOG_NUMBER: Final = 9


class TableEntry(NamedTuple):
    """What the MANIFEST records about a table."""

    level: int
    number: int
    size: int
    first: InternalKey
    last: InternalKey


@dataclass(slots=True)
class Version:
    """The state that results from all records of a MANIFEST."""

    tables: dict[tuple[int, int], TableEntry] = field(default_factory=dict)
    """The tables by level and number."""
    log_number: int = 0
    """The number of the oldest WAL file that LevelDB replays."""
    last_sequence: int = 0
    """No row in a table has a higher sequence number."""


def table_name(number: int) -> str:
    return f"{number:06d}.ldb"


def read_version(database: Path) -> Version:
    """Return the tables of a database that is not open, or raise `DataUnusable`."""
    manifest = manifest_path(database)
    with reporting_damage(manifest):
        return decode_manifest(manifest.read_bytes())


def manifest_path(database: Path) -> Path:
    name = (database / "CURRENT").read_bytes().removesuffix(b"\n")
    with reporting_damage(database / "CURRENT"):
        if not name.removeprefix(b"MANIFEST-").isdigit():
            raise BadFormat("it does not name a MANIFEST")
    return database / name.decode()


@contextmanager
def reporting_damage(file: Path) -> Iterator[None]:
    """Raise `DataUnusable` if the block finds that `file` is damaged or missing."""
    try:
        yield
    except BadFormat as error:
        raise DataUnusable(f"{file}: file is damaged: {error}. {REJOIN_ADVICE}") from error
    except FileNotFoundError as error:
        raise DataUnusable(f"{file}: file is missing. {REJOIN_ADVICE}") from error


def decode_manifest(content: bytes) -> Version:
    """Replay a MANIFEST, or raise `BadFormat`. This leaves the checksums to LevelDB."""
    version = Version()
    for record in decode_records(content):
        _apply_record(version, Decoder(record))
    return version


def _apply_record(version: Version, fields: Decoder) -> None:
    while fields.has_more:
        tag = fields.varint()
        if tag == _NEW_FILE:
            level, number, size = fields.varint(), fields.varint(), fields.varint()
            first = decode_internal_key(fields.string())
            last = decode_internal_key(fields.string())
            version.tables[level, number] = TableEntry(level, number, size, first, last)
        elif tag == _DELETED_FILE:
            version.tables.pop((fields.varint(), fields.varint()), None)
        elif tag == _LOG_NUMBER:
            version.log_number = fields.varint()
        elif tag == _LAST_SEQUENCE:
            version.last_sequence = fields.varint()
        elif tag in (_NEXT_FILE, _PREVIOUS_LOG_NUMBER):
            fields.varint()
        elif tag == _COMPARATOR:
            fields.string()
        elif tag == _COMPACT_POINTER:
            fields.varint()
            fields.string()
        else:
            raise BadFormat(f"a record has the unknown tag {tag}")


def encode_manifest(version: Version, next_file: int) -> bytes:
    """Return a MANIFEST of one record. No file may have the number `next_file` or a higher one."""
    numbers = (
        *(_LOG_NUMBER, version.log_number),
        *(_NEXT_FILE, next_file),
        *(_LAST_SEQUENCE, version.last_sequence),
    )
    fields = list(map(encode_varint, numbers))
    for table in version.tables.values():
        fields += map(encode_varint, (_NEW_FILE, table.level, table.number, table.size))
        fields += [encode_string(encode_internal_key(key)) for key in (table.first, table.last)]
    return encode_record(b"".join(fields))


def manifest_for_table(number: int, size: int) -> bytes:
    """Return the MANIFEST of a database that has one table, and is older than all of its rows."""
    bound = InternalKey(b"", 0, DELETE)  # A scan reads a table of level 0 whatever its bounds are.
    table = TableEntry(0, number, size, bound, bound)
    return encode_manifest(Version({(0, number): table}), number + 1)
