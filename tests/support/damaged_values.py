"""Damages single values in the directory of a stopped node or store."""

from contextlib import closing
from pathlib import Path

from raft.disk.large_values.references import (
    BATCH_FLAG,
    DIRECTORY,
    REFERENCE_PREFIX,
    Reference,
    decode_reference,
    name_of,
)
from raft.disk.leveldb_binding import binding
from raft.disk.leveldb_files import set_wal_aside
from raft.disk.state_rows import split_row_key
from shardkv.group.statemachine.rows import DATA
from tests.support.batch_files import flip_bit

DANGLING = Reference(BATCH_FLAG + 999_999, 16, 1100, 0).encode()
"""A reference to a batch file that does not exist, as in a row that LevelDB has revived."""


def open_tables(directory: Path):
    set_wal_aside(directory / "data")
    return closing(binding().open_database(str(directory / "data"), compression=None))


def stored_row(directory: Path, key: str) -> tuple[bytes, bytes]:
    """Return the row of a client's key, which must have been flushed."""
    with open_tables(directory) as db:
        (row,) = (row for row in db.iterator() if row[0].endswith(DATA + key.encode()))
    return row


def group_of(directory: Path, key: str) -> int:
    return split_row_key(stored_row(directory, key)[0])[0]


def put_dangling_reference(directory: Path, stored_key: bytes) -> None:
    with open_tables(directory) as db:
        db.put(stored_key, DANGLING)
        db.compact_range(start=b"\xff", stop=b"\xff")  # only flushes


def revive_neighbor(directory: Path, key: str) -> None:
    """Add an unreadable row for the key `KEY-revived`, whose hash tag must be that of `key`."""
    put_dangling_reference(directory, stored_row(directory, key)[0] + b"-revived")


def location_of(directory: Path, key: str) -> tuple[Path, int]:
    """Return the file that holds a key's value, and the offset of its last byte."""
    _, stored = stored_row(directory, key)
    assert stored.startswith(REFERENCE_PREFIX), "the value is not in a file"
    number, begin, length, _, _ = decode_reference(stored)
    return directory / "data" / DIRECTORY / name_of(number), begin + length - 1


def flip_value(directory: Path, key: str) -> None:
    flip_bit(*location_of(directory, key))
