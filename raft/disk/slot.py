"""A `raft.ports.Slot` backed by a file."""

import asyncio
import os
from pathlib import Path

from labrpc.system.durability import sync_data, sync_directory
from raft.disk.process import (
    OnFailure,
    abort_process,
    error_text,
    open_files_hint,
    to_storage_error,
)
from raft.disk.records import REJOIN_ADVICE
from raft.disk.worker import Worker, resolve_future
from raft.errors import DataUnusable, StorageFailed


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
        self._on_failure = on_failure
        self._file: int | None = None
        self._failed: BaseException | None = None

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
        self._worker.submit(
            lambda: self._replace(record), lambda error: resolve_future(future, error)
        )
        return future

    def close(self) -> None:
        """Close the file. The worker must have been stopped."""
        if self._file is not None:
            os.close(self._file)
            self._file = None

    def _replace(self, record: bytes) -> None:
        if self._failed is not None:
            raise StorageFailed(f"{self.path}: unusable after an earlier failure: {self._failed}")
        try:
            if self._file is None:
                self._file = os.open(self.path, os.O_RDWR | os.O_CREAT | os.O_CLOEXEC, 0o600)
                sync_directory(self.path.parent)
            written = os.pwrite(self._file, record, 0)
            if written != len(record):
                raise OSError(f"only {written} of {len(record)} bytes were written")
            sync_data(self._file)
        except BaseException as error:
            self._failed = error
            storage_error = to_storage_error(self.path, error)
            self._on_failure(storage_error)
            raise storage_error from error
