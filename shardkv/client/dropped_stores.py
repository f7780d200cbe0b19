"""Close a blocking store once the program no longer refers to it.

A store's event loop keeps its `RunningStore` alive. The program's objects therefore share a
`StoreHandle`, which the loop refers to only during a call or while a lock or lease is held.

A pool's worker unpickles a handle for every task. With a new client for each, a few thousand tasks
that write one key would fill its shard's session table. Such handles therefore reuse a client.

Invariant: a client belongs to at most one handle, so closing a handle never affects another. This
module takes no lock, because `keep` runs in finalizers; removing an item from a list is atomic.
"""

import gc
import time
import weakref
from collections.abc import Awaitable, Callable, Hashable
from functools import partial
from pathlib import Path
from typing import Any, Final, NamedTuple

from shardkv.client.loop_thread import RunningStore, unreleased_stores
from shardkv.errors import StoreInUse

COLLECTIONS: Final = 2
"""The first collection ends abandoned `with` blocks, and the second frees their store."""
COLLECT_ATTEMPTS: Final = 100
COLLECT_PAUSE_SECONDS: Final = 0.01
IDLE_SECONDS: Final = 1.0
"""How long a client waits for the next handle. It keeps the store's node running meanwhile."""


class _Idle:
    """One period during which a client is idle. Its timer must not end a later one."""

    def __init__(self, key: Hashable, running: RunningStore[Any]) -> None:
        self.key = key
        self.running = running

    def claim(self) -> bool:
        """Return True to exactly one caller, which then owns the client."""
        try:
            _idle.remove(self)
        except ValueError:
            return False
        return True

    def expire(self) -> None:
        if self.claim():
            self.running.close_dropped()


_idle: Final[list[_Idle]] = []


class IdleClients(NamedTuple):
    """The idle clients of one shared store that have the same default timeout."""

    directory: Path
    timeout: float
    identity: tuple[int, int] | None
    """Tells the directory from another that has replaced it, which an old client cannot use."""

    @classmethod
    def of(cls, directory: Path, timeout: float) -> "IdleClients":
        try:
            status = directory.stat()
        except OSError:  # The handle's first call reports it.
            return cls(directory, timeout, None)
        return cls(directory, timeout, (status.st_ino, status.st_ctime_ns))

    def take(self) -> RunningStore[Any] | None:
        """Return an idle client of this process for the caller's sole use, if there is one."""
        for idle in reversed(_idle.copy()):
            if idle.key == self and idle.running.is_usable() and idle.claim():
                return idle.running
        return None

    def keep(self, running: RunningStore[Any]) -> None:
        """Take over the client of a handle that was dropped, and close it unless it is reused."""
        if running.is_usable():
            idle = _Idle(self, running)
            _idle.append(idle)
            running.call_later(IDLE_SECONDS, idle.expire)


class WhenFreed:
    """Calls a function when this object is freed, after the finalizers of its owners.

    The collector finalizes the objects of a cycle in any order, and their finalizers may still use
    the store. An object that is created during a collection is not part of it, so it is finalized
    only when the cycle is taken apart, after all of those have returned.
    """

    _function: Callable[[], None] | None = None  # Ctrl-C may interrupt `__init__`.

    def __init__(self, function: Callable[[], None], *, is_last: bool = False) -> None:
        self._is_last = is_last
        self._function = function  # This comes last, because it enables `__del__`.

    def __del__(self) -> None:
        if self._function is None:
            return
        if self._is_last:
            self._function()
        else:
            self._successor = type(self)(self._function, is_last=True)


class StoreHandle:
    """The `LoopCaller` of a store and of every object from it. Freeing it closes the store.

    Args:
        idle_clients: Takes over the client instead, so that the next handle can reuse it.
    """

    def __init__(self, running: RunningStore[Any], idle_clients: IdleClients | None = None) -> None:
        self.running = running
        if idle_clients is None:
            self._closer = WhenFreed(running.close_dropped)
        else:
            self._closer = WhenFreed(partial(idle_clients.keep, running))

    def __call__[**P, T](
        self, work: Callable[P, Awaitable[T]], /, *arguments: P.args, **kwargs: P.kwargs
    ) -> T:
        return self.running.run(work, *arguments, **kwargs)


def open_reclaiming[T](open_store: Callable[[], T]) -> T:
    """Open a store. If its directory is in use, close the dropped stores and try again."""
    others = unreleased_stores()
    try:
        return open_store()
    except StoreInUse:
        if not others or not _close_dropped(others):
            raise
    return open_store()


def _close_dropped(stores: list[RunningStore[Any]]) -> bool:
    """Close the stores that only garbage refers to. Return whether any of `stores` is closed."""
    for store in stores:
        store.wait_for_cleanups()
    for _ in range(COLLECTIONS):
        _collect()
        for store in stores:
            store.wait_for_cleanups()
    return any(store.is_released for store in stores)


class _Cycle:
    def __init__(self) -> None:
        self.itself = self


def _collect() -> None:
    """Run a full collection. `gc.collect` does nothing while another thread is collecting."""
    for _ in range(COLLECT_ATTEMPTS):
        garbage = weakref.ref(_Cycle())
        gc.collect()
        if garbage() is None:
            return
        time.sleep(COLLECT_PAUSE_SECONDS)
