"""The snapshots that one replica sends and takes, while the core runs on beside them.

The core says that a follower needs one, and decides on what has come in whole. `snapshot_stream.py`
moves the bytes. Here is what lies between: which streams there are, when one is over, and how much
of the log their followers still need.
"""

import asyncio
import logging
from collections.abc import Callable, Coroutine
from dataclasses import dataclass
from functools import partial
from typing import Any

from raft.core.messages import InstallSnapshot
from raft.errors import BadChunk
from raft.host.quiescence import QuiescentRaft
from raft.host.snapshot_stream import (
    REPEATS_MAX,
    ChunkReply,
    SnapshotChunk,
    SnapshotReceiver,
    SnapshotSender,
)
from raft.ports import StateStore
from raft.types import GroupId, Index, ReplicaId, Term

log = logging.getLogger("raft.replica")


@dataclass(slots=True)
class Stream:
    """A snapshot on its way out. It lives and dies with the leadership that began it.

    Its follower needs the log from `floor` on just when all of it was sent. So it is kept until the
    follower has come near the end: else the log might be cut meanwhile, and where a group is
    written to steadily one snapshot would follow the other for ever.
    """

    sender: SnapshotSender
    term: Term
    floor: Index
    sent: bool = False
    task: "asyncio.Task[None] | None" = None


class SnapshotTransfers:
    """Of one replica in one life.

    Args:
        boot: A number no earlier life of this node used; it orders the streams.
        post: Sends a chunk or its reply, and asks for a turn of the replica.
        wake: Asks for a turn of the replica.
        guarded: Does something that stops the replica if it fails.
        spawn: Runs a task that ends with the replica.
    """

    __slots__ = (
        "__dict__", "_core", "_gid", "_guarded", "_id", "_loop", "_post", "_spawn", "_store",
        "_wake", "given_up", "receiver", "stream_number", "streams",
    )  # fmt: skip

    def __init__(
        self,
        gid: GroupId,
        replica: ReplicaId,
        core: QuiescentRaft,
        store: StateStore,
        boot: int,
        *,
        post: Callable[[SnapshotChunk | ChunkReply], None],
        wake: Callable[[], None],
        guarded: Callable[[Callable[[], object]], None],
        spawn: Callable[[Coroutine[Any, Any, None]], "asyncio.Task[None]"],
    ) -> None:
        self._gid, self._id = gid, replica
        self._core = core
        self._store = store
        self._post, self._wake = post, wake
        self._guarded, self._spawn = guarded, spawn
        self._loop = asyncio.get_running_loop()
        self.receiver = SnapshotReceiver(store)
        self.streams: dict[ReplicaId, Stream] = {}
        """By follower."""
        self.given_up = 0
        """How many streams were given up since one was sent whole."""
        self.stream_number = boot << 32
        """Of the last one; no earlier life used a higher one."""

    # Out

    @property
    def floor(self) -> Index | None:
        """The lowest index from which a follower that gets a snapshot still needs the log."""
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
        """The core asks once each time a follower comes to need one; so whatever stream there is
        to it still is of no use any more."""
        self._end(follower)
        config = self._core.config
        sender = SnapshotSender(config.snapshot_reply_seconds, config.snapshot_chunk_bytes_max)
        stream = Stream(sender, self._core.term, floor=self._store.applied.index)
        self.streams[follower] = stream
        stream.task = self._spawn(self._run(follower, stream))

    async def _run(self, follower: ReplicaId, stream: Stream) -> None:
        capture = self._store.capture()
        last = capture.meta.last
        self.stream_number += 1
        complete = await stream.sender.run(
            capture, self.stream_number, self._id, follower, stream.term, self._post
        )
        log.info(
            "group %d: snapshot %d to replica %d %s", self._gid, last.index, follower,
            "sent" if complete else "aborted",
        )  # fmt: skip
        if self.streams.get(follower) is stream:
            stream.sent = complete
            self.given_up = 0 if complete else self.given_up
            if not complete:
                del self.streams[follower]
            if self._core.term == stream.term:
                self._guarded(partial(self._core.report_snapshot, follower, complete))
        self._wake()

    def answered(self, reply: ChunkReply) -> None:
        """A follower has taken a chunk, or refused it."""
        stream = self.streams.get(reply.source)
        if stream is not None:
            stream.sender.answered(reply)

    def may_cut(self, index: Index) -> Index:
        """How much of the log may be cut, of all up to `index`: not what a follower needs next."""
        for follower, stream in list(self.streams.items()):
            if stream.sent and self._match(follower) >= index:
                self._end(follower)  # what it still needs is kept for everybody
        floor = self.floor
        return index if floor is None else min(index, floor)

    def give_up(self, floor: Index) -> None:
        """End the snapshots whose followers need the log from `floor` on or from before; the core
        then finds out anew what they need."""
        self.given_up += 1
        for follower, stream in list(self.streams.items()):
            if max(stream.floor, self._match(follower) if stream.sent else 0) <= floor:
                log.warning(
                    "group %d: aborting the snapshot to replica %d to limit log growth, "
                    "because the transfer is slower than the group's writes", self._gid, follower,
                )  # fmt: skip
                self._end(follower)
                self._core.report_snapshot(follower, ok=False)
        self._wake()

    def end_stale(self) -> None:
        """End what is over: each stream holds disk space and the log's tail."""
        for follower, stream in list(self.streams.items()):
            if self._is_over(follower, stream):
                self._end(follower)

    def _is_over(self, follower: ReplicaId, stream: Stream) -> bool:
        """Whether another term has begun, which takes no chunk of this one, or no member waits for
        it; or it was sent, and the follower has caught up since, or fallen silent."""
        progress = self._core.progress.get(follower)
        if progress is None or stream.term != self._core.term:
            return True
        patience = REPEATS_MAX * self._core.config.snapshot_reply_seconds
        return stream.sent and (
            progress.match >= self._core.commit or self._loop.time() - progress.heard > patience
        )

    def _end(self, follower: ReplicaId) -> None:
        stream = self.streams.pop(follower, None)
        if stream is not None and stream.task is not None:
            stream.task.cancel()

    # In

    def take(self, chunk: SnapshotChunk) -> None:
        """Stage a chunk, and let the core decide on the snapshot once it is whole."""
        if chunk.term < self._core.term:
            return
        if self.receiver.staged is not None:
            return  # the core has decided on it, and the turn that carries it out is yet to come
        try:
            expects = self.receiver.take(chunk)
        except BadChunk as error:
            log.warning(
                "group %d: rejected a snapshot from replica %d: %s", self._gid, chunk.source, error
            )
            self.receiver.abort()
            expects = -1
        reply = ChunkReply(self._id, chunk.source, chunk.stream, expects)
        relief = self._store.relief
        if relief is None:
            self._post(reply)
        else:  # the next chunk comes when the disk has room for it
            relief.add_done_callback(lambda _: self._guarded(partial(self._post, reply)))
        self._offer_staged(chunk)

    def _offer_staged(self, last: SnapshotChunk) -> None:
        """Let the core decide on a snapshot that this chunk has made whole, if it has."""
        if self.receiver.staged is not None:
            whole = InstallSnapshot(last.source, self._id, last.term, self.receiver.staged)
            self._guarded(partial(self._core.step, whole, self._loop.time()))
