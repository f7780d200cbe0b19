"""Guards the directory of an open database, and combines the checks of its files."""

import os
from collections.abc import Iterator
from pathlib import Path
from typing import Final

from labrpc.system.durability import sync_directory
from labrpc.system.files import inode_usage
from raft import file_checks
from raft.disk.file_formats.manifest import table_name
from raft.disk.integrity.damage import (
    MISSING,
    REPLACED,
    Advice,
    Damage,
    check_access,
    probe_directory,
    set_aside,
    unlinked_cause,
)
from raft.disk.integrity.locks import LockFile
from raft.disk.integrity.manifest import Manifest
from raft.disk.integrity.tables import Tables
from raft.disk.integrity.value_files import ValueFiles
from raft.disk.large_values import references
from raft.disk.leveldb import LevelDB
from raft.disk.leveldb_files import LOCK_FILE, SET_ASIDE, lock_directory
from raft.disk.process import error_text, open_files_hint, release_lock
from raft.errors import DataInUse

DIRECTORY_ACCESS: Final = os.R_OK | os.W_OK | os.X_OK
FLUSH_INODES: Final = 2
"""A flush creates a WAL file and a table."""


class DatabaseFiles:
    """The files of `disk` except its WAL. `other` is the node's other database."""

    def __init__(self, disk: LevelDB, other: LevelDB) -> None:
        self.disk = disk
        self.path = disk.path
        self._opened = os.fstat(disk.directory_fd)
        self._lock = LockFile(disk.path / LOCK_FILE)
        self._tables = Tables(disk)
        self.values = ValueFiles(disk, other)
        self._is_incomplete = False  # whether tables are lost, which would fail a compaction
        self.manifest = Manifest(disk.path)

    def displacement(self) -> str:
        """Return why the path no longer names the database's directory, or "" if it does."""
        return unlinked_cause(self.path, self._opened)

    def can_create_files(self) -> bool:
        """Return whether a flush would find the directory, and could write to it."""
        is_writable = os.access(self.path, DIRECTORY_ACCESS, effective_ids=True)
        try:
            free, total = inode_usage(self.path)
            has_inodes = not total or free >= FLUSH_INODES
            return is_writable and has_inodes and not (self._is_incomplete or self.displacement())
        except OSError:  # An inspection reports it.
            return False

    def is_taken_over(self) -> bool:
        """Return whether the path names another directory that must not be moved aside."""
        if self.displacement() != REPLACED or not file_checks.is_dir(self.path):
            return False
        try:
            release_lock(lock_directory(self.path))
        except DataInUse:
            return True
        return file_checks.is_symlink(self.path) or self.path.stat().st_dev != self._opened.st_dev

    def inspect_directory(self) -> list[Damage]:
        cause = self.displacement()
        if cause == MISSING and os.fstat(self.disk.directory_fd).st_nlink:
            return [Damage(self.path, "was moved", advice=Advice("Move it back"))]
        if cause:
            return [Damage(self.path, cause, self._create_directory)]
        denied = check_access(self.path, DIRECTORY_ACCESS)
        return [damage._replace(blocks_writes=True) for damage in denied]  # No flush can run.

    def inspect_files(self, thorough: bool, is_suspected: bool) -> Iterator[Damage]:
        yield from self._lock.inspect()
        tables = list(self._tables.inspect(thorough))
        self._is_incomplete = any(damage.blocks_writes for damage in tables)
        yield from tables
        yield from self.manifest.inspect(thorough or is_suspected)
        denied = check_access(self.path / references.DIRECTORY, DIRECTORY_ACCESS)
        yield from denied or self.values.inspect(thorough)
        if thorough:
            yield from check_access(self.path / "LOCK", os.R_OK | os.W_OK)  # LevelDB's own lock
            yield from check_access(self.path / SET_ASIDE, DIRECTORY_ACCESS)
            yield from check_file_creation(self.path)

    def _create_directory(self) -> None:
        """Start again with a new directory. The next inspection restores its files."""
        self._is_incomplete = True
        aside = set_aside(self.path)
        self.path.mkdir(mode=0o700)
        sync_directory(self.path.parent)
        new = lock_directory(self.path)
        os.dup2(new, self.disk.directory_fd, inheritable=False)
        release_lock(new, unlock=False)
        self._opened = os.fstat(self.disk.directory_fd)
        self._link_immutable_files(aside)

    def _link_immutable_files(self, source: Path) -> None:
        """Take the needed files that `source` has, because memory may hold no copy of them."""
        large = self.disk.large_values
        needed = [self.path / table_name(number) for number in self.disk.live_tables()]
        needed += map(large.file_path, large.needed.copy())
        directories = {self.path}
        for path in needed:
            copy = source / path.relative_to(self.path)
            if file_checks.is_file(copy):
                path.parent.mkdir(mode=0o700, exist_ok=True)
                os.link(copy, path)
                directories.add(path.parent)
        for directory in directories:
            sync_directory(directory)


def check_file_creation(directory: Path) -> list[Damage]:
    """Report a directory in which no file can be created."""
    try:
        probe_directory(directory)
    except OSError as error:
        if open_files_hint(error):
            raise
        advice = Advice("Check its permissions, and the free space, inodes and quota of its volume")
        cause = f"does not accept new files ({error_text(error)})"
        return [Damage(directory, cause, advice=advice, blocks_writes=False)]
    return []
