"""Tests for batching outgoing messages into frames: urgent ones first, others piggybacked."""

import asyncio

from labrpc.sim.loop import run
from raft.core.messages import AnyMessage, AppendEntries, Heartbeat, HeartbeatReply
from raft.host.envelope import Envelope
from raft.host.frames import FrameCodec
from raft.host.sender import FRAME_BYTES_MAX, SMALL_MESSAGES_MAX, FrameSender
from raft.types import (
    ZERO,
    Entry,
    EntryKind,
    GroupId,
    GroupUuid,
    Index,
    NodeId,
    ReplicaId,
    Term,
)

N1, N2, T1 = ReplicaId(1), ReplicaId(2), Term(1)
BEAT = Heartbeat(N1, N2, T1)
HURRIED = HeartbeatReply(N1, N2, T1, token=3, urgent=True)
UNHURRIED = HeartbeatReply(N1, N2, T1, token=3)


class Wire:
    """Fake channels to every peer, which record each frame in decoded form."""

    def __init__(self) -> None:
        self.codec = FrameCodec(b"c" * 16, NodeId("n1"), "here")
        self.frames: list[tuple[str, bool, list[AnyMessage]]] = []
        self.sender = FrameSender(self._dial, self.codec, hold_seconds=0.1)

    def _dial(self, address: str, bulk: bool) -> "_Channel":
        return _Channel(self, address, bulk)

    def post(self, message: AnyMessage, *, gid: int = 1, to: str = "there") -> None:
        self.sender.post(to, Envelope(GroupId(gid), GroupUuid(b"u" * 16), message))

    @property
    def said(self) -> list[tuple[str, list[AnyMessage]]]:
        return [(to, messages) for to, _, messages in self.frames]


class _Channel:
    def __init__(self, wire: Wire, to: str, bulk: bool) -> None:
        self._wire, self._to, self._bulk = wire, to, bulk

    def send(self, frame: bytes) -> bool:
        contents = [envelope.content for envelope in self._wire.codec.unpack(frame).envelopes]
        self._wire.frames.append((self._to, self._bulk, contents))  # type: ignore[arg-type]
        return True


def append(size: int) -> AppendEntries:
    entry = Entry(Index(1), T1, EntryKind.COMMAND, bytes(size))
    return AppendEntries(N1, N2, T1, ZERO, (entry,), Index(0))


def test_one_frame_per_peer_for_all_groups_with_entries_last() -> None:
    async def main() -> None:
        wire = Wire()
        wire.post(append(10), gid=1)
        wire.post(BEAT, gid=2)
        wire.post(BEAT, gid=3, to="elsewhere")

        wire.sender.flush()

        assert sorted(wire.said) == [("elsewhere", [BEAT]), ("there", [BEAT, append(10)])]

    run(main())


def test_frame_respects_size_limit_but_holds_one_message() -> None:
    async def main() -> None:
        wire = Wire()
        big, bigger = append(FRAME_BYTES_MAX // 2), append(2 * FRAME_BYTES_MAX)
        for message in (big, big, bigger, BEAT):
            wire.post(message)

        wire.sender.flush()

        assert [messages for _, messages in wire.said] == [[BEAT, big], [big], [bigger]]

    run(main())


def test_urgent_reply_is_sent_immediately() -> None:
    async def main() -> None:
        wire = Wire()
        wire.post(HURRIED)

        wire.sender.flush()

        assert wire.said == [("there", [HURRIED])]

    run(main())


def test_deferred_reply_piggybacks_on_next_frame_to_that_peer() -> None:
    async def main() -> None:
        wire = Wire()
        wire.post(UNHURRIED)
        wire.sender.flush()
        wire.post(BEAT, to="elsewhere")
        wire.sender.flush()
        assert wire.said == [("elsewhere", [BEAT])]

        wire.post(BEAT)
        wire.sender.flush()
        await asyncio.sleep(1)

        assert wire.said[1:] == [("there", [BEAT, UNHURRIED])]

    run(main())


def test_deferred_reply_is_flushed_after_heartbeat_interval() -> None:
    async def main() -> None:
        wire = Wire()
        wire.post(UNHURRIED)
        wire.sender.flush()

        await asyncio.sleep(0.099)
        assert wire.said == []
        await asyncio.sleep(0.002)

        assert wire.said == [("there", [UNHURRIED])]

    run(main())


def test_closed_sender_sends_nothing() -> None:
    async def main() -> None:
        wire = Wire()
        wire.post(UNHURRIED)
        wire.sender.close()
        await asyncio.sleep(1)

        assert wire.said == []

    run(main())


def test_deferred_reply_piggybacks_on_appends() -> None:
    async def main() -> None:
        wire = Wire()
        wire.post(UNHURRIED)
        wire.sender.flush()
        assert wire.said == []
        entries = append(10)
        wire.post(entries, gid=2)
        wire.sender.flush()
        assert wire.said == [("there", [UNHURRIED, entries])]

    run(main())


def test_deferred_flush_timer_is_rearmed() -> None:
    async def main() -> None:
        wire = Wire()
        for count in (1, 2):
            wire.post(UNHURRIED)
            await asyncio.sleep(0.15)
            assert wire.said == [("there", [UNHURRIED])] * count

    run(main())


def test_recent_deferred_replies_are_not_flushed_early() -> None:
    """Flushing them with the overdue replies would cost an extra frame each time. They can wait for
    the next heartbeats to their node, which are due soon."""

    async def main() -> None:
        wire = Wire()
        wire.post(UNHURRIED, to="away")
        await asyncio.sleep(0.09)
        wire.post(UNHURRIED)
        await asyncio.sleep(0.05)
        assert wire.said == [("away", [UNHURRIED])]

        wire.post(BEAT)
        wire.sender.flush()
        assert wire.said[1:] == [("there", [BEAT, UNHURRIED])]

        wire.post(UNHURRIED)
        await asyncio.sleep(0.09)
        assert len(wire.said) == 2
        await asyncio.sleep(0.02)
        assert wire.said[2:] == [("there", [UNHURRIED])]

    run(main())


def test_many_messages_without_entries_are_split_into_frames() -> None:
    async def main() -> None:
        wire = Wire()
        for gid in range(SMALL_MESSAGES_MAX + 1):
            wire.post(BEAT, gid=gid)
        wire.sender.flush()
        assert [len(messages) for _, messages in wire.said] == [SMALL_MESSAGES_MAX, 1]

    run(main())
