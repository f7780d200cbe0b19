"""Let the handles that a process unpickles one after another reuse a client.

A pool's worker unpickles a handle for every task. With a new client for each, a few thousand tasks
that write one key would fill its shard's session table.

Invariant: a client belongs to at most one handle, so closing a handle never affects another. This
module takes no lock, because `keep` runs in finalizers; removing an item from a list is atomic.
"""

from collections.abc import Hashable
from pathlib import Path
from typing import Any, Final, NamedTuple

from shardkv.client.loop_thread import RunningStore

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
