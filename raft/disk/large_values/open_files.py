"""A cache of open batch files. It saves two system calls per read, and enables readahead."""

import os
from threading import Lock
from typing import Final
from weakref import WeakSet

from labrpc.system.descriptors import close_now
from labrpc.system.resources import open_file_limit
from raft.disk.process import open_files_hint

FILES_MAX: Final = 1000
LIMIT_DIVISOR: Final = 20
"""The cache uses at most this part of the process's limit on open files. It comes out of LevelDB's
share, because LevelDB maps its first 1,000 tables into memory and needs no descriptors for them.
"""


class OpenFile:
    """A descriptor that is closed with the last reference, and so never during a read."""

    __slots__ = ("descriptor",)

    def __init__(self, descriptor: int) -> None:
        self.descriptor = descriptor

    def __del__(self) -> None:
        close_now(self.descriptor)


class OpenFiles:
    """The most recently opened files, by number. This class is thread-safe."""

    def __init__(self, files_max: int) -> None:
        self._files_max = min(files_max, FILES_MAX, open_file_limit() // LIMIT_DIVISOR)
        self._files: dict[int, OpenFile] = {}
        self._lock = Lock()
        self.get: Final = self._files.get
        """Returns a file if it is open. This takes no lock."""
        _caches.add(self)

    def open(self, number: int, name: str) -> OpenFile:
        """Open a file and keep it open. The caller must ensure that it is not being deleted."""
        flags = os.O_RDONLY | os.O_CLOEXEC
        try:
            file = OpenFile(os.open(name, flags))
        except OSError as error:
            if not open_files_hint(error):
                raise
            with self._lock:
                self._files.clear()
            file = OpenFile(os.open(name, flags))
        self.add(number, file)
        return file

    def add(self, number: int, file: OpenFile) -> None:
        with self._lock:
            self._files[number] = file
            if len(self._files) > self._files_max:
                del self._files[next(iter(self._files))]

    def forget(self, number: int) -> None:
        """Close a file. The disk space of a deleted file is not freed while it is open."""
        with self._lock:
            self._files.pop(number, None)

    def close(self) -> None:
        with self._lock:
            self._files_max = 0
            self._files.clear()


_caches: Final[WeakSet[OpenFiles]] = WeakSet()


def _close_in_child() -> None:
    """Keep a forked child from retaining the disk space of files that its parent deletes."""
    for cache in _caches:
        cache._files.clear()  # A thread that does not exist here may hold the lock.


os.register_at_fork(after_in_child=_close_in_child)
