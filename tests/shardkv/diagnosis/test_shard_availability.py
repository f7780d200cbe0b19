"""Tests that a group's health depends on serving its shards, not just on having a leader."""

import pytest

from labrpc.inproc import InprocTransport
from labrpc.sim.loop import run
from labrpc.transport import Address
from raft.types import GroupId, GroupUuid
from shardctrler.types import ConfigNumber, GroupInfo, ShardConfig
from shardkv.common.routing import SlotRouting
from shardkv.common.types import ABSENT, Answer, Code
from shardkv.diagnosis.shard_availability import describe_unserved, shards_served, unserved_shards
from shardkv.protocol.admin import NodeStatus, ReplicaStatus, ShardStatus, Statuses
from shardkv.protocol.kv import KV, FailureReason, Reply, Status, decode_frame, encode_reply

UUID = b"u" * 16
CONFIG = ShardConfig(
    ConfigNumber(4),
    (GroupId(1), GroupId(1), GroupId(0), GroupId(2)),
    {GroupId(gid): GroupInfo(GroupUuid(UUID), ()) for gid in (1, 2)},
    (GroupId(1), GroupId(2), GroupId(1), GroupId(2)),
)


def led(gid: int, **phases: str) -> NodeStatus:
    """The leader of a group that has these shards."""
    shards = tuple(ShardStatus(int(name[1:]), phase, 0, "") for name, phase in phases.items())
    replica = ReplicaStatus(
        gid=gid, uuid=UUID, replica=1, role="leader", stopped="", term=7, leader="n1", commit=5,
        applied=5, last=5, log_bytes=0, voters=(), outgoing=(), learners=(), config_number=4,
        shards=shards,
    )  # fmt: skip
    return NodeStatus(
        node=f"n{gid}", cluster=b"c", version="0", pid=1, boot=1, uptime_ms=0, client="here:1",
        peer="", http="", nshards=4, state="running", config_number=4, known=(),
        replicas=(replica,),
    )  # fmt: skip


WELL: Statuses = {"n1": led(1, s0="serving", s1="serving"), "n2": led(2, s3="serving")}


@pytest.mark.parametrize(
    ("seen", "missing"),
    [
        pytest.param(WELL, {}, id="a shard that no group owns is not missed"),
        pytest.param(WELL | {"n1": led(1)}, {1: [0, 1]}, id="it leads, and serves nothing"),
        pytest.param(
            {"n1": led(1, s0="serving", s1="arriving"), "n2": led(2, s1="moving", s3="serving")},
            {},
            id="a shard on its way is served where it comes from",
        ),
        pytest.param(
            {"n1": led(1, s0="serving", s1="arriving"), "n2": led(2, s1="leaving", s3="serving")},
            {1: [1]},
            id="frozen here and not yet there",
        ),
        pytest.param({"n1": None, "n2": led(2, s3="serving")}, {}, id="no leader: said elsewhere"),
    ],
)
def test_unserved_shards_are_detected(seen: Statuses, missing: dict[int, list[int]]) -> None:
    assert unserved_shards(CONFIG, seen) == missing


def test_a_shard_is_not_served_while_it_moves_to_a_group_without_a_leader() -> None:
    source = led(2, s1="serving", s3="serving")

    assert shards_served(CONFIG, {"n1": led(1), "n2": source}) == {1, 3}
    assert shards_served(CONFIG, {"n1": None, "n2": source}) == {3}


@pytest.mark.parametrize(
    ("reply", "expected"),
    [
        (Reply(Status.ANSWERED, results=(ABSENT,)), []),
        (
            Reply(Status.ANSWERED, results=(Answer(Code.WRONG_GROUP, (4, 2)),)),
            [f"group {gid}, led by n{gid}, failed a test read (WRONG_GROUP)" for gid in (1, 2)],
        ),
        (
            Reply(Status.ANSWERED, results=(FailureReason.NOT_LEADER,)),
            [f"group {gid}, led by n{gid}, failed a test read (NOT_LEADER)" for gid in (1, 2)],
        ),
    ],
)
def test_health_check_requires_leader_to_serve_a_read(reply: Reply, expected: list[str]) -> None:
    """A leader that rejects every client request must not be reported as healthy."""

    async def scenario() -> list[str]:
        transport = InprocTransport(Address("here:1"))

        async def answer(body: bytes) -> bytes:
            frame = decode_frame(body)
            (get,) = frame.operations
            owners = {0: 1, 1: 1, 3: 2}
            key = getattr(get, "key", b"")
            assert owners[SlotRouting(4)(key)] == frame.gid, (
                "the probe must read a key that the group owns"
            )
            return encode_reply(reply)

        transport.serve(KV, answer)
        try:
            return list((await describe_unserved(transport, CONFIG, WELL)).values())
        finally:
            await transport.close()

    assert run(scenario()) == expected
