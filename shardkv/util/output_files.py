"""Write to a user-specified output path, as `cp`, `curl -o` and `>` do.

- A regular file is replaced completely or not at all. It keeps its mode, its owner and its hard
  links.
- Symbolic links are followed.
- A special file, such as a device, a terminal or a named pipe, is written to and not replaced.
- `-` is standard output. `/dev/stdout` and `/dev/fd/3` refer to the open descriptor, and writing
  continues at its current offset.
"""

import errno
import os
import secrets
import shutil
import socket
import stat
import tempfile
import threading
import time
from abc import ABC, abstractmethod
from contextlib import suppress
from pathlib import Path
from types import TracebackType
from typing import IO, Final, Self

from labrpc.system import descriptors
from labrpc.system.durability import PeriodicSync, sync_directory, sync_file
from labrpc.system.files import allocate, copy_owner
from labrpc.system.sockets import unix_family
from raft import file_checks

STANDARD_OUTPUT: Final = "-"
PARTIAL: Final = ".partial-"
"""The name prefix of a temporary file that is still being written."""
LINKS_MAX: Final = 40
POLL_SECONDS: Final = 0.1
"""How often a writer that is waiting for a reader checks whether it was discarded."""
BUFFER_BYTES: Final = 64 * 1024


class Output(ABC):
    """An output that is being written: `with writing(path) as out: out.write(data)`.

    Its methods may block on a disk or a reader. If they run in another thread, `discard` interrupts
    the wait.
    """

    @abstractmethod
    def write(self, data: bytes | bytearray | memoryview) -> None:
        """Append data."""

    @abstractmethod
    def finish(self) -> None:
        """Complete the output and make it visible."""

    @abstractmethod
    def discard(self) -> None:
        """Abort the output unless it is finished. A regular file is left unchanged."""

    def __enter__(self) -> Self:
        return self

    def __exit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        trace: TracebackType | None,
    ) -> None:
        try:
            if error is None:
                self.finish()
        finally:
            self.discard()


def open_output(path: str | os.PathLike[str], *, mode: int = 0o666) -> Output:
    """Open a path for writing. A new file gets `mode`, as limited by the umask.

    Raises:
        OSError: The path cannot be written, for example because it is a directory or belongs to
            another user.
    """
    if (number := descriptor_of(path)) is not None:
        return _Stream(os.dup(number))
    target = _resolve_links(Path(path))
    if _is_replaceable(target):
        return _Replacement(target, mode)
    return _Stream(target)


def descriptor_of(path: str | os.PathLike[str]) -> int | None:
    """Return the descriptor that a path refers to, such as 1 for `-` and `/dev/stdout`, or None."""
    if path == STANDARD_OUTPUT:
        return 1
    target = _resolve_links(Path(path))
    is_own = descriptors.process_listed_by(target.parent) == os.getpid()
    return int(target.name) if is_own and target.name.isdigit() else None


def is_stream(path: str | os.PathLike[str]) -> bool:
    """Return whether a path is `-`, an open descriptor, a pipe or a device."""
    target = Path(path)
    if path != STANDARD_OUTPUT and file_checks.is_dir(target):
        return False
    return descriptor_of(path) is not None or (
        file_checks.exists(target) and not file_checks.is_file(target)
    )


def _resolve_links(path: Path) -> Path:
    """Resolve symbolic links, stopping at a link to a process's open descriptor."""
    for _ in range(LINKS_MAX):
        path = path.parent.resolve() / path.name
        if descriptors.process_listed_by(path.parent) or not file_checks.is_symlink(path):
            return path
        path = path.parent / path.readlink()
    raise OSError(errno.ELOOP, os.strerror(errno.ELOOP), str(path))


def _is_replaceable(target: Path) -> bool:
    """Return whether a path is a regular file that can be replaced, or does not exist yet."""
    if descriptors.process_listed_by(target.parent):
        return False  # the process that has it open would not see a replacement
    return file_checks.is_file(target) or not file_checks.exists(target)


class _Stream(Output):
    """Output to a special file or an open descriptor, which is written in place."""

    def __init__(self, target: Path | int) -> None:
        self._target = target
        self._handle = target if isinstance(target, int) else -1
        self._piece_bytes = 0
        self._buffer = bytearray()
        self._lock = threading.Lock()  # held while the descriptor is being used or closed
        self._discarded = False
        if isinstance(target, Path) and file_checks.is_dir(target):
            raise IsADirectoryError(errno.EISDIR, os.strerror(errno.EISDIR), str(target))

    def write(self, data: bytes | bytearray | memoryview) -> None:
        self._buffer += data
        if len(self._buffer) >= BUFFER_BYTES:
            self._flush()

    def finish(self) -> None:
        self._flush()  # even with no data, because a reader is waiting for EOF

    def _flush(self) -> None:
        buffer, self._buffer = self._buffer, bytearray()
        handle = self._ensure_open()
        rest = memoryview(buffer)
        while rest:
            if not descriptors.wait_writable(handle, POLL_SECONDS):
                self._raise_if_discarded()
                continue
            with self._lock:
                self._raise_if_discarded()
                with suppress(BlockingIOError):
                    rest = rest[os.write(self._handle, rest[: self._piece_bytes]) :]

    def discard(self) -> None:
        self._discarded = True
        with self._lock:
            if self._handle >= 0:
                os.close(self._handle)
                self._handle = -1

    def _ensure_open(self) -> int:
        """Open the destination on first use, and return its descriptor."""
        self._raise_if_discarded()
        if self._handle < 0 and isinstance(self._target, Path):
            self._handle = self._open_target(self._target)
            if self._discarded:  # by another thread, which found nothing to close
                self.discard()
        with self._lock:
            self._raise_if_discarded()
            if not self._piece_bytes:
                is_regular = stat.S_ISREG(os.fstat(self._handle).st_mode)
                self._piece_bytes = BUFFER_BYTES if is_regular else descriptors.PIPE_BYTES
            return self._handle

    def _open_target(self, target: Path) -> int:
        mode = target.stat().st_mode
        if stat.S_ISSOCK(mode):
            with socket.socket(unix_family()) as connected:
                connected.connect(str(target))
                return connected.detach()
        flags = descriptors.STREAM_FLAGS
        if stat.S_ISREG(mode):  # another process has it open and keeps writing to it
            flags |= os.O_APPEND
        while True:
            try:
                return os.open(target, flags)
            except OSError as error:
                if error.errno != errno.ENXIO or not stat.S_ISFIFO(mode):
                    raise
            self._raise_if_discarded()  # the pipe has no reader yet
            time.sleep(POLL_SECONDS)

    def _raise_if_discarded(self) -> None:
        if self._discarded:
            raise BrokenPipeError(errno.EPIPE, "the output was discarded")


class _Replacement(Output):
    """Output to a regular or new file, through a temporary file that is renamed into place.

    A rename is not possible if the old file has hard links, if its owner or its Windows ACL cannot
    be preserved, or if its file system or directory forbids it. Such a file is overwritten at the
    end instead, after enough space has been allocated.
    """

    def __init__(self, target: Path, mode: int) -> None:
        self._target = target
        self._sync = PeriodicSync()
        self._old: os.stat_result | None = None
        with suppress(FileNotFoundError):
            self._old = target.stat()
            if not os.access(target, os.W_OK):  # even if the directory would allow a rename
                raise PermissionError(errno.EACCES, os.strerror(errno.EACCES), str(target))
        self._temp_path: Path | None = target.with_name(PARTIAL + secrets.token_hex(6))
        # The file stays private until it has the old file's owner and group, which may be never.
        mode = mode if self._old is None else self._old.st_mode & 0o600
        try:
            self._file: IO[bytes] = open(  # noqa: SIM115  (`discard` closes it)
                self._temp_path, "x+b", opener=lambda path, flags: os.open(path, flags, mode)
            )
        except OSError as error:
            if self._old is None:
                error.filename = str(target)  # The user has never seen the temporary name.
                raise
            self._temp_path = None
            self._file = tempfile.TemporaryFile()  # noqa: SIM115  (`discard` closes it)
        self._can_rename = self._old is None or self._copy_metadata(self._old)

    def _copy_metadata(self, old: os.stat_result) -> bool:
        """Copy the old file's metadata to the new one, and return whether it can replace it."""
        if self._temp_path is None:
            return False
        try:
            copy_owner(old, self._temp_path)
            shutil.copystat(self._target, self._temp_path)
            os.utime(self._temp_path)
        except OSError:
            return False
        return old.st_nlink == 1

    def write(self, data: bytes | bytearray | memoryview) -> None:
        self._file.write(data)
        if self._old is not None:  # `finish` syncs only a file that replaces another.
            self._sync.record_write(self._file.fileno(), len(data))

    def finish(self) -> None:
        self._file.flush()
        if self._old is None and self._temp_path is not None:
            self._file.close()  # Windows cannot rename an open file.
            self._temp_path.replace(self._target)
            self._temp_path = None
            return
        sync_file(self._file.fileno())  # Otherwise a power failure could lose both versions.
        if self._temp_path is not None and self._can_rename:
            with suppress(OSError):  # The file may be a mount point, which can be overwritten.
                self._temp_path.replace(self._target)
                self._temp_path = None
                return
        self._overwrite_in_place()

    def _overwrite_in_place(self) -> None:
        size = self._file.seek(0, os.SEEK_END)
        self._file.seek(0)
        with self._target.open("r+b") as out:
            before = os.fstat(out.fileno()).st_size
            if size > before:
                try:
                    allocate(out.fileno(), size)
                except OSError:
                    out.truncate(before)
                    raise
            shutil.copyfileobj(self._file, out)
            out.truncate()

    def discard(self) -> None:
        with suppress(OSError):  # the disk is full, which was already reported
            self._file.close()
        if self._temp_path is not None:
            self._temp_path.unlink(missing_ok=True)  # an abandoned thread may have renamed it


class NewFile(_Replacement):
    """A private file that appears only when it is complete and durable, and never replaces another.

    Raises:
        FileExistsError: The name exists now or, from `finish`, was taken in the meantime.
    """

    def __init__(self, path: Path) -> None:
        self._exists = FileExistsError(
            errno.EEXIST, "already exists; choose another name", str(path)
        )
        if file_checks.lexists(path):
            raise self._exists
        super().__init__(path.parent.resolve() / path.name, 0o600)

    def write(self, data: bytes | bytearray | memoryview) -> None:
        self._file.write(data)
        self._sync.record_write(self._file.fileno(), len(data))

    def finish(self) -> None:
        self._file.flush()
        sync_file(self._file.fileno())
        self._file.close()  # Windows cannot rename an open file.
        if self._temp_path is None:  # `__init__` found a file that had just been created.
            raise self._exists
        try:
            _link_or_rename(self._temp_path, self._target)
        except FileExistsError:
            raise self._exists from None
        with suppress(PermissionError):  # A write-only directory cannot be opened to sync it.
            sync_directory(self._target.parent)


def _link_or_rename(source: Path, target: Path) -> None:
    """Give a file a new name, or raise `FileExistsError` if that name exists."""
    try:
        os.link(source, target)
    except FileExistsError:
        raise
    except OSError:  # No hard link support: reserve the name with an empty file first.
        target.touch(0o600, exist_ok=False)
        try:
            source.replace(target)
        except BaseException:
            target.unlink()
            raise
