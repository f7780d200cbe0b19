"""What the disk needs of the process: how a failure is told, and locks on directories.

A disk that fails ends the process, which must not write any more. One that may open no more files
is no such disk: the data is whole then (`open_files_hint`).

*Locks* end with the process that took them. An flock belongs to the open file, and a forked child
has the same file open. A child that outlives its parent would keep the next process from the
directory. So each child closes these files at once.
"""

import contextlib
import errno
import fcntl
import os
import resource
from collections.abc import Callable
from pathlib import Path
from threading import Thread
from threading import enumerate as threads
from typing import Final, NoReturn

from raft.disk.records import START_AGAIN
from raft.errors import OutOfFiles, StorageFailed

EXIT_STATUS: Final = StorageFailed.exit_status
EXIT_MESSAGE_SECONDS: Final = 1.0
"""How long the end of the process may wait until its reason is written."""

OnFailure = Callable[[BaseException], None]


def abort_process(error: BaseException) -> NoReturn:
    """Print the reason in one line, and end the process at once: it must not write any more."""
    text = str(error) if isinstance(error, StorageFailed) else f"{type(error).__name__}: {error}"
    line = f"storage failed, exiting: {text}\n".encode(errors="backslashreplace")

    def tell() -> None:
        with contextlib.suppress(OSError):  # a closed standard error must not keep us alive
            os.write(2, line)

    # Nor must one that nobody reads, or that is a file on the disk that hangs.
    with contextlib.suppress(RuntimeError):  # no thread can be started any more
        telling = Thread(target=tell, daemon=True)
        telling.start()
        telling.join(EXIT_MESSAGE_SECONDS)
    os._exit(error.exit_status if isinstance(error, StorageFailed) else EXIT_STATUS)


def error_text(error: BaseException) -> str:
    """What LevelDB or the system said. plyvel hands LevelDB's reasons on as bytes."""
    if error.args and isinstance(error.args[0], bytes):
        return error.args[0].decode(errors="replace")
    if isinstance(error, OSError) and error.strerror:
        return error.strerror
    return str(error)


def failure(path: Path, error: BaseException) -> StorageFailed:
    """The error to raise: which file or database, what LevelDB or the system said, what to do."""
    text = f"{path}: {type(error).__name__}: {error_text(error)}"
    if reason := open_files_hint(error):
        return OutOfFiles(f"{text}. {reason}")
    return StorageFailed(
        f"{text}. If the disk is full or failing, fix that and restart the node. If files are "
        f"damaged or missing: {START_AGAIN}"
    )


_OF_THIS_PROCESS: Final = os.strerror(errno.EMFILE)
_OF_THE_SYSTEM: Final = os.strerror(errno.ENFILE)


def open_files_hint(error: BaseException) -> str:
    """What to do if no file could be opened; "" if that is not why `error` was raised.

    LevelDB gives no number, only the system's words.
    """
    said = error.args[0] if error.args and isinstance(error.args[0], bytes) else str(error)
    text = said.decode(errors="replace") if isinstance(said, bytes) else said
    number = error.errno if isinstance(error, OSError) else None
    if number == errno.ENFILE or _OF_THE_SYSTEM in text:
        return (
            "The system-wide limit on open files (fs.file-max) was reached. Nothing is "
            "damaged. Find the processes that hold the files, then restart this one"
        )
    if number == errno.EMFILE or _OF_THIS_PROCESS in text:
        allowed = resource.getrlimit(resource.RLIMIT_NOFILE)[0]
        return (
            f"This process reached its limit of {allowed} open files. Nothing is damaged. "
            "Raise the limit with `ulimit -n` or systemd's LimitNOFILE, then restart it"
        )
    return ""


_held: Final[set[int]] = set()
_LOCKS: Final = Path("/proc/locks")


def register_lock(handle: int) -> None:
    """Note that this descriptor has a lock, so that forked children close it."""
    _held.add(handle)


def release_lock(handle: int) -> None:
    """Unlock and close a descriptor. In a forked child it is closed already: nothing is done."""
    if handle in _held:
        _held.remove(handle)
        fcntl.flock(handle, fcntl.LOCK_UN)  # closing is not enough: a new child may have it open
        os.close(handle)


def holder(handle: int) -> str:
    """Who has locked an open file, for messages: `process 4711`. Of a process in another container
    the system does not say it: then it is `another process`."""
    file = os.fstat(handle)
    locked = f"{os.major(file.st_dev):02x}:{os.minor(file.st_dev):02x}:{file.st_ino}"
    try:
        lines = _LOCKS.read_text(encoding="ascii").splitlines()
    except OSError:
        lines = []
    for line in lines:  # 1: FLOCK  ADVISORY  WRITE 4711 fe:00:2146322 0 EOF
        words = line.split()
        if len(words) > 5 and (words[1], words[5]) == ("FLOCK", locked) and int(words[4]) > 0:
            return f"process {words[4]}"
    return "another process"


def _close_all() -> None:
    while _held:
        os.close(_held.pop())


os.register_at_fork(after_in_child=_close_all)


BACKGROUND_NICE: Final = 10
"""The niceness of the thread that writes and merges tables. LevelDB has one for the whole process,
and it takes a core for as long as it has work. Without this, the threads that answer clients on a
busy machine waited for a time slice at every step. It still gets a tenth of a core at least, which
is enough for all that a node can write."""

_TASKS: Final = Path("/proc/self/task")


def lower_thread_priority() -> None:
    """Lower the priority of LevelDB's thread. Only on Linux, where each thread has its own.

    LevelDB's was not started by Python, and has the name of the thread that started it: gRPC gives
    names to its own. That one was a thread of Python, whose names the system knows from Python 3.14
    on; before, they all have the process's.
    """
    if not _TASKS.is_dir():
        return
    python = {str(thread.native_id) for thread in threads()}
    nice = max(os.getpriority(os.PRIO_PROCESS, 0), BACKGROUND_NICE)
    names = {_name(task) for task in python | {str(os.getpid())}}
    for task in _TASKS.iterdir():
        if task.name not in python and _name(task.name) in names:
            with contextlib.suppress(OSError):  # the thread has ended, or we may not do this
                os.setpriority(os.PRIO_PROCESS, int(task.name), nice)


def _name(task: str) -> bytes | None:
    """No text: it is cut after 15 bytes. None: the thread has ended."""
    try:
        return (_TASKS / task / "comm").read_bytes()
    except OSError:
        return None


def sync_directory(path: Path) -> None:
    """Make what was created, renamed or deleted in a directory durable."""
    directory = os.open(path, os.O_RDONLY | os.O_DIRECTORY | os.O_CLOEXEC)
    try:
        os.fsync(directory)
    finally:
        os.close(directory)
