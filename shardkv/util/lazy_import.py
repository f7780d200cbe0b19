"""Import a module on first use, safely in a process that has threads and forks.

Python's per-module locks make concurrent imports safe. A fork during an import is not safe: the
child inherits a half-initialized module and its lock, but not the thread that would release it. A
fork therefore waits until no other thread is inside `fork_safe`.
"""

import gc

# logging holds its lock across a fork, and an import may need that lock. Fork hooks run in reverse
# order of registration, so importing logging first makes our hook wait before the lock is taken.
import logging  # noqa: F401
import threading
import time
from _thread import RLock
from collections.abc import Iterator
from contextlib import contextmanager
from importlib import import_module
from types import ModuleType
from typing import Final

from labrpc.system.support import register_at_fork

FORK_WAIT_SECONDS_MAX: Final = 10.0
"""Maximum time that a fork waits.

The limit is needed because the other thread may be waiting for a module that the forking thread is
importing.
"""
_POLL_SECONDS: Final = 0.002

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

    Modules allocate many objects and free few, so collections would take a sixth of the time.
    """
    with fork_safe():
        was_enabled = gc.isenabled()
        gc.disable()
        try:
            yield
        finally:
            if was_enabled:
                gc.enable()


def load(name: str) -> ModuleType:
    """Import a module and return it."""
    with importing_many():
        return import_module(name)


def _before_fork() -> None:
    _gate.acquire()
    for _ in range(int(FORK_WAIT_SECONDS_MAX / _POLL_SECONDS)):
        if set(_importing) <= {threading.get_ident()}:
            return
        _gate.release()  # An import in progress may enter `fork_safe` again.
        try:
            time.sleep(_POLL_SECONDS)
        finally:
            _gate.acquire()


def _after_fork_in_child() -> None:
    _importing[:] = [thread for thread in _importing if thread == threading.get_ident()]
    _gate.release()


register_at_fork(
    before=_before_fork, after_in_parent=_gate.release, after_in_child=_after_fork_in_child
)
