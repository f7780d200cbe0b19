"""Preallocates LevelDB's write-ahead log (WAL), so that synced writes do not extend the file.

If every write extends the file, every fsync waits for a commit of the file system's journal, which
all files share, and so for unrelated writes. This module writes zeros ahead, 256 KiB at a time, and
LevelDB's records overwrite them. Only one fsync in hundreds then waits for the journal. etcd and
others use fixed-length WAL files for the same reason.

This is safe for the following reasons:

- LevelDB writes a WAL file from the beginning at its own offset, and never checks the file's
  length. (`env_posix.cc` opens it without O_APPEND unless `reuse_logs` is set, which plyvel cannot
  do.) The flag is checked before any zeros are written, because a record appended after them would
  be lost.
- Zeros are written only past the end of the file, which LevelDB's offset never exceeds, and only by
  the thread that writes the records, between two records. They never overwrite a record.
- When LevelDB reads a WAL file, it treats zeros as unused space and skips to the next block
  (`log_reader.cc`, "preallocates file regions").
- A record torn by a power failure is no longer at the end of the file, so LevelDB reports
  corruption. `leveldb_files.py` distinguishes that case from real corruption.
"""

import contextlib
import errno
import fcntl
import logging
import os
from collections.abc import Callable
from pathlib import Path
from typing import Final

from labrpc.system.descriptors import writer_of
from raft import file_checks

log = logging.getLogger("raft.disk.log_room")

PREALLOCATE_BYTES: Final = 256 * 1024
"""The number of zero bytes written at a time."""
RECORD_BYTES: Final = 64
"""An upper estimate of the WAL overhead per batch and per row. If it is too low, LevelDB reaches
the end of the zeros early and extends the file itself until more are written.
"""


def wal_files(path: Path) -> list[Path]:
    """Return the WAL file of each unflushed memtable, oldest first. Raises OSError."""
    files = [file for file in file_checks.entries(path, ".log") if file.stem.isdecimal()]
    return sorted(files, key=lambda file: int(file.stem))


def wal_bytes(path: Path) -> int:
    """Return the size of the WAL files in a LevelDB directory. Raises OSError."""
    size = 0
    for wal in wal_files(path):
        with contextlib.suppress(FileNotFoundError):  # A flush has just ended.
            size += wal.stat().st_size
    return size


def newest_wal(path: Path) -> Path | None:
    """Return the newest WAL file in a LevelDB directory, or None. Raises OSError."""
    files = wal_files(path)
    return files[-1] if files else None


class WalPreallocator:
    """Preallocates the WAL of a database whose writes are all synced."""

    def __init__(self, path: Path, is_in_place: Callable[[], bool]) -> None:
        self._path = path
        self._is_in_place = is_in_place  # If not, the path may lead to another store's WAL.
        self._left = 0  # approximate preallocated bytes remaining
        self._supported: bool | None = None  # whether preallocation is safe; None until checked

    def reserve(self, size: int) -> None:
        """Preallocate more space if the next batch needs it. Call this before each write.

        Args:
            size: The batch's approximate size in the WAL, in bytes.
        """
        self._left -= size
        if self._left < 0 and self._supported is not False and self._is_in_place():
            self._left = PREALLOCATE_BYTES
            try:
                self._preallocate()
            except (FileNotFoundError, PermissionError) as error:  # LevelDB's descriptor works.
                log.info("cannot preallocate the WAL in %s: %s", self._path, error)

    def release(self) -> None:
        """Truncate the unused space after the last record, before the database is closed."""
        if not self._is_in_place():
            return
        try:
            newest = newest_wal(self._path) if self._supported else None
        except OSError as error:  # The database must still close. A crash leaves the zeros too.
            log.warning("cannot release the preallocated WAL space in %s: %s", self._path, error)
            return
        fd = _descriptor_of(newest) if newest is not None else None
        if fd is not None:
            os.ftruncate(fd, os.lseek(fd, 0, os.SEEK_CUR))

    def _preallocate(self) -> None:
        newest = newest_wal(self._path)
        if newest is None:
            return
        if self._supported is None:
            fd = _descriptor_of(newest)
            self._supported = fd is not None and not fcntl.fcntl(fd, fcntl.F_GETFL) & os.O_APPEND
            if not self._supported:
                log.info("cannot preallocate %s; each fsync will wait for the journal", newest)
                return
        # Only LevelDB's descriptor may be write-only, because that is how it is recognized.
        handle = os.open(newest, os.O_RDWR | os.O_CLOEXEC)
        try:
            os.pwrite(handle, bytes(PREALLOCATE_BYTES), os.fstat(handle).st_size)
        except OSError as error:
            if error.errno not in (errno.ENOSPC, errno.EDQUOT, errno.EFBIG):
                raise
            # The record itself may still fit. If it does not, LevelDB's own write fails.
        finally:
            os.close(handle)


def _descriptor_of(file: Path) -> int | None:
    """Return LevelDB's descriptor for `file`, or None if it cannot be found."""
    try:
        return writer_of(file)
    except OSError:
        return None
