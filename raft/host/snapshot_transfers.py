"""Manages one replica's incoming and outgoing snapshots while the core keeps running.

The core decides when a follower needs a snapshot and whether to install a received one, and
`snapshot_stream.py` moves the data. This module connects the two. It tracks the active streams,
ends obsolete ones, and determines how much of the log their followers still need.
"""

import asyncio
import logging
from collections.abc import Callable, Coroutine
from dataclasses import dataclass
from functools import partial
from typing import Any

from raft.core.messages import InstallSnapshot
from raft.disk.data_store import ReplicaData
from raft.errors import BadChunk, SnapshotRevoked
from raft.host.pacing import Pacer, is_optional_move
from raft.host.quiescence import QuiescentRaft
from raft.host.snapshot_stream import (
    CHUNK_ATTEMPTS_MAX,
    ChunkReply,
    SnapshotChunk,
    SnapshotReceiver,
    SnapshotSender,
)
from raft.types import GroupId, Index, ReplicaId, Term

log = logging.getLogger("raft.replica")


@dataclass(slots=True)
class Stream:
    """An outgoing snapshot. It never outlives the leadership that started it.

    The follower needs the log from `floor` onward once the snapshot has been sent, so the stream is
    kept until the follower has nearly caught up. Otherwise the log could be compacted in the
    meantime, and under steady writes the follower would need one snapshot after another.
    """

    sender: SnapshotSender
    term: Term
    floor: Index
    sent: bool = False
    may_pause: bool = True
    task: "asyncio.Task[None] | None" = None


class SnapshotTransfers:
    """The snapshot transfers of one running replica.

    Args:
        boot: The node's boot number, which orders streams across restarts.
        post: Sends a chunk or a reply, and schedules a turn for the replica.
        wake: Schedules a turn for the replica.
        guarded: Runs a function, and stops the replica if it raises.
        spawn: Starts a task that is canceled when the replica stops.
    """

    __slots__ = (
        "__dict__",
        "_core",
        "_gid",
        "_id",
        "_loop",
        "_post",
        "_run_guarded",
        "_spawn",
        "_store",
        "_wake",
        "abort_count",
        "pacer",
        "receiver",
        "stream_number",
        "streams",
    )  # fmt: skip

    def __init__(
        self,
        gid: GroupId,
        replica: ReplicaId,
        core: QuiescentRaft,
        store: ReplicaData,
        boot: int,
        *,
        post: Callable[[SnapshotChunk | ChunkReply], None],
        wake: Callable[[], None],
        guarded: Callable[[Callable[[], object]], None],
        spawn: Callable[[Coroutine[Any, Any, None]], "asyncio.Task[None]"],
    ) -> None:
        self._gid = gid
        self._id = replica
        self._core = core
        self._store = store
        self._post = post
        self._wake = wake
        self._run_guarded = guarded
        self._spawn = spawn
        self._loop = asyncio.get_running_loop()
        self.pacer: Pacer | None = None
        """The budget to which chunks are charged. Only those of optional moves wait for it."""
        self.receiver = SnapshotReceiver(store)
        self.streams: dict[ReplicaId, Stream] = {}
        """The outgoing streams, by follower."""
        self.abort_count = 0
        """The number of streams aborted by `abort_streams` since one last completed."""
        self.stream_number = boot << 32
        """The number of the latest stream. No earlier process of this node used a higher one."""

    # Sending

    @property
    def floor(self) -> Index | None:
        """The lowest index from which a snapshot's recipient still needs the log, or None."""
        if not self.streams:
            return None
        return min(
            max(stream.floor, self._match(follower)) if stream.sent else stream.floor
            for follower, stream in self.streams.items()
        )

    def _match(self, follower: ReplicaId) -> Index:
        progress = self._core.progress.get(follower)
        return progress.match if progress is not None else Index(0)

    def send(self, follower: ReplicaId) -> None:
        """Start a snapshot stream to `follower`.

        The core requests this once each time the follower needs a snapshot, so any existing stream
        to that follower is obsolete.
        """
        self._close_stream(follower)
        config = self._core.config
        sender = SnapshotSender(config.snapshot_reply_seconds, config.snapshot_chunk_bytes_max)
        stream = Stream(sender, self._core.term, floor=self._store.applied.index)
        self.streams[follower] = stream
        stream.task = self._spawn(self._run_stream(follower, stream))

    async def _run_stream(self, follower: ReplicaId, stream: Stream) -> None:
        capture = self._store.capture()
        last = capture.meta.last
        self.stream_number += 1
        try:
            complete = await stream.sender.run(
                capture, self.stream_number, self._id, follower, stream.term, self._post,
                partial(self._pace, follower, stream),
            )  # fmt: skip
        except SnapshotRevoked as error:
            complete = False
            log.warning(
                "group %d: the snapshot to replica %d will start over: %s",
                self._gid, follower, error,
            )  # fmt: skip
        log.info(
            "group %d: snapshot %d to replica %d %s", self._gid, last.index, follower,
            "sent" if complete else "aborted",
        )  # fmt: skip
        if self.streams.get(follower) is stream:
            stream.sent = complete
            self.abort_count = 0 if complete else self.abort_count
            if not complete:
                del self.streams[follower]
            if self._core.term == stream.term:
                self._run_guarded(partial(self._core.report_snapshot, follower, complete))
        self._wake()

    async def _pace(self, follower: ReplicaId, stream: Stream, size: int) -> None:
        """Charge a chunk to the budget, and wait for it unless the group needs the follower.

        This is decided for each chunk, because a move becomes a repair when a voter fails.
        """
        if self.pacer is None:
            return
        core, now = self._core, self._loop.time()
        if stream.may_pause and is_optional_move(
            core.membership, follower, lambda voter: core.is_active(voter, now)
        ):
            await self.pacer.pause(0.0, size)
        else:
            self.pacer.charge(0.0, size)

    def stop_pacing(self) -> None:
        """Send the rest of the current streams at full speed."""
        for stream in self.streams.values():
            stream.may_pause = False

    def handle_reply(self, reply: ChunkReply) -> None:
        """Pass a follower's chunk reply to its stream."""
        stream = self.streams.get(reply.source)
        if stream is not None:
            stream.sender.handle_reply(reply)

    def limit_compaction(self, index: Index) -> Index:
        """Return the highest index up to `index` that can be compacted despite active streams."""
        for follower, stream in list(self.streams.items()):
            if stream.sent and self._match(follower) >= index:
                self._close_stream(follower)  # the entries it still needs are retained anyway
        floor = self.floor
        return index if floor is None else min(index, floor)

    def abort_streams(self, floor: Index) -> None:
        """Abort the streams whose followers need the log from `floor` or earlier.

        The core then probes those followers again.
        """
        self.abort_count += 1
        for follower, stream in list(self.streams.items()):
            if max(stream.floor, self._match(follower) if stream.sent else 0) <= floor:
                log.warning(
                    "group %d: aborting the snapshot to replica %d to limit log growth, "
                    "because the transfer is slower than the group's writes", self._gid, follower,
                )  # fmt: skip
                self._close_stream(follower)
                self._core.report_snapshot(follower, ok=False)
        self._wake()

    def close_obsolete(self) -> None:
        """End obsolete streams, which hold disk space and prevent log compaction."""
        for follower, stream in list(self.streams.items()):
            if self._is_obsolete(follower, stream):
                self._close_stream(follower)

    def _is_obsolete(self, follower: ReplicaId, stream: Stream) -> bool:
        """Return whether a stream is obsolete.

        That is the case if the term has changed or the leader no longer tracks the follower. A
        completed stream is also obsolete once the follower has caught up or stopped responding.
        """
        progress = self._core.progress.get(follower)
        if progress is None or stream.term != self._core.term:
            return True
        timeout = CHUNK_ATTEMPTS_MAX * self._core.config.snapshot_reply_seconds
        return stream.sent and (
            progress.match >= self._core.commit
            or self._loop.time() - progress.last_contact > timeout
        )

    def _close_stream(self, follower: ReplicaId) -> None:
        stream = self.streams.pop(follower, None)
        if stream is not None and stream.task is not None:
            stream.task.cancel()

    # Receiving

    def receive_chunk(self, chunk: SnapshotChunk) -> None:
        """Stage a chunk, and pass the snapshot to the core once it is complete."""
        if chunk.term < self._core.term:
            return
        if self.receiver.staged is not None:
            return  # the core has already decided, and the next turn will act on it
        try:
            next_chunk = self.receiver.receive_chunk(chunk)
        except BadChunk as error:
            log.warning(
                "group %d: rejected a snapshot from replica %d: %s", self._gid, chunk.source, error
            )
            self.receiver.abort()
            next_chunk = -1
        if self.pacer is not None:
            self.pacer.charge(0.0, len(chunk.data))
        reply = ChunkReply(self._id, chunk.source, chunk.stream, next_chunk)
        backpressure: asyncio.Future[Any] | None = self._store.backpressure
        if backpressure is None and self.pacer is not None:
            backpressure = self.pacer.reserve(len(chunk.data))
        if backpressure is None:
            self._post(reply)
        else:  # backpressure: delay the reply until the disk has caught up
            backpressure.add_done_callback(lambda _: self._run_guarded(partial(self._post, reply)))
        self._offer_staged(chunk)

    def _offer_staged(self, last: SnapshotChunk) -> None:
        """Step `InstallSnapshot` if this chunk completed the snapshot."""
        if self.receiver.staged is not None:
            message = InstallSnapshot(last.source, self._id, last.term, self.receiver.staged)
            self._run_guarded(partial(self._core.step, message, self._loop.time()))
