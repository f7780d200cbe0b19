"""Inspects every file that `open_databases` needs. `storage_monitor.py` decides when."""

import os
from collections.abc import Iterator, Sequence
from pathlib import Path
from time import thread_time
from typing import Final

from raft.disk.integrity.damage import (
    MISSING,
    REPLACE_NODE_ADVICE,
    REPLACED,
    Advice,
    Damage,
    stat_or_none,
    unlinked_cause,
)
from raft.disk.integrity.database import DatabaseFiles, check_file_creation
from raft.disk.integrity.locks import LockFile
from raft.disk.integrity.wal import WalContents
from raft.disk.large_values import references
from raft.disk.leveldb import LevelDB
from raft.disk.process import error_text, open_files_hint
from raft.disk.slot import FileSlot

TAKEN_OVER: Final = "was replaced by another directory while it was in use"
ACCESS_ADVICE: Final = (
    "Check its type, owner and permissions (`chown`, `chmod`), and the health of the disk"
)


class StorageInspector:
    """The files of a node whose databases have just been opened."""

    def __init__(
        self, lock: Path, log_disk: LevelDB, data_disk: LevelDB, slots: Sequence[FileSlot]
    ) -> None:
        self.directory = lock.parent
        self._opened = self.directory.stat()
        self._lock = LockFile(lock, b"%d\n" % os.getpid())
        self._slots = slots
        for slot in slots:
            slot.open()  # Later, the path might lead to another store.
        self.wal = WalContents(log_disk)
        self.log = DatabaseFiles(log_disk, data_disk)
        self.databases = self.log, DatabaseFiles(data_disk, log_disk)
        self._value_directories = [
            (disk, disk.path / references.DIRECTORY) for disk in (log_disk, data_disk)
        ]
        self.row_damage: Damage | None = None
        """What `background_check.py` has found inside files whose status looks intact."""
        self.cpu_seconds = 0.0
        """The cost of the last inspection."""

    def close(self) -> None:
        for database in self.databases:
            database.manifest.close()

    def metadata_looks_intact(self) -> bool:
        """Check the status of each MANIFEST, CURRENT and promise. This may raise `OSError`."""
        manifests = all(database.manifest.looks_intact() for database in self.databases)
        return manifests and all(slot.looks_intact() for slot in self._slots)

    def directory_times(self) -> list[int]:
        """Return numbers that change when a file is created, renamed or deleted."""
        paths = [self.directory, *(database.path for database in self.databases)]
        paths += [path for disk, path in self._value_directories if disk.large_values.used]
        try:
            return [status.st_ctime_ns if status else 0 for status in map(stat_or_none, paths)]
        except OSError:  # An inspection reports it.
            return []

    def inspect(self, thorough: bool, is_suspected: bool = False) -> list[Damage]:
        """Return all damage. This blocks, and only one thread may call it.

        Args:
            thorough: Whether to look for changes inside files too.
            is_suspected: Whether to do so at least for the WAL and each MANIFEST. Syncs wait for
                such a check, so it leaves out tables and large values, which may be gigabytes.

        Raises:
            OSError: The process is out of file descriptors, so nothing is known.
        """
        started = thread_time()
        found: list[Damage] = []
        try:
            found.extend(self._inspect_location() or self._inspect_files(thorough, is_suspected))
        except OSError as error:
            if open_files_hint(error):
                raise
            path = Path(error.filename or self.directory)
            found.append(
                Damage(
                    path, f"cannot be checked ({error_text(error)})", advice=Advice(ACCESS_ADVICE)
                )
            )
        self.cpu_seconds = thread_time() - started
        return found

    def _inspect_location(self) -> list[Damage]:
        """Report a store that has been removed as a whole. That is deliberate, so it stays so."""
        causes = [database.displacement() for database in self.databases]
        is_gone = all(causes) or bool(unlinked_cause(self.directory, self._opened))
        if (is_gone and REPLACED in causes) or any(one.is_taken_over() for one in self.databases):
            return [Damage(self.directory, TAKEN_OVER, advice=Advice("Put the original back"))]
        if is_gone:
            advice = Advice("Move it back if it still exists", REPLACE_NODE_ADVICE)
            return [Damage(self.directory, MISSING, advice=advice)]
        return []

    def _inspect_files(self, thorough: bool, is_suspected: bool) -> Iterator[Damage]:
        for database in self.databases:
            if damaged := database.inspect_directory():
                yield from damaged
                continue
            if database is self.log:
                yield from self.wal.inspect(thorough or is_suspected)
            yield from database.inspect_files(thorough, is_suspected)
        for slot in self._slots:
            yield from slot.inspect()
        yield from self._lock.inspect()
        if (row_damage := self.row_damage) is not None:
            yield row_damage
        if thorough:
            yield from check_file_creation(self.directory)
