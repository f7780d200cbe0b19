"""A backup process's access to the cluster: finding replicas, and reading their snapshots."""

import asyncio
from collections.abc import AsyncGenerator, Iterable
from contextlib import suppress
from typing import Any, Final, NamedTuple

from labrpc.errors import RpcError, Unknown, Unreachable
from labrpc.transport import Address, Transport
from raft.types import EntryId, GroupId, Index, Term
from shardctrler.client import ControllerClient
from shardctrler.types import View
from shardkv.cluster.admin.operator import Operator
from shardkv.common.limits import MIB
from shardkv.diagnosis.ask_nodes import call_node, try_call
from shardkv.diagnosis.survey import STATUS_SECONDS
from shardkv.protocol import admin
from shardkv.protocol.admin import BadAdmin, ReplicaStatus, Statuses
from shardkv.protocol.backup import (
    CLOSE,
    LOAD,
    NEXT,
    OPEN,
    CloseSnapshot,
    NamedGroup,
    NextChunk,
    NodeLoad,
    SnapshotOpened,
)
from shardkv.util.rate_limit import RateLimit

CALL_SECONDS: Final = 5.0
QUERY_SECONDS: Final = 3.0
"""How long to wait for one replica of the controller, which may be far away."""
CLOSE_SECONDS: Final = 1.0
KEEPALIVE_SECONDS: Final = 20.0
KEEPALIVES_MAX: Final = 30
"""A target that takes longer than these for one write loses the snapshot."""
BUSY_MIB_PER_SECOND: Final = 24
"""The default limit on reads from nodes that have clients. At this rate, 1 GB takes 43 seconds."""
LOAD_SECONDS: Final = 0.1
"""How long a node's report of its load stays valid."""


class TryAgain(Exception):
    """The cluster cannot provide what was asked for now. A later attempt may succeed."""


class SnapshotSource(NamedTuple):
    """A snapshot that a node has pinned for this backup."""

    gid: GroupId
    to: Address  # the node's address
    opened: SnapshotOpened
    nodes: tuple[str, ...]  # the nodes of the group's voters

    @property
    def last(self) -> EntryId:
        return EntryId(Index(self.opened.index), Term(self.opened.term))


class Survey(NamedTuple):
    """The controller's view, and what each node reported right afterward."""

    view: View
    seen: Statuses
    addresses: dict[str, str]

    def replicas(self, gid: GroupId, uuid: bytes) -> list[tuple[Address, ReplicaStatus]]:
        """Return a group's running voters, best source first. An empty `uuid` matches any.

        Followers come before the leader, which is busier. Their order depends on the group, so
        that the groups are not all read from one node.
        """
        voters = [
            (Address(self.addresses[node]), replica)
            for node, status in sorted(self.seen.items())
            if status is not None
            and (replica := status.replica(gid)) is not None
            and not replica.stopped
            and uuid in (b"", replica.uuid)
            and any(voter.node == node for voter in replica.voters)
        ]
        followers = [pair for pair in voters if not pair[1].leads]
        at = gid % max(len(followers), 1)
        return followers[at:] + followers[:at] + [pair for pair in voters if pair[1].leads]

    def leader(self, gid: GroupId, uuid: bytes) -> tuple[Address, ReplicaStatus] | None:
        """Return a group's leader. If several replicas claim to be, the latest term wins."""
        leaders = [pair for pair in self.replicas(gid, uuid) if pair[1].leads]
        return max(leaders, key=lambda pair: pair[1].term, default=None)


class ClusterAccess:
    """The calls that all kinds of backup make.

    Args:
        rate: The limit on the bytes of snapshots that are read per second. With None, only reads
            from nodes that have clients are limited, to `BUSY_MIB_PER_SECOND` in total.
    """

    def __init__(
        self, transport: Transport, controller: ControllerClient, rate: RateLimit | None
    ) -> None:
        self.transport = transport
        self._controller = controller
        self._rate = rate or RateLimit(BUSY_MIB_PER_SECOND * MIB)
        self._limits_idle_nodes = rate is not None
        self._loads: dict[Address, tuple[float, bool]] = {}  # when a node was asked; if it was busy

    async def survey(self) -> Survey:
        """Ask the controller and all nodes. Raise `ShardCtrlerError` without the controller."""
        loop = asyncio.get_running_loop()
        began = loop.time()
        view = await self._controller.newest(attempt_seconds=QUERY_SECONDS)
        seconds = STATUS_SECONDS + min(loop.time() - began, QUERY_SECONDS)
        addresses = {node: at for node, at in view.directory.client_addresses().items() if at}
        for gid in view.config.groups:
            for member in view.directory.members(gid):
                addresses.setdefault(str(member.node), member.address)
        return Survey(view, await Operator(self.transport, addresses).observe(seconds), addresses)

    async def call[T: tuple[Any, ...]](
        self, to: str, method: str, kind: type[T], request: tuple[Any, ...]
    ) -> T:
        """Send a request to a node. Raise `RpcError` or `BadAdmin` if it fails."""
        return await call_node(self.transport, to, method, kind, request, seconds=CALL_SECONDS)

    async def open_snapshot(self, survey: Survey, gid: GroupId, uuid: bytes) -> SnapshotSource:
        """Pin a snapshot of a group, preferably on a follower. Raise `TryAgain` if none can."""
        reason = "no replica responded"
        for to, replica in survey.replicas(gid, uuid):
            try:
                opened = await self.call(to, OPEN, SnapshotOpened, NamedGroup(gid, uuid))
            except (RpcError, BadAdmin) as error:
                reason = f"{to}: {error}"
            else:
                return SnapshotSource(gid, to, opened, tuple(one.node for one in replica.voters))
        raise TryAgain(f"group {gid}: {reason}")

    async def chunks(self, source: SnapshotSource) -> AsyncGenerator[bytes]:
        """Yield a snapshot's chunks. The caller must stop after the final one.

        Raises:
            RpcError: The node failed.
        """
        number = 0
        while True:
            body = admin.encode(NextChunk(source.opened.stream, number))
            try:
                chunk = await self.transport.call(source.to, NEXT, body, timeout=CALL_SECONDS)
            except Unreachable, Unknown:  # The node keeps its last chunk for a retry.
                chunk = await self.transport.call(source.to, NEXT, body, timeout=CALL_SECONDS)
            keepalive = asyncio.ensure_future(self._keep_pinned(source.to, body))
            try:
                if self._limits_idle_nodes or await self._is_busy(source.to):
                    await self._rate.acquire(len(chunk))
                yield chunk
            finally:
                keepalive.cancel()
            number += 1

    async def _is_busy(self, node: Address) -> bool:
        """Return whether a node has clients. One that does not say, such as 0.9.0, has them."""
        clock = asyncio.get_running_loop().time
        if node not in self._loads or clock() - self._loads[node][0] > LOAD_SECONDS:
            load = await try_call(self.transport, node, LOAD, NodeLoad, seconds=CALL_SECONDS)
            self._loads[node] = clock(), load is None or bool(load.is_busy)
        return self._loads[node][1]

    async def _keep_pinned(self, to: Address, last_request: bytes) -> None:
        """Repeat a request while the caller is busy, so that the node keeps the snapshot."""
        for _ in range(KEEPALIVES_MAX):
            await asyncio.sleep(KEEPALIVE_SECONDS)
            with suppress(RpcError):  # The next request reports it.
                await self.transport.call(to, NEXT, last_request, timeout=CALL_SECONDS)

    async def close_snapshots(self, sources: Iterable[SnapshotSource]) -> None:
        closes = []
        for source in sources:
            body = admin.encode(CloseSnapshot(source.opened.stream))
            closes.append(self.transport.call(source.to, CLOSE, body, timeout=CLOSE_SECONDS))
        await asyncio.gather(*closes, return_exceptions=True)  # Unclosed streams expire.
