"""Fetches the pages of a listing with `list.compact` where that request can express them."""

from math import inf
from typing import Final

from labrpc.errors import Refused
from labrpc.transport import Address
from shardctrler.types import ShardId
from shardkv.client.engine.group_calls import Network
from shardkv.client.listing import ListOptions, PageFetcher
from shardkv.protocol.compact_lists import (
    LIST_COMPACT,
    CompactRequest,
    PageOptions,
    decode_compact_reply,
    encode_compact,
)
from shardkv.protocol.kv import Status
from shardkv.protocol.lists import ListReply, ShardPage

OLDER_NODE_SECONDS: Final = 60.0
"""For how long a node that lacks the method is not asked again. It may be upgraded meanwhile."""
SMALL_PAGE_ROWS: Final = 200


class CompactFetcher(PageFetcher):
    """Changes only the encoding of requests. Routing and retries are those of `PageFetcher`.

    Args:
        older_nodes: The loop time at which each node last rejected the method. The listings of a
            client share it.
    """

    def __init__(
        self, network: Network, options: ListOptions, older_nodes: dict[Address, float]
    ) -> None:
        super().__init__(network, options)
        self._older_nodes = older_nodes

    async def _exchange(
        self, to: Address, page: PageOptions, cursors: dict[ShardId, bytes | None], seconds: float
    ) -> ListReply:
        started = self._loop.time()
        starts = set(cursors.values())
        if len(starts) > 1 or started < self._older_nodes.get(to, -inf) + OLDER_NODE_SECONDS:
            return await super()._exchange(to, page, cursors, seconds)
        request = CompactRequest(page, self._options.prefix, starts.pop(), self.bounds)
        try:
            body = await self._call(page.gid, to, LIST_COMPACT, encode_compact(request), seconds)
        except Refused as error:
            if error.code != "UNIMPLEMENTED":
                raise
            self._older_nodes[to] = started
            return await super()._exchange(to, page, cursors, seconds)
        self._older_nodes.pop(to, None)
        reply = decode_compact_reply(body)
        if isinstance(reply, ListReply):
            return reply
        # A follower needs another round trip for its read barrier, but suits a long scan.
        if not self._any_replica and request.after is None and len(reply.keys) <= SMALL_PAGE_ROWS:
            if reply.is_leader:
                self._route.set_leader(page.gid, to)
            else:
                self._network.leaders.forget(page.gid, to)
        parts = (ShardPage(epoch=0, more=reply.more),) * len(cursors)  # Only sessions use epochs.
        return ListReply(Status.ANSWERED, parts=parts, rows=reply.entries())
