"""Adapter that runs the Raft lab's tests on a student's implementation: `--impl module:Class`.

The class must implement `ForeignRaft`, which docs/labs-interface.md also describes. It depends only
on the lab network's endpoints, a persister and a queue.
"""

from collections.abc import Callable, Mapping, Sequence
from inspect import iscoroutinefunction
from random import Random
from typing import Any, Final, Protocol

import msgpack

from labrpc.sim.disk import SimDrive
from labrpc.sim.labnet import Handler, LabEnd, LabServer
from labs.harness.server_lifecycle import Persister, ServerLifecycle
from labs.loading import load
from labs.raft import ApplyQueue, Command, Started, Watcher

RAFT_METHODS: Final = ("start", "get_state", "snapshot", "kill")


class InterfaceMismatch(LookupError):
    """The named class exists but does not implement the required interface."""


def check_interface(found: Any, methods: Sequence[str], what: str, *, plain: bool = True) -> None:
    """Check that a class has the methods of an interface.

    Args:
        plain: Whether the methods are called without `await`, in which case an async method would
            never run.

    Raises:
        InterfaceMismatch: `found` is not a class, or a method is missing or wrongly async.
    """
    name = getattr(found, "__name__", repr(found))
    if not isinstance(found, type):
        raise InterfaceMismatch(f"{name} is not a class, so it cannot be used as {what}")
    lacking = [method for method in methods if not callable(getattr(found, method, None))]
    if lacking:
        names = ", ".join(f"{method}()" for method in lacking)
        raise InterfaceMismatch(
            f"{name} cannot be used as {what}: it is missing {names}; see docs/labs-interface.md"
        )
    for method in methods:
        if plain and iscoroutinefunction(getattr(found, method)):
            raise InterfaceMismatch(
                f"{name}.{method}() is async, but the tester calls it without await; define it "
                "with def"
            )


class ForeignRaft(Protocol):
    """A student's Raft server. It is created and called on the running loop and must not block."""

    def __init__(
        self,
        peers: Sequence[LabEnd],
        me: int,
        persister: Persister,
        apply_queue: ApplyQueue,
        rng: Random,
    ) -> None: ...

    @property
    def handlers(self) -> Mapping[str, Handler]:
        """The RPC handlers, from bytes to bytes, by the method name passed to `LabEnd.call`."""
        ...

    def start(self, command: Command) -> tuple[int, int, bool]:
        """Start agreement on a command and return (index, term, is_leader).

        This may also be called after `kill`.
        """
        ...

    def get_state(self) -> tuple[int, bool]:
        """Return the current term and whether this server believes it is the leader."""
        ...

    def snapshot(self, index: int, snapshot: bytes) -> None:
        """Accept the service's snapshot, which covers all entries up to and including `index`."""
        ...

    def kill(self) -> None:
        """Stop the server."""
        ...


class MakeForeign(Protocol):
    def __call__(
        self,
        peers: Sequence[LabEnd],
        me: int,
        persister: Persister,
        apply_queue: ApplyQueue,
        rng: Random,
    ) -> ForeignRaft: ...


class ForeignServer:
    """Adapts a student's server to the interface of the Raft lab's tester."""

    def __init__(
        self, inner: ForeignRaft, me: int, persister: Persister, lifecycle: ServerLifecycle
    ) -> None:
        self.inner, self._me, self._persister, self._lifecycle = inner, me, persister, lifecycle
        self.on_start: Callable[[int, int, Command], None] | None = None
        """Called with the index, term and command whenever `start` accepts a command."""

    @property
    def server(self) -> LabServer:
        return LabServer(self.inner.handlers)

    def start(self, command: Command) -> Started:
        started = Started(*self.inner.start(command))
        if started.is_leader and self.on_start is not None:
            self.on_start(started.at, started.term, command)
        return started

    def get_state(self) -> tuple[int, bool]:
        return self.inner.get_state()

    def snapshot(self, index: int, data: bytes) -> None:
        self.inner.snapshot(index, data)

    def read_snapshot(self) -> tuple[int, bytes]:
        """Return the index that the tester's service wrote into the snapshot, and the data."""
        snapshot = self._persister.snapshot
        index: int = msgpack.unpackb(snapshot)[0] if snapshot else 0
        return index, snapshot

    def persist_bytes(self) -> int:
        return len(self._persister.state)

    def kill(self) -> None:
        self._lifecycle.end(self._me)
        self.inner.kill()


class ForeignMaker:
    """Creates the servers of one run and keeps their persisters. It ignores the simulated drive."""

    def __init__(self, make: MakeForeign) -> None:
        self._make = make
        self._lifecycle = ServerLifecycle()

    async def __call__(
        self,
        peers: Sequence[LabEnd],
        me: int,
        drive: SimDrive,
        apply_queue: ApplyQueue,
        rng: Random,
        *,
        watcher: Watcher | None = None,
    ) -> ForeignServer:
        persister = self._lifecycle.begin(me)
        inner = self._make(peers, me, persister, apply_queue, rng)
        return ForeignServer(inner, me, persister, self._lifecycle)


def maker_of(name: str) -> ForeignMaker:
    """Load `module:Class` or `file.py:Class`, or raise `LookupError` if it is unusable."""
    found: Any = load(name)
    check_interface(found, RAFT_METHODS, "a Raft server")
    return ForeignMaker(found)
