"""Makes a database or slot unusable after its first storage error. `leveldb.py` says why."""

from pathlib import Path
from typing import NoReturn

from raft.disk.process import OnFailure, to_storage_error
from raft.disk.worker import Job
from raft.errors import StorageFailed


class FailureGuard:
    """Records the failure of one database or slot, on whichever thread it occurs.

    Attributes:
        error: The cause, or None if nothing has failed.
    """

    def __init__(self, path: Path, on_failure: OnFailure) -> None:
        self._path = path
        self._on_failure = on_failure
        self.error: BaseException | None = None

    def fail(self, error: BaseException) -> NoReturn:
        """Reject all later writes, call `on_failure`, and raise."""
        self.error = error
        storage_error = to_storage_error(self._path, error)
        self._on_failure(storage_error)
        raise storage_error from error

    def raise_if_failed(self) -> None:
        if self.error is not None:
            raise StorageFailed(f"{self._path}: unusable after an earlier failure: {self.error}")

    def run(self, job: Job) -> None:
        """Run a job on a worker thread, and call `on_failure` on that thread if it fails."""
        self.raise_if_failed()
        try:
            job()
        except BaseException as error:
            self.fail(error)
