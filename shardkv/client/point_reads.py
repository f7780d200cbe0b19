"""Reads for a gateway that must know at which instant, or since when, keys had their state.

These calls ask the presumed leaders once, and never retry. If anything is unusual, such as a lock,
a redirect or a 0.9.0 leader, they return less, and the caller takes its general path.

**Invariant: the rows of a snapshot all existed at one instant during the call.** A leader reads one
frame from one state. Several frames are consistent in either of two cases:

- Each reply has an applied index that its group had already reported before the call. None of the
  groups has changed since then, so all rows held when the call began.
- All keys are read again once the last reply has arrived, and each has the same `GetVersioned`
  version. No key has changed, even if it is absent, so all rows held between the two rounds.

A cross-group transaction cannot be half visible, because the keys that it has yet to write are
locked.
"""

import asyncio
from collections import defaultdict, deque
from collections.abc import Callable, Sequence
from typing import Final, NamedTuple

from labrpc.errors import RpcError
from raft.host.background import cancel_and_wait
from raft.types import GroupId
from shardctrler.types import NO_GROUP
from shardkv.client.engine.leader_link import CALL_SECONDS, FRAME_OPERATIONS
from shardkv.client.engine.leaders import LeaderMoved
from shardkv.client.engine.operations import Operations
from shardkv.protocol.causal_tokens import ShardPosition
from shardkv.protocol.change_feed import (
    CHANGE_FEED,
    CaughtUp,
    ChangeFeedRequest,
    WatchPosition,
    decode_feed_reply,
    encode_feed_request,
)
from shardkv.protocol.kv import (
    KV_TXN,
    BadFrame,
    FailureReason,
    GetVersioned,
    Reply,
    Result,
    Status,
    TtlRow,
    decode_reply,
    encode_frame,
)

SNAPSHOT_KEYS_MAX: Final = 16 * FRAME_OPERATIONS
"""Limits the replies, and thus the memory, of one snapshot."""
_new: Final = tuple.__new__  # Half the cost of a NamedTuple's constructor.


class _Part(NamedTuple):
    """Keys that must be read in one frame."""

    keys: list[bytes]
    wants_values: bool
    reply: "asyncio.Future[tuple[Sequence[Result], int]]"
    """The leader's results, if there are any, and its applied index."""


class PointReads:
    """The reads of one client. In their rows, an absent key has the version of `GetVersioned`."""

    def __init__(self, engine: Operations) -> None:
        self._engine = engine
        self._applied: dict[GroupId, int] = {}  # From the latest reply of each group.
        self._queues: defaultdict[GroupId, deque[_Part]] = defaultdict(deque)
        self._senders: dict[GroupId, asyncio.Task[None]] = {}

    def by_group(self, keys: Sequence[bytes]) -> dict[GroupId, list[bytes]]:
        """Return the keys that each group is believed to serve."""
        routing = self._engine.shared.view.routing
        if routing is None:
            return {NO_GROUP: [*keys]}
        shards = [*map(routing, keys)]
        owners = self._engine.locate(shards)
        found: dict[GroupId, list[bytes]] = {}
        for key, shard in zip(keys, shards, strict=True):
            found.setdefault(owners[shard], []).append(key)
        return found

    async def read(self, keys: Sequence[bytes], *, values: bool = True) -> dict[bytes, TtlRow]:
        """Return the rows of those keys that can be read at once, each at an instant of its own."""
        return (await self._read_parts(self._split(keys), values=values))[0]

    async def snapshot(self, keys: Sequence[bytes]) -> dict[bytes, TtlRow]:
        """Return the rows of distinct keys at one instant, or no rows."""
        if len(keys) > SNAPSHOT_KEYS_MAX:
            return {}
        parts = self._split(keys)
        rows, is_unchanged = await self._read_parts(parts, values=True)
        if len(rows) < len(keys):
            return {}
        if len(parts) > 1 and not is_unchanged:
            later, _ = await self._read_parts(parts, values=False)
            for key, (value, version, _) in rows.items():
                row = later.get(key)
                if row is None or row.version != version or (row.value is None) != (value is None):
                    return {}
        return rows

    async def unchanged_until(
        self, key: bytes, since: ShardPosition | None
    ) -> ShardPosition | None:
        """Return the current position of a key's shard, unless the key may have changed.

        Args:
            since: An earlier result. With None, the leader starts to track changes.
        """
        routing, config = self._engine.shared.view.routing, self._engine.config
        assert routing is not None and config is not None, "the caller must have read the key"
        ((shard, gid),) = self._engine.locate([routing(key)]).items()
        positions = (WatchPosition((shard,), since),)
        body = encode_feed_request(ChangeFeedRequest(gid, config.number, 0, key, True, positions))
        reply = await self._call(gid, CHANGE_FEED, body, decode_feed_reply)
        if reply is None or reply.rows or not reply.parts:
            return None
        result = reply.parts[0].result
        return ShardPosition(result.epoch, reply.applied) if isinstance(result, CaughtUp) else None

    async def close(self) -> None:
        await cancel_and_wait(*self._senders.values())

    def _split(self, keys: Sequence[bytes]) -> list[tuple[GroupId, list[bytes]]]:
        return [
            (gid, some[at : at + FRAME_OPERATIONS])
            for gid, some in self.by_group(keys).items()
            for at in range(0, len(some), FRAME_OPERATIONS)
        ]

    async def _read_parts(
        self, parts: Sequence[tuple[GroupId, list[bytes]]], *, values: bool
    ) -> tuple[dict[bytes, TtlRow], bool]:
        """Return the rows that could be read, and whether no group has changed since the call."""
        loop = asyncio.get_running_loop()
        queued: list[tuple[_Part, int | None]] = []
        for gid, keys in parts:
            part = _Part(keys, values, loop.create_future())
            queued.append((part, self._applied.get(gid)))
            self._queues[gid].append(part)
            if gid not in self._senders:
                self._senders[gid] = loop.create_task(self._send_frames(gid))
        rows: dict[bytes, TtlRow] = {}
        is_unchanged = True
        try:
            for part, before in queued:
                results, applied = await part.reply
                is_unchanged = is_unchanged and applied == before
                for key, row in zip(part.keys, results, strict=False):
                    if type(row) is TtlRow:
                        rows[key] = row
        finally:
            for part, _ in queued:
                part.reply.cancel()  # The parts of a canceled call are not sent.
        return rows, is_unchanged

    async def _send_frames(self, gid: GroupId) -> None:
        """Send one frame at a time. The reads that arrive meanwhile share the next."""
        queue = self._queues[gid]
        try:
            while queue:
                parts = [queue.popleft()]
                count = len(parts[0].keys)
                while queue and (count := count + len(queue[0].keys)) <= FRAME_OPERATIONS:
                    parts.append(queue.popleft())
                if parts := [part for part in parts if not part.reply.done()]:
                    await self._send_frame(gid, parts)
        finally:
            del self._senders[gid]

    async def _send_frame(self, gid: GroupId, parts: list[_Part]) -> None:
        queue, config = self._queues[gid], self._engine.config
        reads = [
            _new(GetVersioned, (key, True, wants_values, True))
            for keys, wants_values, _ in parts
            for key in keys
        ]
        frame = encode_frame(gid, 0 if config is None else config.number, reads)
        reply = await self._call(gid, KV_TXN, frame, decode_reply) or Reply(Status.BUSY)
        if reply.applied:  # A reply lacks it if the node has refused some of the reads.
            self._applied[gid] = reply.applied
        if not reply.results:  # The queued reads must not each wait for the same failure.
            parts += queue
            queue.clear()
        end = 0
        for part in parts:
            start, end = end, end + len(part.keys)
            results = reply.results[start:end]
            if start and results and results[-1] is FailureReason.REPLY_FULL:
                queue.append(part)
            elif not part.reply.done():  # Otherwise its caller was canceled.
                part.reply.set_result((results, reply.applied))

    async def _call[T](
        self, gid: GroupId, method: str, body: bytes, decode: Callable[[bytes], T]
    ) -> T | None:
        """Return the reply of the group's presumed leader, or None if there is none."""
        network = self._engine.network
        to = network.leaders.known.get(gid)
        if to is None:
            return None
        try:
            return decode(
                await network.leaders.call(network.transport, gid, to, method, body, CALL_SECONDS)
            )
        except RpcError, LeaderMoved, BadFrame:
            return None
