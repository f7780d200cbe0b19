"""Clerks that record every call in a history, for both editions of the key/value labs."""

import asyncio
from collections.abc import Sequence
from contextlib import suppress
from math import inf
from typing import Final, Protocol

from labrpc.sim.labnet import LabEnd, LabNetwork
from labrpc.transport import Address
from labs.harness.edition import Edition, LabFailure
from labs.harness.kv_history import Call, OpKind, check_history, spans
from labs.harness.run_stats import note_operations
from labs.harness.value_diff import format_difference
from labs.kv import Err, Read
from simulator.linearizability import NotLinearizable, SearchExhausted
from simulator.page.record import RECORDER

UNANSWERED_MAX: Final = 5
"""The number of pending calls to list when a test times out."""


class StringsClient(Protocol):
    """A 2024 clerk. `append` may return the previous value."""

    async def get(self, key: str) -> str: ...

    async def put(self, key: str, value: str) -> object: ...

    async def append(self, key: str, value: str) -> str | None: ...

    async def close(self) -> None: ...


class VersionedClient(Protocol):
    """A 2025 clerk."""

    async def get(self, key: str) -> Read: ...

    async def put(self, key: str, value: str, version: int) -> Err: ...

    async def close(self) -> None: ...


class Recorder:
    """The history of one test: its calls in order of invocation."""

    def __init__(self) -> None:
        self.calls: list[Call] = []
        self.clerks = 0
        self._moments = 0
        self._loop = asyncio.get_running_loop()
        self.contradiction: Sequence[object] = ()
        """The conflicting calls, if a check raised `NotLinearizable`."""
        picture = RECORDER.get()
        if picture is not None:
            picture.operations = lambda: spans(self.calls, self.contradiction)

    def begin(self, clerk: int, asked: OpKind, key: str, value: str = "", version: int = 0) -> Call:
        self._moments += 1
        note_operations(1)
        call = Call(clerk, asked, key, value, version, self._moments, self._loop.time())
        self.calls.append(call)
        return call

    def end(self, call: Call) -> None:
        self._moments += 1
        call.ended, call.ended_at = self._moments, self._loop.time()

    def judge(self, edition: Edition) -> None:
        """Check that the history so far is linearizable.

        Raises:
            NotLinearizable: The history is not linearizable.
            SearchExhausted: The check exhausted its step budget.
        """
        try:
            check_history(self.calls, edition)
        except NotLinearizable as failure:
            self.contradiction = failure.operations
            raise

    def look_for_contradiction(self, edition: Edition) -> None:
        """After another failure, look for a linearizability violation to visualize."""
        if RECORDER.get() is not None:
            # The original failure is the one reported.
            with suppress(NotLinearizable, SearchExhausted):
                self.judge(edition)

    def out_of_time(self) -> LabFailure:
        """Return the failure for a test that timed out, listing the pending calls."""
        waiting = [f"\n  {call}" for call in self.calls if call.ended == inf]
        unanswered = "".join(waiting[:UNANSWERED_MAX]) or " none"
        return LabFailure(f"timed out after {self._loop.time():.1f} s; pending calls:{unanswered}")


class RecordedStringsClerk:
    """A 2024 clerk whose calls are recorded."""

    def __init__(self, inner: StringsClient, recorder: Recorder) -> None:
        self._inner, self._recorder = inner, recorder
        recorder.clerks += 1
        self.number = recorder.clerks

    async def get(self, key: str) -> str:
        call = self._recorder.begin(self.number, OpKind.GET, key)
        call.result = await self._inner.get(key)
        self._recorder.end(call)
        return call.result

    async def put(self, key: str, value: str) -> None:
        call = self._recorder.begin(self.number, OpKind.PUT, key, value)
        await self._inner.put(key, value)
        self._recorder.end(call)

    async def append(self, key: str, value: str) -> str:
        """Append, and return the previous value, or "" if the server does not return it."""
        call = self._recorder.begin(self.number, OpKind.APPEND, key, value)
        call.result = await self._inner.append(key, value)
        self._recorder.end(call)
        return call.result or ""

    async def check_get(self, key: str, value: str) -> None:
        found = await self.get(key)
        if found != value:
            brought, expected = format_difference(found, value)
            raise LabFailure(f"Get({key!r}) returned {brought}, expected {expected}")

    async def close(self) -> None:
        await self._inner.close()


class RecordedVersionedClerk:
    """A 2025 clerk whose calls are recorded."""

    def __init__(self, inner: VersionedClient, recorder: Recorder) -> None:
        self._inner, self._recorder = inner, recorder
        recorder.clerks += 1
        self.number = recorder.clerks

    async def get(self, key: str) -> Read:
        call = self._recorder.begin(self.number, OpKind.GET, key)
        read = await self._inner.get(key)
        call.result, call.result_version, call.err = read
        self._recorder.end(call)
        return read

    async def put(self, key: str, value: str, version: int) -> Err:
        call = self._recorder.begin(self.number, OpKind.PUT, key, value, version)
        call.err = await self._inner.put(key, value, version)
        self._recorder.end(call)
        return call.err

    async def check_get(self, key: str, value: str, version: int) -> None:
        found = await self.get(key)
        if found != (value, version, Err.OK):
            raise LabFailure(f"Get({key!r}) returned {found}, expected {value!r} v{version}")

    async def put_at_least_once(self, key: str, value: str, version: int) -> int:
        """Put at `version` or a later one until it succeeds, and return the new version.

        The value may be written twice.
        """
        while True:
            err = await self.put(key, value, version)
            if err is Err.OK:
                return version + 1
            if err not in (Err.MAYBE, Err.VERSION) and version != 0:
                raise LabFailure(f"Put({key!r}, v{version}) failed with {err.value}")
            version += 1

    async def close(self) -> None:
        await self._inner.close()


class ClerkEnds:
    """One clerk's network endpoints: one per server, enabled only if the clerk may reach it."""

    def __init__(self, network: LabNetwork, clerk: int, servers: Sequence[str]) -> None:
        self.ends: dict[Address, LabEnd] = {}
        self._network = network
        self._names = {server: f"c{clerk}->{server}" for server in servers}
        for server, name in self._names.items():
            self.ends[Address(server)] = network.make_end(name)
            network.connect(name, server)

    def connect(self, servers: Sequence[str]) -> None:
        """Let the clerk reach only these servers."""
        for server, name in self._names.items():
            self._network.enable(name, server in servers)

    def delete(self) -> None:
        """Delete the endpoints, which fails any calls in flight on them."""
        for name in self._names.values():
            self._network.delete_end(name)
