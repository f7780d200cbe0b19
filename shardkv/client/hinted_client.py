"""A client's reads and writes with `consistency="one"` (hinted handoff).

Calls go one way: `AsyncStore` calls `HintedClient`, which sends each request to a single node
through `HintNodes` or else to the key's group. Both record the outcome in `OwnWrites`, which only
holds state.
"""

from collections import deque
from collections.abc import Awaitable, Callable, Sequence
from typing import TYPE_CHECKING, Final, cast

from shardkv.client.engine.operation import Pending
from shardkv.client.engine.operations import Operations
from shardkv.client.txn.transaction import (
    Write,
)
from shardkv.common.types import KeyVersion, Row
from shardkv.protocol.commands import (
    BaseVersion,
    Op,
    Removal,
)
from shardkv.protocol.hinted_handoff import (
    HintedOp,
    HintedReply,
    HintedStatus,
    HintedWriteResult,
)

if TYPE_CHECKING:
    from shardkv.client.hint_nodes import HintNodes
    from shardkv.client.own_writes import Acknowledged

ACKNOWLEDGED_MAX: Final = 4_096
"""Number of recent ordinary writes that a later hinted write of this client can supersede."""

HintSender = Callable[[HintedOp, bytes, bytes | None, float], Awaitable[HintedReply | None]]
"""The signature of `HintNodes.request`."""


class HintedClient:
    """Runs one client's `consistency="one"` requests, and tracks the writes that they supersede.

    Attributes:
        acknowledged: The client's latest ordinary writes. Any thread may append to it.
        hint_nodes: Selects the node for each request. It is created by the first request, and from
            then on every other read must go through `read_from_group`.
    """

    def __init__(self, engine: Operations) -> None:
        self._engine = engine
        self._sender: HintSender | None = None
        self.acknowledged: Acknowledged = deque(maxlen=ACKNOWLEDGED_MAX)
        self.hint_nodes: HintNodes | None = None

    @property
    def tracks_reads(self) -> bool:
        """Whether `OwnWrites` must see every read, because this client has used hinted writes."""
        return self.hint_nodes is not None

    async def close(self) -> None:
        if self.hint_nodes is not None:
            await self.hint_nodes.close()

    def use_node(self, node: HintSender) -> None:
        """Send all `consistency="one"` requests to this node instead of searching for one."""
        self._sender = node

    async def request(
        self, act: HintedOp, key: bytes, value: bytes | None, timeout: float | None
    ) -> HintedReply | None:
        """Send a read or write that needs no quorum to a single node.

        Returns:
            The response, or None if the caller must use the key's group (see `HintNodes.request`).
        """
        self._engine.check_open()
        seconds = self._engine.resolve_timeout(timeout)
        if self._sender is None and (nodes := self._engine.shared.view.nodes) is not None:
            from shardkv.client.hint_nodes import HintNodes  # Imported on first use.
            from shardkv.client.own_writes import OwnWrites

            own = OwnWrites(self.acknowledged, self._engine.network.rng)
            self.hint_nodes = HintNodes(self._engine.network.transport, nodes, own)
            self._sender = self.hint_nodes.request
        if self._sender is None or not seconds > 0:
            return None
        if self.hint_nodes is not None:  # A failover needs more nodes than the initial endpoints.
            self._engine.discover_nodes()
        return await self._sender(act, key, value, seconds)

    async def write(self, pending: Pending, timeout: float | None) -> HintedWriteResult:
        """Send a put or a delete. The result names the node that stores it if it was hinted."""
        name, is_delete = pending.key, pending.op is Op.DELETE
        assert name is not None, "a write has a key"
        hinted_op, data = (HintedOp.DELETE, None) if is_delete else (HintedOp.PUT, pending.value)
        reply = await self.request(hinted_op, name, data, timeout)
        if reply is None:
            version = await self._write_to_group(name, data, pending, timeout)
            return HintedWriteResult(KeyVersion(0) if is_delete else version)
        return HintedWriteResult(
            reply.version, reply.node if reply.status is HintedStatus.HINTED else ""
        )

    async def _write_to_group(
        self, key: bytes, value: bytes | None, pending: Pending, timeout: float | None
    ) -> KeyVersion:
        """Send a write that no single node took to the key's group, and record its result."""
        if self.hint_nodes is None or self.hint_nodes.knows_prefixes:
            version: KeyVersion = await self._engine.run(pending, timeout)
            self.record_write(key, version, value is None)
            return version
        own_writes = self.hint_nodes.own_writes  # The key may accept hinted writes.
        own = own_writes.begin_write(key)
        done: KeyVersion = await self._engine.run(pending, timeout)
        base = (
            BaseVersion(KeyVersion(0), done or own.base.position)
            if value is None
            else BaseVersion(done)
        )
        reply = HintedReply(HintedStatus.DONE, base.version, base=base)
        own_writes.record_ack(key, own.stamp, value, reply)
        return done

    async def read_from_group(self, key: bytes, pending: Pending, timeout: float | None) -> Row:
        """Send a read to the key's group, and record its result. Requires `tracks_reads`."""
        assert self.hint_nodes is not None, "only a client that has used hinted writes tracks reads"
        own_writes = self.hint_nodes.own_writes
        before = own_writes.last(key)
        row: Row = await self._engine.run(pending, timeout)
        own_writes.record_read(key, before, row)
        return row

    def record_write(self, key: bytes | None, version: KeyVersion, is_delete: bool) -> None:
        """Record an acknowledged write for `OwnWrites`, except a delete that left no tombstone."""
        if version:
            self.acknowledged.append((key, version, is_delete))

    def record_writes(self, writes: Sequence[Write], versions: Sequence[int]) -> None:
        """Record acknowledged writes for `OwnWrites`."""
        pairs = zip(writes, cast("Sequence[KeyVersion]", versions), strict=True)
        self.acknowledged.extend(
            [(write.key, new, type(write) is Removal) for write, new in pairs if new]
        )
