"""RPC handlers for follower reads, stale reads, listings and counts, for all groups on a node."""

import asyncio
from collections.abc import Awaitable, Callable
from functools import partial
from typing import Final

from labrpc.calls import CALLER
from labrpc.errors import Refused
from labrpc.transport import Transport
from shardctrler.types import ConfigNumber, View
from shardkv.group.server.compact_lists import serve_compact
from shardkv.group.server.export_pages import serve_export
from shardkv.group.server.group import GroupServer
from shardkv.group.server.invalid_operations import serve_valid_part
from shardkv.group.server.ranges import serve_count, serve_range
from shardkv.group.server.reads import ReplicaReads, serve_list
from shardkv.group.server.service import (
    FRAME_COST,
    INVALID_ARGUMENT,
    StoreService,
    decode_or_refuse,
)
from shardkv.protocol.compact_lists import LIST_COMPACT, decode_compact
from shardkv.protocol.export_pages import LIST_EXPORT, encode_export_page
from shardkv.protocol.kv import BadFrame, Status
from shardkv.protocol.lists import LIST, ListFrame, ListReply, decode_list, encode_list_reply
from shardkv.protocol.ranges import (
    COUNT,
    COUNT_USER_KEYS,
    LIST_LEVEL,
    LIST_RANGE,
    CountReply,
    decode_range,
    encode_count_reply,
    encode_user_count_reply,
)
from shardkv.protocol.reads import READ, ReadFrame, ReadReply, decode_read, encode_read_reply
from shardkv.protocol.views import (
    PAGE,
    VIEW,
    Page,
    decode_page_request,
    encode_page,
    encode_view_reply,
)

_BUSY: Final = encode_read_reply(ReadReply(Status.BUSY))
_LIST_BUSY: Final = encode_list_reply(ListReply(Status.BUSY))


class ReadService:
    """Routes each read request to the local replica of its group.

    Args:
        service: Provides the groups and the admission queue.
        view: Returns the latest configuration that this node knows.
        page: Returns a configuration from the history, if this node has it.
    """

    def __init__(
        self,
        transport: Transport,
        service: StoreService,
        view: Callable[[], View | None],
        page: Callable[[ConfigNumber], Page],
    ) -> None:
        self._service = service
        self._view = view
        self._page = page
        transport.serve(VIEW, self.view)
        transport.serve(PAGE, self.page)
        transport.serve(READ, self.read)
        transport.serve(LIST, self.list_)
        transport.serve(LIST_COMPACT, self.list_compact)
        transport.serve(LIST_RANGE, self.list_range)
        transport.serve(LIST_LEVEL, partial(self.list_range, flags_prefixes=True))
        transport.serve(LIST_EXPORT, self.list_export)
        transport.serve(COUNT, self.count)
        transport.serve(COUNT_USER_KEYS, self.count_user_keys)

    async def view(self, _: bytes) -> bytes:
        """Return the latest local configuration as a routing hint, unconfirmed by a quorum."""
        return encode_view_reply(self._view())

    async def page(self, body: bytes) -> bytes:
        """Return a configuration from the local history, unconfirmed by a quorum."""
        return encode_page(self._page(decode_or_refuse(decode_page_request, body)))

    async def read(self, body: bytes) -> bytes:
        """Serve a frame of reads from the local replica, whether or not it is the leader."""
        try:
            frame = decode_read(body)
        except BadFrame as error:
            invalid = str(error)
        else:
            return await self.read_frame(frame)
        return await serve_valid_part(READ, body, invalid, self.read)

    async def read_frame(self, frame: ReadFrame) -> bytes:
        """Like `read`, but for a decoded frame."""
        server = self._service.groups.get(frame.gid)
        if server is None:
            return encode_read_reply(ReadReply(Status.NO_SUCH_GROUP))

        async def answer() -> bytes:
            reply = await ReplicaReads(server).serve(frame)
            sampler = self._service.sampler
            sampler.skip -= len(frame.reads)
            if sampler.skip < 0:
                sampler.sample(frame.reads, reply.results, server.routing)
            return encode_read_reply(reply)

        return await self._run_admitted(len(frame.reads), answer, _BUSY)

    async def list_(self, body: bytes) -> bytes:
        """Serve a request for a page of keys."""
        frame = decode_or_refuse(decode_list, body)

        async def answer(server: GroupServer) -> bytes:
            return encode_list_reply(await serve_list(server, frame))

        return await self._scan(frame, answer, encode_list_reply)

    async def list_compact(self, body: bytes) -> bytes:
        """Serve a compact request for a page."""
        request = decode_or_refuse(decode_compact, body)
        servers: list[GroupServer] = []
        shards = 0
        for options in (request.options, *request.others):
            server = self._service.groups.get(options.gid)
            if server is None:
                return encode_list_reply(ListReply(Status.NO_SUCH_GROUP))
            servers.append(server)
            shards += len(options.shards)
        answer = partial(serve_compact, servers, request)
        return await self._run_admitted(shards, answer, _LIST_BUSY)

    async def list_range(self, body: bytes, *, flags_prefixes: bool = False) -> bytes:
        """Serve a request for a page of a range."""
        frame = decode_or_refuse(decode_range, body)

        async def answer(server: GroupServer) -> bytes:
            return encode_list_reply(
                await serve_range(server, frame, flags_prefixes=flags_prefixes)
            )

        return await self._scan(frame.page, answer, encode_list_reply)

    async def list_export(self, body: bytes) -> bytes:
        """Serve a request for a page of keys that also lists those with a TTL."""
        frame = decode_or_refuse(decode_list, body)
        return await self._scan(
            frame, lambda server: serve_export(server, frame), encode_export_page
        )

    async def count(self, body: bytes) -> bytes:
        """Serve one step of a count."""
        frame = decode_or_refuse(decode_range, body)

        async def answer(server: GroupServer) -> bytes:
            return encode_count_reply(await serve_count(server, frame))

        return await self._scan(
            frame.page, answer, lambda page: encode_count_reply(CountReply(page))
        )

    async def count_user_keys(self, body: bytes) -> bytes:
        """Serve one step of a count that leaves out internal rows."""
        frame = decode_or_refuse(decode_range, body)

        async def answer(server: GroupServer) -> bytes:
            return encode_user_count_reply(await serve_count(server, frame, user_keys=True))

        return await self._scan(
            frame.page, answer, lambda page: encode_user_count_reply(CountReply(page))
        )

    async def _scan(
        self,
        frame: ListFrame,
        answer: Callable[[GroupServer], Awaitable[bytes]],
        reject: Callable[[ListReply], bytes],
    ) -> bytes:
        """Run `answer` on the frame's group. `reject` encodes the response if it cannot run."""
        server = self._service.groups.get(frame.gid)
        if server is None:
            return reject(ListReply(Status.NO_SUCH_GROUP))
        return await self._run_admitted(
            len(frame.cursors), lambda: answer(server), reject(ListReply(Status.BUSY))
        )

    async def _run_admitted(
        self, operations: int, answer: Callable[[], Awaitable[bytes]], busy: bytes
    ) -> bytes:
        service = self._service
        queue = service.read_queue
        caller = CALLER.get()
        cost = FRAME_COST + operations
        ticket = queue.try_admit(cost, caller) or await queue.wait(cost, caller)
        if ticket is None:
            service.count_shed(caller, operations)
            return busy
        service.operations += operations
        started = service.metrics.clock() - ticket.waited
        try:
            reply = await answer()
            service.metrics.record_frame(operations, 0, started)
            return reply
        except BadFrame as error:
            raise Refused(INVALID_ARGUMENT, str(error)) from None
        finally:
            service.operations -= operations
            # A stale read never yields, so only the rest of the loop's iteration shows the load.
            asyncio.get_running_loop().call_soon(queue.release, ticket)
