"""Tests for a node's verify service: holding captured states and stopping divergent replicas."""

import asyncio
from collections.abc import Callable, Coroutine, Iterator
from random import Random
from types import SimpleNamespace
from typing import Any

import pytest

from labrpc.errors import Refused
from labrpc.sim.loop import run
from raft.host.rsm import NO_COMMANDS
from raft.types import GroupId
from shardkv.cluster.verify import service
from shardkv.cluster.verify.comparison import RATE_BYTES
from shardkv.cluster.verify.service import IDLE_SECONDS, JOBS_MAX, VerifyService
from shardkv.group.server.transfer_throttle import TransferThrottle
from shardkv.group.statemachine import digests
from shardkv.protocol.verify import (
    DONE,
    READING,
    WAITING,
    AppendMarker,
    DigestQuery,
    DiscardReplica,
    ShardDigest,
)
from tests.support.memory_rows import MemoryRows

UUID = b"u" * 16
CONTROLLER = GroupId(0)


class State:
    """A replica's state at entry 9 of term 2."""

    def __init__(self, rows: dict[bytes, bytes]) -> None:
        self.meta = SimpleNamespace(last=(9, 2))
        self.reader = MemoryRows(rows)
        self.closed = 0

    def close(self) -> None:
        self.closed += 1


class Replica:
    """A follower that applies entries when the test tells it to."""

    def __init__(self) -> None:
        self.gid, self.id = CONTROLLER, 4
        self.record = SimpleNamespace(uuid=UUID)
        self.stop_reason: str | None = None
        self.waiting: list[Callable[[Any], None]] = []
        self.placed: Any = None

    def capture_after(self, data: bytes, take: Callable[[Any], None]) -> Callable[[], None]:
        assert data == NO_COMMANDS
        self.waiting.append(take)
        return lambda: self.waiting.remove(take) if take in self.waiting else None

    def apply_mark(self, rows: dict[bytes, bytes]) -> list[State]:
        """Pass a captured state to each waiting callback."""
        waiting, self.waiting = self.waiting, []
        states = [State(rows) for _ in waiting]
        for take, state in zip(waiting, states, strict=True):
            take(state)
        return states

    def propose(self, data: bytes) -> Any:
        assert data == NO_COMMANDS
        return self.placed

    def stop(self, reason: str) -> None:
        self.stop_reason = reason


Scenario = Callable[[VerifyService, Replica], Coroutine[Any, Any, None]]


def run_scenario(
    scenario: Scenario, operations_per_second: int = 0, work_seconds: Callable[[], float] = float
) -> list[GroupId]:
    """Run a scenario, and return the groups whose data was deleted.

    Args:
        work_seconds: Returns the CPU time used so far, which virtual time does not include.
    """
    retired: list[GroupId] = []

    async def main() -> None:
        replica = Replica()
        host: Any = SimpleNamespace(replicas={CONTROLLER: replica})

        async def retire(gid: GroupId) -> None:
            retired.append(gid)
            del host.replicas[gid]

        loop = asyncio.get_running_loop()
        throttle = TransferThrottle(
            lambda: round(loop.time() * operations_per_second),
            lambda: loop.time() + work_seconds(),
        )
        verify = VerifyService(host, throttle, retire, lambda gid: None, Random(1))
        verify.serve(SimpleNamespace(serve=lambda *_: None))  # type: ignore[arg-type]
        await scenario(verify, replica)
        await verify.close()

    run(main(), seed=1)
    return retired


BEGIN = DigestQuery(0, UUID, (), 1_000_000)


def polling(ticket: int) -> DigestQuery:
    return BEGIN._replace(ticket=ticket)


def test_digest_is_reported_after_rate_limited_read_completes(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(digests, "SLICE_ROWS", 1)
    rows = {b"%d" % number: b"x" * 99 for number in range(10)}
    (whole,) = [
        one for one in digests.digests(MemoryRows(rows), CONTROLLER) if type(one) is ShardDigest
    ]

    async def scenario(verify: VerifyService, replica: Replica) -> None:
        loop = asyncio.get_running_loop()
        ticket = (await verify.digest(BEGIN._replace(bytes_per_second=100))).ticket
        assert (await verify.digest(polling(ticket)))[:4] == (WAITING, 0, 0, 0)
        begun = loop.time()
        (state,) = replica.apply_mark(rows)
        await asyncio.sleep(4.5)
        assert await verify.digest(polling(ticket)) == (READING, 9, 2, 500, (), (), ticket, 0)
        assert not state.closed

        while (progress := await verify.digest(polling(ticket))).state != DONE:  # noqa: ASYNC110
            await asyncio.sleep(0.1)
        assert progress == (DONE, 9, 2, 1_000, (ShardDigest(*whole),), (), ticket, 0)
        assert 9.9 < loop.time() - begun < 10.5, "reading takes one second per 100 bytes"
        assert state.closed == 1

    run_scenario(scenario)


@pytest.mark.parametrize(
    ("operations_per_second", "least", "most"), [(0, 0.0, 0.1), (100, 0.5, 1.5), (5000, 12, 14)]
)
def test_a_comparison_pauses_in_proportion_to_the_client_load(
    operations_per_second: int, least: float, most: float, monkeypatch: pytest.MonkeyPatch
) -> None:
    slices = 0

    def two_seconds_of_work(*_: object, **__: object) -> Iterator[int]:
        nonlocal slices
        for _slice in range(1000):
            slices += 1
            yield digests.SLICE_BYTES

    monkeypatch.setattr(service, "digests", two_seconds_of_work)

    async def scenario(verify: VerifyService, replica: Replica) -> None:
        loop = asyncio.get_running_loop()
        await asyncio.sleep(1)
        ticket = (await verify.digest(BEGIN._replace(bytes_per_second=RATE_BYTES))).ticket
        begun = loop.time()
        replica.apply_mark({})
        for _ in range(5):
            await asyncio.sleep(0)
        assert slices <= 5, "other tasks run between the slices"
        while (await verify.digest(polling(ticket))).state != DONE:  # noqa: ASYNC110
            await asyncio.sleep(0.05)
        assert least <= loop.time() - begun <= most

    run_scenario(scenario, operations_per_second, lambda: slices * 0.002)


def test_captured_state_is_released_when_polling_stops(monkeypatch: pytest.MonkeyPatch) -> None:
    """An abandoned comparison releases its resources, whether it is waiting, reading or done."""
    monkeypatch.setattr(digests, "SLICE_ROWS", 1)

    async def scenario(verify: VerifyService, replica: Replica) -> None:
        slow = BEGIN._replace(bytes_per_second=1)
        tickets = [(await verify.digest(slow)).ticket for _ in range(JOBS_MAX - 2)]
        states = replica.apply_mark({b"a": b"", b"b": b"x" * 10_000})
        tickets += [(await verify.digest(slow)).ticket for _ in range(2)]
        with pytest.raises(Refused) as full:
            await verify.digest(slow)
        assert full.value.code == "RESOURCE_EXHAUSTED"
        for _ in range(5):
            await asyncio.sleep(IDLE_SECONDS - 1)
            await verify.digest(polling(tickets[0]))
            await verify.digest(polling(tickets[-1]))

        assert [state.closed for state in states] == [0] + [1] * (len(states) - 1)
        assert len(replica.waiting) == 1
        for ticket in tickets[1:-1]:
            with pytest.raises(Refused):
                await verify.digest(polling(ticket))
        again = [(await verify.digest(slow)).ticket for _ in range(JOBS_MAX - 2)]
        assert not {*again} & {*tickets}
        await verify.close()
        assert states[0].closed and not replica.waiting

    run_scenario(scenario)


def test_only_a_replica_that_differs_is_stopped(monkeypatch: pytest.MonkeyPatch) -> None:
    """Its data is deleted only after the other replicas have committed without it."""
    answers = [False, False, True]
    asked: list[tuple[dict[str, str], int, bytes, float]] = []

    async def goes_on(_: object, places: dict[str, str], gid: int, uuid: bytes) -> bool:
        asked.append((places, gid, uuid, asyncio.get_running_loop().time()))
        return answers[len(asked) - 1]

    monkeypatch.setattr(service, "can_still_commit", goes_on)

    async def scenario(verify: VerifyService, replica: Replica) -> None:
        ticket = (await verify.digest(BEGIN)).ticket
        question = DiscardReplica(ticket, 0, b"right", ("n1", "n2"), ("n1:1", "n2:1"))
        with pytest.raises(Refused):
            await verify.condemn(question)  # its digest is not known yet
        replica.apply_mark({b"a": b"1"})
        await asyncio.sleep(1)
        (mine,) = (await verify.digest(polling(ticket))).digests
        with pytest.raises(Refused):
            await verify.condemn(question._replace(digest=mine.digest))
        with pytest.raises(Refused):
            # It has no data for that shard either.
            await verify.condemn(question._replace(shard=5, digest=b""))
        with pytest.raises(Refused):
            await verify.condemn(question._replace(ticket=ticket + 1))
        assert replica.stop_reason is None and not asked

        await verify.condemn(question)
        await verify.condemn(question)
        assert replica.stop_reason is not None
        assert replica.stop_reason.startswith(f"{service.DIVERGED_REASON}: n1, n2 agree")
        await asyncio.sleep(2.5 * service.DROP_SECONDS)
        assert len(asked) == 2, "only one check runs at a time"
        await asyncio.sleep(10 * service.DROP_SECONDS)
        assert [one[:3] for one in asked] == [({"n1": "n1:1", "n2": "n2:1"}, 0, UUID)] * 3

    assert run_scenario(scenario) == [CONTROLLER]


def test_missing_or_stopped_replica_refuses_verification() -> None:
    async def scenario(verify: VerifyService, replica: Replica) -> None:
        with pytest.raises(Refused) as nobody:
            await verify.mark(AppendMarker(0, UUID))
        assert nobody.value.code == "ABORTED"
        replica.placed = SimpleNamespace(index=7, term=3)
        assert await verify.mark(AppendMarker(0, UUID)) == (7, 3)
        ticket = (await verify.digest(BEGIN)).ticket
        for question in (BEGIN._replace(gid=1), BEGIN._replace(uuid=b"x" * 16)):
            with pytest.raises(Refused) as unknown:
                await verify.digest(question)
            assert unknown.value.code == "NOT_FOUND"
        replica.stop("its disk is full")
        for call in (
            verify.digest(BEGIN),
            verify.mark(AppendMarker(0, UUID)),
            verify.digest(polling(ticket)),
        ):
            with pytest.raises(Refused, match="its disk is full") as stopped:
                await call
            assert stopped.value.code == "FAILED_PRECONDITION"

    run_scenario(scenario)
