"""This process's limits, memory use and scheduling."""

import contextlib
import os
import resource
import sys
import threading
import time
from pathlib import Path
from typing import Final, NamedTuple

_UNLIMITED_FILES: Final = 2**30
_FALLBACK_FILE_LIMITS: Final = (65536, 24576, 10240, 4096, 1024)
"""The limits to try if the hard limit is refused. macOS has defaulted to the second and third."""
_TASKS: Final = Path("/proc/self/task")
_MEMORY_FILE: Final = Path("/proc/self/statm")
_MEMORY_LIMIT_FILES: Final = (
    "/sys/fs/cgroup/memory.max",
    "/sys/fs/cgroup/memory/memory.limit_in_bytes",  # cgroup v1
)
_SCHEDSTAT_FILE: Final = Path("/proc/thread-self/schedstat")
_BOOT_ID_FILE: Final = Path("/proc/sys/kernel/random/boot_id")


def open_file_limit() -> int:
    """Return the number of files that this process may open."""
    soft, _ = resource.getrlimit(resource.RLIMIT_NOFILE)
    return soft if soft != resource.RLIM_INFINITY else _UNLIMITED_FILES


def raise_open_file_limit() -> int:
    """Raise the soft limit as far as the system allows, and return the resulting limit.

    The default is low for the sake of programs that use `select`, which a node does not. macOS
    reports no hard limit, but allows only `kern.maxfilesperproc` files.
    """
    _, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    candidates = list(_FALLBACK_FILE_LIMITS)
    if hard != resource.RLIM_INFINITY:
        candidates.insert(0, hard)
    for limit in candidates:
        if limit > open_file_limit():
            with contextlib.suppress(ValueError, OSError):  # Try the next smaller one.
                resource.setrlimit(resource.RLIMIT_NOFILE, (limit, hard))
    return open_file_limit()


def address_space_limit() -> int | None:
    """Return the limit on this process's virtual memory in bytes, or None if it has none."""
    soft, _ = resource.getrlimit(resource.RLIMIT_AS)
    return soft if soft != resource.RLIM_INFINITY else None


def memory_bytes() -> int:
    """Return the size of the machine's memory, or the container's limit if that is lower."""
    sizes = [os.sysconf("SC_PHYS_PAGES") * os.sysconf("SC_PAGE_SIZE")]
    for file in _MEMORY_LIMIT_FILES:
        with contextlib.suppress(OSError, ValueError):  # There is no such limit.
            sizes.append(int(Path(file).read_bytes()))
    return min(sizes)


def limit_address_space(size: int) -> None:
    """Limit virtual memory to `size` bytes, unless the limit is lower already or this is macOS."""
    with contextlib.suppress(ValueError, OSError):
        resource.setrlimit(resource.RLIMIT_AS, (size, size))


class ResidentBytes(NamedTuple):
    """The size of a process's resident set."""

    current: int
    peak: int


def resident_bytes() -> ResidentBytes:
    """Return this process's memory use. Without `/proc`, the peak stands in for the current use."""
    peak = resource.getrusage(resource.RUSAGE_SELF).ru_maxrss
    peak *= 1 if sys.platform == "darwin" else 1024
    try:
        current = int(_MEMORY_FILE.read_bytes().split()[1]) * resource.getpagesize()
    except OSError:
        current = peak
    return ResidentBytes(current, max(peak, current))


def scheduler_seconds() -> tuple[float, float] | None:
    """Return how long this thread has run and has waited for a core, or None if that is unknown."""
    try:
        running, waiting, _ = _SCHEDSTAT_FILE.read_text().split()
    except OSError, ValueError:  # not Linux, or a kernel without scheduler statistics
        return None
    return int(running) / 1e9, int(waiting) / 1e9


def machine_id() -> str:
    """Return an ID shared by all processes and containers on this machine, or "" if unavailable."""
    try:
        return _BOOT_ID_FILE.read_text().strip()
    except OSError:
        return ""


def yield_cpu() -> None:
    """Let other threads and processes run."""
    if hasattr(os, "sched_yield"):
        os.sched_yield()
    else:
        time.sleep(0)


def lower_native_thread_priority(nice: int) -> None:
    """Set the niceness of unnamed native threads, such as LevelDB's. Only Linux can do this.

    Such a thread is one that Python did not start but that has the name of a Python
    thread, which it inherits from its creator. gRPC names its own threads.
    """
    if not _TASKS.is_dir():
        return
    python_ids = {str(thread.native_id) for thread in threading.enumerate()}
    nice = max(os.getpriority(os.PRIO_PROCESS, 0), nice)
    names = {_thread_name(task) for task in python_ids | {str(os.getpid())}}
    for task in _TASKS.iterdir():
        if task.name not in python_ids and _thread_name(task.name) in names:
            with contextlib.suppress(OSError):  # the thread has exited, or permission was denied
                os.setpriority(os.PRIO_PROCESS, int(task.name), nice)


def _thread_name(task: str) -> bytes | None:
    """Return a thread's name, or None if it has exited.

    The name is not decoded, because the kernel truncates it to 15 bytes.
    """
    try:
        return (_TASKS / task / "comm").read_bytes()
    except OSError:
        return None
