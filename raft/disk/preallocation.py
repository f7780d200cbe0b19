"""Makes room ahead in LevelDB's write-ahead log, so that a synced write need not lengthen the file.

If a file grows with each write, each sync waits for the file system's journal: for a commit that
all files of the disk share, and so for what others wrote meanwhile. Therefore zeros are written
ahead, a quarter of a megabyte at a time, and LevelDB's records overwrite them. Only one sync in
hundreds still waits for the journal. (etcd and others keep logs of a fixed length for the same
reason.)

Why that is safe:

- LevelDB writes a log from its beginning, at a position that it keeps itself, and never looks at
  the file's length (`env_posix.cc`: it opens the log without O_APPEND unless `reuse_logs` is set,
  which plyvel cannot do). We check that before we write any zero: a record that was appended behind
  the zeros would be lost.
- Zeros are written only behind the end of the file, which LevelDB's position never passes, and only
  by the thread that also writes the records, between two of them. So no record is ever touched.
- LevelDB, when it reads such a log, takes zeros for room that was never used, and goes on with the
  next block (`log_reader.cc`, "preallocates file regions").
- A record that was being written when the power failed is no longer the end of the file. If parts
  of it are missing, LevelDB takes the log for damaged. `leveldb_files.py` tells the two apart.
"""

import contextlib
import errno
import fcntl
import logging
import os
from pathlib import Path
from typing import Final

log = logging.getLogger("raft.disk.log_room")

PREALLOCATE_BYTES: Final = 256 * 1024
"""How many zeros are written ahead at a time."""
RECORD_BYTES: Final = 64
"""An upper estimate of what a batch takes besides its rows, and a row besides its key and value. If
it was too low, LevelDB reaches the end of the zeros early, and lengthens the log itself until more
are written."""
_DESCRIPTORS: Final = Path("/proc/self/fd")


def newest_log(path: Path) -> Path | None:
    """LevelDB's newest write-ahead log in a directory; None if there is none."""
    return max(path.glob("*.log"), key=lambda file: int(file.stem), default=None)


class WalPreallocator:
    """The room ahead in the log of one database whose writes are all synced."""

    def __init__(self, path: Path) -> None:
        self._path = path
        self._left = 0  # about how many bytes of zeros are still ahead
        self._works: bool | None = None  # whether zeros may be written ahead; None: not checked

    def take(self, size: int) -> None:
        """Make room if a batch needs more than is left. Called before each write.

        Args:
            size: About how many bytes the batch takes in the log.
        """
        self._left -= size
        if self._left < 0 and self._works is not False:
            self._left = PREALLOCATE_BYTES
            self._make()

    def give_back(self) -> None:
        """Cut the zeros off behind the last record. Called before the database is closed."""
        newest = newest_log(self._path) if self._works else None
        own = _descriptor_of(newest) if newest is not None else None
        if newest is not None and own is not None:
            os.truncate(newest, os.lseek(own, 0, os.SEEK_CUR))

    def _make(self) -> None:
        newest = newest_log(self._path)
        if newest is None:
            return
        if self._works is None:
            own = _descriptor_of(newest)
            self._works = own is not None and not fcntl.fcntl(own, fcntl.F_GETFL) & os.O_APPEND
            if not self._works:
                log.info("cannot preallocate %s; each fsync will wait for the journal", newest)
                return
        handle = os.open(newest, os.O_WRONLY | os.O_CLOEXEC)
        try:
            os.pwrite(handle, bytes(PREALLOCATE_BYTES), os.fstat(handle).st_size)
        except OSError as error:
            if error.errno not in (errno.ENOSPC, errno.EDQUOT, errno.EFBIG):
                raise
            # The record itself may still fit. If it does not, LevelDB's own write fails.
        finally:
            os.close(handle)


def _descriptor_of(file: Path) -> int | None:
    """The descriptor by which this process, LevelDB in it, has a file open; None: it has not."""
    if _DESCRIPTORS.is_dir():
        for descriptor in _DESCRIPTORS.iterdir():
            with contextlib.suppress(OSError):  # closed meanwhile
                if descriptor.readlink() == file.resolve():
                    return int(descriptor.name)
    return None
