"""Failover for long polls: interrupt those that wait at a hung node that is no longer the leader.

A hung node closes no connection, so a long poll cannot distinguish it from a leader with nothing to
report. The monitor pings every node that has open polls and has not responded for 1 second. This
costs one call per second per node, however many polls and groups there are.

While a ping is unanswered, the monitor asks the other members of each group for its leader. An
unanswered ping alone never interrupts a poll, because a large response on a slow link delays the
ping too.

Pings and probes are ordinary change feed requests that return immediately, so older nodes support
them, and they need no permission beyond the poll's own.
"""

import asyncio
from collections.abc import Coroutine, Sequence
from typing import Any, Final, NamedTuple

from labrpc.errors import Refused, RpcError, Unknown, Unreachable
from labrpc.transport import Address, Transport
from raft.host.background import start_background_task
from raft.types import GroupId
from shardctrler.types import ShardId
from shardkv.protocol.change_feed import (
    CHANGE_FEED,
    ChangeFeedRequest,
    WatchPosition,
    decode_feed_reply,
    encode_feed_request,
)
from shardkv.protocol.kv import BadFrame, Status

IDLE_SECONDS: Final = 1.0
"""A node with open polls is pinged after this long without a response."""
PROBE_INTERVAL_SECONDS: Final = 0.25
"""Interval at which the other members are probed while a ping is unanswered."""
PING_TIMEOUT_SECONDS: Final = 2.0
PROBE_TIMEOUT_SECONDS: Final = 1.0
_TIMER_SLACK_SECONDS: Final = 0.01


class LeaderMoved(Unknown):
    """The poll was interrupted because another node should be asked.

    Attributes:
        leader: The new leader, or None if the known members are out of date.
    """

    def __init__(self, leader: Address | None) -> None:
        super().__init__("the node stopped responding")
        self.leader = leader


class PollTarget(NamedTuple):
    """The group that a poll waits for, and a key or prefix there that the client may watch."""

    gid: GroupId
    members: Sequence[Address]
    shard: ShardId
    key: bytes
    is_exact: bool

    def encode_probe(self) -> bytes:
        # A request without a position returns immediately. Waiting 0 ms would add a read barrier.
        positions = (WatchPosition((self.shard,), None),)
        request = ChangeFeedRequest(self.gid, 0, 1, self.key, self.is_exact, positions)
        return encode_feed_request(request)


class _Poll:
    __slots__ = ("moved", "target", "timeout")

    def __init__(self, target: PollTarget, timeout: asyncio.Timeout) -> None:
        self.target = target
        self.timeout = timeout
        self.moved: LeaderMoved | None = None


class _Node:
    """A node with open polls."""

    __slots__ = ("address", "last_response_at", "polls", "tasks", "timer")

    timer: asyncio.TimerHandle

    def __init__(self, address: Address, now: float) -> None:
        self.address = address
        self.last_response_at = now
        self.polls: dict[_Poll, None] = {}
        self.tasks: dict[GroupId | None, asyncio.Task[None]] = {}
        """The running probe of each group, and the running ping under the key None."""


class LeaderMonitor:
    """Make long polls over one transport, and interrupt them after a failover."""

    def __init__(self, transport: Transport) -> None:
        self._transport = transport
        self._loop = asyncio.get_running_loop()
        self._nodes: dict[Address, _Node] = {}

    async def poll(
        self, to: Address, method: str, body: bytes, timeout: float, target: PollTarget
    ) -> bytes:
        """Call a group's leader.

        Raises:
            LeaderMoved: `to` is unresponsive, and the group has another leader or other members.
            RpcError: The call failed.
        """
        if len(target.members) < 2:
            return await self._transport.call(to, method, body, timeout=timeout)
        node = self._nodes.get(to)
        if node is None:
            node = self._nodes[to] = _Node(to, self._loop.time())
            node.timer = self._loop.call_later(IDLE_SECONDS, self._check_node, node)
        poll = _Poll(target, asyncio.timeout(None))
        try:
            async with poll.timeout:
                node.polls[poll] = None
                response = await self._transport.call(to, method, body, timeout=timeout)
        except TimeoutError:
            if poll.moved is None:
                raise
            raise poll.moved from None
        finally:
            node.polls.pop(poll, None)
        node.last_response_at = self._loop.time()
        return response

    def close(self) -> list[asyncio.Task[None]]:
        """Stop monitoring, and return the cancelled tasks for the caller to await."""
        return [task for node in list(self._nodes.values()) for task in self._remove_node(node)]

    def _remove_node(self, node: _Node) -> list[asyncio.Task[None]]:
        del self._nodes[node.address]
        node.timer.cancel()
        tasks = list(node.tasks.values())
        for task in tasks:
            task.cancel()
        return tasks

    def _check_node(self, node: _Node) -> None:
        if not node.polls:
            self._remove_node(node)
            return
        delay = node.last_response_at + IDLE_SECONDS - self._loop.time()
        if delay < _TIMER_SLACK_SECONDS:
            delay = PROBE_INTERVAL_SECONDS
            if None not in node.tasks:
                self._start_task(node, None, self._ping(node, next(reversed(node.polls)).target))
            else:
                for gid, target in {poll.target.gid: poll.target for poll in node.polls}.items():
                    if gid not in node.tasks:
                        self._start_task(node, gid, self._find_leader(node, target))
        node.timer = self._loop.call_later(delay, self._check_node, node)

    def _start_task(
        self, node: _Node, gid: GroupId | None, work: Coroutine[Any, Any, None]
    ) -> None:
        task = node.tasks[gid] = start_background_task(
            work, "leader monitoring failed; an unresponsive leader may be detected late"
        )
        task.add_done_callback(lambda _: node.tasks.pop(gid))

    async def _ping(self, node: _Node, target: PollTarget) -> None:
        try:
            await self._transport.call(
                node.address, CHANGE_FEED, target.encode_probe(), timeout=PING_TIMEOUT_SECONDS
            )
        except RpcError as error:
            if not isinstance(error, Refused):  # A refusal shows that the node is alive.
                return
        node.last_response_at = self._loop.time()

    async def _find_leader(self, node: _Node, target: PollTarget) -> None:
        others = [member for member in target.members if member != node.address]
        if not any(await asyncio.gather(*[self._probe(node, target, each) for each in others])):
            self._interrupt(node, target.gid, None)

    async def _probe(self, node: _Node, target: PollTarget, member: Address) -> bool:
        """Ask a member for the group's leader. Return False if it is evidently not a member."""
        try:
            body = await self._transport.call(
                member, CHANGE_FEED, target.encode_probe(), timeout=PROBE_TIMEOUT_SECONDS
            )
            reply = decode_feed_reply(body)
        except (RpcError, BadFrame) as error:
            return not isinstance(error, Unreachable)
        leader = member if reply.status is Status.ANSWERED else Address(reply.leader)
        if leader and leader != node.address:
            self._interrupt(node, target.gid, leader)
        return reply.status is not Status.NO_SUCH_GROUP

    def _interrupt(self, node: _Node, gid: GroupId, leader: Address | None) -> None:
        for poll in node.polls:
            if poll.target.gid == gid and poll.moved is None:
                poll.moved = LeaderMoved(leader)
                poll.timeout.reschedule(self._loop.time())
