"""Tests for routing a client's reads across the replicas of a group, in virtual time."""

import asyncio
from collections.abc import Awaitable, Callable
from random import Random
from typing import Any

import pytest

from labrpc.errors import Unreachable
from labrpc.sim.loop import run
from labrpc.transport import Address
from raft.types import GroupId
from shardctrler.types import ShardId
from shardkv.client.engine.link import LINGER_SECONDS, LinkCallbacks
from shardkv.client.engine.read_session import ReadSession
from shardkv.client.engine.replica_link import SKIP_SECONDS, ReadPending, ReplicaLink
from shardkv.common.types import Answer, Code, KeyVersion, Row
from shardkv.errors import ShardKVError, TooStale
from shardkv.protocol.causal_tokens import ShardPosition
from shardkv.protocol.consistency import reading
from shardkv.protocol.kv import Result, Status
from shardkv.protocol.reads import (
    ReadFailureReason,
    ReadFrame,
    ReadRejection,
    ReadReply,
    ServedRow,
    decode_read,
    encode_read_reply,
)
from shardkv.protocol.reads import Result as Answered

G, NUMBER = GroupId(1), 7
MEMBERS = tuple(Address(name) for name in "abc")
BEHIND = Answer(Code.WRONG_GROUP, (NUMBER - 1,))
SERVED = ServedRow(Row(b"v", KeyVersion(1)), 4)


class Group:
    """Three replicas, whose response to each read comes from `says`."""

    def __init__(self, says: Callable[[str], Answered]) -> None:
        self.frames: list[tuple[str, ReadFrame]] = []
        self.rounds_in_vain = 0
        self.slow: dict[str, float] = {}
        self.dead: list[str] = []
        self._says = says
        self.link = ReplicaLink(
            G,
            self,  # type: ignore[arg-type]
            Random("link"),
            LinkCallbacks(
                on_result=self._answered,
                on_error=self._failed,
                on_invalid=lambda pending, why: pytest.fail(why),
                try_reroute=lambda gid, pending: False,
                on_denied=lambda pending, error: pytest.fail(str(error)),
                on_round_failed=self._in_vain,
            ),
        )
        self.link.set_members(MEMBERS, NUMBER)

    async def call(self, to: Address, method: str, body: bytes, *, timeout: float) -> bytes:
        frame = decode_read(body)
        self.frames.append((to, frame))
        await asyncio.sleep(self.slow.get(to, 0.001))
        if to in self.dead:
            raise Unreachable("no connection")
        results = tuple([self._says(to) for _ in frame.reads])
        return encode_read_reply(ReadReply(Status.ANSWERED, NUMBER, 100, results))

    def _answered(self, gid: GroupId, pending: Any, result: Result) -> None:
        pending.future.set_result(result)

    def _failed(self, pending: Any, error: ShardKVError) -> None:
        pending.future.set_exception(error)

    def _in_vain(self, gid: GroupId, heard: bool) -> None:
        self.rounds_in_vain += 1

    def ask(
        self, consistency: str, max_age: float | None = None, marks: ReadSession | None = None
    ) -> "asyncio.Future[Any]":
        future = asyncio.get_running_loop().create_future()
        pending = ReadPending(future, b"k", reading(consistency, max_age), marks)
        pending.shard = ShardId(3)
        self.link.enqueue(pending)
        return future


def run_scenario(
    says: Callable[[str], Answered], scenario: Callable[[Group], Awaitable[None]]
) -> None:
    async def main() -> None:
        group = Group(says)
        try:
            await scenario(group)
        finally:
            await asyncio.gather(*group.link.close(), return_exceptions=True)

    run(main())


def test_frame_batches_only_reads_with_same_consistency() -> None:
    """A frame's options, such as the maximum age, apply to every read in it."""

    async def scenario(group: Group) -> None:
        kinds = [("spread", None), ("stale", 5.0), ("spread", None), ("stale", 1.0)]
        rows = await asyncio.gather(*[group.ask(*kind) for kind in kinds])

        assert rows == [SERVED.row] * 4
        asked = [(f.stale, f.age_ms_max, len(f.reads)) for _, f in group.frames]
        assert sorted(asked) == [(False, 0, 2), (True, 1000, 1), (True, 5000, 1)]

    run_scenario(lambda to: SERVED, scenario)


def test_too_stale_is_raised_after_trying_each_member_twice() -> None:
    ages = dict(zip(MEMBERS, (9_000, 4_000, 6_000), strict=True))

    async def scenario(group: Group) -> None:
        with pytest.raises(TooStale) as caught:
            await asyncio.wait_for(group.ask("stale", 1.0), 5.0)

        assert "4" in str(caught.value), "the error reports the freshest replica's age"
        assert sorted(to for to, _ in group.frames) == sorted(MEMBERS * 2)
        assert group.rounds_in_vain > 0, "the membership may have changed and needs a refresh"

    run_scenario(lambda to: ReadRejection(ReadFailureReason.TOO_OLD, ages[Address(to)]), scenario)


@pytest.mark.parametrize("knows", ["a", "b", "c", "nobody"])
def test_stale_read_tries_other_members_if_one_lags(knows: str) -> None:
    """A stale read requires no minimum replica position, so a lagging member's answer counts only
    if every member gives it."""

    async def scenario(group: Group) -> None:
        answer = await asyncio.wait_for(group.ask("stale", 5.0), 5.0)

        assert answer == (BEHIND if knows == "nobody" else SERVED.row)
        assert len(group.frames) <= len(MEMBERS) + 1

    run_scenario(lambda to: SERVED if to == knows else BEHIND, scenario)


@pytest.mark.parametrize(
    ("consistency", "answer"),
    [
        pytest.param("spread", BEHIND, id="it asked its leader how far it has to be"),
        pytest.param("stale", Answer(Code.WRONG_GROUP, (NUMBER,)), id="it knows as much"),
    ],
)
def test_answer_from_up_to_date_member_is_final(consistency: str, answer: Answer) -> None:
    async def scenario(group: Group) -> None:
        assert await group.ask(consistency) == answer
        assert len(group.frames) == 1

    run_scenario(lambda to: answer, scenario)


def test_read_advances_the_session_mark() -> None:
    async def scenario(group: Group) -> None:
        session = ReadSession(bytes(16))
        await group.ask("spread", marks=session)
        assert session.position(ShardId(3)) == ShardPosition(4, 100)

    run_scenario(lambda to: SERVED, scenario)


def test_slow_member_gets_no_second_concurrent_frame() -> None:
    async def scenario(group: Group) -> None:
        group.slow = dict.fromkeys(MEMBERS, 1.0)
        first = group.ask("spread")
        await asyncio.sleep(0.1)
        group.slow = {}
        ((busy, _),) = group.frames
        for _ in range(6):
            await asyncio.wait_for(group.ask("spread"), 0.1)
        assert busy not in [to for to, _ in group.frames[1:]]
        await first

    run_scenario(lambda to: SERVED, scenario)


def test_unresponsive_member_is_skipped_temporarily() -> None:
    async def scenario(group: Group) -> None:
        group.dead = ["a"]
        for _ in range(30):
            await group.ask("spread")
        assert [to for to, _ in group.frames].count("a") == 1

        group.dead = []
        await asyncio.sleep(SKIP_SECONDS)
        for _ in range(3):
            await group.ask("spread")
        assert {to for to, _ in group.frames[-3:]} == set(MEMBERS)

    run_scenario(lambda to: SERVED, scenario)


def test_skipped_member_is_used_only_as_last_resort() -> None:
    async def scenario(group: Group) -> None:
        group.dead = ["a"]
        for _ in range(3):
            await group.ask("spread")
        group.slow = {"b": 0.1, "c": 0.1}
        waiting = []
        for _ in range(3):
            waiting.append(group.ask("spread"))
            await asyncio.sleep(2 * LINGER_SECONDS)
        await asyncio.gather(*waiting)
        assert [to for to, _ in group.frames].count("a") == 1

        group.dead = ["b", "c"]
        await asyncio.wait_for(group.ask("spread"), 1.0)
        assert group.frames[-1][0] == "a", "it is tried once the others are dead too"

    run_scenario(lambda to: SERVED, scenario)


def test_member_is_no_longer_skipped_after_it_responds() -> None:
    """If several members were skipped, the first one to respond again is preferred."""

    async def scenario(group: Group) -> None:
        group.dead = list(MEMBERS)
        waiting = group.ask("spread")
        await asyncio.sleep(0.5)
        group.dead = []
        await waiting
        answered = group.frames[-1][0]
        for _ in range(4):
            await group.ask("spread")
        assert {to for to, _ in group.frames[-4:]} == {answered}

    run_scenario(lambda to: SERVED, scenario)
