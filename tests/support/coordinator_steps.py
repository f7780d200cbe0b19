"""Runs a `Coordinator` without an event loop, as a generator of the calls that it makes.

Each call of a `Driver` method becomes a step, and the value that is sent back is its result.
"""

import asyncio
from collections.abc import Callable, Coroutine, Generator, Mapping, Sequence
from typing import Any, NamedTuple

from raft.types import GroupId
from shardctrler.types import ShardId
from shardkv.client.txn.coordinator import AllocatedId, Coordinator, Outcome
from shardkv.client.txn.transaction import TransactionPending, Write
from shardkv.protocol.commands import (
    Check,
    Commit,
    Participant,
    Prepare,
    ResolveOutcome,
    TransactionId,
)

Steps = Generator[Any, Any]
_IDLE_LOOP = asyncio.BaseEventLoop()
_IDLE_LOOP.close()


class AllocateId(NamedTuple):
    home: ShardId


class PrepareAll(NamedTuple):
    allocated: AllocatedId
    parts: tuple[Participant, ...]
    seconds: float


class KeepAlive(NamedTuple):
    allocated: AllocatedId
    parts: tuple[Participant, ...]
    seconds: float


class Decide(NamedTuple):
    allocated: AllocatedId
    parts: tuple[Participant, ...]
    others: tuple[ShardId, ...]
    seconds: float
    linger: float


class QueryOutcome(NamedTuple):
    allocated: AllocatedId
    seconds: float
    linger: float


class Release(NamedTuple):
    allocated: AllocatedId


class FinishAll(NamedTuple):
    id: TransactionId
    shards: tuple[ShardId, ...]
    committed: bool


class ScheduleForget(NamedTuple):
    id: TransactionId


class RunInBackground(NamedTuple):
    steps: Steps


class ReportResult(NamedTuple):
    outcome: Outcome


class Pause(NamedTuple):
    seconds: float


class _Suspend:
    def __init__(self, step: object) -> None:
        self.step = step

    def __await__(self) -> Generator[Any, Any, Any]:
        return (yield self.step)


def _fields_of(commands: Sequence[Prepare]) -> tuple[AllocatedId, tuple[Participant, ...]]:
    (allocated,) = {AllocatedId(each.id, each.home_floor) for each in commands}
    return allocated, tuple(each.part for each in commands)


class StepDriver:
    """Yields the step of a method that does not wait just before the next one that does."""

    def __init__(self, group_of: Callable[[ShardId], GroupId]) -> None:
        self._group_of = group_of
        self._unreported: list[object] = []

    def steps(self, work: Coroutine[Any, Any, Outcome | None]) -> Steps:
        reply = None
        while True:
            try:
                step, is_over = work.send(reply), False
            except StopIteration as end:
                step, is_over = None if end.value is None else ReportResult(end.value), True
            earlier, self._unreported = self._unreported, []
            for each in earlier:  # noqa: UP028 - a list's iterator accepts no replies
                yield each
            reply = None if step is None else (yield step)
            if is_over:
                return

    def locate(self, shards: Sequence[ShardId]) -> Mapping[ShardId, GroupId]:
        return {shard: self._group_of(shard) for shard in shards}

    async def allocate_id(self, home: ShardId, seconds: float) -> Any:
        self._allocated = await _Suspend(AllocateId(home))
        return self._allocated

    def release_id(self) -> None:
        self._unreported.append(Release(self._allocated))

    async def prepare(self, commands: Sequence[Prepare], seconds: float) -> Any:
        return await _Suspend(PrepareAll(*_fields_of(commands), seconds))

    def keep_alive(self, commands: Sequence[Prepare], seconds: float) -> None:
        self._unreported.append(KeepAlive(*_fields_of(commands), seconds))

    async def ask_home(
        self, command: Commit | ResolveOutcome, seconds: float, linger: float
    ) -> Any:
        allocated = AllocatedId(TransactionId(*command[:3]), command.floor)
        if isinstance(command, ResolveOutcome):
            return await _Suspend(QueryOutcome(allocated, seconds, linger))
        step = Decide(allocated, command.parts, command.participants, seconds, linger)
        return await _Suspend(step)

    async def finish(
        self, transaction: TransactionId, shards: Sequence[ShardId], committed: bool
    ) -> Any:
        return await _Suspend(FinishAll(transaction, tuple(shards), committed))

    def forget(self, transaction: TransactionId) -> None:
        self._unreported.append(ScheduleForget(transaction))

    def spawn(self, work: Coroutine[Any, Any, None]) -> None:
        self._unreported.append(RunInBackground(_Background(work).steps(self)))

    async def pause(self, seconds: float) -> None:
        await _Suspend(Pause(seconds))


class _Background:
    """Closes a coroutine that is never run because its simulated client has died."""

    def __init__(self, work: Coroutine[Any, Any, None]) -> None:
        self._work = work

    def steps(self, driver: StepDriver) -> Steps:
        yield from driver.steps(self._work)

    def __del__(self) -> None:
        self._work.close()


def request_of(checks: Sequence[Check], writes: Sequence[Write]) -> TransactionPending:
    """Return a coordinator's request. Its future is unused, so the loop need not run."""
    return TransactionPending(asyncio.Future(loop=_IDLE_LOOP), tuple(checks), tuple(writes), 0)


def steps_of(coordinator: Coordinator, group_of: Callable[[ShardId], GroupId]) -> Steps:
    driver = StepDriver(group_of)
    yield from driver.steps(coordinator.run(driver))  # Steps that never start leave no coroutine.
