"""Change feed requests for a client's watches, with identical long polls coalesced into one.

Watches of the same keys soon reach the same position, because they receive the same responses. A
hundred watches in one program, or a hundred browsers connected to one node, therefore cost the
leader as much as one. `server/change_feed.py` explains why the response is correct for all of them.

Such watches also advance together, as a convoy. The first one polls in its own task, decodes each
response once and passes it to the others, which only deliver its events. A watch leaves the convoy,
taking the response with it, when that response needs further work. When the first watch leaves, the
others poll again and one of them takes its place.

The next poll is sent after all consumers have had a chance to process the last response. Changes in
the meantime arrive together, so batches grow with the load.
"""

import asyncio
from collections.abc import Callable, Sequence
from typing import Final

from labrpc.transport import Address, Transport
from shardctrler.types import ShardId
from shardkv.client.engine.leaders import Leaders
from shardkv.common.coordination import Change
from shardkv.common.types import KeyVersion
from shardkv.protocol.causal_tokens import ShardPosition
from shardkv.protocol.change_feed import (
    CHANGE_FEED,
    REPLY_ROWS_MAX,
    CaughtUp,
    ChangeFeedReply,
    ChangeFeedRequest,
    WatchPosition,
    decode_feed_reply,
    encode_feed_request,
)
from shardkv.protocol.internal_keys import RowKind, verdict_on
from shardkv.protocol.kv import Status
from shardkv.protocol.lists import ListEntry

type _KeyVersion = tuple[ShardId, bytes, KeyVersion]


class FeedResponse:
    """A change feed response and its events, decoded once for all watches that share it."""

    __slots__ = ("_versions", "changes", "next_position", "reply", "unread")

    def __init__(self, reply: ChangeFeedReply, prefix: bytes = b"", is_exact: bool = False) -> None:
        self.reply: Final = reply
        rows = reply.rows if is_exact else [_as_seen_by_user(row, prefix) for row in reply.rows]
        self.changes: Final = [
            Change(key, value, version)
            for key, version, value in rows
            if value is not None or not version
        ]
        self.unread: Final = [
            (key, version) for key, version, value in rows if value is None and version
        ]
        """The keys whose values did not fit in the response, and those that may be internal."""
        self.next_position: Final = None if self.unread else _next_position(reply)
        """The position for the next poll, or None if the response needs further work.

        It is set only if the response contains every change up to that position, with values, and
        all shards advance together.
        """
        self._versions: Sequence[_KeyVersion] | None = None

    def versions(self, shard_of: Callable[[bytes], ShardId]) -> Sequence[_KeyVersion]:
        """Return the versions to record, cached because a client's watches share `shard_of`."""
        if self._versions is None:
            self._versions = [(shard_of(key), key, version) for key, _, version in self.changes]
        return self._versions


def _as_seen_by_user(row: ListEntry, prefix: bytes) -> ListEntry:
    """Make an internal row look absent, so that no watch reports it.

    An undecided row loses its value, so that the watch reads and classifies it.
    """
    verdict = verdict_on(row.key, row.value, prefix=prefix)
    if verdict is RowKind.USER:
        return row
    return ListEntry(row.key, KeyVersion(0) if verdict is RowKind.INTERNAL else row.version)


def _next_position(reply: ChangeFeedReply) -> WatchPosition | None:
    if (
        reply.status is not Status.ANSWERED
        or len(reply.parts) != 1
        or len(reply.rows) >= REPLY_ROWS_MAX
    ):
        return None
    ((shards, status),) = reply.parts
    if not isinstance(status, CaughtUp):
        return None
    return WatchPosition(shards, ShardPosition(status.epoch, reply.applied))


Deliver = Callable[[FeedResponse], bool]
"""A synchronous callback that delivers a response if it needs no further work. It must not raise.

It returns False if it left the response unprocessed.
"""


class _PiggybackedWatch:
    """A watch that receives the responses to another watch's polls."""

    __slots__ = ("deliver", "result")

    def __init__(self, deliver: Deliver, result: "asyncio.Future[FeedResponse | None]") -> None:
        self.deliver = deliver
        self.result = result

    def offer(self, response: FeedResponse) -> bool:
        if self.result.done():
            return False  # The watch was cancelled.
        if self.deliver(response):
            return True
        self.result.set_result(response)
        return False


class ChangeFeedPoller:
    """Sends the change feed requests of one client's watches."""

    def __init__(self, transport: Transport, leaders: Leaders) -> None:
        self._transport = transport
        self._leaders = leaders
        self._loop = asyncio.get_running_loop()
        self._piggybacked: dict[tuple[Address, bytes], list[_PiggybackedWatch]] = {}
        """For each long poll in flight, the other watches that share it."""

    async def request(
        self, to: Address, request: ChangeFeedRequest, timeout: float
    ) -> FeedResponse:
        """Send a request without coalescing it.

        If the request does not wait, its response includes every previously acknowledged write.

        Raises:
            RpcError: The call failed.
            BadFrame: The response is malformed.
        """
        return await self._send(to, encode_feed_request(request), request, timeout)

    async def _send(
        self, to: Address, body: bytes, request: ChangeFeedRequest, timeout: float
    ) -> FeedResponse:
        is_poll = request.wait_ms > 0
        reply = await self._leaders.call(
            self._transport, request.gid, to, CHANGE_FEED, body, timeout, is_poll=is_poll
        )
        return FeedResponse(decode_feed_reply(reply), request.prefix, request.is_exact)

    async def follow(
        self, to: Address, request: ChangeFeedRequest, timeout: float, deliver: Deliver
    ) -> FeedResponse | None:
        """Keep polling for as long as `deliver` accepts the responses.

        Returns:
            The first response that `deliver` did not accept, or None if the polling watch has left
            the convoy. The caller must then poll again from its current position.

        Raises:
            RpcError: The call failed.
            BadFrame: A response is malformed.
        """
        key = to, encode_feed_request(request)
        others: list[_PiggybackedWatch] = []
        try:
            while (watches := self._piggybacked.get(key)) is None:
                self._piggybacked[key] = others
                try:
                    await asyncio.sleep(0)  # Let the consumers process the last response.
                    response = await self._send(*key, request, timeout)
                finally:
                    del self._piggybacked[key]
                accepted = deliver(response)
                others = [piggybacked for piggybacked in others if piggybacked.offer(response)]
                if not accepted:
                    return response
                assert response.next_position is not None, (
                    "a response that needs further work must not be accepted"
                )
                request = request._replace(
                    config_number=response.reply.config_number, positions=(response.next_position,)
                )
                key = to, encode_feed_request(request)
            piggybacked = _PiggybackedWatch(deliver, self._loop.create_future())
            watches += [piggybacked, *others]
            others = []
            return await piggybacked.result
        except Exception as error:
            for piggybacked in others:
                if not piggybacked.result.done():
                    piggybacked.result.set_exception(error)
            raise
        finally:
            for piggybacked in others:
                if not piggybacked.result.done():
                    piggybacked.result.set_result(None)
