"""RPC handlers for follower reads, stale reads, listings and counts, for all groups on a node."""

import asyncio
from collections.abc import Awaitable, Callable
from functools import partial
from typing import Final

from labrpc.admission.time_slice import Shed
from labrpc.calls import CALLER
from labrpc.errors import Refused
from labrpc.transport import Transport
from shardctrler.types import ConfigNumber, View
from shardkv.group.server.compact_lists import read_compact, wait_for_groups
from shardkv.group.server.export_pages import read_export
from shardkv.group.server.group import GroupServer
from shardkv.group.server.invalid_operations import serve_valid_part
from shardkv.group.server.ranges import count_range, read_range
from shardkv.group.server.reads import (
    UNCONFIRMED,
    ReplicaReads,
    read_list,
    reject_shards,
    wait_until_listable,
)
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


class ReadService:
    """Routes each read request to the local replica of its group.

    Args:
        service: Provides the groups and admission control.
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
        service, caller = self._service, CALLER.get()
        queue, operations = service.read_queue, len(frame.reads)
        cost = FRAME_COST + operations
        ticket = queue.try_admit(cost, caller) or await queue.wait(cost, caller)
        if ticket is None:
            service.count_shed(caller, operations)
            return _BUSY
        service.operations += operations
        started = service.metrics.clock() - ticket.waited
        try:
            reply = await ReplicaReads(server).serve(frame, caller)
        except Shed:
            service.count_shed(caller, operations)
            return _BUSY
        finally:
            service.operations -= operations
            # A stale read never yields, so only the rest of the loop's iteration shows the load.
            asyncio.get_running_loop().call_soon(queue.release, ticket)
        service.metrics.record_frame(operations, 0, started)
        service.sampler.skip -= operations
        if service.sampler.skip < 0:
            service.sampler.sample(frame.reads, reply.results, server.routing)
        return encode_read_reply(reply)

    async def list_(self, body: bytes) -> bytes:
        """Serve a request for a page of keys."""
        frame = decode_or_refuse(decode_list, body)

        def read(server: GroupServer) -> bytes:
            return encode_list_reply(read_list(server, frame))

        return await self._scan_group(frame, read, encode_list_reply)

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
        read = partial(read_compact, servers, request)
        return await self._scan(shards, wait_for_groups(servers, request), read, encode_list_reply)

    async def list_range(self, body: bytes, *, flags_prefixes: bool = False) -> bytes:
        """Serve a request for a page of a range."""
        frame = decode_or_refuse(decode_range, body)

        def read(server: GroupServer) -> bytes:
            return encode_list_reply(read_range(server, frame, flags_prefixes=flags_prefixes))

        return await self._scan_group(frame.page, read, encode_list_reply)

    async def list_export(self, body: bytes) -> bytes:
        """Serve a request for a page of keys that also lists those with a TTL."""
        frame = decode_or_refuse(decode_list, body)
        return await self._scan_group(
            frame, lambda server: read_export(server, frame), encode_export_page
        )

    async def count(self, body: bytes) -> bytes:
        """Serve one step of a count."""
        frame = decode_or_refuse(decode_range, body)

        def read(server: GroupServer) -> bytes:
            return encode_count_reply(count_range(server, frame))

        return await self._scan_group(
            frame.page, read, lambda page: encode_count_reply(CountReply(page))
        )

    async def count_user_keys(self, body: bytes) -> bytes:
        """Serve one step of a count that leaves out internal rows."""
        frame = decode_or_refuse(decode_range, body)

        def read(server: GroupServer) -> bytes:
            return encode_user_count_reply(count_range(server, frame, user_keys=True))

        return await self._scan_group(
            frame.page, read, lambda page: encode_user_count_reply(CountReply(page))
        )

    async def _scan_group(
        self,
        frame: ListFrame,
        read: Callable[[GroupServer], bytes],
        reject: Callable[[ListReply], bytes],
    ) -> bytes:
        """Like `_scan`, for a request that names one group."""
        server = self._service.groups.get(frame.gid)
        if server is None:
            return reject(ListReply(Status.NO_SUCH_GROUP))

        def read_if_running() -> bytes:
            if server.rsm.stop_reason is None:
                return read(server)
            shards = [start.shard for start in frame.cursors]
            return reject(reject_shards(server, shards, UNCONFIRMED))

        readable = wait_until_listable(server, frame)
        return await self._scan(len(frame.cursors), readable, read_if_running, reject)

    async def _scan(
        self,
        shards: int,
        readable: Awaitable[ListReply | None],
        read: Callable[[], bytes],
        reject: Callable[[ListReply], bytes],
    ) -> bytes:
        """Wait until the shards may be read, and then call `read` in the caller's turn.

        Args:
            reject: Encodes the response if `read` cannot run.
        """
        service, caller = self._service, CALLER.get()
        service.operations += shards
        started = service.metrics.clock()
        try:
            rejection = await readable
            if rejection is not None:
                return reject(rejection)
            reply = await service.metrics.admission.scanning.run(read, caller)
        except Shed:
            service.count_shed(caller, shards)
            return reject(ListReply(Status.BUSY))
        except BadFrame as error:
            raise Refused(INVALID_ARGUMENT, str(error)) from None
        finally:
            service.operations -= shards
        service.metrics.record_frame(shards, 0, started)
        return reply
