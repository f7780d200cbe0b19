"""Where to ask about a shard that the owner named by the clerk's configuration lacks (pure).

A shard on its way is served by one group: by its source until the freeze, by its new owner from the
install on. Each of the two names the other, so the clerk only has to follow:

- `NOT_READY n, source`: ask the source, until that one says `WRONG_GROUP`.
- `WRONG_GROUP m, holder`: the group has applied configuration m, by which `holder` had the shard
  last. Let N be the clerk's own configuration. If m > N, there is a newer one to learn. If m < N,
  the group is *behind*: it has not taken N yet, nor the shard, and `holder` still has the shard or
  names the next group. If m = N, the owner has not got the shard and does not know from where it
  comes: wait.

If no member of the owner answers, the owner before it is asked, and if none of that one does
either, the owner again: a group that went down before it had the shard leaves it where it was.

While a shard is frozen its two groups may each name the other. The clerk must not ask them in a hot
circle: after `HOPS_MAX` turns without an answer it pauses, and goes on from where it is.
"""

from collections.abc import Sequence
from enum import Enum, auto
from typing import Final

from raft.types import GroupId
from shardctrler.types import NO_GROUP, ShardConfig, ShardId

HOPS_MAX: Final = 2
"""How often a shard's question may change groups without an answer before the clerk pauses."""


class RetryAction(Enum):
    """What to do with an operation that was not answered."""

    GO = auto()  # ask again at once, at the group that `Redirects.group` names now
    PAUSE = auto()
    REFRESH = auto()  # learn the newer configuration first


class _Redirect:
    __slots__ = ("gid", "hops")

    def __init__(self) -> None:
        self.gid: GroupId | None = None  # None: the owner
        self.hops = 0  # since the last answer or pause


class Redirects:
    """For each shard that needs one, the group to ask instead of its owner."""

    def __init__(self) -> None:
        self._redirects: dict[ShardId, _Redirect] = {}

    def __bool__(self) -> bool:
        return bool(self._redirects)

    def group(self, config: ShardConfig, shard: ShardId) -> GroupId:
        """The group to ask about a shard; 0: none."""
        owner = config.shards[shard]
        if not self._redirects:
            return owner
        redirect = self._redirects.get(shard)
        return owner if redirect is None or redirect.gid is None else redirect.gid

    def clear(self) -> None:
        """Forget all redirects: in a new configuration the owners are asked first."""
        self._redirects.clear()

    def forget(self, shard: ShardId) -> None:
        """Ask the shard's owner again: the group that was asked in its place is no more."""
        self._redirects.pop(shard, None)

    def answered(self, shard: ShardId) -> None:
        """The shard was served where it was asked for."""
        redirect = self._redirects.get(shard)
        if redirect is not None:
            redirect.hops = 0

    def not_ready(
        self, config: ShardConfig, shard: ShardId, gid: GroupId, number: int, source: GroupId
    ) -> RetryAction:
        """By configuration `number` the shard is still on its way from `source` to group `gid`."""
        if number > config.number:
            return RetryAction.REFRESH
        if source in (gid, NO_GROUP):
            return RetryAction.PAUSE
        return self._turn(shard, source)

    def wrong_group(
        self, config: ShardConfig, shard: ShardId, gid: GroupId, facts: Sequence[int]
    ) -> RetryAction:
        """Group `gid` does not have the shard. It has applied configuration `facts[0]`, by which
        group `facts[1]` had the shard last."""
        number, holder = facts[0], GroupId(facts[1]) if len(facts) > 1 else NO_GROUP
        if number > config.number:
            return RetryAction.REFRESH
        asked = self.group(config, shard)
        if gid != asked:
            return RetryAction.GO  # it was asked before the last turn
        if number < config.number and holder not in (gid, NO_GROUP):
            return self._turn(shard, None if holder == config.shards[shard] else holder)
        owner, previous = config.shards[shard], config.previous[shard]
        redirect = self._redirects.get(shard)
        if redirect is not None and redirect.gid is not None:
            return self._turn(shard, None)
        if number < config.number and previous not in (owner, NO_GROUP):
            return self._turn(shard, previous)
        return RetryAction.PAUSE

    def unheard(self, config: ShardConfig, shard: ShardId, gid: GroupId) -> None:
        """No member of `gid` answers, and it may be the one that is asked about the shard."""
        owner, previous = config.shards[shard], config.previous[shard]
        if gid == self.group(config, shard) and previous not in (owner, NO_GROUP):
            self._turn(shard, previous if gid == owner else None)

    def _turn(self, shard: ShardId, gid: GroupId | None) -> RetryAction:
        redirect = self._redirects.get(shard)
        if redirect is None:
            redirect = self._redirects[shard] = _Redirect()
        if redirect.gid != gid:
            redirect.gid = gid
            redirect.hops += 1
        if redirect.hops > HOPS_MAX:
            redirect.hops = 0
            return RetryAction.PAUSE
        return RetryAction.GO
