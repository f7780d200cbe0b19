"""Adapter that runs the kvraft tests on a student's key/value server: `--impl module:Class`.

The class must implement `ForeignKv`, which docs/labs-interface.md also describes. It depends only
on the lab network's endpoints and a persister. It supplies its own clerks, so the student chooses
the protocol between them.
"""

from collections.abc import Mapping, Sequence
from random import Random
from typing import Any, ClassVar, Final, Protocol

from labrpc.sim.disk import SimDrive
from labrpc.sim.labnet import Handler, LabEnd, LabServer
from labrpc.transport import Address
from labs.harness.edition import Edition
from labs.harness.foreign import InterfaceMismatch, check_interface
from labs.harness.server_lifecycle import Persister, ServerLifecycle
from labs.kv import Err, Read
from labs.loading import load
from labs.server.node import Watcher
from labs.server.transport import LabTransport

SERVER_METHODS: Final = ("get_state", "kill")
CLERK_METHODS: Final[Mapping[Edition, tuple[str, ...]]] = {
    Edition.E2024: ("get", "put", "append"),
    Edition.E2025: ("get", "put"),
}


class ForeignKv(Protocol):
    """A student's server. It is created and called on the running loop and must not block."""

    clerks: ClassVar[Mapping[str, Any]]
    """The clerk class for each supported edition, "2024" or "2025"."""

    def __init__(
        self,
        peers: Sequence[LabEnd],
        me: int,
        persister: Persister,
        maxraftstate: int,
        rng: Random,
    ) -> None: ...

    @property
    def handlers(self) -> Mapping[str, Handler]:
        """The RPC handlers for peers and clerks, by the method name passed to `LabEnd.call`."""
        ...

    def get_state(self) -> tuple[int, bool]:
        """Return the current term and whether this server believes it is the leader."""
        ...

    def kill(self) -> None:
        """Stop the server."""
        ...


class ForeignKvServer:
    """Adapts a student's server to the interface of the kvraft tester."""

    def __init__(
        self, inner: ForeignKv, me: int, persister: Persister, lifecycle: ServerLifecycle
    ) -> None:
        self.inner, self._me, self._persister, self._lifecycle = inner, me, persister, lifecycle

    @property
    def server(self) -> LabServer:
        return LabServer(self.inner.handlers)

    def get_state(self) -> tuple[int, bool]:
        return self.inner.get_state()

    def persist_bytes(self) -> int:
        return len(self._persister.state)

    def snapshot_bytes(self) -> int:
        return len(self._persister.snapshot)

    def kill(self) -> None:
        self._lifecycle.end(self._me)
        self.inner.kill()


class _Clerk:
    """Wraps a student's clerk, which is given its endpoints in the order to try them."""

    def __init__(self, inner: Any) -> None:
        self._inner = inner

    async def close(self) -> None:
        """Call the clerk's `close` method, if it has one."""
        close = getattr(self._inner, "close", None)
        if close is not None:
            await close()


class ForeignStrings(_Clerk):
    """A 2024 clerk."""

    async def get(self, key: str) -> str:
        value: str = await self._inner.get(key)
        return value

    async def put(self, key: str, value: str) -> None:
        await self._inner.put(key, value)

    async def append(self, key: str, value: str) -> str | None:
        await self._inner.append(key, value)  # the return value is ignored in this lab
        return None


class ForeignVersioned(_Clerk):
    """A 2025 clerk, whose errors may be the lab's strings or `labs.kv.Err` members."""

    async def get(self, key: str) -> Read:
        value, version, err = await self._inner.get(key)
        return Read(value, version, Err(err))

    async def put(self, key: str, value: str, version: int) -> Err:
        return Err(await self._inner.put(key, value, version))


class ForeignKvMaker:
    """Creates the servers and clerks of one run and keeps the servers' persisters.

    The simulated drive is not used.

    Args:
        found: The server class.
        edition: The edition whose clerks to create.

    Raises:
        InterfaceMismatch: The class has no clerk for that edition.
    """

    def __init__(self, found: Any, edition: Edition) -> None:
        check_server(found)
        if edition not in editions(found):
            have = ", ".join(one.value for one in editions(found))
            raise InterfaceMismatch(
                f"{found.__name__} has no clerk for edition {edition.value}, only for {have}"
            )
        self._make, self._clerk = found, found.clerks[edition.value]
        self._lifecycle = ServerLifecycle()

    async def __call__(
        self,
        peers: Sequence[LabEnd],
        me: int,
        drive: SimDrive,
        rng: Random,
        *,
        maxraftstate: int,
        watcher: Watcher | None,
    ) -> ForeignKvServer:
        persister = self._lifecycle.begin(me)
        inner = self._make(peers, me, persister, maxraftstate, rng)
        return ForeignKvServer(inner, me, persister, self._lifecycle)

    def strings(
        self, transport: LabTransport, servers: Sequence[str], rng: Random
    ) -> ForeignStrings:
        return ForeignStrings(self._clerk(self._in_order(transport, servers), rng))

    def versioned(
        self, transport: LabTransport, servers: Sequence[str], rng: Random
    ) -> ForeignVersioned:
        return ForeignVersioned(self._clerk(self._in_order(transport, servers), rng))

    def _in_order(self, transport: LabTransport, servers: Sequence[str]) -> list[LabEnd]:
        return [transport.ends[Address(name)] for name in servers]


def maker_of(name: str, edition: Edition) -> ForeignKvMaker:
    """Load `module:Class` or `file.py:Class`, or raise `LookupError` if it is unusable."""
    return ForeignKvMaker(load(name), edition)


def is_server(found: Any) -> bool:
    """Return whether a class has `clerks`, which marks it as a key/value server."""
    return hasattr(found, "clerks")


def editions(found: Any) -> list[Edition]:
    """Return the editions for which a server has clerks."""
    return [edition for edition in Edition if edition.value in found.clerks]


def check_server(found: Any) -> None:
    """Check a server class and its clerks against the interface, without instantiating them.

    Raises:
        InterfaceMismatch: Something is missing. The message says what.
    """
    if not is_server(found):
        raise InterfaceMismatch(
            f"{_name(found)} has no clerks attribute; set it to {{'2024': MyClerk}} or "
            f"{{'2025': MyClerk}}; see docs/labs-interface.md"
        )
    check_interface(found, SERVER_METHODS, "a key/value server")
    known = [edition.value for edition in Edition]
    if not isinstance(found.clerks, Mapping) or not editions(found):
        raise InterfaceMismatch(f"{_name(found)}.clerks must map {' or '.join(known)} to a class")
    if strange := sorted(set(found.clerks) - set(known)):
        raise InterfaceMismatch(
            f"{_name(found)}.clerks has an unknown edition {strange[0]!r}; the editions are "
            f"{', '.join(known)}"
        )
    for edition in editions(found):
        clerk, methods = found.clerks[edition.value], CLERK_METHODS[edition]
        check_interface(clerk, methods, f"a {edition.value} clerk", plain=False)


def _name(found: Any) -> str:
    return getattr(found, "__name__", repr(found))
