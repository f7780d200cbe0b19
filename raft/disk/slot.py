"""A `raft.ports.Slot` backed by a file."""

import asyncio
import os
from functools import partial
from pathlib import Path
from threading import Lock

from labrpc.system.durability import sync_data, sync_directory
from raft.disk.integrity.damage import MODIFIED, Damage, check_access, restoring, unlinked_cause
from raft.disk.leveldb_failure import FailureGuard
from raft.disk.process import (
    OnFailure,
    abort_process,
    error_text,
    open_files_hint,
)
from raft.disk.records import REJOIN_ADVICE
from raft.disk.worker import Worker, resolve_future
from raft.errors import DataUnusable


class FileSlot:
    """A small record in its own file, overwritten in place.

    The file is never truncated, so a record must include its own length. The first write creates
    the file. The slots of a node share one worker.
    """

    def __init__(
        self, path: Path, worker: Worker, *, on_failure: OnFailure = abort_process
    ) -> None:
        self.path = path
        self._worker = worker
        self._failure = FailureGuard(path, on_failure)
        self._file: int | None = None
        self._record = b""  # what the open file starts with
        self._inode = 0
        self._lock = Lock()  # separates writes from inspections and repairs

    def open(self) -> int:
        """Open or create the file unless that has been done, and return its descriptor."""
        if self._file is None:
            self._file = os.open(self.path, os.O_RDWR | os.O_CREAT | os.O_CLOEXEC, 0o600)
            sync_directory(self.path.parent)
            status = os.fstat(self._file)
            self._inode, self._record = status.st_ino, os.pread(self._file, status.st_size, 0)
        return self._file

    def looks_intact(self) -> bool:
        """Check only the status of the open file. This may raise `OSError`."""
        length, found = len(self._record), self.path.stat()
        return found.st_ino == self._inode and found.st_size >= length

    def inspect(self) -> list[Damage]:
        """Check that the open file is in place and holds the last record. This blocks."""
        with self._lock:
            if self._file is None or self._failure.error is not None:
                return []
            cause = unlinked_cause(self.path, os.fstat(self._file))
            if cause or os.pread(self._file, len(self._record), 0) != self._record:
                return [Damage(self.path, cause or MODIFIED, self._restore)]
        return check_access(self.path, os.R_OK | os.W_OK)

    def _restore(self) -> None:
        with self._lock, restoring(self.path, self._record) as new:
            os.dup2(new, self.open(), inheritable=False)
            self._inode = os.fstat(new).st_ino

    def read(self) -> bytes:
        """Return the file's contents, or b"" if it does not exist.

        Raises:
            DataUnusable: The file cannot be read.
        """
        try:
            return self.path.read_bytes()
        except FileNotFoundError:
            return b""
        except OSError as error:
            reason = open_files_hint(error) or REJOIN_ADVICE
            raise DataUnusable(
                f"{self.path}: cannot be read: {error_text(error)}. {reason}"
            ) from error

    def write(self, record: bytes) -> "asyncio.Future[None]":
        """Replace the record. The worker performs writes in order."""
        future: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        job = partial(self._failure.run, partial(self._replace, record))
        self._worker.submit(job, partial(resolve_future, future))
        return future

    def close(self) -> None:
        """Close the file. The worker must have been stopped."""
        if self._file is not None:
            os.close(self._file)
            self._file = None

    def _replace(self, record: bytes) -> None:
        with self._lock:
            file = self.open()
            written = os.pwrite(file, record, 0)
            self._record = record
        if written != len(record):
            raise OSError(f"only {written} of {len(record)} bytes were written")
        sync_data(file)
