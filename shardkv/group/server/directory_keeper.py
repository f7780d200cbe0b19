"""Maintains the key directory of one running replica (`statemachine/key_directory.py`)."""

from collections.abc import Callable, Sequence
from typing import Final

from raft.ports import Reader, Rows, Write
from shardkv.group.statemachine.key_directory import (
    COMPLETE,
    DIRECTORY_LEVEL,
    build_step,
    obsolete_rows,
    record_writes,
    stored_cursor,
)
from shardkv.group.statemachine.ownership import OwnedShards
from shardkv.group.statemachine.rows import DIRECTORY

FIRST_STEP_ROWS: Final = 1_000
"""A group with at most this many rows gets its directory in the batch that raises its level."""


class DirectoryKeeper:
    """Adds the directory's writes to each batch, builds it, and sets `has_directory`.

    That flag rises only after the last step has been stored, because other threads read it.

    Args:
        has_disk_space: Returns whether a build may use more of the disk.
    """

    def __init__(self, machine: OwnedShards, has_disk_space: Callable[[], bool]) -> None:
        self._machine = machine
        self._has_disk_space = has_disk_space
        self._is_kept = False  # whether the group has reached `DIRECTORY_LEVEL`
        self._must_restart = False

    def reload(self, rows: Reader) -> None:
        """Continue from the stored state, after the machine has been reloaded."""
        self._is_kept, self._must_restart = self._machine.level >= DIRECTORY_LEVEL, False
        self._machine.has_directory = self._is_kept and stored_cursor(rows) == COMPLETE

    def after_batch(self, rows: Rows) -> None:
        """Add the directory's writes to a batch whose entries have all been applied."""
        if self._is_kept:
            record_writes(rows)
        elif self._machine.level >= DIRECTORY_LEVEL:
            self._is_kept = True
            for key, row in self._next_step(rows, FIRST_STEP_ROWS):
                if row is None:
                    rows.delete(key)
                else:
                    rows.put(key, row)
            self.reload(rows)  # No other thread uses a read while a batch is being applied.

    def background_writes(self, rows: Reader, rows_max: int) -> Sequence[Write]:
        """Return the next batch of garbage to delete, or else the next step of the build."""
        machine = self._machine
        if machine.has_garbage:
            machine.has_directory = False  # until the last deletes have been stored
        garbage = machine.find_garbage(rows, rows_max)
        if not self._is_kept:
            return garbage
        if garbage:
            return [*garbage, *obsolete_rows(rows, machine.shards, garbage)]
        if not machine.has_directory and not self._must_restart:
            self.reload(rows)
        return () if machine.has_directory else self._next_step(rows, rows_max)

    def rebuild(self) -> None:
        """Stop using a directory that has turned out to be wrong, and build it again."""
        self._machine.has_directory, self._must_restart = False, True

    def _next_step(self, rows: Reader, rows_max: int) -> Sequence[Write]:
        if self._machine.has_garbage or not self._has_disk_space():
            return ()
        cursor = DIRECTORY[0] if self._must_restart else stored_cursor(rows)
        self._must_restart = False
        return build_step(rows, cursor, rows_max)
