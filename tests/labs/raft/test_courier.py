"""Tests for pairing Raft requests and responses into single calls on the lab network."""

import asyncio
from random import Random

from labrpc.sim.labnet import LabNetwork, LabServer
from labrpc.sim.loop import run
from labs.server.node import CLUSTER, GID, UUID
from labs.server.sender import ANSWER_SECONDS_MAX, CHUNK_CALLS_MAX, METHOD, CallSender
from raft.core.messages import AnyMessage, AppendEntries, AppendReply, Heartbeat, HeartbeatReply
from raft.host.envelope import Envelope
from raft.host.frames import FrameCodec
from raft.host.snapshot_stream import ChunkReply, SnapshotChunk
from raft.types import ZERO, Index, NodeId, ReplicaId, SnapshotMeta, Term

ONE, TWO, TERM = ReplicaId(1), ReplicaId(2), Term(1)
CHUNK = SnapshotChunk(ONE, TWO, TERM, 1, 0, SnapshotMeta(), b"rows", True)


def append(index: int) -> AppendEntries:
    return AppendEntries(ONE, TWO, TERM, ZERO, commit=Index(index))


def reply(index: int) -> AppendReply:
    return AppendReply(TWO, ONE, TERM, match=Index(index))


class Pair:
    """Two connected senders. `heard[k]` holds the messages that sender k received."""

    def __init__(self) -> None:
        self.network = LabNetwork(Random(1))
        self.heard: list[list[object]] = [[], []]
        self.couriers: list[CallSender] = []
        for me, other in ((0, 1), (1, 0)):
            end = self.network.make_end(f"{me}->{other}")
            self.network.connect(end.name, other)
            self.network.enable(end.name, True)
            sender = CallSender(
                {f"s{other}": end},
                FrameCodec(CLUSTER, NodeId(f"s{me}"), f"s{me}"),
                lambda envelope, _, me=me: self.heard[me].append(envelope.content),  # type: ignore[misc]
            )
            self.couriers.append(sender)
            self.network.add_server(me, LabServer({METHOD: sender.handle}))

    async def say(self, me: int, content: AnyMessage | SnapshotChunk | ChunkReply) -> None:
        self.couriers[me].post(f"s{1 - me}", Envelope(GID, UUID, content))
        self.couriers[me].flush()
        await asyncio.sleep(0.01)


def test_a_request_and_its_answer_are_one_call() -> None:
    async def scenario() -> None:
        pair = Pair()

        await pair.say(0, append(1))
        await pair.say(1, reply(1))

        assert pair.heard == [[reply(1)], [append(1)]]
        assert pair.network.total_count == 1

    run(scenario())


def test_answers_go_to_the_requests_of_their_kind_in_order() -> None:
    async def scenario() -> None:
        pair = Pair()
        beat, answer = Heartbeat(ONE, TWO, TERM), HeartbeatReply(TWO, ONE, TERM)

        for message in (append(1), beat, append(2)):
            await pair.say(0, message)
        for said in (reply(1), reply(2), answer):
            await pair.say(1, said)

        assert pair.heard == [[reply(1), reply(2), answer], [append(1), beat, append(2)]]
        assert pair.network.total_count == 3

    run(scenario())


def test_unsolicited_response_is_sent_as_its_own_call() -> None:
    async def scenario() -> None:
        pair = Pair()

        await pair.say(1, reply(9))

        assert pair.heard[0] == [reply(9)]
        assert pair.network.total_count == 1

    run(scenario())


def test_unanswered_request_does_not_consume_a_later_response() -> None:
    async def scenario() -> None:
        pair = Pair()
        await pair.say(0, append(1))
        await asyncio.sleep(ANSWER_SECONDS_MAX)

        await pair.say(0, append(2))
        await pair.say(1, reply(2))
        await pair.say(1, reply(3))

        assert pair.heard[0] == [reply(2), reply(3)]
        assert pair.network.total_count == 3, "the last reply needs its own RPC"

    run(scenario())


def test_a_lost_chunk_is_sent_again_a_few_times() -> None:
    async def scenario() -> None:
        pair = Pair()
        pair.network.enable("0->1", False)
        await pair.say(0, CHUNK)
        await asyncio.sleep(1.0)
        assert pair.network.total_count == CHUNK_CALLS_MAX

        pair.network.enable("0->1", True)
        await pair.say(0, CHUNK)
        assert pair.heard[1] == [CHUNK]

    run(scenario())


def test_closed_courier_neither_sends_nor_receives() -> None:
    async def scenario() -> None:
        pair = Pair()
        await pair.say(0, append(1))
        pair.couriers[1].close()
        pair.network.delete_server(1)
        await pair.say(0, append(2))
        pair.couriers[0].close()
        await pair.say(0, append(3))
        await asyncio.sleep(1.0)

        assert pair.heard == [[], [append(1)]]
        assert pair.network.total_count == 2

    run(scenario())
