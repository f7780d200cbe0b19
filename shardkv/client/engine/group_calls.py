"""How lists, watches and snapshots ask groups: by whom, and whom next.

They are no operations of `operations.py`: each asks many groups at once, and goes on from where it
stands with whoever answers.
"""

from collections.abc import Awaitable, Callable, Iterable, Sequence
from random import Random
from typing import NamedTuple

from labrpc.transport import Address, Transport
from raft.types import GroupId
from shardctrler.types import NO_GROUP, ShardId, View
from shardkv.client.engine.redirects import Redirects, RetryAction
from shardkv.types import Answer, Code


def _ignore_leader(gid: GroupId, leader: Address) -> None:
    """The default of `Network.led_by`."""


class Network(NamedTuple):
    """How they ask, and what they know of the cluster: all of it is the clerk's."""

    transport: Transport
    rng: Random
    view: Callable[[bool, bool], Awaitable[View | None]]
    """The newest view that is known; None while there is none. Its arguments: whether to look for a
    newer one first, and whether the list may be stale."""
    members: Callable[[View, GroupId], Sequence[Address]]
    leader: Callable[[GroupId], Address | None]
    outage: Callable[[], str] = str
    """Called whenever nobody gave a page: which nodes are missing, "" if that is not known."""
    led_by: Callable[[GroupId, Address], None] = _ignore_leader
    """Tells the clerk who leads a group, so that its next request does not go to a hung node."""


class Route:
    """Whom one list or one watch asks about a shard: which group, and which of its members.

    Args:
        asks_leaders: Else any replica may answer.

    Attributes:
        number: Of the configuration by which it asks.
        redirects: Where it asks about shards that their owners lack.
        trouble: What went wrong last.
    """

    def __init__(self, network: Network, *, asks_leaders: bool) -> None:
        self.number = 0
        self.redirects = Redirects()
        self.trouble = ""
        self._network = network
        self._asks_leaders = asks_leaders
        self._leaders: dict[GroupId, Address] = {}  # that have said so, here
        self._turns: dict[GroupId, int] = {}  # which member of a group is asked next

    def adopt(self, view: View) -> None:
        """Ask by this view. In a new configuration the owners are asked first."""
        if view.config.number != self.number:
            self.number = view.config.number
            self.redirects.clear()

    def members(self, view: View, gid: GroupId, shards: Sequence[ShardId]) -> Sequence[Address]:
        """Those of the group that is to be asked about these shards. None: there is no such group,
        or it is no more, and whoever named it is behind. Then the owners are asked again."""
        members = self._network.members(view, gid) if gid != NO_GROUP else ()
        if not members:
            self.trouble = f"no group serves shard {shards[0]}"
            for shard in shards:
                self.redirects.forget(shard)
        return members

    def member(self, gid: GroupId, members: Sequence[Address]) -> Address:
        """Whom to ask now: the leader, while it is known and answers, else one after the other."""
        leader = self._leaders.get(gid)
        if leader is None and self._asks_leaders and gid not in self._turns:
            leader = self._network.leader(gid)
        if leader is not None and leader in members:
            return leader
        if gid not in self._turns:
            self._turns[gid] = self._network.rng.randrange(len(members))
        return members[self._turns[gid] % len(members)]

    def led_by(self, gid: GroupId, leader: Address) -> None:
        """The group has said who leads it."""
        self._leaders[gid] = leader

    def turn(self, gid: GroupId) -> None:
        """The next question goes to the next replica."""
        self._turns[gid] = self._turns.get(gid, 0) + 1

    def in_vain(self, gid: GroupId, to: Address, members: Sequence[Address]) -> bool:
        """This member could not answer: the next question goes to another one. Returns whether all
        of them have had their turn."""
        self._leaders.pop(gid, None)
        if gid not in self._turns and to in members:
            self._turns[gid] = members.index(to)
        self.turn(gid)
        return self._turns[gid] % len(members) == 0

    def unheard(self, view: View, gid: GroupId, shards: Iterable[ShardId]) -> None:
        """No member of the group answers: ask for its shards where the group was to get them from;
        or, if that was asked, at the owner again."""
        for shard in shards:
            if self._network.members(view, view.config.previous[shard]):
                self.redirects.unheard(view.config, shard, gid)

    def elsewhere(self, view: View, gid: GroupId, shard: ShardId, answer: Answer) -> RetryAction:
        """The group that was asked does not serve the shard now (`redirects.py`)."""
        self.trouble = f"group {gid} returned {answer.code.name} for shard {shard}"
        if answer.code is Code.NOT_READY:
            number, source = answer.facts
            return self.redirects.not_ready(view.config, shard, gid, number, GroupId(source))
        if answer.code is Code.WRONG_GROUP:
            return self.redirects.wrong_group(view.config, shard, gid, answer.facts)
        return RetryAction.PAUSE
