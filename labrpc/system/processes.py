"""Find other processes, and wait for them."""

import os
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Final

_PR_SET_CHILD_SUBREAPER: Final = 36
_LOCKS: Final = Path("/proc/locks")


def adopt_orphans() -> None:
    """Make this process inherit its orphaned descendants. Only Linux can; elsewhere, init does."""
    if sys.platform == "linux":
        import ctypes

        ctypes.CDLL(None).prctl(_PR_SET_CHILD_SUBREAPER, 1, 0, 0, 0)


def wait_without_reaping(pid: int) -> None:
    """Wait until a child has become a zombie."""
    os.waitid(os.P_PID, pid, os.WEXITED | os.WNOWAIT)


def running_processes() -> Iterator[tuple[int, int, int]]:
    """Yield the PID, parent PID and process group of each process that has not exited."""
    return _processes_in_proc() if sys.platform == "linux" else _processes_from_ps()


def _processes_in_proc() -> Iterator[tuple[int, int, int]]:
    for file in Path("/proc").glob("[0-9]*/stat"):
        try:
            state, parent, group = file.read_bytes().rpartition(b")")[2].split()[:3]
        except OSError:
            continue  # The process has exited.
        if state != b"Z":
            yield int(file.parent.name), int(parent), int(group)


def _processes_from_ps() -> Iterator[tuple[int, int, int]]:
    import subprocess

    command = ("/bin/ps", "-A", "-o", "pid=", "-o", "ppid=", "-o", "pgid=", "-o", "stat=")
    with subprocess.Popen(command, stdout=subprocess.PIPE) as ps:  # noqa: S603 - a fixed command
        listing, _ = ps.communicate()
    if ps.returncode:
        raise subprocess.CalledProcessError(ps.returncode, command)
    for line in listing.splitlines():
        pid, parent, group, state = line.split()
        # `ps` lists itself, so a caller that waits for its children to exit would wait forever.
        if int(pid) != ps.pid and not state.startswith(b"Z"):
            yield int(pid), int(parent), int(group)


def may_be_running(pid: int, argument: Path) -> bool:
    """Return whether a process exists and, on Linux, has `argument` in its command line."""
    return _has_argument(pid, argument) if sys.platform == "linux" else _exists(pid)


def _has_argument(pid: int, argument: Path) -> bool:
    return os.fsencode(argument) in _read_proc(pid, "cmdline").split(b"\0")


def _exists(pid: int) -> bool:
    try:
        os.kill(pid, 0)
    except (ProcessLookupError, PermissionError) as error:
        return isinstance(error, PermissionError)
    return True


def is_paused(pid: int) -> bool:
    """Return whether a signal or a debugger has stopped a process. Only Linux can tell."""
    fields = _read_proc(pid, "stat").rpartition(b")")[2] if sys.platform == "linux" else b""
    return fields.startswith((b" T", b" t"))


def _read_proc(pid: int, name: str) -> bytes:
    try:
        return Path(f"/proc/{pid}/{name}").read_bytes()
    except OSError:  # The process has exited, or is hidden from this user.
        return b""


def describe_lock_holder(handle: int) -> str:
    """Describe the holder of a file's lock for an error message, such as `process 4711`.

    Return `another process` if the OS does not reveal it, as on macOS or across containers.
    """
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
