"""Tests that a blocking client reads from a follower only while the leader is saturated."""

import asyncio
from collections.abc import Iterator
from typing import Any

import pytest

from labrpc.grpc.transport import GrpcTransport
from shardkv.common.types import LOCKED, KeyVersion, Row
from shardkv.protocol.kv import Denied, Leader, Status, decode_reply, encode_reply
from shardkv.protocol.reads import (
    READ,
    ReadFailureReason,
    ReadFrame,
    ReadRejection,
    ReadReply,
    ServedRow,
    decode_read,
    encode_read_reply,
)
from shardkv.store import calling_thread, follower_reads
from tests.support.processes import wait_for
from tests.support.socket_group import World

FROM_FOLLOWER = ServedRow(Row(b"follower", KeyVersion(1)), 1)


class SaturatedWorld(World):
    """The leader reports saturation, and the follower's replies show where they come from."""

    def __init__(self) -> None:
        self.is_saturated = True
        self.reads: list[ReadFrame] = []
        self.result: Any = FROM_FOLLOWER
        super().__init__()
        self.on_loop(lambda: self.nodes[1].serve(READ, self._read))

    async def _serve(self, node: GrpcTransport, method: str, body: bytes) -> bytes:
        reply = decode_reply(await super()._serve(node, method, body))
        if reply.status is Status.ANSWERED:
            reply = reply._replace(leader=Leader("a", node.address) if self.is_saturated else None)
        return encode_reply(reply)

    async def _read(self, body: bytes) -> bytes:
        self.reads.append(decode_read(body))
        if self.result is None:
            await asyncio.Event().wait()
        return encode_read_reply(ReadReply(Status.ANSWERED, results=(self.result,)))

    def until_served_by(self, member: bytes) -> None:
        wait_for(lambda: self.kv.get("key") == member, f"a get from the {member!r}", pause=0)


@pytest.fixture
def world(monkeypatch: pytest.MonkeyPatch) -> Iterator[SaturatedWorld]:
    monkeypatch.setattr(follower_reads, "SPREAD_SECONDS", 0.02)
    monkeypatch.setattr(follower_reads, "PAUSE_SECONDS", 600.0)
    monkeypatch.setattr(follower_reads, "REPLY_SECONDS", 60.0)
    assert calling_thread.REPLY_SECONDS < 1, "its own copy decides which gets may use a follower"
    made = SaturatedWorld()
    with made.kv:
        made.warm()
        made.kv.put("key", "leader")
        yield made


def test_gets_use_both_members_until_the_saturation_ends(world: SaturatedWorld) -> None:
    world.until_served_by(b"follower")
    assert not any(frame.stale for frame in world.reads)
    world.is_saturated = False
    world.until_served_by(b"leader")
    wait_for(lambda: world.kv.get("key") and not choices(world), "the choice to expire", pause=0)
    assert {world.kv.get("key") for _ in range(200)} == {b"leader"}


def choices(world: SaturatedWorld) -> Any:
    return world.kv._calling_thread()._follower_reads.choices


def stay_on_follower(world: SaturatedWorld) -> None:
    world.until_served_by(b"follower")
    choices(world)[1] = follower_reads._Choice(world.nodes[1].address, float("inf"))


def test_writes_sessions_and_short_timeouts_stay_with_the_leader(world: SaturatedWorld) -> None:
    stay_on_follower(world)
    before = len(world.reads)
    world.kv.put("other", "value")
    assert world.kv.get("key", session=world.kv.session()) == b"leader"
    assert world.kv.get("key", timeout=0.9) == b"leader"
    assert len(world.reads) == before


@pytest.mark.long_except("no reply")
@pytest.mark.parametrize(
    ("result", "is_follower_at_fault"),
    [
        (LOCKED, False),
        (Denied("no"), False),
        (ReadRejection(ReadFailureReason.UNCONFIRMED), True),
        pytest.param(None, True, id="no reply"),
    ],
)
def test_read_falls_back_to_leader_if_follower_cannot_serve_it(
    world: SaturatedWorld, monkeypatch: pytest.MonkeyPatch, result: Any, is_follower_at_fault: bool
) -> None:
    stay_on_follower(world)
    if result is None:
        monkeypatch.setattr(follower_reads, "REPLY_SECONDS", 0.05)
    before, world.result = len(world.reads), result
    assert [world.kv.get("key") for _ in range(5)] == [b"leader"] * 5
    assert len(world.reads) - before == (1 if is_follower_at_fault else 5)
