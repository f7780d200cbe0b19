"""Questions for news of one clerk's watches: those that are alike travel as one.

Watches of the same keys soon stand at the same place, since they hear the same answers. So a
hundred of them in one program, or a hundred browsers at one node, cost the leader what one costs.
`server/change_feed.py` says why the answer is right for all of them.

They also go on together, as a convoy: the first asks in its own task, and hands each answer, read
once, to all others. These do nothing but take it. Only when an answer asks for more than that does
a watch leave the convoy, with the answer. When the first leaves, the others ask anew, and one of
them is the next.

The next question is asked when all programs had their turn with the last answer. What changes
meanwhile comes together: the more there is to do, the more comes at once.
"""

import asyncio
from collections.abc import Callable, Sequence
from typing import Final, TypeAlias

from labrpc.transport import Address, Transport
from shardctrler.types import ShardId
from shardkv.client.engine.leader_monitor import LeaderMonitor, Target
from shardkv.coordination import Change
from shardkv.protocol.causal_tokens import Mark
from shardkv.protocol.change_feed import (
    CHANGE_FEED,
    ROWS,
    CaughtUp,
    ChangeFeedReply,
    NewsQuestion,
    WatchPosition,
    decode_feed_reply,
    encode_feed_request,
)
from shardkv.protocol.kv import Status
from shardkv.types import Version

_Known: TypeAlias = tuple[ShardId, bytes, Version]


class FeedResponse:
    """An answer, and its rows as a program is told them: made once for all that asked."""

    __slots__ = ("_versions", "changes", "place", "reply", "unread")

    def __init__(self, reply: ChangeFeedReply) -> None:
        self.reply: Final = reply
        self.changes: Final = [
            Change(key, value, version)
            for key, version, value in reply.rows
            if value is not None or not version
        ]
        self.unread: Final = [
            (key, version) for key, version, value in reply.rows if value is None and version
        ]
        """Keys whose values had no room in the answer."""
        self.place: Final = None if self.unread else _place_behind(reply)
        """Behind what to ask next if the answer has all that changed up to there, with its values,
        in shards that all go on alike. None: there is more to do."""
        self._versions: Sequence[_Known] | None = None

    def versions(self, shard_of: Callable[[bytes], ShardId]) -> Sequence[_Known]:
        """What there is to remember. All watches of a clerk have the same `shard_of`."""
        if self._versions is None:
            self._versions = [(shard_of(key), key, version) for key, _, version in self.changes]
        return self._versions


def _place_behind(reply: ChangeFeedReply) -> WatchPosition | None:
    if reply.status is not Status.ANSWERED or len(reply.parts) != 1 or len(reply.rows) >= ROWS:
        return None
    ((shards, said),) = reply.parts
    return (
        WatchPosition(shards, Mark(said.epoch, reply.applied))
        if isinstance(said, CaughtUp)
        else None
    )


Take = Callable[[FeedResponse], bool]
"""Takes an answer, at once and without an error, if there is nothing to do but tell it. False: it
was not touched."""


class _PiggybackedWatch:
    """A watch whose questions another one asks."""

    __slots__ = ("end", "take")

    def __init__(self, take: Take, end: "asyncio.Future[FeedResponse | None]") -> None:
        self.take = take
        self.end = end

    def goes_on(self, heard: FeedResponse) -> bool:
        if self.end.done():
            return False  # it was cancelled
        if self.take(heard):
            return True
        self.end.set_result(heard)
        return False


class ChangeFeedPoller:
    """Asks what the watches of one clerk want to know."""

    def __init__(self, transport: Transport) -> None:
        self._monitor = LeaderMonitor(transport)
        self._loop = asyncio.get_running_loop()
        self._convoys: dict[tuple[Address, bytes], list[_PiggybackedWatch]] = {}
        """Of each question that waits for news: for whom, beside the one who asks it."""

    async def close(self) -> None:
        await asyncio.gather(*self._monitor.close(), return_exceptions=True)

    async def ask(
        self, to: Address, question: NewsQuestion, timeout: float, members: Sequence[Address] = ()
    ) -> FeedResponse:
        """Ask by itself: the answer holds what was acknowledged before, if it does not wait.

        Args:
            members: The group's members, which are asked for the new leader if `to` hangs.

        Raises:
            RpcError, BadFrame: There is no answer.
        """
        return await self._ask(
            to, encode_feed_request(question), timeout, _target(question, members)
        )

    async def _ask(self, to: Address, body: bytes, timeout: float, target: Target) -> FeedResponse:
        return FeedResponse(
            decode_feed_reply(await self._monitor.poll(to, CHANGE_FEED, body, timeout, target))
        )

    async def follow(
        self,
        to: Address,
        question: NewsQuestion,
        timeout: float,
        take: Take,
        members: Sequence[Address] = (),
    ) -> FeedResponse | None:
        """Ask for news on and on, behind each answer that is taken. Returns the first that is not;
        None: who asked has left, and it is to be asked anew, behind what was taken.

        Raises:
            RpcError, BadFrame: There is no answer.
        """
        key = to, encode_feed_request(question)
        target = _target(question, members)
        others: list[_PiggybackedWatch] = []
        try:
            while (convoy := self._convoys.get(key)) is None:
                self._convoys[key] = others
                try:
                    await asyncio.sleep(0)  # the programs have their turn with the last answer
                    heard = await self._ask(*key, timeout, target)
                finally:
                    del self._convoys[key]
                goes_on = take(heard)
                others = [towed for towed in others if towed.goes_on(heard)]
                if not goes_on:
                    return heard
                assert heard.place is not None, (
                    "a response that needs further work must not be accepted"
                )
                question = question._replace(
                    config_number=heard.reply.config_number, places=(heard.place,)
                )
                key = to, encode_feed_request(question)
            towed = _PiggybackedWatch(take, self._loop.create_future())
            convoy += [towed, *others]
            others = []
            return await towed.end
        except Exception as error:
            for towed in others:
                if not towed.end.done():
                    towed.end.set_exception(error)
            raise
        finally:
            for towed in others:
                if not towed.end.done():
                    towed.end.set_result(None)


def _target(question: NewsQuestion, members: Sequence[Address]) -> Target:
    shard = question.places[0].shards[0]
    return Target(question.gid, members, shard, question.prefix, question.whole)
