"""Checks that the key directory matches the data rows, with a balance as in `index_audit.py`."""

from collections.abc import Iterator
from itertools import batched
from typing import Final

from raft.ports import Reader
from shardkv.group.statemachine.index_audit import row_hash
from shardkv.group.statemachine.key_directory import (
    COMPLETE,
    directory_row,
    is_data_key,
    stored_cursor,
)
from shardkv.group.statemachine.rows import DIRECTORY, RECORDS, decode_record, record_shard
from shardkv.group.statemachine.shard import find_garbage, live_prefixes

SLICE_ROWS: Final = 1024


class DirectoryAudit:
    """The check of one state."""

    def __init__(self, rows: Reader) -> None:
        self._rows: Final = rows
        self._balance = 0

    @property
    def is_damaged(self) -> bool:
        """Whether the directory is wrong, once `subtract_directory` has ended."""
        return self._balance != 0

    def add(self, row_key: bytes, row: bytes) -> None:
        """Account for any live row."""
        if is_data_key(row_key):
            self._balance += row_hash(*directory_row(row_key, row))

    def subtract_directory(self) -> Iterator[int]:
        """Account for the directory's rows, and yield the size of each slice of them in bytes."""
        for rows in batched(self._rows.range(*DIRECTORY), SLICE_ROWS, strict=False):
            self._balance -= sum([row_hash(key, row) for key, row in rows])
            yield sum([len(key) + len(row) for key, row in rows])


def is_directory_exact(rows: Reader) -> bool:
    """Return whether readers use the directory of a state, so that S13 must hold.

    Raises:
        RowDamaged: A record or the cursor is malformed.
    """
    alive = {
        prefix
        for key, row in rows.range(*RECORDS)
        for prefix in live_prefixes(record_shard(key), decode_record(key, row))
    }
    return stored_cursor(rows) == COMPLETE and next(find_garbage(rows, alive), None) is None
