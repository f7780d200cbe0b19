"""Process-level support for storage: fatal errors, directory locks and thread priority.

A disk failure terminates the process, which must not write anything more. Reaching the open-file
limit is reported differently, because the data is intact (`open_files_hint`).

A directory lock must not outlive the process that took it. An flock belongs to the open file, which
a forked child shares, so a child that outlived its parent would lock out the next process. Every
forked child therefore closes the lock files immediately.

LevelDB starts one background thread per process, and never another. A forked child inherits the
belief that this thread runs, so it would wait forever for its first flush (`is_leveldb_inherited`).
"""

import contextlib
import errno
import os
from collections.abc import Callable
from pathlib import Path
from threading import Thread
from typing import Final, NoReturn

from labrpc.system.descriptors import close_now
from labrpc.system.locks import unlock as unlock_file
from labrpc.system.resources import lower_native_thread_priority, open_file_limit
from raft.errors import REJOIN_ADVICE, OutOfFiles, StorageFailed

EXIT_STATUS: Final = StorageFailed.exit_status
EXIT_MESSAGE_SECONDS: Final = 1.0
"""Maximum time to wait for the error message to be written before exiting."""

OnFailure = Callable[[BaseException], None]


def abort_process(error: BaseException) -> NoReturn:
    """Print the error on one line and exit immediately, so that nothing more is written."""
    text = str(error) if isinstance(error, StorageFailed) else f"{type(error).__name__}: {error}"
    line = f"storage failed, exiting: {text}\n".encode(errors="backslashreplace")

    def write_message() -> None:
        with contextlib.suppress(OSError):  # a closed stderr must not prevent the exit
            os.write(2, line)

    # Write from a thread, because stderr may be a full pipe or a file on the hung disk.
    with contextlib.suppress(RuntimeError):  # raised if no thread can be started
        writer = Thread(target=write_message, daemon=True)
        writer.start()
        writer.join(EXIT_MESSAGE_SECONDS)
    os._exit(error.exit_status if isinstance(error, StorageFailed) else EXIT_STATUS)


def error_text(error: BaseException) -> str:
    """Return the message of a LevelDB or OS error. plyvel reports LevelDB's as bytes."""
    if error.args and isinstance(error.args[0], bytes):
        return error.args[0].decode(errors="replace")
    if isinstance(error, OSError) and error.strerror:
        return error.strerror
    return str(error)


def to_storage_error(path: Path, error: BaseException) -> StorageFailed:
    """Build a `StorageFailed` that gives the path, the underlying error and the remedy."""
    text = f"{path}: {type(error).__name__}: {error_text(error)}"
    if reason := open_files_hint(error):
        return OutOfFiles(f"{text}. {reason}")
    return StorageFailed(
        f"{text}. If the disk is full or failing, fix that and restart the node. If files are "
        f"damaged or missing: {REJOIN_ADVICE}"
    )


_EMFILE_TEXT: Final = os.strerror(errno.EMFILE)
_ENFILE_TEXT: Final = os.strerror(errno.ENFILE)


def open_files_hint(error: BaseException) -> str:
    """Return advice if `error` was caused by an open-file limit, and "" otherwise.

    LevelDB reports only the OS message, without an errno.
    """
    message = error.args[0] if error.args and isinstance(error.args[0], bytes) else str(error)
    text = message.decode(errors="replace") if isinstance(message, bytes) else message
    number = error.errno if isinstance(error, OSError) else None
    if number == errno.ENFILE or _ENFILE_TEXT in text:
        return (
            "The system-wide limit on open files (fs.file-max) was reached. Nothing is "
            "damaged. Find the processes that hold the files, then restart this one"
        )
    if number == errno.EMFILE or _EMFILE_TEXT in text:
        limit = open_file_limit()
        return (
            f"This process reached its limit of {limit} open files. Nothing is damaged. "
            "Raise the limit with `ulimit -n` or systemd's LimitNOFILE, then restart it"
        )
    return ""


_DAMAGE: Final = (errno.ENOENT, errno.ENOTDIR, errno.EISDIR, errno.EIO)


def is_damage(error: BaseException | None) -> bool:
    """Return False if a read failed for a reason that can be removed, such as a permission."""
    return not isinstance(error, OSError) or error.errno in _DAMAGE


_lock_fds: Final[set[int]] = set()


def register_lock(handle: int) -> None:
    """Register a locked descriptor, so that forked children close it."""
    _lock_fds.add(handle)


def held_lock(path: Path) -> int | None:
    """Return the registered descriptor of a lock file, or None if this process does not hold it."""
    for handle in tuple(_lock_fds):
        with contextlib.suppress(OSError):  # The file is absent, or another lock was just released.
            if os.path.samestat(os.fstat(handle), path.stat()):
                return handle
    return None


def release_lock(handle: int, *, unlock: bool = True) -> None:
    """Unlock and close a descriptor. This is a no-op in a forked child, which has closed it."""
    if handle in _lock_fds:
        _lock_fds.remove(handle)
        if unlock:  # Closing is not enough, because a new child may share the file.
            unlock_file(handle)
        close_now(handle)


def _close_locks() -> None:
    while _lock_fds:
        close_now(_lock_fds.pop())


os.register_at_fork(after_in_child=_close_locks)

_leveldb_pids: Final[set[int]] = set()


def record_leveldb_use() -> None:
    """Record that this process opens a database, which may start LevelDB's background thread."""
    _leveldb_pids.add(os.getpid())


def is_leveldb_inherited() -> bool:
    """Return whether this process was forked from one that had opened a database."""
    return bool(_leveldb_pids - {os.getpid()})


BACKGROUND_NICE: Final = 10
"""The niceness of LevelDB's background thread, which writes and compacts tables.

There is one such thread per process, and it uses a full core while it has work. At normal priority,
it made the threads that serve clients wait for a time slice at every step on a busy machine. It
still gets at least a tenth of a core, which is enough for a node's maximum write rate.
"""


def lower_thread_priority() -> None:
    """Lower the priority of LevelDB's background thread, if the system supports that."""
    lower_native_thread_priority(BACKGROUND_NICE)
