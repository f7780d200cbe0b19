"""Locking and WAL recovery, performed on a database's files before LevelDB opens them.

- LevelDB syncs only its newest write-ahead log (WAL) file. If some writes to a database are not
  synced, none of its WAL files can be trusted. `flush` then stores the rows in tables, and the next
  startup moves the WAL files aside (`trust_log=False`). A WAL is trusted if and only if every write
  is synced.
- A power failure can leave a hole in the last record of a trusted WAL, and LevelDB then reports the
  whole database as corrupt. That record was still being written, so it is truncated.
- Opening a directory a second time, even in the same process, makes LevelDB lose the lock that
  excludes other processes. This module therefore first takes an flock on its own file, which also
  rejects a second handle in the same process.

**Distinguishing a torn write from corruption** (`torn_tail_offset`). LevelDB tolerates a WAL that
ends early. But a power failure can also leave zeros in the middle or at the end of the last record,
because a disk writes sectors in any order. This happens if the file is preallocated
(`preallocation.py`), or if the file system records the new length before all pages are written
(google/leveldb#251).

The last record had not been acknowledged, so it is safe to truncate it as if the WAL had ended
earlier. Every other record was synced before the next one was started, so a power failure cannot
explain zeros in it. A record that is followed by others is never truncated.

A WAL file consists of 32 KiB blocks that contain fragments. Each fragment starts with a checksum (4
bytes), a length (2 bytes) and a type (1 byte): a full record, or the first, a middle or the last
part of one.
"""

import contextlib
import fcntl
import logging
import os
import shutil
from collections.abc import Iterator
from pathlib import Path
from struct import Struct
from typing import Final

from labrpc.system.descriptors import descriptors_of
from labrpc.system.durability import sync_directory, sync_file
from labrpc.system.locks import (
    LockHeld,
    open_locked,
    take_lock,
)
from raft import file_checks
from raft.disk.preallocation import newest_wal
from raft.disk.process import error_text, register_lock
from raft.errors import DataInUse, DataUnusable

log = logging.getLogger("raft.disk.leveldb")

LOCK_FILE: Final = "OWNER"
"""The file that is locked while a database is open. Its content is unused."""
SET_ASIDE: Final = "set-aside"
INFO_LOG: Final = "LOG"
INFO_LOG_BYTES_MAX: Final = 1024 * 1024


def allow_info_log_rotation(info_log: Path) -> None:
    """Put LevelDB's info log (`LOG`) into append mode, so that it can be truncated while open.

    The file grows by about 1 KB per flush, and LevelDB rotates it only at startup. Without append
    mode, LevelDB would continue at its old offset after a truncation and leave a hole.
    """
    for descriptor in descriptors_of(info_log):
        with contextlib.suppress(OSError):  # another thread closed the descriptor
            flags = fcntl.fcntl(descriptor, fcntl.F_GETFL)
            fcntl.fcntl(descriptor, fcntl.F_SETFL, flags | os.O_APPEND)


def rotate_info_log(info_log: Path) -> None:
    """Copy `LOG` to `LOG.old` and truncate it, if it has grown too large."""
    with contextlib.suppress(OSError):  # an operator may have moved the file
        if info_log.stat().st_size > INFO_LOG_BYTES_MAX:
            shutil.copyfile(info_log, info_log.with_name("LOG.old"))
            os.truncate(info_log, 0)


def lock_file(path: Path) -> int:
    """Lock a file for as long as the returned descriptor is open.

    An flock belongs to one open file. A second attempt therefore fails even in the same process.
    Unlike LevelDB's own lock, it also survives when another descriptor for the file is closed.
    """
    try:
        fd = open_locked(path)
    except LockHeld as held:
        raise DataInUse(
            f"{path.parent}: in use by {held.holder}; stop that process first"
        ) from held
    except OSError as error:
        raise DataUnusable(f"{path}: cannot be opened and locked: {error_text(error)}") from error
    register_lock(fd)
    return fd


def lock_directory(path: Path) -> int:
    """Lock a database's directory, which excludes others even if all lock files are deleted."""
    fd = os.open(path, os.O_RDONLY | os.O_DIRECTORY | os.O_CLOEXEC)
    try:
        take_lock(fd)
    except LockHeld as held:
        os.close(fd)
        raise DataInUse(f"{path}: in use by {held.holder}; stop that process first") from held
    except OSError as error:  # Some network file systems lock only regular files.
        log.debug("cannot lock %s: %s", path, error)
    register_lock(fd)
    return fd


def set_wal_aside(path: Path) -> None:
    """Move a database's WAL files to a subdirectory, deleting those moved there last time."""
    aside = path / SET_ASIDE
    aside.mkdir(exist_ok=True)
    for old in aside.iterdir():
        old.unlink()
    for old in file_checks.entries(path, ".log"):
        old.rename(aside / old.name)
    sync_directory(aside)
    sync_directory(path)


@contextlib.contextmanager
def truncate_torn_tail(path: Path, damage: Exception) -> Iterator[None]:
    """Truncate the WAL's last record for the duration of the context, if it is torn.

    The truncation is kept if the block succeeds, meaning that the database opened without the
    record. If the block fails, or a torn write does not explain the corruption, the WAL is left as
    it was.
    """
    newest = newest_wal(path)
    content = newest.read_bytes() if newest is not None else b""
    end = torn_tail_offset(content)
    if newest is None or end is None:
        raise damage
    aside = path / SET_ASIDE
    aside.mkdir(exist_ok=True)
    shutil.copy2(newest, aside / newest.name)
    _truncate(newest, end)
    try:
        yield
    except BaseException:
        _restore_tail(newest, end, content[end:])
        raise
    log.warning(
        "the last record of %s was torn by a power failure and never acknowledged; truncated "
        "%d bytes and saved the original log in %s",
        newest, len(content) - end, aside,
    )  # fmt: skip


def _truncate(file: Path, end: int) -> None:
    handle = os.open(file, os.O_WRONLY | os.O_CLOEXEC)
    try:
        os.ftruncate(handle, end)
        sync_file(handle)
    finally:
        os.close(handle)


def _restore_tail(file: Path, at: int, data: bytes) -> None:
    """Restore the end of a file from offset `at`, without touching the earlier bytes."""
    handle = os.open(file, os.O_WRONLY | os.O_CLOEXEC)
    try:
        os.pwrite(handle, data, at)
        sync_file(handle)
    finally:
        os.close(handle)


def is_database_file(path: Path) -> bool:
    """Return whether a file belongs to a database that was fully created or written to."""
    if path.name == "CURRENT" or path.suffix in (".ldb", ".sst"):
        return True
    return path.suffix == ".log" and path.stat().st_size > 0


BLOCK_BYTES: Final = 32 * 1024
SECTOR_BYTES: Final = 512
"""The unit that a disk writes atomically."""
PART_BYTES_MIN: Final = 4
"""Fewer zeros than this at a sector boundary or at the end of a record may be genuine data."""
_HEAD: Final = Struct("<IHB")
FULL, FIRST, MIDDLE, LAST = 1, 2, 3, 4  # the types of fragments


def torn_tail_offset(log: bytes) -> int | None:
    """Return the offset at which to truncate a corrupt WAL, or None if it is not a torn write."""
    at = 0
    record_start: int | None = None  # the start of a record whose last fragment has not been seen
    last = (0, 0)  # the start and end of the last complete record
    while at + _HEAD.size <= len(log):
        block_end = at - at % BLOCK_BYTES + BLOCK_BYTES
        if block_end - at < _HEAD.size:
            at = block_end
            continue
        _, length, kind = _HEAD.unpack_from(log, at)
        end = at + _HEAD.size + length
        if kind == length == 0:  # unwritten space: LevelDB skips to the next block
            at = block_end
            continue
        if kind > LAST or end > block_end:
            return None
        if kind == FULL:
            last, record_start = (at, end), None
        elif kind == FIRST:
            record_start = at
        elif kind == LAST and record_start is not None:
            last, record_start = (record_start, end), None
        at = end
    if record_start is not None:
        return record_start
    start, end = last
    if log.count(0, end) < len(log) - end:
        return end  # the rest belongs to a record whose start was not written
    return start if _has_hole(log, start, end) else None


def _has_hole(log: bytes, start: int, end: int) -> bool:
    """Return whether part of a record was not written.

    That is the case if the record's part of a sector is all zeros, or if its end is. The end is
    missing if the process was killed while the kernel was copying the record, or if the disk was
    full.
    """
    if not any(log[max(start, end - PART_BYTES_MIN) : end]):
        return True
    for sector in range(start - start % SECTOR_BYTES, end, SECTOR_BYTES):
        part = log[max(sector, start) : min(sector + SECTOR_BYTES, end)]
        if len(part) >= PART_BYTES_MIN and not any(part):
            return True
    return False
