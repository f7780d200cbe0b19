"""The snapshot transfer protocol: size-limited chunks, a few of which may be in flight.

The core only decides *that* a follower needs a snapshot (`Ready.send_snapshot`) and accepts it once
it is staged (`InstallSnapshot`). The sender and receiver in this module move the data:

- Every chunk carries a stream number and a chunk number. The receiver accepts the chunk it expects,
  acknowledges a duplicate again, and rejects any other. Lost, duplicated or reordered frames can
  therefore cause a retry but never a gap.
- The sender starts with one chunk in flight, and widens that window while replies are quick. With
  one chunk per round trip, a snapshot would be slower than the group's pipelined writes.
- After `reply_seconds` without progress, the sender goes back to the first unacknowledged chunk. It
  gives up after `CHUNK_ATTEMPTS_MAX` timeouts, or if a chunk that was sent alone is rejected. The
  core then probes the follower and starts over if necessary.
- A receiver stages at most one snapshot. Only a newer stream can replace it.

Source: Raft (extended), section 7 (figure 13), with explicit acknowledgment of each chunk.
"""

import asyncio
from collections import deque
from collections.abc import Awaitable, Callable
from typing import Final, NamedTuple

from raft.disk.data_store import ReplicaData
from raft.disk.state_snapshots import Capture, StagedSnapshot
from raft.host.background import wait_for_event
from raft.types import Index, ReplicaId, SnapshotMeta, Term

CHUNK_BYTES_MAX: Final = 256 * 1024
CHUNK_ATTEMPTS_MAX: Final = 5
WINDOW_CHUNKS_MAX: Final = 8
QUICK_REPLY_SECONDS: Final = 0.1
"""A slower reply narrows the window, so that chunks do not delay heartbeats on a slow link."""


class SnapshotChunk(NamedTuple):
    """One chunk of a snapshot stream. `number` counts from 0, and `done` marks the last chunk."""

    source: ReplicaId
    target: ReplicaId
    term: Term
    stream: int
    number: int
    meta: SnapshotMeta
    data: bytes
    done: bool


class ChunkReply(NamedTuple):
    """A chunk's acknowledgment. `next_chunk` is the chunk expected, or -1 to abort the stream."""

    source: ReplicaId
    target: ReplicaId
    stream: int
    next_chunk: int


class SnapshotReceiver:
    """Stages the chunks of one stream at a time, and never returns to an older stream.

    Streams are ordered by (term, stream number). Each term has one leader, whose stream numbers
    increase even across restarts. A delayed or duplicate first chunk of an old stream therefore
    cannot abort a newer one.
    """

    def __init__(self, store: ReplicaData) -> None:
        self._store = store
        self._stream: tuple[Term, int] = (Term(0), 0)  # the newest stream started
        self._next_chunk = 0
        self._last = Index(0)  # the last index of the snapshot being staged
        self._staging: StagedSnapshot | None = None
        self.staged: SnapshotMeta | None = None  # complete, awaiting the core's decision

    def receive_chunk(self, chunk: SnapshotChunk) -> int:
        """Stage a chunk and return the next expected number, or -1 to reject the stream.

        Raises:
            BadChunk: The data is corrupt. The caller must call `abort` and reply with -1.
        """
        stream = (chunk.term, chunk.stream)
        if stream != self._stream:
            if chunk.number != 0 or stream < self._stream:
                return -1
            self.abort()
            self._stream, self._staging = stream, self._store.stage(chunk.meta)
            self._last = chunk.meta.last.index
        if chunk.number < self._next_chunk:
            return self._next_chunk
        if chunk.number > self._next_chunk or self._staging is None:
            return -1
        self._staging.add(chunk.data)
        self._next_chunk += 1
        if chunk.done:
            self.staged = chunk.meta
        return self._next_chunk

    @property
    def is_incomplete(self) -> bool:
        """Whether part of a snapshot is staged."""
        return self._staging is not None and self.staged is None

    def claim(self) -> StagedSnapshot:
        """Return the fully staged snapshot and pass its ownership to the caller."""
        assert self._staging is not None and self.staged is not None
        staging = self._staging
        self._staging = None
        self.staged = None
        return staging

    def abort_if_obsolete(self, applied: Index) -> None:
        """Abort a partial snapshot if the log has already been applied up to its last index.

        Its sender may have abandoned it long ago, and its rows use disk space.
        """
        if self.is_incomplete and self._last <= applied:
            self.abort()

    def abort(self) -> None:
        """Discard the staged snapshot, if any."""
        staging, self._staging = self._staging, None
        self._next_chunk, self.staged = 0, None
        if staging is not None:
            staging.abort()


class SnapshotSender:
    """Streams one capture to one follower."""

    def __init__(self, reply_seconds: float, chunk_bytes_max: int = CHUNK_BYTES_MAX) -> None:
        self._reply_seconds = reply_seconds
        self._chunk_bytes_max = chunk_bytes_max
        self._replied = asyncio.Event()
        self._unacked: deque[SnapshotChunk] = deque()
        self._sent_at: deque[float] = deque()  # for the prefix of `_unacked` that is in flight
        self._window = 1
        self._window_max = WINDOW_CHUNKS_MAX
        self._has_pipelined = False  # whether chunks have overlapped since the last timeout
        self._timeouts = 0  # since the last acknowledgment
        self._is_rejected = False
        self.stream = 0

    async def run(
        self,
        capture: Capture,
        stream: int,
        source: ReplicaId,
        target: ReplicaId,
        term: Term,
        post: Callable[[SnapshotChunk], None],
        pause: Callable[[int], Awaitable[None]] | None = None,
    ) -> bool:
        """Send all chunks, close the capture, and return whether the receiver has all of them.

        Args:
            pause: Awaited between two chunks, with the size of the one that was sent.
        """
        self.stream = stream
        try:
            chunks = iter(capture.chunks(self._chunk_bytes_max))
            data = next(chunks, None)
            number = 0
            while data is not None:
                following = next(chunks, None)
                chunk = SnapshotChunk(
                    source, target, term, stream, number, capture.meta, data,
                    done=following is None,
                )  # fmt: skip
                self._unacked.append(chunk)
                if not await self._send_unacked(post, drain=chunk.done):
                    return False
                if pause is not None and following is not None:
                    await pause(len(data))
                data = following
                number += 1
            return True
        finally:
            capture.close()

    async def _send_unacked(self, post: Callable[[SnapshotChunk], None], *, drain: bool) -> bool:
        """Send chunks until the window has space, and return whether the stream may continue.

        Args:
            drain: Wait until every chunk is acknowledged instead.
        """
        while not self._is_rejected and self._timeouts < CHUNK_ATTEMPTS_MAX:
            in_flight = len(self._sent_at)
            if in_flight < min(len(self._unacked), self._window):
                self._has_pipelined = self._has_pipelined or in_flight > 0
                self._sent_at.append(asyncio.get_running_loop().time())
                post(self._unacked[in_flight])
                await asyncio.sleep(0)  # Read at most one chunk per event loop iteration.
            elif len(self._unacked) < (1 if drain else self._window):
                return True
            elif not await self._wait_for_reply():
                self._timeouts += 1
                self._sent_at.clear()
                self._window, self._has_pipelined = 1, False
        return False

    async def _wait_for_reply(self) -> bool:
        self._replied.clear()
        return await wait_for_event(self._replied, self._reply_seconds)

    def handle_reply(self, reply: ChunkReply) -> None:
        """Handle the receiver's reply. Replies to earlier chunks or streams are ignored."""
        if reply.stream != self.stream or not self._unacked:
            return
        if reply.next_chunk == -1 and self._has_pipelined:
            # A chunk may only have been lost or overtaken, which the retry after the timeout shows.
            self._window = self._window_max = 1
        elif reply.next_chunk == -1:
            self._is_rejected = True
            self._replied.set()
        elif reply.next_chunk <= self._unacked[-1].number + 1:
            while self._unacked and self._unacked[0].number < reply.next_chunk:
                self._acknowledge_oldest()

    def _acknowledge_oldest(self) -> None:
        self._unacked.popleft()
        self._replied.set()
        if self._sent_at:
            seconds = asyncio.get_running_loop().time() - self._sent_at.popleft()
            step = 1 if seconds < QUICK_REPLY_SECONDS and not self._timeouts else -1
            self._window = max(1, min(self._window + step, self._window_max))
        self._timeouts = 0
