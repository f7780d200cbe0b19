"""Refuses a log database without its WAL before LevelDB makes that loss permanent.

LevelDB opens such a database without complaint, and records that the missing WAL is obsolete. If
the file were put back afterward, LevelDB would delete it with its acknowledged writes.
"""

import tempfile
from contextlib import closing
from pathlib import Path

from raft import file_checks
from raft.disk.leveldb_binding import binding
from raft.disk.process import error_text
from raft.disk.records import WRITE_NUMBER_KEY, corruption_error, decode_number
from raft.disk.scratch_copy import copy_database
from raft.errors import DataUnusable


def has_no_wal(database: Path) -> bool:
    """Return whether a database that has been created has no WAL file."""
    return file_checks.exists(database / "CURRENT") and not file_checks.entries(database, ".log")


def check_tables_suffice(database: Path, promised: int) -> None:
    """Raise `DataUnusable` unless the tables reach write number `promised`. Nothing is changed."""
    with tempfile.TemporaryDirectory(prefix=".shardkv-", dir=database.parent) as name:
        copy = Path(name, database.name)
        copy_database(database.absolute(), copy, with_wal=False)
        try:
            with closing(binding().open_database(str(copy), paranoid_checks=True)) as tables:
                stored = tables.get(WRITE_NUMBER_KEY)
        except binding().Error as error:
            raise DataUnusable(f"{database}: cannot be read: {error_text(error)}") from error
    what = "log database, write number"
    number = 0 if stored is None else decode_number(what, WRITE_NUMBER_KEY, stored)
    if number < promised:
        raise corruption_error(
            "log database",
            f"it ends at write {number}, but the promise file records write {promised}, because "
            f"its WAL ({database}/*.log) is missing. If you still have that file, put it back",
        )
