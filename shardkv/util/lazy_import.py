"""Import a module on first use, safely in a process that has threads and forks.

Python's per-module locks make concurrent imports safe. A fork during an import is not safe: the
child inherits a half-initialized module and its lock, but not the thread that would release it. A
fork therefore waits until no other thread is inside `fork_safe`.
"""

import gc
import sys
import threading
import time
from _thread import RLock
from contextlib import contextmanager
from importlib import import_module

from labrpc.system.support import register_at_fork

TYPE_CHECKING = False  # `import shardkv` loads this module, and `typing` is slow to import.
if TYPE_CHECKING:
    from collections.abc import Iterator
    from types import ModuleType
    from typing import Any, Final

FORK_WAIT_SECONDS_MAX: Final = 10.0
"""Maximum time that a fork waits.

The limit is needed because the other thread may be waiting for a module that the forking thread is
importing.
"""
_POLL_SECONDS: Final = 0.002
PROMOTED_OBJECTS_MIN: Final = 10_000
"""An import that leaves this many new objects moves them to the collector's oldest generation."""
_WAS_LOGGING_IMPORTED: Final = "logging" in sys.modules

_gate: Final = RLock()
"""The lock held across a fork, so that no import starts. gevent does not replace this class."""
_importing: Final[list[int]] = []  # One thread ID for each `fork_safe` block in progress.


@contextmanager
def fork_safe() -> Iterator[None]:
    """Make forks in other threads wait for this block, which imports or handles descriptors."""
    thread = threading.get_ident()
    with _gate:
        _importing.append(thread)
    try:
        yield
    finally:
        _importing.remove(thread)


@contextmanager
def importing_many() -> Iterator[None]:
    """Like `fork_safe`, but also pause the garbage collector.

    Modules allocate many objects and free few, so collections would take a sixth of the time. The
    two young generations would each scan those objects afterward, so the objects skip them.
    """
    with fork_safe():
        was_enabled = gc.isenabled()
        gc.disable()
        try:
            yield
        finally:
            if gc.get_count()[0] >= PROMOTED_OBJECTS_MIN and not gc.get_freeze_count():
                gc.freeze()
                gc.unfreeze()
            if was_enabled:
                gc.enable()


def load(name: str) -> ModuleType:
    """Import a module and return it."""
    with importing_many():
        return import_module(name)


def _before_fork() -> None:
    _gate.acquire()
    if not _is_another_thread_importing():
        return
    if (lock := _early_logging_lock()) is not None and lock._is_owned():
        lock.release()
    try:
        for _ in range(int(FORK_WAIT_SECONDS_MAX / _POLL_SECONDS)):
            _gate.release()  # An import in progress may enter `fork_safe` again.
            try:
                time.sleep(_POLL_SECONDS)
            finally:
                _gate.acquire()
            if not _is_another_thread_importing():
                return
    finally:
        if (lock := _early_logging_lock()) is not None:
            lock.acquire()


def _is_another_thread_importing() -> bool:
    return not set(_importing) <= {threading.get_ident()}


def _early_logging_lock() -> Any:
    """Return the lock that `logging` holds across a fork, if its hook runs before ours.

    Hooks run in reverse order of registration. An import may need this lock, so a fork must wait
    without it. `logging` releases it after the fork even if it was imported only during the wait.
    """
    return None if _WAS_LOGGING_IMPORTED else getattr(sys.modules.get("logging"), "_lock", None)


def _after_fork_in_child() -> None:
    _importing[:] = [thread for thread in _importing if thread == threading.get_ident()]
    _gate.release()


register_at_fork(
    before=_before_fork, after_in_parent=_gate.release, after_in_child=_after_fork_in_child
)
