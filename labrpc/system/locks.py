"""Advisory locks on whole files, with `flock`.

Such a lock belongs to one open file. A second attempt therefore fails even in the same process, and
closing another descriptor of the file does not release it. A forked child shares the lock.
"""

import errno
import fcntl
import os
from pathlib import Path

from labrpc.system.processes import describe_lock_holder


class LockHeld(BlockingIOError):
    """A lock is not free. `holder` says who has it, such as `process 4711`."""

    def __init__(self, descriptor: int) -> None:
        self.holder = describe_lock_holder(descriptor)
        super().__init__(errno.EWOULDBLOCK, f"locked by {self.holder}")


def try_lock(descriptor: int, *, shared: bool = False) -> bool:
    """Take a lock without waiting, and return whether it was free. May raise `OSError`."""
    try:
        fcntl.flock(descriptor, (fcntl.LOCK_SH if shared else fcntl.LOCK_EX) | fcntl.LOCK_NB)
    except BlockingIOError:
        return False
    return True


def take_lock(descriptor: int, *, shared: bool = False) -> None:
    """Take a lock without waiting, or raise `LockHeld` or another `OSError`."""
    if not try_lock(descriptor, shared=shared):
        raise LockHeld(descriptor)


def open_locked(path: Path, flags: int = 0) -> int:
    """Open or create a private file and lock it exclusively, until the descriptor is closed.

    Raises:
        LockHeld: The lock is not free.
        OSError: The file cannot be opened or locked.
    """
    descriptor = os.open(path, os.O_RDWR | os.O_CREAT | flags, 0o600)
    try:
        take_lock(descriptor)
    except OSError:
        os.close(descriptor)
        raise
    return descriptor


def wait_for_shared_lock(descriptor: int) -> None:
    fcntl.flock(descriptor, fcntl.LOCK_SH)


def unlock(descriptor: int) -> None:
    """Release a lock, even if a child process still shares the open file."""
    fcntl.flock(descriptor, fcntl.LOCK_UN)
