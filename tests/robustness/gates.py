"""Stalls a client or a background job between two of its requests."""

import asyncio
from math import inf
from typing import Any, Final

from shardkv.group.statemachine.transactions import are_blind
from shardkv.protocol.commands import Batch, Commit, Mutation, Prepare
from shardkv.protocol.kv import FRAME_METHODS, Proposal, decode_frame
from tests.robustness.steps import StallPoint

SETTLE_SECONDS: Final = 0.01
"""Time for the requests that have passed a gate to be answered."""
IDLE_SECONDS: Final = 0.1
"""How long `advance` waits for the next request to arrive."""


class Gate:
    """Lets a given number of requests pass, and holds the later ones.

    A gate opens by itself some time after it has started to hold, because other clients may be
    waiting for a lock or a shard that the stalled one has taken.
    """

    def __init__(self) -> None:
        self._passes = inf
        self._counted = "request"
        self._seconds = 0.0
        self._timer: asyncio.TimerHandle | None = None
        self._held: list[asyncio.Future[None]] = []
        self._arrived = asyncio.Event()
        self._work: asyncio.Future[Any] | None = None

    @property
    def is_holding(self) -> bool:
        return bool(self._held)

    async def enter(self, method: str = "", body: bytes = b"") -> None:
        """Return when the caller may send a request."""
        if self._counted != "request" and not _has_command(method, body, self._counted):
            return
        while self._passes < 1:
            self._counted = "request"
            loop = asyncio.get_running_loop()
            self._timer = self._timer or loop.call_later(self._seconds, self.open)
            self._held.append(loop.create_future())
            self._arrived.set()
            await self._held[-1]
        self._passes -= 1

    def close_after(self, requests: float, seconds: float, counted: str = "request") -> None:
        self._passes, self._seconds, self._counted = requests, seconds, counted
        self._arrived.clear()
        held, self._held = self._held, []
        for waiter in held:
            if not waiter.done():
                waiter.set_result(None)

    def open(self) -> None:
        if self._timer is not None:
            self._timer.cancel()
        self._timer = self._work = None
        self.close_after(inf, 0.0)

    async def hold(self, work: "asyncio.Future[Any]", point: StallPoint, seconds: float) -> None:
        """Close at a point, and wait until a request is held or the work has finished."""
        self._work = work
        self.close_after(point.passed, seconds, point.kind)
        await self._wait(work, None)

    async def advance(self, requests: int) -> None:
        """Let more requests pass, unless the gate has opened."""
        if self._work is not None:
            self.close_after(requests, self._seconds)
            await self._wait(self._work, IDLE_SECONDS)

    async def _wait(self, work: "asyncio.Future[Any]", timeout: float | None) -> None:
        arrival = asyncio.create_task(self._arrived.wait())
        await asyncio.wait([work, arrival], timeout=timeout, return_when=asyncio.FIRST_COMPLETED)
        arrival.cancel()
        await asyncio.sleep(SETTLE_SECONDS)


def _has_command(method: str, body: bytes, kind: str) -> bool:
    operations = decode_frame(body, method).operations if method in FRAME_METHODS else ()
    return any(_kind(each.command) == kind for each in operations if isinstance(each, Proposal))


def _kind(command: object) -> str:
    if isinstance(command, Commit):  # A single write with a TTL is sent as a transaction.
        size = sum(len(part.checks) + len(part.writes) for part in command.parts)
        is_chunk = not command.participants and all(  # So are the writes of `put_many`.
            not part.checks and are_blind(part.writes) for part in command.parts
        )
        return "write" if size == 1 or is_chunk else "commit"
    return {Mutation: "write", Batch: "write", Prepare: "commit"}.get(type(command), "")


class GatedTransport:
    """A transport for a client, whose calls pass through a gate."""

    def __init__(self, transport: Any, gate: Gate) -> None:
        self._transport, self._gate = transport, gate

    async def call(self, to: str, method: str, body: bytes, *, timeout: float) -> bytes:
        await self._gate.enter(method, body)
        return await self._transport.call(to, method, body, timeout=timeout)
