"""A database's files, as they are treated before LevelDB opens them.

- LevelDB syncs only its newest write-ahead log. So if some writes to a database are not synced,
  none of its logs can be trusted: `flush` puts the rows into tables, and the next start sets the
  logs aside (`trust_log=False`). A database's log is trusted if and only if every write is synced.
- A power cut may leave a hole in the last record of a log that is trusted, and LevelDB then takes
  the whole database for damaged. That record was still being written: it is cut off.
- A second handle on a directory, even in the same process, makes LevelDB drop the lock that keeps
  others out. So we first take an flock on a file of our own, which refuses a second handle of this
  process, too.

**The torn end of a log**, and how it is told from other damage (`torn_tail_offset`). LevelDB
forgives a log that ends early. But a power cut may also leave zeros in the middle or at the end of
the last record, since a disk writes its sectors in any order. That happens where there is room
ahead in the file (`preallocation.py`), or where the file system records the new length before all
pages are written (google/leveldb#251). LevelDB then takes the whole database for damaged.

The last record was still being written, and nobody was told that it is durable. So it may be cut
off, as if the log had ended before it. Any earlier record was synced before the next one was begun,
so zeros cannot be explained there: a record that others follow is never cut off.

The format of a log: blocks of 32 KiB, and in them fragments. A fragment begins with a checksum (4
bytes), its length (2), and its kind (1): a whole record, or the first, a middle or the last part.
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

import plyvel

from raft.disk.preallocation import newest_log
from raft.disk.process import error_text, holder, register_lock, sync_directory
from raft.errors import DataInUse, DataUnusable

log = logging.getLogger("raft.disk.leveldb")

OWNER: Final = "OWNER"
"""The file that is locked while a database is open. Its content means nothing."""
SET_ASIDE: Final = "set-aside"
NOTES: Final = "LOG"
NOTES_BYTES_MAX: Final = 1024 * 1024


def allow_info_log_rotation(notes: Path) -> None:
    """Let the file `LOG`, in which LevelDB notes what it does, be cut while it is open.

    It gets a kilobyte with each flush, and only the next start begins another one. LevelDB does not
    open it for appending: cut off, it would go on where it was, behind a hole.
    """
    with contextlib.suppress(OSError):  # where there is no /proc it grows
        own = notes.stat()
        for file in Path("/proc/self/fd").iterdir():
            with contextlib.suppress(OSError):  # another thread has closed it
                number = int(file.name)
                if os.path.samestat(os.fstat(number), own):
                    flags = fcntl.fcntl(number, fcntl.F_GETFL)
                    fcntl.fcntl(number, fcntl.F_SETFL, flags | os.O_APPEND)


def rotate_info_log(notes: Path) -> None:
    """Begin `LOG` anew if it is long; what it said is in `LOG.old`, as after a start."""
    with contextlib.suppress(OSError):  # it is for people, who may have moved it
        if notes.stat().st_size > NOTES_BYTES_MAX:
            shutil.copyfile(notes, notes.with_name("LOG.old"))
            os.truncate(notes, 0)


def lock(path: Path) -> int:
    """Lock a file for as long as the returned descriptor is open.

    An flock belongs to this descriptor alone. So a second attempt is refused even in the same
    process; and the lock stays if another descriptor of the file is closed, unlike LevelDB's own.
    """
    try:
        owner = os.open(path, os.O_RDWR | os.O_CREAT | os.O_CLOEXEC, 0o600)
    except OSError as error:
        raise DataUnusable(f"{path}: cannot be opened: {error_text(error)}") from error
    try:
        fcntl.flock(owner, fcntl.LOCK_EX | fcntl.LOCK_NB)
    except OSError as error:
        by = holder(owner)
        os.close(owner)
        if not isinstance(error, BlockingIOError):
            raise DataUnusable(f"{path}: cannot be locked: {error_text(error)}") from error
        raise DataInUse(f"{path.parent}: in use by {by}; stop that process first") from error
    register_lock(owner)
    return owner


def set_logs_aside(path: Path) -> None:
    """Move a database's write-ahead logs out of LevelDB's sight; delete those moved last time."""
    aside = path / SET_ASIDE
    aside.mkdir(exist_ok=True)
    for old in aside.iterdir():
        old.unlink()
    for old in sorted(path.glob("*.log")):
        old.rename(aside / old.name)
    sync_directory(aside)
    sync_directory(path)


@contextlib.contextmanager
def without_torn_end(path: Path, damage: "plyvel.CorruptionError") -> Iterator[None]:
    """Within this context the log lacks its last record, if a power cut left a hole in that.

    The record stays cut off if the block succeeds: if the database can be opened without it.
    Otherwise, or if a power cut does not explain the damage, the log is as it was.
    """
    newest = newest_log(path)
    whole = newest.read_bytes() if newest is not None else b""
    end = torn_tail_offset(whole)
    if newest is None or end is None:
        raise damage
    aside = path / SET_ASIDE
    aside.mkdir(exist_ok=True)
    shutil.copy2(newest, aside / newest.name)
    _cut(newest, end)
    try:
        yield
    except BaseException:
        _put_back(newest, end, whole[end:])
        raise
    log.warning(
        "the last record of %s was torn by a power failure and never acknowledged; truncated "
        "%d bytes and saved the original log in %s",
        newest, len(whole) - end, aside,
    )  # fmt: skip


def _cut(file: Path, end: int) -> None:
    handle = os.open(file, os.O_WRONLY | os.O_CLOEXEC)
    try:
        os.ftruncate(handle, end)
        os.fsync(handle)
    finally:
        os.close(handle)


def _put_back(file: Path, at: int, data: bytes) -> None:
    """Write the end of a file again, from `at` on. What comes before is not touched."""
    handle = os.open(file, os.O_WRONLY | os.O_CLOEXEC)
    try:
        os.pwrite(handle, data, at)
        os.fsync(handle)
    finally:
        os.close(handle)


def is_data(path: Path) -> bool:
    """Whether a file is part of a database that was completed or written to."""
    if path.name == "CURRENT" or path.suffix in (".ldb", ".sst"):
        return True
    return path.suffix == ".log" and path.stat().st_size > 0


BLOCK_BYTES: Final = 32 * 1024
SECTOR_BYTES: Final = 512
"""A disk writes a sector as a whole, or not at all."""
PART_BYTES_MIN: Final = 4
"""Fewer zeros than this, at the edge of a sector or at a record's end, may well be its own data."""
_HEAD: Final = Struct("<IHB")
_WHOLE, _FIRST, _MIDDLE, _LAST = 1, 2, 3, 4


def torn_tail_offset(log: bytes) -> int | None:
    """Where to cut a log that LevelDB calls damaged; None: a power cut does not explain that."""
    at = 0
    begun: int | None = None  # where a record begins whose last part was not met yet
    last = (0, 0)  # where the newest complete record begins and ends
    while at + _HEAD.size <= len(log):
        block_end = at - at % BLOCK_BYTES + BLOCK_BYTES
        if block_end - at < _HEAD.size:
            at = block_end
            continue
        _, length, kind = _HEAD.unpack_from(log, at)
        end = at + _HEAD.size + length
        if kind == length == 0:  # nothing was written here: LevelDB goes on behind the block
            at = block_end
            continue
        if kind > _LAST or end > block_end:
            return None
        if kind == _WHOLE:
            last, begun = (at, end), None
        elif kind == _FIRST:
            begun = at
        elif kind == _LAST and begun is not None:
            last, begun = (begun, end), None
        at = end
    if begun is not None:
        return begun
    start, end = last
    if log.count(0, end) < len(log) - end:
        return end  # what follows belongs to a record whose beginning was not written
    return start if _has_hole(log, start, end) else None


def _has_hole(log: bytes, start: int, end: int) -> bool:
    """Whether a part of a record was not written.

    That is a sector that holds nothing of the record, or the record's end: it is missing if the
    process was killed while the kernel copied the record, or if the disk was full.
    """
    if not any(log[max(start, end - PART_BYTES_MIN) : end]):
        return True
    for sector in range(start - start % SECTOR_BYTES, end, SECTOR_BYTES):
        part = log[max(sector, start) : min(sector + SECTOR_BYTES, end)]
        if len(part) >= PART_BYTES_MIN and not any(part):
            return True
    return False
