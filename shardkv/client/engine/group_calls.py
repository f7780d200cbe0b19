"""Group and replica selection for listings, watches and snapshots.

These do not go through the engine in `operations.py`. Each queries many groups at once, and resumes
from its own position with any replica that responds.
"""

import asyncio
from collections.abc import Awaitable, Callable, Iterable, Sequence
from random import Random
from typing import NamedTuple, TypeVar

from labrpc.errors import Refused
from labrpc.transport import Address, Transport
from raft.types import GroupId
from shardctrler.types import NO_GROUP, ShardId, View
from shardkv.access.rules import from_rpc_refusal
from shardkv.client.engine.leaders import Leaders
from shardkv.client.engine.redirects import Redirects, RetryAction
from shardkv.common.types import Answer, Code
from shardkv.errors import InvalidArgument

T = TypeVar("T")


async def gather_all(calls: Iterable[Awaitable[T]]) -> list[T]:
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


class Route:
    """The routing state of one listing or watch: which group and member to ask about a shard.

    Args:
        prefer_leader: Whether to prefer leaders. If false, any replica may respond.

    Attributes:
        config_number: The number of the configuration used for routing.
        redirects: The groups to ask about shards that their owners do not have yet.
        failure: A description of the latest failure.
    """

    def __init__(self, network: Network, *, prefer_leader: bool) -> None:
        self.config_number = 0
        self.redirects = Redirects()
        self.failure = ""
        self._network = network
        self._prefer_leader = prefer_leader
        self._leaders = network.leaders
        self._avoided: dict[GroupId, Address] = {}  # Leaders that could not serve this route.
        self._round_robin: dict[GroupId, int] = {}  # Round-robin position in each group.

    def apply_view(self, view: View) -> None:
        """Route by this view. A new configuration clears the redirects."""
        if view.config.number != self.config_number:
            self.config_number = view.config.number
            self.redirects.clear()

    def by_group(self, view: View, shards: Iterable[ShardId]) -> dict[GroupId, list[ShardId]]:
        """Adopt the view, and return the shards to ask each group about."""
        self.apply_view(view)
        groups: dict[GroupId, list[ShardId]] = {}
        for shard in shards:
            groups.setdefault(self.redirects.target_group(view.config, shard), []).append(shard)
        return groups

    def members(self, view: View, gid: GroupId, shards: Sequence[ShardId]) -> Sequence[Address]:
        """Return the members of the group to ask about these shards.

        The result is empty if the group does not exist, or no longer does and was named by a
        lagging group. The shards' redirects are then cleared, so that their owners are asked again.
        """
        members = self._network.members(view, gid) if gid != NO_GROUP else ()
        if not members:
            self.failure = f"no group serves shard {shards[0]}"
            for shard in shards:
                self.redirects.remove(shard)
        return members

    def pick_member(self, gid: GroupId, members: Sequence[Address]) -> Address:
        """Return the leader if it is known and responsive, or else the next member in turn."""
        leader = self._leaders.known.get(gid) if self._prefer_leader else None
        if leader is not None and leader in members and leader != self._avoided.get(gid):
            return leader
        if gid not in self._round_robin:
            self._round_robin[gid] = self._network.rng.randrange(len(members))
        return members[self._round_robin[gid] % len(members)]

    def call(
        self, gid: GroupId, to: Address, method: str, body: bytes, timeout: float
    ) -> Awaitable[bytes]:
        """Call a member. If it was meant to be the leader, a failover interrupts the call."""
        transport = self._network.transport
        if self._prefer_leader and self._leaders.known.get(gid, to) == to:
            return self._leaders.call(transport, gid, to, method, body, timeout)
        return transport.call(to, method, body, timeout=timeout)

    def set_leader(self, gid: GroupId, leader: Address) -> None:
        """Record the leader of a group, for this route and for the rest of the client."""
        self._leaders.known[gid] = leader
        self._avoided.pop(gid, None)

    def rotate_member(self, gid: GroupId) -> None:
        """Advance to the group's next replica, even if the leader is known."""
        if (leader := self._leaders.known.get(gid)) is not None:
            self._avoided[gid] = leader
        self._round_robin[gid] = self._round_robin.get(gid, 0) + 1

    def on_member_failed(self, gid: GroupId, to: Address, members: Sequence[Address]) -> bool:
        """Advance past a member that failed, and return whether all members have been tried."""
        leader = self._leaders.known.get(gid, to)
        if self._prefer_leader and leader in members and leader not in (to, self._avoided.get(gid)):
            return False  # The group has another leader by now.
        if gid not in self._round_robin and to in members:
            self._round_robin[gid] = members.index(to)
        self.rotate_member(gid)
        self._leaders.forget(gid, to)
        return self._round_robin[gid] % len(members) == 0

    def on_group_unresponsive(self, view: View, gid: GroupId, shards: Iterable[ShardId]) -> None:
        """Switch these shards between owner and previous owner because `gid` is unresponsive."""
        for shard in shards:
            if self._network.members(view, view.config.previous[shard]):
                self.redirects.on_group_unresponsive(view.config, shard, gid)

    def follow_redirect(
        self, view: View, gid: GroupId, shard: ShardId, answer: Answer
    ) -> RetryAction:
        """Follow a response that says the group does not serve the shard (see `redirects.py`)."""
        self.failure = f"group {gid} returned {answer.code.name} for shard {shard}"
        if answer.code is Code.NOT_READY:
            number, source = answer.details
            return self.redirects.on_not_ready(view.config, shard, gid, number, GroupId(source))
        if answer.code is Code.WRONG_GROUP:
            return self.redirects.on_wrong_group(view.config, shard, gid, answer.details)
        return RetryAction.BACK_OFF
