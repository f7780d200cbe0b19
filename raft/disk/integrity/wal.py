"""Guards the WAL of a database whose writes are all synced.

The memtable holds every row of the WAL, so a flush repairs any damage: it stores the rows in a
table and starts a new WAL file. LevelDB also does that on its own at any time. It creates the new
file before it closes or deletes the old one, so a finding counts only if no newer file exists.
"""

import os
from functools import partial
from typing import Final

from labrpc.system.descriptors import writer_of
from raft.disk.file_formats.log_format import VerifiedPrefix, has_trailing_garbage, write_offset
from raft.disk.integrity.damage import MISSING, MODIFIED, REPLACED, Damage, check_access, set_aside
from raft.disk.leveldb import LevelDB
from raft.disk.leveldb_files import BLOCK_BYTES
from raft.disk.preallocation import newest_wal

VERIFY_BLOCKS: Final = 2
"""The number of new blocks that one inspection verifies."""


class WalStatus:
    """Notices changes to the WAL from its status alone. Only the event loop uses this."""

    def __init__(self, disk: LevelDB) -> None:
        self._disk = disk
        self._path = ""
        self._seen: os.stat_result | None = None
        self._rewrites = -1  # `DatabaseSpace.rewrites` when `_seen` was taken after a sync
        self._can_find_writer = writer_of(newest_wal(disk.path) or disk.path) is not None
        self.follow_rotation()

    def follow_rotation(self) -> bool:
        """Switch to the newest WAL file, and return whether LevelDB has started a new one."""
        newest = newest_wal(self._disk.path)
        if newest is None or str(newest) == self._path:
            return False
        status = newest.stat()
        is_replaced = self._can_find_writer and writer_of(newest) is None
        self._path = str(newest)
        self._seen = None if is_replaced else status
        self._rewrites = -1
        return not is_replaced

    def expect_change(self) -> None:
        """Record a sync after which `looks_intact` is not called."""
        self._rewrites = -1

    def looks_intact(self, *, was_written: bool) -> bool:
        """Return whether only LevelDB seems to have changed the file. This may raise `OSError`.

        Args:
            was_written: Whether a sync has run since the last call.
        """
        rewrites = self._disk.space.rewrites
        try:
            found = os.stat(self._path)  # noqa: PTH116 - faster, and this runs for every sync
        except FileNotFoundError:
            return self.follow_rotation()
        seen, self._seen = self._seen, found
        if seen is None or found.st_ino != seen.st_ino or found.st_size < seen.st_size:
            return False
        if was_written:
            self._rewrites = -1 if rewrites % 2 else rewrites
            return True
        return found.st_mtime_ns == seen.st_mtime_ns or self._disk.space.rewrites != self._rewrites


class WalContents:
    """Verifies that the newest WAL file is the one that LevelDB writes, and that it is intact."""

    def __init__(self, disk: LevelDB) -> None:
        self._disk = disk
        self._path = newest_wal(disk.path) or disk.path
        self._writer = writer_of(self._path)
        self._can_find_writer = self._writer is not None
        self._verified = VerifiedPrefix()
        self.has_unverified_records = False
        """Whether the last thorough inspection found too many new records to verify them all."""

    def inspect(self, thorough: bool) -> list[Damage]:
        newest = newest_wal(self._disk.path)
        if newest is None:
            return [Damage(self._path, MISSING, needs_flush=True)]
        if newest != self._path:
            self._disk.live_tables()  # waits for the mutex under which LevelDB opens the file
            self._path = newest
            self._writer = None
            self._verified = VerifiedPrefix()
        try:
            found = check_access(newest) or self._inspect_file(thorough)
        except OSError, ValueError:  # After a rotation, the descriptor may be any other file's.
            if newest_wal(self._disk.path) == newest:
                raise
            found = []
        return found if newest_wal(self._disk.path) == newest else self.inspect(thorough)

    def _inspect_file(self, thorough: bool) -> list[Damage]:
        if not self._can_find_writer:
            self.has_unverified_records = True
            return []
        with self._path.open("rb") as file:
            if self._writer is None:
                self._writer = writer_of(self._path)
            if self._writer is None or not os.path.sameopenfile(self._writer, file.fileno()):
                repair = partial(set_aside, self._path)
                return [Damage(self._path, REPLACED, repair, needs_flush=True)]
            if thorough and not self._is_intact(file.fileno(), self._writer):
                return [Damage(self._path, MODIFIED, needs_flush=True)]
        return []

    def _is_intact(self, reader: int, writer: int) -> bool:
        end = write_offset(writer)
        limit = (self._verified.length // BLOCK_BYTES + VERIFY_BLOCKS) * BLOCK_BYTES
        self.has_unverified_records = end > limit
        return (
            os.fstat(reader).st_size >= end
            and self._verified.is_unchanged(reader)
            and self._verified.extend(reader, min(end, limit)) is not None
            and not has_trailing_garbage(reader, writer)
        )
