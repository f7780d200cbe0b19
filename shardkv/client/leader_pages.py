"""Sends the requests for the first page of a blocking listing (`blocking_lists.py`)."""

import asyncio
from collections.abc import Callable, Sequence
from contextlib import suppress
from functools import partial
from typing import TYPE_CHECKING

from labrpc.clock import monotonic
from labrpc.errors import Refused, RpcError
from labrpc.transport import Address
from raft.types import GroupId
from shardkv.client.engine.leaders import LATE_SECONDS_MIN, Leaders
from shardkv.protocol.compact_lists import (
    LIST_COMPACT,
    CompactPage,
    CompactRequest,
    decode_compact_reply,
    encode_compact,
)
from shardkv.protocol.kv import BadFrame

if TYPE_CHECKING:
    from labrpc.grpc.client.blocking import BlockingConnection
    from labrpc.grpc.client.blocking_pool import BlockingPool


class PagesUnavailable(Exception):
    """The requests of an attempt were sent, but their responses cannot be used."""


class LeaderPages:
    """Fetches pages from the groups' leaders in parallel. Create it on the client's event loop.

    Args:
        is_replaced: Returns whether a leader that has been silent since a time has a successor.
    """

    def __init__(
        self,
        leaders: Leaders,
        pool: "BlockingPool",
        is_replaced: Callable[[GroupId, Address, float], bool],
    ) -> None:
        self._leaders, self._pool, self._is_replaced = leaders, pool, is_replaced
        self._loop = asyncio.get_running_loop()

    def fetch(
        self, requests: Sequence[CompactRequest], seconds: float
    ) -> Sequence[CompactPage] | None:
        """See `blocking_lists.FetchPages`."""
        connections: list[BlockingConnection] = []
        try:
            for request in requests:
                self._borrow(request.options.gid, connections)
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
        requests: Sequence[CompactRequest],
        connections: "list[BlockingConnection]",
        seconds: float,
    ) -> Sequence[CompactPage]:
        started = monotonic()
        pages: list[CompactPage] = []
        try:
            for at, request in enumerate(requests):
                gid, leader = request.options.gid, Address(connections[at].address)
                is_replaced = partial(self._is_replaced, gid, leader, started)
                body = encode_compact(request)
                connections[at].send_request(LIST_COMPACT, body, seconds, is_replaced)
            # Every response is read, because a connection with an unread one cannot be reused.
            for at, request in enumerate(requests):
                gid, leader = request.options.gid, Address(connections[at].address)
                with suppress(Refused):  # The event loop will get the same error, and handle it.
                    page = decode_compact_reply(connections[at].receive_reply())
                    if isinstance(page, CompactPage):
                        pages.append(page)
                        if not page.is_leader:
                            self._call_soon(self._leaders.forget, gid, leader)
        except (RpcError, BadFrame):
            if seconds >= LATE_SECONDS_MIN:  # A very short timeout says nothing about the node.
                self._call_soon(self._leaders.forget, gid, leader)
                self._call_soon(self._pool.drop_idle, leader)
        if len(pages) < len(requests):
            raise PagesUnavailable
        return pages

    def _call_soon(self, function: Callable[..., None], *arguments: object) -> None:
        with suppress(RuntimeError):  # Another thread has closed the client and its event loop.
            self._loop.call_soon_threadsafe(function, *arguments)
