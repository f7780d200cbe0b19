"""Somebody else's Raft under the raft lab's tests: `--impl module:Class`.

The class is a `ForeignRaft`; docs/labs-interface.md says the same in words. It knows the lab
network's ends, a persister and a queue, and nothing else of this project.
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
    """What was named exists, and is not written to the interface."""


def check_interface(found: Any, methods: Sequence[str], what: str, *, plain: bool = True) -> None:
    """See that a class has the methods of an interface.

    Args:
        plain: Whether they are called without `await`: of an async one nothing would happen.

    Raises:
        InterfaceMismatch: it is no class, or lacks some; says which.
    """
    name = getattr(found, "__name__", repr(found))
    if not isinstance(found, type):
        raise InterfaceMismatch(f"{name} is not a class, so it cannot be used as {what}")
    lacking = [method for method in methods if not callable(getattr(found, method, None))]
    if lacking:
        told = ", ".join(f"{method}()" for method in lacking)
        raise InterfaceMismatch(
            f"{name} cannot be used as {what}: it is missing {told}; see docs/labs-interface.md"
        )
    for method in methods:
        if plain and iscoroutinefunction(getattr(found, method)):
            raise InterfaceMismatch(
                f"{name}.{method}() is async, but the tester calls it without await; define it "
                "with def"
            )


class ForeignRaft(Protocol):
    """One server. Made, and called, within the running loop; nothing here may block."""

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
        """What answers the peers, by the name that `LabEnd.call` is given: bytes to bytes."""
        ...

    def start(self, command: Command) -> tuple[int, int, bool]:
        """Index, term, and whether this server leads; also after `kill`."""
        ...

    def get_state(self) -> tuple[int, bool]:
        """The term, and whether this server believes that it leads."""
        ...

    def snapshot(self, index: int, snapshot: bytes) -> None:
        """The service has everything up to `index` in `snapshot`."""
        ...

    def kill(self) -> None:
        """Be silent from now on."""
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
    """One of them, as the raft lab's tester has its servers."""

    def __init__(
        self, inner: ForeignRaft, me: int, persister: Persister, lives: ServerLifecycle
    ) -> None:
        self.inner, self._me, self._persister, self._lives = inner, me, persister, lives
        self.on_start: Callable[[int, int, Command], None] | None = None
        """Told the index, term and command that the server has taken as a leader."""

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
        """The stored snapshot, and its index as the tester's service has written it there."""
        snapshot = self._persister.snapshot
        index: int = msgpack.unpackb(snapshot)[0] if snapshot else 0
        return index, snapshot

    def persist_bytes(self) -> int:
        return len(self._persister.state)

    def kill(self) -> None:
        self._lives.end(self._me)
        self.inner.kill()


class ForeignMaker:
    """Makes the servers of one run, and keeps what each saves. The simulated drive is not used."""

    def __init__(self, make: MakeForeign) -> None:
        self._make = make
        self._lives = ServerLifecycle()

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
        persister = self._lives.begin(me)
        inner = self._make(peers, me, persister, apply_queue, rng)
        return ForeignServer(inner, me, persister, self._lives)


def maker_of(name: str) -> ForeignMaker:
    """Of `module:Class` or `file.py:Class`. Raises LookupError; Unfit is one."""
    found: Any = load(name)
    check_interface(found, RAFT_METHODS, "a Raft server")
    return ForeignMaker(found)
