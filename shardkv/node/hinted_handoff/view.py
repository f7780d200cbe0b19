"""The state of a key as this node knows it, which is the base of the hinted writes it accepts.

Reads with `consistency="one"` return the same state, so a hinted write replaces only what a read
through this node shows. The state comes from a local replica or, if there is none, from any replica
that responds. A replica may lag behind a write that this node has acknowledged, so the node also
remembers its recent writes.

An ordinary read does not show who wrote a key or when it was deleted, so a client cannot tell from
its result whether the node is behind the client's own write. A reader that sends a stamp therefore
never gets such a result.
"""

import asyncio
from contextlib import suppress
from typing import Final

from labrpc.errors import RpcError
from labrpc.transport import Address
from raft.host.background import cancel_and_wait
from shardkv.client.engine.operations import Operations
from shardkv.client.engine.row_reads import read_row, read_stale_row
from shardkv.common.limits import MIB
from shardkv.common.routing import Routing
from shardkv.common.types import Row
from shardkv.errors import ShardKVError, Unavailable
from shardkv.node.hinted_handoff.replicas import KeyState, Replicas
from shardkv.node.hinted_handoff.writes import Hint
from shardkv.protocol.commands import NO_STAMP, BaseVersion, WriteStamp
from shardkv.protocol.hinted_handoff import (
    HINT,
    HintedOp,
    HintedRequest,
    HintedStatus,
    decode_hinted_reply,
)
from shardkv.protocol.kv import BadFrame, encode_message

REMOTE_READ_SECONDS: Final = 1.0
"""How long the node waits for another node's replica."""
PEEK_SECONDS: Final = 0.5
HEDGE_SECONDS: Final = 0.02
"""How long one member has to respond before the next one is queried as well."""
RECENT_BYTES_MAX: Final = 8 * MIB
"""Memory limit for the node's cache of its recent writes."""
KEY_OVERHEAD_BYTES: Final = 200
"""Approximate memory used per key, besides the key and its values."""


class NodeView:
    """One node's view of keys, which does not require a quorum.

    Args:
        engine: Reads keys of which this node has no replica.
    """

    def __init__(self, replicas: Replicas, engine: Operations, routing: Routing) -> None:
        self._replicas = replicas
        self._engine = engine
        self._network = engine.network
        self._routing = routing
        self._recent: dict[bytes, KeyState] = {}  # oldest first
        self._recent_bytes = 0

    async def key_state(
        self, key: bytes, seconds: float = REMOTE_READ_SECONDS, reader: WriteStamp = NO_STAMP
    ) -> KeyState:
        """Return the newest state of a key that this node can find.

        Args:
            reader: The stamp of the reading client's last write. Another node reveals the state's
                writer only if it is that client.

        Raises:
            Unavailable: The node has no replica, none responds, and it has not written the key.
        """
        if (found := self.local_state(key)) is not None:
            return found
        try:
            found = await self._read_remote(key, seconds, reader)
        except ShardKVError:
            if key not in self._recent:
                raise
            return self._recent[key]
        return found.or_newer(self._recent.get(key))

    def local_state(self, key: bytes) -> KeyState | None:
        """Like `key_state`, but return None if this node has no replica of the key."""
        found = self._replicas.key_state(key)
        return None if found is None else found.or_newer(self._recent.get(key))

    async def read(
        self, key: bytes, seconds: float, reader: WriteStamp, *, has_quorum: bool
    ) -> KeyState:
        """Like `key_state`, but without a local replica, confirm a cached write with the group."""
        found = await self.key_state(key, seconds, reader)
        if has_quorum and found is self._recent.get(key) and self._replicas.key_state(key) is None:
            with suppress(ShardKVError):  # the cached write is still a valid result
                row = await read_row(self._engine, key, seconds)
                if found is self._recent.get(key) and row.version != found.base.version:
                    self._evict(key)
                    return found if reader.writer else _state_from_row(row)
        return found

    def record_write(self, key: bytes, write: Hint, result: BaseVersion) -> None:
        """Remember that a write through this node left the key in this state."""
        self._evict(key)
        self._recent[key] = KeyState(write.value, result, result.position, write.stamp)
        self._recent_bytes += size_of(key, len(write.value or b""))
        while self._recent_bytes > RECENT_BYTES_MAX:
            self._evict(next(iter(self._recent)))

    def _evict(self, key: bytes) -> None:
        state = self._recent.pop(key, None)
        if state is not None:
            self._recent_bytes -= size_of(key, len(state.value or b""))

    async def _read_remote(self, key: bytes, seconds: float, reader: WriteStamp) -> KeyState:
        """Read a key from any node that has a replica of it."""
        try:
            async with asyncio.timeout(seconds):
                while (found := await self._peek_any(key, reader)) is None:
                    # This read also refreshes the configuration if the shard has moved.
                    row = await read_stale_row(self._engine, key)
                    if not reader.writer:
                        return _state_from_row(row)
                    await asyncio.sleep(HEDGE_SECONDS)
                return found
        except TimeoutError:
            raise Unavailable(
                "this node has no replica of the key, and no other replica responded"
            ) from None

    async def _peek_any(self, key: bytes, reader: WriteStamp) -> KeyState | None:
        """Query the members of the key's group, the leader first, and return the first result."""
        view = await self._network.view(False, True)
        if view is None:
            return None
        gid = view.config.shards[self._routing(key)]
        leader = self._network.leaders.known.get(gid)
        members = sorted(self._network.members(view, gid), key=lambda member: member != leader)
        finished: asyncio.Queue[asyncio.Task[KeyState | None]] = asyncio.Queue()
        peeks = [
            asyncio.create_task(self._peek(member, key, reader, HEDGE_SECONDS * rank))
            for rank, member in enumerate(members)
        ]
        for peek in peeks:
            peek.add_done_callback(finished.put_nowait)
        try:
            for _ in peeks:
                if found := (await finished.get()).result():
                    return found
        finally:
            await cancel_and_wait(*peeks)
        return None

    async def _peek(
        self, node: Address, key: bytes, reader: WriteStamp, delay: float
    ) -> KeyState | None:
        await asyncio.sleep(delay)
        peek = HintedRequest(HintedOp.PEEK, key, None, 1, stamp=reader)
        request = encode_message(peek)
        try:
            body = await self._network.transport.call(node, HINT, request, timeout=PEEK_SECONDS)
            reply = decode_hinted_reply(body)
        except RpcError, BadFrame:
            return None  # another member may respond
        if reply.status is HintedStatus.SUPERSEDED:  # the state is an earlier write of the reader
            return KeyState(reply.value, reply.base, reply.changed_at, WriteStamp(reader.writer, 0))
        return (
            KeyState(reply.value, reply.base, reply.changed_at)
            if reply.status is HintedStatus.DONE
            else None
        )


def size_of(key: bytes, value_bytes: int) -> int:
    """Estimate the memory used by a key and its values."""
    return KEY_OVERHEAD_BYTES + len(key) + value_bytes


def _state_from_row(row: Row) -> KeyState:
    return KeyState(row.value, BaseVersion(row.version), row.version or None)
