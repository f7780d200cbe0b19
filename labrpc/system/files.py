"""Private files, ownership and disk space."""

import errno
import os
import stat
import sys
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import IO, Final

from labrpc.system.support import IS_CLIENT_ONLY, UNSUPPORTED_ERRORS

_DESCRIPTORS: Final = Path("/proc/self/fd")
_SHARED_MEMORY: Final = Path("/dev/shm")  # noqa: S108 - only for files without a name
_ZEROS_BYTES: Final = 1024 * 1024


@contextmanager
def private_file(data: bytes) -> Iterator[str]:
    """Yield a path from which this process can read `data` until the block ends.

    On Linux the file is in memory and has no name. Elsewhere it is in a temporary directory that
    only this user can enter, and is deleted when the block ends.
    """
    if (stream := _memory_file()) is not None:
        with stream:
            stream.write(data)
            stream.flush()
            yield str(_DESCRIPTORS / str(stream.fileno()))
        return
    import tempfile  # It imports every compression library, and most clients never need it.

    with tempfile.TemporaryDirectory(prefix="shardkv-") as directory:
        file = Path(directory, "private")
        file.touch(mode=0o600)
        file.write_bytes(data)
        yield str(file)


def _memory_file() -> IO[bytes] | None:
    """Return an unnamed file in memory that can be reopened by path, or None if there is none."""
    if IS_CLIENT_ONLY or not _DESCRIPTORS.is_dir():
        return None
    if hasattr(os, "memfd_create"):
        with suppress(OSError):
            return os.fdopen(os.memfd_create("shardkv"), "wb")
    with suppress(OSError):
        return unnamed_file(_SHARED_MEMORY)
    return None


def unnamed_file(directory: Path) -> IO[bytes]:
    """Create a file in a directory, which is deleted when it is closed."""
    import tempfile  # See `private_file`.

    return tempfile.TemporaryFile(dir=directory)


def allocate(descriptor: int, size: int) -> None:
    """Extend a file to `size` bytes and reserve the disk space, keeping its contents.

    Raises:
        OSError: There is not enough free space. The file may have grown.
    """
    if hasattr(os, "posix_fallocate"):
        try:
            os.posix_fallocate(descriptor, 0, size)
        except OSError as error:
            if error.errno not in UNSUPPORTED_ERRORS:
                raise
        else:
            return
    position = os.lseek(descriptor, 0, os.SEEK_CUR)  # Windows has no `pwrite`.
    try:
        end = os.lseek(descriptor, 0, os.SEEK_END)
        while end < size:
            end += os.write(descriptor, bytes(min(size - end, _ZEROS_BYTES)))
    finally:
        os.lseek(descriptor, position, os.SEEK_SET)


def inode_usage(path: Path) -> tuple[int, int]:
    """Return the free and total inodes of a volume, or zeros if it reports no limit."""
    if sys.platform != "win32":
        volume = os.statvfs(path)
        # Some file systems report 0 or -1 free inodes to mean "unknown".
        if volume.f_files and not volume.f_favail:
            with suppress(OSError), unnamed_file(path):
                return 0, 0
        if 0 <= volume.f_favail <= volume.f_files:
            return volume.f_favail, volume.f_files
    return 0, 0


def _remove_acl(path: Path) -> None:
    """Remove a file's POSIX access control list, if it has one."""
    if hasattr(os, "removexattr"):
        try:
            os.removexattr(path, "system.posix_acl_access")
        except OSError as error:
            if error.errno not in {*UNSUPPORTED_ERRORS, errno.ENODATA}:
                raise


def copy_owner(old: os.stat_result, path: Path) -> None:
    """Give a new file the owner and group of an old one, and remove an ACL that it has inherited.

    Raises:
        OSError: That is not permitted. Python cannot copy the ACL that governs a file on Windows,
            so this is always raised there.
    """
    if sys.platform == "win32":
        raise OSError(errno.ENOTSUP, "cannot copy a file's access control list")
    else:  # noqa: RET506 - mypy skips only the branches of a platform check
        new = path.stat()
        if (old.st_uid, old.st_gid) != (new.st_uid, new.st_gid):
            os.chown(path, old.st_uid, old.st_gid)
        _remove_acl(path)


def permission_bits(path: Path) -> int | None:
    """Return a file's mode, or None on Windows, where it says nothing about other users' access."""
    return None if sys.platform == "win32" else stat.S_IMODE(path.stat().st_mode)


def describe_user() -> str:
    """Return how a message about file permissions refers to this process's user."""
    description = "the current user"
    if sys.platform != "win32":
        description += f" (UID {os.geteuid()})"
    return description
