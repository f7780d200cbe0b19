"""Raft messages over the lab network, where a request and its reply form one RPC.

The production sender sends one-way frames, and replies travel on the replying node's own channel.
The labs count RPCs and drop requests and replies separately. Each request is therefore an RPC here,
and the replica's reply is returned as its result.

A request carries a number that its reply echoes, but the core is unaware of these numbers. A reply
is matched to the oldest pending request of its type from the same peer. That is correct as long as
every request gets a reply, and harmless otherwise, because each reply is self-describing.

A reply with no pending request is sent as a separate RPC. An example is the acknowledgment of an
installed snapshot, after the RPC with its last chunk has returned.
"""

import asyncio
from collections import deque
from collections.abc import Callable, Mapping
from functools import partial
from typing import Final, NamedTuple

from labrpc.sim.labnet import LabEnd
from raft.core.messages import (
    AppendEntries,
    AppendReply,
    Heartbeat,
    HeartbeatReply,
    ReadReply,
    ReadRequest,
    RequestVote,
    VoteReply,
)
from raft.host.envelope import Envelope
from raft.host.frames import FrameCodec
from raft.host.snapshot_stream import ChunkReply, SnapshotChunk

METHOD: Final = "Raft.Step"
ANSWER_SECONDS_MAX: Final = 2.0
"""A request that is pending for this long gets an empty reply, because the core ignored it."""
NUMBER_BYTES: Final = 4
CHUNK_CALLS_MAX: Final = 5
"""Attempts per snapshot chunk. A lost chunk is resent immediately, as TCP would do."""

ANSWERS: Final[Mapping[type, type]] = {
    RequestVote: VoteReply,
    AppendEntries: AppendReply,
    Heartbeat: HeartbeatReply,
    SnapshotChunk: ChunkReply,
    ReadRequest: ReadReply,
}
ANSWER_KINDS: Final = tuple(ANSWERS.values())


class _Waiting(NamedTuple):
    """An incoming request that is waiting for the replica's reply."""

    number: bytes
    since: float
    answer: "asyncio.Future[bytes]"


class CallSender:
    """A `raft.host.sender.Sender` that uses lab network RPCs.

    Args:
        ends: The endpoint for each peer, by address.
        codec: Encodes outgoing frames and decodes incoming ones.
        deliver: Called with each incoming message and its sender's address.
    """

    def __init__(
        self,
        ends: Mapping[str, LabEnd],
        codec: FrameCodec,
        deliver: Callable[[Envelope, str], None],
    ) -> None:
        self._ends = ends
        self._codec = codec
        self._deliver = deliver
        self._loop = asyncio.get_running_loop()
        self._outgoing: list[tuple[str, Envelope]] = []
        self._waiting: dict[tuple[str, type], deque[_Waiting]] = {}
        self._requests = 0
        self._closed = False

    # Outgoing messages

    def post(self, address: str, envelope: Envelope) -> None:
        """Send a message as the reply to a pending request, or queue it for the next `flush`."""
        if isinstance(envelope.content, ANSWER_KINDS):
            waiting = self._waiting.get((address, type(envelope.content)))
            if waiting:
                number, _, answer = waiting.popleft()
                if not answer.done():
                    answer.set_result(number + self._codec.pack([envelope]))
                return
        self._outgoing.append((address, envelope))

    def flush(self) -> None:
        outgoing, self._outgoing = self._outgoing, []
        for address, envelope in outgoing:
            self._ask(address, envelope, calls=1)

    def close(self) -> None:
        """Stop sending. Pending incoming requests never get a reply."""
        self._closed = True
        self._outgoing = []
        for waiting in self._waiting.values():
            for request in waiting:
                request.answer.cancel()
        self._waiting = {}

    def _ask(self, address: str, envelope: Envelope, calls: int) -> None:
        if self._closed:
            return
        self._requests += 1
        number = self._requests.to_bytes(NUMBER_BYTES, "big")
        asked = self._ends[address].call(METHOD, number + self._codec.pack([envelope]))
        asked.add_done_callback(partial(self._answered, address, envelope, number, calls))

    def _answered(
        self,
        address: str,
        envelope: Envelope,
        number: bytes,
        calls: int,
        asked: "asyncio.Future[bytes | None]",
    ) -> None:
        body = asked.result()
        if self._closed:
            return
        if body is None:
            if isinstance(envelope.content, SnapshotChunk) and calls < CHUNK_CALLS_MAX:
                self._ask(address, envelope, calls + 1)
            return
        assert body[:NUMBER_BYTES] == number, "a reply must carry the number of its request"
        if len(body) > NUMBER_BYTES:
            self._unpack(body)

    # Incoming messages

    def handle(self, body: bytes) -> "bytes | asyncio.Future[bytes]":
        """Handle a peer's request, and return the reply or a future for it."""
        number = body[:NUMBER_BYTES]
        if self._closed:
            return number
        frame = self._codec.unpack(body[NUMBER_BYTES:])
        (envelope,) = frame.envelopes
        kind = ANSWERS.get(type(envelope.content))
        if kind is None:
            self._deliver(envelope, frame.address)
            return number
        waiting = self._waiting.setdefault((frame.address, kind), deque())
        now = self._loop.time()
        while waiting and waiting[0].since < now - ANSWER_SECONDS_MAX:
            forgotten = waiting.popleft()
            if not forgotten.answer.done():
                forgotten.answer.set_result(forgotten.number)
        answer: asyncio.Future[bytes] = self._loop.create_future()
        waiting.append(_Waiting(number, now, answer))
        self._deliver(envelope, frame.address)
        return answer

    def _unpack(self, body: bytes) -> None:
        frame = self._codec.unpack(body[NUMBER_BYTES:])
        for envelope in frame.envelopes:
            self._deliver(envelope, frame.address)
