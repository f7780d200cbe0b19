"""Where a history is stored. All calls block, and raise `OSError` or `Archived` if they fail."""

import contextlib
import hashlib
import os
import secrets
from collections.abc import Iterator
from pathlib import Path
from typing import IO, Final, Protocol

from labrpc.system.durability import PeriodicSync, sync_directory, sync_file
from raft import file_checks
from shardkv.cluster.backup import files
from shardkv.cluster.backup.manifest import NAME as MANIFEST
from shardkv.cluster.backup.rows import BackupDamaged
from shardkv.settings.table import ConfigError
from shardkv.util.text import quoted

LOCK: Final = "history.lock"


class Archived(BackupDamaged):
    """A file is listed, but cannot be read until it is restored from a class such as Glacier."""


class NewFile(Protocol):
    """A file that is being written. It appears under its name only when it is committed."""

    def write(self, data: bytes) -> None: ...

    def commit(self) -> None:
        """Make the file durable and visible. Writing the same file again is harmless."""
        ...

    def discard(self) -> None:
        """Give up the file, unless it is committed. This never fails."""
        ...


class Target(Protocol):
    """A directory of series, each of which is a directory of files."""

    def names(self, series: str = "") -> list[str]:
        """List a series, or the target itself."""
        ...

    def sizes(self, series: str) -> dict[str, int]: ...

    def open(self, series: str, name: str) -> contextlib.AbstractContextManager[IO[bytes]]: ...

    def create(self, series: str, name: str) -> NewFile: ...

    def delete(self, series: str, name: str) -> None: ...

    def create_series(self, series: str) -> None: ...

    def delete_series(self, series: str) -> None:
        """Remove a series that has no files left."""
        ...


def put(target: Target, series: str, name: str, data: bytes) -> None:
    """Write a whole file."""
    file = target.create(series, name)
    try:
        file.write(data)
        file.commit()
    finally:
        file.discard()


class LocalTarget:
    """A `Target` on a file system."""

    def __init__(self, directory: Path) -> None:
        self._directory = directory

    @contextlib.contextmanager
    def locked(self) -> Iterator[bytes]:
        """Create the directory if necessary, and keep other writers out of it.

        Yields a tag that is the same after a restart, but differs in a copy of the directory.

        Raises:
            ConfigError, BackupFailed: The path is unusable.
            DataInUse: Another process is writing there.
        """
        directory = self._directory
        if file_checks.exists(directory / MANIFEST):
            raise ConfigError(f"{quoted(directory)} is itself a backup; choose another directory")
        if not file_checks.is_dir(directory):
            files.check_target(directory).mkdir(mode=0o700, exist_ok=True)
            sync_directory(directory.parent)
        lock = files.lock_staging(directory / LOCK, "following a cluster", os.O_NOFOLLOW)
        try:
            status = os.fstat(lock)
            yield hashlib.sha256(b"%d %d" % (status.st_ino, status.st_ctime_ns)).digest()[:2]
        finally:
            os.close(lock)

    def names(self, series: str = "") -> list[str]:
        return [path.name for path in (self._directory / series).iterdir()]

    def sizes(self, series: str) -> dict[str, int]:
        complete = [name for name in self.names(series) if name.endswith((".segment", ".rows"))]
        return {name: (self._directory / series / name).lstat().st_size for name in complete}

    def is_link(self, series: str) -> bool:
        return file_checks.is_symlink(self._directory / series)

    def open(self, series: str, name: str) -> IO[bytes]:
        return files.open_regular_file(self._directory / series / name)

    def create(self, series: str, name: str) -> NewFile:
        return _LocalFile(self._directory / series / name)

    def delete(self, series: str, name: str) -> None:
        (self._directory / series / name).unlink()

    def create_series(self, series: str) -> None:
        (self._directory / series).mkdir(mode=0o700)
        sync_directory(self._directory)

    def delete_series(self, series: str) -> None:
        (self._directory / series).rmdir()


class _LocalFile:
    def __init__(self, path: Path) -> None:
        self._path = path
        self._partial = path.with_name(f"{path.name}.{secrets.token_hex(4)}{files.PARTIAL}")
        flags = os.O_WRONLY | os.O_CREAT | os.O_EXCL | os.O_CLOEXEC
        self._file = os.fdopen(os.open(self._partial, flags, 0o600), "wb")
        self._sync = PeriodicSync()

    def write(self, data: bytes) -> None:
        self._file.write(data)
        self._sync.record_write(self._file.fileno(), len(data))

    def commit(self) -> None:
        self._file.flush()
        sync_file(self._file.fileno())
        self._partial.rename(self._path)
        sync_directory(self._path.parent)

    def discard(self) -> None:
        with contextlib.suppress(OSError):  # The write that failed has been reported.
            self._file.close()
        with contextlib.suppress(OSError):  # The next start removes it.
            self._partial.unlink()
