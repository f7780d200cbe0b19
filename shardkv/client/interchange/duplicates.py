"""Count the repeated keys of a file of any size in a bounded amount of memory."""

import sqlite3
from collections.abc import Iterable, Iterator
from contextlib import closing


def count_duplicates(keys: Iterable[bytes]) -> int:
    """Return how many of the keys equal an earlier one.

    The keys go into an anonymous SQLite database, which spills to a temporary file when it outgrows
    its cache of a few megabytes.

    Raises:
        OSError: The temporary file cannot be written.
    """
    total = 0

    def rows() -> Iterator[tuple[bytes]]:
        nonlocal total
        for key in keys:
            total += 1
            yield (key,)

    try:
        with closing(sqlite3.connect("")) as database:
            database.execute("CREATE TABLE seen (key BLOB PRIMARY KEY) WITHOUT ROWID")
            database.executemany("INSERT OR IGNORE INTO seen VALUES (?)", rows())
            return total - database.total_changes
    except sqlite3.OperationalError as error:
        raise OSError(
            f"cannot check the keys for duplicates in a temporary file: {error}; set TMPDIR to a "
            "directory with free space"
        ) from error
