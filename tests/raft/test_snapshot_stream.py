"""Tests for snapshot streaming over a network that drops, duplicates and reorders frames."""

import asyncio
from collections.abc import Iterator

import pytest

from labrpc.sim.loop import run
from raft.errors import BadChunk
from raft.host.snapshot_stream import ChunkReply, SnapshotChunk, SnapshotReceiver, SnapshotSender
from raft.types import EntryId, Index, ReplicaId, SnapshotMeta, Term

N1, N2, N3 = ReplicaId(1), ReplicaId(2), ReplicaId(3)
META = SnapshotMeta(EntryId(Index(7), Term(2)))


class FakeStaging:
    def __init__(self) -> None:
        self.chunks: list[bytes] = []
        self.aborted = False

    def add(self, chunk: bytes) -> None:
        if chunk == b"damaged":
            raise BadChunk("damaged")
        self.chunks.append(chunk)

    async def install(self) -> None:
        raise AssertionError("only a replica installs")

    def abort(self) -> None:
        self.aborted = True


class FakeStore:
    """Records every staging that is started."""

    def __init__(self) -> None:
        self.stagings: list[FakeStaging] = []

    def stage(self, meta: SnapshotMeta) -> FakeStaging:
        self.stagings.append(FakeStaging())
        return self.stagings[-1]


class FakeCapture:
    meta = META
    closed = False

    def __init__(self, *chunks: bytes) -> None:
        self._chunks = chunks

    def chunks(self, bytes_max: int) -> Iterator[bytes]:
        return iter(self._chunks)

    def close(self) -> None:
        self.closed = True


def chunk(
    number: int, data: bytes = b"x", *, stream: int = 1, source: ReplicaId = N1, done: bool = False
) -> SnapshotChunk:
    return SnapshotChunk(source, N2, Term(3), stream, number, META, data, done)


def test_chunks_in_order_are_staged_and_the_last_completes() -> None:
    store = FakeStore()
    receiver = SnapshotReceiver(store)  # type: ignore[arg-type]

    assert receiver.receive_chunk(chunk(0, b"a")) == 1
    assert receiver.staged is None
    assert receiver.receive_chunk(chunk(1, b"b", done=True)) == 2

    assert receiver.staged == META
    assert store.stagings[0].chunks == [b"a", b"b"]


def test_duplicate_chunk_is_acked_again_and_staged_once() -> None:
    store = FakeStore()
    receiver = SnapshotReceiver(store)  # type: ignore[arg-type]
    receiver.receive_chunk(chunk(0, b"a"))

    assert receiver.receive_chunk(chunk(0, b"a")) == 1

    assert store.stagings[0].chunks == [b"a"]


def test_chunk_gap_aborts_the_stream() -> None:
    receiver = SnapshotReceiver(FakeStore())  # type: ignore[arg-type]
    receiver.receive_chunk(chunk(0))

    assert receiver.receive_chunk(chunk(2)) == -1


def test_stream_without_first_chunk_is_rejected() -> None:
    store = FakeStore()
    receiver = SnapshotReceiver(store)  # type: ignore[arg-type]

    assert receiver.receive_chunk(chunk(3)) == -1
    assert store.stagings == []


@pytest.mark.parametrize(
    "older",
    [chunk(0, stream=1), chunk(0, stream=9, source=N3)._replace(term=Term(2))],
    ids=["of the same leader", "of a deposed one"],
)
def test_late_chunk_of_older_stream_does_not_abort_newer_one(older: SnapshotChunk) -> None:
    store = FakeStore()
    receiver = SnapshotReceiver(store)  # type: ignore[arg-type]
    receiver.receive_chunk(chunk(0, stream=2))

    assert receiver.receive_chunk(older) == -1
    assert receiver.receive_chunk(chunk(1, stream=2)) == 2

    assert [staging.aborted for staging in store.stagings] == [False]


def test_staging_is_aborted_when_log_reaches_snapshot_index() -> None:
    """Otherwise the rows of an abandoned stream would remain until the next stream arrives."""
    store = FakeStore()
    receiver = SnapshotReceiver(store)  # type: ignore[arg-type]
    receiver.receive_chunk(chunk(0))

    receiver.abort_if_obsolete(Index(META.last.index - 1))
    assert not store.stagings[0].aborted

    receiver.abort_if_obsolete(META.last.index)
    assert store.stagings[0].aborted
    assert receiver.receive_chunk(chunk(1)) == -1, "a sender that is still active must be rejected"


def test_complete_staging_is_kept_when_log_reaches_its_index() -> None:
    store = FakeStore()
    receiver = SnapshotReceiver(store)  # type: ignore[arg-type]
    receiver.receive_chunk(chunk(0, done=True))

    receiver.abort_if_obsolete(META.last.index)

    assert receiver.staged == META and not store.stagings[0].aborted


def test_aborted_stream_cannot_restart() -> None:
    store = FakeStore()
    receiver = SnapshotReceiver(store)  # type: ignore[arg-type]
    receiver.receive_chunk(chunk(0))
    receiver.abort()

    assert receiver.receive_chunk(chunk(0)) == -1
    assert receiver.receive_chunk(chunk(1)) == -1

    assert len(store.stagings) == 1


@pytest.mark.parametrize(
    "newer",
    [chunk(0, stream=2), chunk(0, source=N3)._replace(term=Term(4))],
    ids=["a newer stream", "another leader"],
)
def test_a_new_stream_replaces_the_staging(newer: SnapshotChunk) -> None:
    store = FakeStore()
    receiver = SnapshotReceiver(store)  # type: ignore[arg-type]
    receiver.receive_chunk(chunk(0))

    assert receiver.receive_chunk(newer) == 1

    assert [staging.aborted for staging in store.stagings] == [True, False]


def test_sender_resends_lost_chunks_and_closes_capture() -> None:
    async def main() -> tuple[list[int], bool, bool]:
        capture = FakeCapture(b"a", b"b")
        sender = SnapshotSender(reply_seconds=0.005)
        posted: list[int] = []

        def lossy(sent: SnapshotChunk) -> None:
            posted.append(sent.number)
            if posted.count(sent.number) > 1:  # the first copy of each chunk is lost
                reply = ChunkReply(N2, N1, sent.stream, sent.number + 1)
                asyncio.get_running_loop().call_soon(sender.handle_reply, reply)

        complete = await sender.run(capture, 1, N1, N2, Term(3), lossy)
        return posted, complete, capture.closed

    assert run(main()) == ([0, 0, 1, 1], True, True)


def test_sender_aborts_on_timeout_or_rejection() -> None:
    async def main(refuse: bool) -> bool:
        sender = SnapshotSender(reply_seconds=0.001)

        def post(sent: SnapshotChunk) -> None:
            if refuse:
                reply = ChunkReply(N2, N1, sent.stream, -1)
                asyncio.get_running_loop().call_soon(sender.handle_reply, reply)

        return await sender.run(FakeCapture(b"a", b"b"), 1, N1, N2, Term(3), post)

    assert not run(main(refuse=False))
    assert not run(main(refuse=True))


def test_sender_ignores_answers_to_earlier_chunks_and_streams() -> None:
    async def main() -> list[int]:
        sender = SnapshotSender(reply_seconds=0.01)
        posted: list[int] = []

        def post(sent: SnapshotChunk) -> None:
            posted.append(sent.number)
            sender.handle_reply(ChunkReply(N2, N1, stream=9, next_chunk=sent.number + 1))
            sender.handle_reply(ChunkReply(N2, N1, stream=1, next_chunk=sent.number))
            if posted.count(sent.number) > 1:  # the sender has waited and resent it
                reply = ChunkReply(N2, N1, stream=1, next_chunk=sent.number + 1)
                asyncio.get_running_loop().call_soon(sender.handle_reply, reply)

        assert await sender.run(FakeCapture(b"a", b"b", b"c"), 1, N1, N2, Term(3), post)
        return posted

    assert run(main()) == [0, 0, 1, 1, 2, 2]


async def stream_over_link(
    round_trip: float, *, lost: int | None = None, restart_at: int | None = None
) -> tuple[bool, float]:
    """Send 200 chunks, and return whether they were staged and how long the sender ran."""
    loop, store = asyncio.get_running_loop(), FakeStore()
    receiver = SnapshotReceiver(store)  # type: ignore[arg-type]
    sender = SnapshotSender(reply_seconds=5.0)
    chunks = [b"%d" % number for number in range(200)]

    def post(sent: SnapshotChunk) -> None:
        nonlocal lost
        if sent.number == restart_at:
            receiver.abort()
        if sent.number == lost:
            lost = None
        else:
            reply = ChunkReply(N2, N1, sent.stream, receiver.receive_chunk(sent))
            loop.call_later(round_trip, sender.handle_reply, reply)

    began = loop.time()
    complete = await sender.run(FakeCapture(*chunks), 1, N1, N2, Term(3), post)
    assert complete == (store.stagings[0].chunks == chunks)
    return complete, loop.time() - began


def test_chunks_are_pipelined_only_while_they_are_acknowledged_quickly() -> None:
    complete, seconds = run(stream_over_link(0.02))
    assert complete and seconds < 200 * 0.02 / 5

    assert run(stream_over_link(0.5)) == (True, pytest.approx(200 * 0.5))


@pytest.mark.parametrize("lost", [0, 1, 100, 198, 199])
def test_lost_chunk_costs_a_pipelined_stream_one_timeout(lost: int) -> None:
    complete, seconds = run(stream_over_link(0.01, lost=lost))

    assert complete and 5 < seconds < 10


def test_pipelined_stream_ends_if_the_receiver_has_discarded_it() -> None:
    complete, seconds = run(stream_over_link(0.01, restart_at=100))

    assert not complete and seconds < 6
