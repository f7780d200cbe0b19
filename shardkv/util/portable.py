"""Operating system calls that some systems or builds of Python lack, each with a fallback.

Python only has a call if the C library that it was built against had it, so conda's builds lack
`os.memfd_create` even on a current Linux. A sandbox or an old kernel may also reject a call that
Python has. `tests/test_portability.py` rejects unguarded uses of such calls elsewhere.
"""

import errno
import os
import select
import tempfile
import time
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import IO, Final

_DESCRIPTORS: Final = Path("/proc/self/fd")
_SHARED_MEMORY: Final = Path("/dev/shm")  # noqa: S108 - only for files without a name
_UNSUPPORTED: Final = frozenset({errno.ENOSYS, errno.EOPNOTSUPP, errno.EINVAL})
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
    with tempfile.TemporaryDirectory(prefix="shardkv-") as directory:
        file = Path(directory, "private")
        file.touch(mode=0o600)
        file.write_bytes(data)
        yield str(file)


def _memory_file() -> IO[bytes] | None:
    """Return an unnamed file in memory that can be reopened by path, or None if there is none."""
    if not _DESCRIPTORS.is_dir():
        return None
    if hasattr(os, "memfd_create"):
        with suppress(OSError):
            return os.fdopen(os.memfd_create("shardkv"), "wb")
    with suppress(OSError):
        return tempfile.TemporaryFile(dir=_SHARED_MEMORY)
    return None


def allocate(descriptor: int, size: int) -> None:
    """Extend a file to `size` bytes and reserve the disk space, keeping its contents.

    Raises:
        OSError: There is not enough free space. The file may have grown.
    """
    if hasattr(os, "posix_fallocate"):
        try:
            os.posix_fallocate(descriptor, 0, size)
        except OSError as error:
            if error.errno not in _UNSUPPORTED:
                raise
        else:
            return
    end = os.fstat(descriptor).st_size
    while end < size:
        end += os.pwrite(descriptor, bytes(min(size - end, _ZEROS_BYTES)), end)


def remove_acl(path: Path) -> None:
    """Remove a file's POSIX access control list, if it has one."""
    if hasattr(os, "removexattr"):
        try:
            os.removexattr(path, "system.posix_acl_access")
        except OSError as error:
            if error.errno not in {*_UNSUPPORTED, errno.ENODATA}:
                raise


def wait_writable(descriptor: int, seconds: float) -> bool:
    """Wait at most `seconds` for a descriptor to accept data; return whether it does."""
    if hasattr(select, "poll"):  # eventlet removes it; `select` only accepts low descriptors
        poll = select.poll()
        poll.register(descriptor, select.POLLOUT)
        return bool(poll.poll(seconds * 1000))
    return bool(select.select([], [descriptor], [], seconds)[1])


def yield_cpu() -> None:
    """Let other threads and processes run."""
    if hasattr(os, "sched_yield"):
        os.sched_yield()
    else:
        time.sleep(0)


def process_descriptor(pid: int) -> int | None:
    """Return a descriptor that becomes readable when a process exits, or None if unsupported.

    Raises:
        ProcessLookupError: The process does not exist.
    """
    if hasattr(os, "pidfd_open"):
        try:
            return os.pidfd_open(pid)
        except OSError as error:
            if error.errno not in {*_UNSUPPORTED, errno.EPERM, errno.ENODEV}:
                raise
    return None
