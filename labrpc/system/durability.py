"""Make writes survive a power failure.

On macOS, `fsync` only hands the data to the drive, which may keep it in a volatile cache and write
it in any order. `F_FULLFSYNC` also flushes that cache.
"""

import errno
import os
import sys
from pathlib import Path
from typing import Final

from labrpc.system.descriptors import close_now
from labrpc.system.support import UNSUPPORTED_ERRORS

if sys.platform == "darwin":
    import fcntl

UNSYNCED_BYTES_MAX: Final = 16 * 1024 * 1024


def sync_file(descriptor: int) -> None:
    """Write a file's data and metadata to stable storage, or raise `OSError`."""
    if sys.platform == "darwin":
        try:
            fcntl.fcntl(descriptor, fcntl.F_FULLFSYNC)
        except OSError as error:
            # Some network file systems lack the call. An I/O error must not lead to the fallback,
            # because a second sync can report success although the data was dropped.
            if error.errno not in {*UNSUPPORTED_ERRORS, errno.ENOTTY}:
                raise
            os.fsync(descriptor)
    else:
        os.fsync(descriptor)


def sync_data(descriptor: int) -> None:
    """Like `sync_file`, but skip metadata that reads do not need, if the system can."""
    if sys.platform == "linux" and hasattr(os, "fdatasync"):
        os.fdatasync(descriptor)
    else:
        sync_file(descriptor)


def sync_directory(path: Path) -> None:
    """Make the creations, renames and deletions in a directory durable. Windows cannot do this."""
    directory = os.open(path, os.O_RDONLY | getattr(os, "O_DIRECTORY", 0))
    try:
        sync_file(directory)
    finally:
        close_now(directory)


class PeriodicSync:
    """Syncs a large file while it is being written. The writer must still sync it at the end.

    One sync of hundreds of megabytes would delay the writes of a node on the same disk by a second.
    """

    def __init__(self) -> None:
        self._unsynced_bytes = 0

    def record_write(self, descriptor: int, size: int) -> None:
        """Count `size` written bytes, and sync the file if that is due."""
        self._unsynced_bytes += size
        if self._unsynced_bytes >= UNSYNCED_BYTES_MAX:
            self._unsynced_bytes = 0
            sync_data(descriptor)
