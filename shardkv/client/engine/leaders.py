"""What one client knows about the groups' leaders, and how it finds the successor of a silent one.

A node that hangs or loses power closes no connection, so a caller cannot tell it from a slow one.
While a reply is late, the client therefore probes the group's other members. It interrupts the call
only when one of them reports that it is the leader. A leader that is merely busy or far away thus
gets no duplicates, except while its predecessor has not yet noticed that it was deposed.

A long poll is never late by itself. The client pings a node that has open polls and has not
responded for a second, and the polls are late while that ping is.

Safety does not depend on any of this. An interrupted call fails with `Unknown`, as after a timeout,
and every node checks for itself that it leads the group.
"""

import asyncio
from collections.abc import Callable, Coroutine, Sequence
from contextlib import suppress
from functools import partial
from math import inf
from typing import Any, Final

from labrpc.errors import Refused, RpcError, Unknown
from labrpc.transport import PING, Address, Transport
from raft.host.background import start_background_task
from raft.types import GroupId
from shardctrler.types import ShardId
from shardkv.common.limits import SHARDS_MAX
from shardkv.protocol.command_codec import encode
from shardkv.protocol.commands import OpenSession
from shardkv.protocol.kv import KV, BadFrame, Status, decode_reply, encode_frame

LATE_SECONDS_MIN: Final = 0.15
LATE_SECONDS_MAX: Final = 1.0
"""Bounds of the time after which a reply is late. It is 1.5 times that of a recent slow reply."""
SLOW_REPLY_MEMORY_SECONDS: Final = 5.0
PROBE_INTERVAL_SECONDS_MIN: Final = 0.05
PROBE_INTERVAL_SECONDS_MAX: Final = 0.5
"""Bounds of the interval between probes, which is a twentieth of the search's duration so far."""
IDLE_SECONDS: Final = 1.0
"""A node with open polls is pinged after this long without a response."""
POLL_CHECK_SECONDS: Final = 0.25
"""The least interval between probes for long polls, which every idle client may have open."""
PROBE_TIMEOUT_SECONDS: Final = 1.0
_TIMER_SLACK_SECONDS: Final = 0.005
_PROBE: Final = encode(OpenSession(ShardId(SHARDS_MAX)))
"""A command for a shard that no cluster has.

A follower responds with `NOT_LEADER`, and a leader rejects the command without
logging it. Any user who may read a key may send it.
"""


class LeaderMoved(Unknown):
    """The call was interrupted because another member is the group's leader."""

    def __init__(self, leader: Address) -> None:
        super().__init__(f"no response, and {leader} has become the leader")
        self.leader = leader


class _Call:
    """A call that waits for its response."""

    __slots__ = ("due", "gid", "is_abandoned", "is_poll", "limit", "successor", "to", "transport")

    def __init__(
        self,
        transport: Transport,
        gid: GroupId,
        to: Address,
        now: float,
        is_poll: bool,
        is_abandoned: Callable[[], bool] | None,
    ) -> None:
        self.transport = transport
        self.gid = gid
        self.to = to
        self.is_poll = is_poll
        self.is_abandoned = is_abandoned
        self.due = now + (IDLE_SECONDS if is_poll else LATE_SECONDS_MIN)
        """When the reply may become late or, for a poll, when the node may need a ping."""
        self.limit = asyncio.timeout(None)
        self.successor: Address | None = None


class _Search:
    """The probes of one group since its replies have been late."""

    def __init__(self, now: float) -> None:
        self.started_at = self.next_probe_at = now
        self.members_confirmed_at = now  # When the known members last appeared to be current.


class Leaders:
    """The presumed leader of each group, shared by all engines, listings and watches of a client.

    Args:
        members: Returns a group's members in the client's current view.
        refresh: Starts fetching a newer view.

    Attributes:
        known: The leaders according to the latest responses. Any thread may read it.
    """

    def __init__(
        self, members: Callable[[GroupId], Sequence[Address]], refresh: Callable[[], None]
    ) -> None:
        self.known: dict[GroupId, Address] = {}
        self._members = members
        self._refresh = refresh
        self._loop = asyncio.get_running_loop()
        self._calls: dict[_Call, None] = {}
        self._timer: asyncio.TimerHandle | None = None
        self._check_at = inf  # When the timer fires.
        self._slow_replies: dict[GroupId, tuple[float, float]] = {}  # Its latency and arrival.
        self._alive_at: dict[Address, float] = {}  # When each node last answered a poll or ping.
        self._searches: dict[GroupId, _Search] = {}
        self._tasks: dict[tuple[Address, GroupId | None], asyncio.Task[None]] = {}
        """The probes in flight, and the pings under the group None."""
        self._closed = False

    def forget(self, gid: GroupId, failed: Address) -> None:
        """Stop presuming that this member is the leader."""
        if self.known.get(gid) == failed:
            del self.known[gid]

    def close(self) -> list[asyncio.Task[None]]:
        """Stop probing, and return the cancelled tasks for the caller to await."""
        self._closed = True
        if self._timer is not None:
            self._timer.cancel()
        for task in self._tasks.values():
            task.cancel()
        return [*self._tasks.values()]

    async def call(
        self,
        transport: Transport,
        gid: GroupId,
        to: Address,
        method: str,
        body: bytes,
        timeout: float,
        *,
        is_poll: bool = False,
        is_abandoned: Callable[[], bool] | None = None,
    ) -> bytes:
        """Call the presumed leader of a group, as `Transport.call` does.

        Args:
            is_abandoned: Asked while the reply is late. If it returns True, the call times out.

        Raises:
            LeaderMoved: The reply was late, and another member is the leader.
        """
        started = self._loop.time()
        call = _Call(transport, gid, to, started, is_poll, is_abandoned)
        if call.due < self._check_at:
            self._schedule_check(call.due)
        try:
            async with call.limit:
                self._calls[call] = None
                response = await transport.call(to, method, body, timeout=timeout)
        except TimeoutError:
            if call.successor is None:
                raise Unknown(f"no response from {to}") from None
            raise LeaderMoved(call.successor) from None
        finally:
            self._calls.pop(call, None)
        now = self._loop.time()
        if is_poll:
            self._alive_at[to] = now
        elif now > call.due:
            self.record_slow_reply(gid, now - started)
        return response

    def record_slow_reply(self, gid: GroupId, seconds: float) -> None:
        """Note a reply that took longer than `LATE_SECONDS_MIN`, so that the next may as well."""
        self._slow_replies[gid] = seconds, self._loop.time()

    def probe_if_late(self, transport: Transport, gid: GroupId, to: Address, waited: float) -> None:
        """Probe the other members if a call to `to` is late after this many seconds."""
        now = self._loop.time() + _TIMER_SLACK_SECONDS
        latency, arrived_at = self._slow_replies.get(gid, (0.0, -inf))
        is_slow = now < arrived_at + SLOW_REPLY_MEMORY_SECONDS
        if self._closed or (is_slow and waited < min(1.5 * latency, LATE_SECONDS_MAX)):
            return
        search = self._searches.get(gid)
        if search is None or now > search.next_probe_at + LATE_SECONDS_MAX:
            search = self._searches[gid] = _Search(now)
        if now < search.next_probe_at:
            return
        interval = max(PROBE_INTERVAL_SECONDS_MIN, (now - search.started_at) / 20)
        search.next_probe_at = self._loop.time() + min(interval, PROBE_INTERVAL_SECONDS_MAX)
        others = [member for member in self._members(gid) if member != to]
        for member in others:
            self._start(member, gid, partial(self._probe, transport, gid, member, search))
        if others and now > search.members_confirmed_at + PROBE_TIMEOUT_SECONDS:
            search.members_confirmed_at = now
            self._refresh()

    def _schedule_check(self, when: float) -> None:
        if self._timer is not None:
            self._timer.cancel()
        self._check_at = when
        is_needed = when < inf and not self._closed
        self._timer = self._loop.call_at(when, self._check_calls) if is_needed else None

    def _check_calls(self) -> None:
        now, next_check = self._loop.time(), inf
        for call in [*self._calls]:
            due = call.due
            if call.is_poll:
                due = max(due, self._alive_at.get(call.to, -inf) + IDLE_SECONDS)
            overdue = now + _TIMER_SLACK_SECONDS - due
            if overdue < 0:
                next_check = min(next_check, due)
                continue
            if call.is_abandoned is not None and call.is_abandoned():
                self._interrupt(call, None)
                continue
            if call.is_poll and [*self._members(call.gid)] == [call.to]:
                continue  # No other member could take over.
            interval = POLL_CHECK_SECONDS if call.is_poll else PROBE_INTERVAL_SECONDS_MIN
            next_check = min(next_check, now + interval)
            if call.is_poll:
                self._start(call.to, None, partial(self._ping, call.transport, call.to))
                overdue -= LATE_SECONDS_MIN
            if overdue >= 0:
                self.probe_if_late(call.transport, call.gid, call.to, LATE_SECONDS_MIN + overdue)
        self._schedule_check(next_check)

    def _start(
        self, to: Address, gid: GroupId | None, send: Callable[[], Coroutine[Any, Any, None]]
    ) -> None:
        """Start a probe or a ping, unless the same one is still in flight."""
        if (to, gid) not in self._tasks:
            task = self._tasks[to, gid] = start_background_task(
                send(), "a leader probe failed; an unresponsive leader may be detected late"
            )
            task.add_done_callback(lambda _: self._tasks.pop((to, gid)))

    async def _ping(self, transport: Transport, to: Address) -> None:
        with suppress(RpcError):  # The polls stay late.
            with suppress(Refused):  # This is how a node responds to a ping.
                await transport.call(to, PING, b"", timeout=2 * PROBE_TIMEOUT_SECONDS)
            self._alive_at[to] = self._loop.time()

    async def _probe(
        self, transport: Transport, gid: GroupId, member: Address, search: _Search
    ) -> None:
        frame = encode_frame(gid, 0, [_PROBE])
        try:
            body = await transport.call(member, KV, frame, timeout=PROBE_TIMEOUT_SECONDS)
            reply = decode_reply(body)
        except RpcError, BadFrame:
            return  # The late calls continue until their own timeouts.
        if reply.status is Status.ANSWERED:
            self._on_leader_found(gid, member)
        elif reply.status is Status.NOT_LEADER and (
            reply.leader is None or reply.leader.address in self._members(gid)
        ):
            search.members_confirmed_at = self._loop.time()

    def _on_leader_found(self, gid: GroupId, leader: Address) -> None:
        self.known[gid] = leader
        self._searches.pop(gid, None)
        for call in [each for each in self._calls if each.gid == gid and each.to != leader]:
            self._interrupt(call, leader)

    def _interrupt(self, call: _Call, successor: Address | None) -> None:
        del self._calls[call]
        call.successor = successor
        call.limit.reschedule(self._loop.time())
