"""Find a repeated key in a file of any size, in a bounded amount of memory."""

import sqlite3
from collections.abc import Iterable
from contextlib import closing

from shardkv.transfer.formats.option_syntax import OptionSyntax
from shardkv.transfer.formats.rows import MalformedFile
from shardkv.util.text import quoted


def check_distinct(keys: Iterable[tuple[bytes, int]], spell: OptionSyntax) -> None:
    """Raise `MalformedFile` at the first key that equals an earlier one. Each has its line.

    The keys go into an anonymous SQLite database, which spills to a temporary file when it outgrows
    its cache of a few megabytes.

    Raises:
        OSError: The temporary file cannot be written.
    """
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
                f"pass {spell('keep_last', True)} to store the last row for each key",
                line,
            ) from None
        except sqlite3.OperationalError as error:
            raise OSError(
                f"cannot check the keys for duplicates in a temporary file: {error}; set TMPDIR to "
                "a directory with free space"
            ) from error
