"""Sends the requests for the first page of a blocking listing (`blocking_lists.py`).

Each group's leader gets a request, and all are sent before a response is read.
"""

from collections.abc import Callable, Sequence
from functools import partial
from typing import TYPE_CHECKING, Final

from labrpc.clock import monotonic
from labrpc.errors import Refused, RpcError
from labrpc.transport import Address
from raft.types import GroupId
from shardkv.client.engine.leaders import LATE_SECONDS_MIN, Leaders
from shardkv.common.types import LOCKED
from shardkv.protocol.kv import BadFrame, Status
from shardkv.protocol.list_pages import (
    LIST,
    ListReply,
    ListRequest,
    ShardPage,
    covers_every_shard,
    decode_list_reply,
    encode_list,
    merge_pages,
)
from shardkv.protocol.reads import ReadFailureReason, ReadRejection

if TYPE_CHECKING:
    from labrpc.grpc.client.blocking import BlockingConnection
    from labrpc.grpc.client.blocking_pool import BlockingPool

_CAUSED_BY_KEYS: Final = (LOCKED, ReadRejection(ReadFailureReason.REPLY_FULL))


class PagesUnavailable(Exception):
    """The requests of an attempt were sent, but their responses cannot be used."""


class PrefixUnavailable(PagesUnavailable):
    """The cause is in the listed keys, such as a locked one, so other prefixes are not affected."""


class LeaderPages:
    """Fetches pages from the groups' leaders.

    Args:
        is_replaced: Returns whether a leader that has been silent since a time has a successor.
        call_soon: Schedules a function on the client's event loop, from any thread.
    """

    def __init__(
        self,
        leaders: Leaders,
        pool: "BlockingPool",
        is_replaced: Callable[[GroupId, Address, float], bool],
        call_soon: Callable[..., None],
    ) -> None:
        self._leaders = leaders
        self._pool = pool
        self._is_replaced = is_replaced
        self._call_soon = call_soon

    def fetch(self, requests: Sequence[ListRequest], seconds: float) -> ListReply | None:
        """See `blocking_lists.FetchPages`."""
        connections: list[BlockingConnection] = []
        try:
            for each in requests:
                self._borrow(each.options.gid, connections)
            if len(connections) < len(requests):
                return None
            return self._exchange(requests, connections, seconds)
        finally:
            while connections:  # The caller may keep an exception, and with it this list.
                self._pool.release(connections.pop())

    def _borrow(self, gid: GroupId, connections: "list[BlockingConnection]") -> None:
        if (leader := self._leaders.known.get(gid)) is None:
            return
        if (connection := self._pool.borrow(leader)) is None:
            self._call_soon(self._pool.maybe_grow, leader)
        else:
            connections.append(connection)

    def _exchange(
        self,
        requests: Sequence[ListRequest],
        connections: "list[BlockingConnection]",
        seconds: float,
    ) -> ListReply:
        started = monotonic()
        pages: list[ListReply] = []
        declined_for_keys = 0
        try:
            for at, request in enumerate(requests):
                gid, leader = request.options.gid, Address(connections[at].address)
                is_replaced = partial(self._is_replaced, gid, leader, started)
                body = encode_list(request)
                connections[at].send_request(LIST, body, seconds, is_replaced)
            # Every response is read, because a connection with an unread one cannot be reused.
            for at, request in enumerate(requests):
                gid, leader = request.options.gid, Address(connections[at].address)
                try:
                    reply = decode_list_reply(connections[at].receive_reply())
                except Refused:
                    continue  # The event loop will get the same error, and handle it.
                if covers_every_shard(reply):
                    pages.append(reply)
                    if not reply.is_leader:
                        self._call_soon(self._leaders.forget, gid, leader)
                elif _is_caused_by_keys(reply):
                    declined_for_keys += 1
        except RpcError, BadFrame:
            if seconds >= LATE_SECONDS_MIN:  # A very short timeout says nothing about the node.
                self._call_soon(self._leaders.forget, gid, leader)
                self._call_soon(self._pool.drop_idle, leader)
        if len(pages) + declined_for_keys < len(requests):
            raise PagesUnavailable
        if declined_for_keys:
            raise PrefixUnavailable
        return merge_pages(pages, requests[0].bounds.reverse)


def _is_caused_by_keys(reply: ListReply) -> bool:
    """Return whether only locked keys or large values kept a replica from reading every shard."""
    return reply.status is Status.ANSWERED and all(
        isinstance(part, ShardPage) or part in _CAUSED_BY_KEYS for part in reply.parts
    )
