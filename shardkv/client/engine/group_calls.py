"""Routing and retries for calls to many groups: listings, watches, size scans and replica waits.

These do not go through the engine in `operations.py`. Each queries many groups at once, and resumes
from its own position with any replica that responds. `Route` makes one attempt at one group, and
`GroupCalls` repeats rounds of attempts until every shard is done.
"""

import asyncio
from abc import ABC, abstractmethod
from collections.abc import Awaitable, Callable, Collection, Iterable, Sequence
from contextlib import suppress
from math import inf
from random import Random
from typing import ClassVar, Final, NamedTuple

from labrpc.backoff import Backoff
from labrpc.errors import Refused, RpcError, with_address
from labrpc.transport import Address, Transport
from raft.types import GroupId
from shardctrler.types import NO_GROUP, ShardId, View
from shardkv.access.rules import from_rpc_refusal
from shardkv.client.engine.attempt_timeout import AttemptTimeout
from shardkv.client.engine.leaders import LeaderMoved, Leaders
from shardkv.client.engine.redirects import Redirects, RetryAction
from shardkv.common.limits import RETRY_SECONDS, SLOTS
from shardkv.common.types import Answer
from shardkv.errors import InvalidArgument, ShardKVError, Unavailable
from shardkv.protocol.kv import BadFrame

CALL_SECONDS: Final = 2.0
"""The initial timeout of one call, after which the client tries another member."""


async def gather_all[T](calls: Iterable[Awaitable[T]]) -> list[T]:
    """Run calls concurrently. The first error is raised only after all of them have finished."""
    results: list[T] = []
    for outcome in await asyncio.gather(*calls, return_exceptions=True):
        if isinstance(outcome, BaseException):
            raise outcome
        results.append(outcome)
    return results


def raise_if_final(error: Exception) -> None:
    """Raise `PermissionDenied` or `InvalidArgument` if every node would reject the call."""
    if isinstance(error, Refused):
        if denied := from_rpc_refusal(error):
            raise denied from None
        if error.code == "INVALID_ARGUMENT":
            raise InvalidArgument(error.message) from None


def most_urgent(actions: Collection[RetryAction]) -> RetryAction:
    """Return how to retry a call, given how to retry each of its rejected shards."""
    if RetryAction.REFRESH in actions:
        return RetryAction.REFRESH
    return RetryAction.RETRY_NOW if RetryAction.RETRY_NOW in actions else RetryAction.BACK_OFF


class Network(NamedTuple):
    """The client's transport and its knowledge of the cluster."""

    transport: Transport
    rng: Random
    view: Callable[[bool, bool], Awaitable[View | None]]
    """Returns the latest known view, or None if there is none yet.

    Its arguments are whether to refresh the view first, and whether the read may be stale.
    """
    members: Callable[[View, GroupId], Sequence[Address]]
    leaders: Leaders
    outage: Callable[[], str] = str
    """Describes the unavailable nodes, or returns "". Called whenever no replica responded."""

    def unavailable(self, message: str, failure: str = "") -> Unavailable:
        """Return an error whose cause, the outage or else `failure`, replaces `{cause}`."""
        outage = self.outage()
        error = Unavailable(message.format(cause=outage or failure or "no node responded"))
        error.outage = outage
        return error

    async def wait_for_view(self, seconds: float, is_stale: bool, refresh: bool = False) -> View:
        """Like `view`, but retry until there is one, or raise `Unavailable` after `seconds`."""
        backoff = Backoff(self.rng)
        with suppress(TimeoutError):
            async with asyncio.timeout(seconds):
                while (view := await self.view(refresh, is_stale)) is None:
                    self.outage()  # Start the diagnosis, so that it is ready for the error.
                    await asyncio.sleep(backoff.next())
                return view
        raise self.unavailable("timed out fetching the shard configuration ({cause})")


class Call(NamedTuple):
    """One attempt to ask a member of a group about some shards, with its timeout."""

    view: View
    gid: GroupId
    shards: tuple[ShardId, ...]
    to: Address
    seconds: float


class Declined(Exception):
    """A member has responded, but cannot serve the call. It may name the group's leader."""

    def __init__(self, reason: str, leader: str = "") -> None:
        super().__init__(reason)
        self.leader = Address(leader)


class Route:
    """The routing state of one caller: which group and member to ask about a shard.

    Args:
        prefer_leader: Whether to prefer leaders. If false, any replica may respond.
        call_seconds: The initial timeout of a call. It adapts to a slow link.

    Attributes:
        redirects: The groups to ask about shards that their owners do not have yet.
        failure: A description of the latest failure.
        deadline: The loop time at which the caller gives up.
    """

    def __init__(
        self, network: Network, *, prefer_leader: bool, call_seconds: float = CALL_SECONDS
    ) -> None:
        self.redirects = Redirects()
        self.failure = ""
        self.deadline = inf
        self._network = network
        self._loop = asyncio.get_running_loop()
        self._prefer_leader = prefer_leader
        self._call_seconds = call_seconds
        self._config_number = 0
        self._leaders = network.leaders
        self._avoided: dict[GroupId, Address] = {}  # Leaders that could not serve this route.
        self._round_robin: dict[GroupId, int] = {}  # Round-robin position in each group.
        self._failures: dict[GroupId, int] = {}  # Consecutive failed attempts in each group.
        self._timeouts: dict[GroupId, AttemptTimeout] = {}

    def by_group(self, view: View, shards: Iterable[ShardId]) -> dict[GroupId, list[ShardId]]:
        """Return the shards to ask each group about. A new configuration clears the redirects."""
        if view.config.number != self._config_number:
            self._config_number = view.config.number
            self.redirects.clear()
        groups: dict[GroupId, list[ShardId]] = {}
        for shard in shards:
            groups.setdefault(self.redirects.target_group(view.config, shard), []).append(shard)
        return groups

    async def attempt[T](
        self,
        view: View,
        gid: GroupId,
        shards: Sequence[ShardId],
        send: Callable[[Call], Awaitable[T]],
        *,
        is_poll: bool = False,
    ) -> T | RetryAction:
        """Ask one member of a group once. Return the result of `send`, or else how to retry.

        Args:
            send: Makes the call. It raises `RpcError`, `BadFrame` or `Declined` if that fails.
            is_poll: Whether the member holds the call, whose duration then says nothing about the
                link.

        Raises:
            PermissionDenied, InvalidArgument: Every node would reject the call.
        """
        members = self._network.members(view, gid) if gid != NO_GROUP else ()
        if not members:  # A lagging group may have named a group that no longer exists.
            self.failure = f"no group serves shard {shards[0]}"
            for shard in shards:
                self.redirects.remove(shard)
            return RetryAction.REFRESH
        timeout = self._timeouts.setdefault(gid, AttemptTimeout(self._call_seconds))
        started = self._loop.time()
        # Half of the time is reserved for another member, unless the link may be slow.
        left = (self.deadline - started) / (1 if timeout.seconds > self._call_seconds else 2)
        to = self._pick_member(gid, members)
        call = Call(view, gid, tuple(shards), to, min(timeout.seconds, left))
        try:
            result = await send(call)
        except (RpcError, BadFrame, Declined) as error:
            raise_if_final(error)
            self.failure = with_address(to, str(error) or "request timed out")
            if isinstance(error, LeaderMoved):
                self.set_leader(gid, error.leader)
                return RetryAction.RETRY_NOW
            if isinstance(error, Declined) and error.leader in members and error.leader != to:
                self.set_leader(gid, error.leader)
                return RetryAction.BACK_OFF
            if not is_poll:
                timeout.record_failure(self._loop.time() - started)
            return self._on_member_failed(call, members)
        if not is_poll:
            timeout.record_response(self._loop.time() - started)
        self._failures.pop(gid, None)
        return result

    def _pick_member(self, gid: GroupId, members: Sequence[Address]) -> Address:
        """Return the leader if it is known and responsive, or else the next member in turn."""
        leader = self._leaders.known.get(gid) if self._prefer_leader else None
        if leader is not None and leader in members and leader != self._avoided.get(gid):
            return leader
        if gid not in self._round_robin:
            self._round_robin[gid] = self._network.rng.randrange(len(members))
        return members[self._round_robin[gid] % len(members)]

    def set_leader(self, gid: GroupId, leader: Address) -> None:
        """Record the leader of a group, for this route and for the rest of the client."""
        self._leaders.known[gid] = leader
        self._avoided.pop(gid, None)

    def rotate_member(self, gid: GroupId) -> None:
        """Advance to the group's next replica, even if the leader is known."""
        if (leader := self._leaders.known.get(gid)) is not None:
            self._avoided[gid] = leader
        self._round_robin[gid] = self._round_robin.get(gid, 0) + 1

    def _on_member_failed(self, call: Call, members: Sequence[Address]) -> RetryAction:
        """Advance past a member that failed, and refresh the view once per pass over the group."""
        view, gid, shards, to, _ = call
        failures = self._failures[gid] = self._failures.get(gid, 0) + 1
        if failures % len(members) == 0:  # The shards may still be at their previous owner.
            self._network.outage()  # Start the diagnosis, so that it is ready for an error.
            for shard in shards:
                if self._network.members(view, view.config.previous[shard]):
                    self.redirects.on_group_unresponsive(view.config, shard, gid)
        leader = self._leaders.known.get(gid, to)
        if self._prefer_leader and leader in members and leader not in (to, self._avoided.get(gid)):
            return RetryAction.BACK_OFF  # The group has another leader by now.
        self._round_robin.setdefault(gid, members.index(to))
        self.rotate_member(gid)
        self._leaders.forget(gid, to)
        is_pass_over = self._round_robin[gid] % len(members) == 0
        return RetryAction.REFRESH if is_pass_over else RetryAction.BACK_OFF

    def on_served(self, shards: Iterable[ShardId]) -> None:
        """Record that these shards have been found."""
        if self.redirects:
            for shard in shards:
                self.redirects.reset_hops(shard)

    def follow_redirect(self, call: Call, shard: ShardId, answer: Answer) -> RetryAction:
        """Follow a response that says the group does not serve the shard (see `redirects.py`)."""
        self.failure = f"group {call.gid} returned {answer.code.name} for shard {shard}"
        return self.redirects.follow(call.view.config, shard, call.gid, answer)


class GroupCalls(Route, ABC):
    """Asks all groups that have pending shards concurrently, in rounds of one attempt each.

    A subclass sends the calls, and removes the finished shards from those that it passed to
    `_run`. After a round in which no group asks for an immediate retry, the client backs off.

    Args:
        is_stale: Whether the calls are stale reads. See `Network.view`.
    """

    shards_max: ClassVar[int] = SLOTS
    """Maximum number of shards in one call."""

    def __init__(
        self,
        network: Network,
        *,
        prefer_leader: bool,
        is_stale: bool = False,
        call_seconds: float = CALL_SECONDS,
    ) -> None:
        super().__init__(network, prefer_leader=prefer_leader, call_seconds=call_seconds)
        self._is_stale = is_stale
        self._backoff = Backoff(network.rng)
        self._round_size = 1  # The number of groups in the current round.
        self._shed_at = -inf  # When a node was last too busy for a call.

    @abstractmethod
    async def _ask(self, call: Call) -> RetryAction:
        """Make one call (see `Route.attempt`), and return how to continue with its group."""

    @abstractmethod
    def _timeout_error(self) -> ShardKVError:
        """Explain why shards are still pending."""

    async def _run(self, pending: Collection[ShardId], seconds: float) -> None:
        """Run rounds until no shard is pending, or raise `_timeout_error` after `seconds`."""
        self.deadline = self._loop.time() + seconds
        self._timer = asyncio.timeout_at(self.deadline)
        actions: Sequence[RetryAction] = ()
        with suppress(TimeoutError):
            async with self._timer:
                while pending:
                    view = await self._network.view(RetryAction.REFRESH in actions, self._is_stale)
                    actions = () if view is None else await self._run_round(view, pending)
                    if pending and RetryAction.RETRY_NOW not in actions:
                        await self._back_off()
        if pending:
            raise self._timeout_error()

    async def _run_round(self, view: View, pending: Iterable[ShardId]) -> Sequence[RetryAction]:
        groups = self.by_group(view, pending)
        self._round_size = len(groups)
        calls = [
            self.attempt(view, gid, shards[: self.shards_max], self._ask)
            for gid, shards in groups.items()
        ]
        # A single call needs no task.
        return [await calls[0]] if len(calls) == 1 else await gather_all(calls)

    async def _back_off(self) -> None:
        pause = self._backoff.next()
        if self._was_shed:
            pause += RETRY_SECONDS
        else:
            self._network.outage()  # Start the diagnosis, so that it is ready for the error.
        if self._loop.time() + pause > self.deadline:
            raise TimeoutError
        await asyncio.sleep(pause)

    @property
    def _was_shed(self) -> bool:
        return self._loop.time() - self._shed_at < CALL_SECONDS

    def _on_shed(self, call: Call) -> RetryAction:
        """Handle an overloaded member. Another one may have time, but this one may still lead."""
        self._shed_at = self._loop.time()
        self.rotate_member(call.gid)
        return RetryAction.BACK_OFF

    def _renew_timeout(self, seconds: float) -> None:
        self.deadline = self._loop.time() + seconds
        self._timer.reschedule(self.deadline)

    def on_served(self, shards: Iterable[ShardId]) -> None:
        super().on_served(shards)
        self._backoff.reset()
