"""Find this process's open descriptors, and write to pipes and devices without blocking."""

import os
import re
import select
import sys
from contextlib import suppress
from pathlib import Path
from typing import Final

_OWN_DESCRIPTORS: Final = "/proc/self/fd" if sys.platform == "linux" else "/dev/fd"
_DESCRIPTOR_DIRECTORY: Final = re.compile(r"/proc/([0-9]+)(/task/[0-9]+)?/fd|/dev/fd")

PIPE_BYTES: Final[int] = getattr(select, "PIPE_BUF", 4096)
"""The number of bytes that a writable pipe accepts without blocking."""

# The flags with which to open a pipe, a terminal or a device for writing.
if sys.platform == "win32":
    STREAM_FLAGS: Final = os.O_WRONLY | os.O_BINARY
else:
    STREAM_FLAGS: Final = os.O_WRONLY | os.O_NONBLOCK | os.O_NOCTTY


def open_descriptors() -> list[int]:
    """Return this process's descriptors, or raise `OSError`. Some may have been closed since."""
    return list(map(int, os.listdir(_OWN_DESCRIPTORS)))  # noqa: PTH208 - only the names are needed


def close_now(descriptor: int) -> None:
    """Close a descriptor. gevent's `os.close` leaves that to a hub that our thread never runs."""
    os.closerange(descriptor, descriptor + 1)


def close_inherited(*, above: int) -> None:
    """Close every descriptor with a higher number. Call this first in a new process."""
    os.closerange(above + 1, max(open_descriptors()) + 1)


def descriptors_of(file: Path) -> list[int]:
    """Return the descriptors with which this process has a file open, as far as it can tell."""
    try:
        wanted, candidates = file.stat(), open_descriptors()
    except OSError:
        return []
    found = []
    for descriptor in candidates:
        with suppress(OSError):  # Another thread has closed it.
            if os.path.samestat(os.fstat(descriptor), wanted):
                found.append(descriptor)
    return found


def writer_of(file: Path) -> int | None:
    """Return a write-only descriptor with which this process has a file open, or None.

    None is also returned if the system does not list descriptors. Other failures raise `OSError`.
    """
    if sys.platform != "win32" and os.access(_OWN_DESCRIPTORS, os.R_OK):
        import fcntl  # Clients do not need it.

        wanted = file.stat()
        for descriptor in open_descriptors():
            with suppress(OSError):  # Another thread has closed it.
                if (
                    os.path.samestat(os.fstat(descriptor), wanted)
                    and fcntl.fcntl(descriptor, fcntl.F_GETFL) & os.O_WRONLY
                ):
                    return descriptor
    return None


def process_listed_by(directory: Path) -> int | None:
    """Return the ID of the process whose descriptors a resolved directory lists, if it is one.

    The entries of such a directory look like links, but their targets are not real paths.
    """
    found = _DESCRIPTOR_DIRECTORY.fullmatch(str(directory))
    if found is None:
        return None
    return os.getpid() if found[1] is None else int(found[1])


def reopen_nonblocking(descriptor: int) -> None:
    """Reopen a pipe or terminal as non-blocking for this process only.

    `O_NONBLOCK` belongs to the open file description, which the shell and other processes may
    share.

    Raises:
        OSError: The file cannot be reopened. That is always so on macOS, where opening `/dev/fd/N`
            would only duplicate the descriptor.
    """
    own = os.open(f"/proc/self/fd/{descriptor}", STREAM_FLAGS)
    try:
        os.dup2(own, descriptor)
    finally:
        os.close(own)


def wait_writable(descriptor: int, seconds: float) -> bool:
    """Wait at most `seconds` for a descriptor to accept data, and return whether it does."""
    if sys.platform == "win32":
        is_writable = True  # Windows can poll only sockets, so the write itself waits.
    elif hasattr(select, "poll"):  # eventlet removes it; `select` only accepts low descriptors
        poll = select.poll()
        poll.register(descriptor, select.POLLOUT)
        is_writable = bool(poll.poll(seconds * 1000))
    else:
        is_writable = bool(select.select([], [descriptor], [], seconds)[1])
    return is_writable
