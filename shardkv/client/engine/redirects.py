"""Redirects during shard migration: which group to ask when the configured owner lacks a shard.

A migrating shard is served by one group at a time: by its source until the freeze, and by its new
owner from the install on. Each group names the other, so the client only has to follow the
redirects:

- `NOT_READY n, source`: Ask the source until it responds with `WRONG_GROUP`.
- `WRONG_GROUP m, holder`: The group has applied configuration m, in which `holder` last had the
  shard. Let N be the client's configuration. If m > N, the client must refresh. If m < N, the group
  is lagging and has neither N nor the shard, so `holder` either still has the shard or names the
  next group. If m = N, the owner does not have the shard and does not know its source, so the
  client waits.

If no member of the owner responds, the client asks the previous owner, and if that is unresponsive
too, the owner again. This is because a group that fails before it receives a shard leaves the shard
at its source.

While a shard is frozen, the two groups may each name the other. To avoid a busy loop, the client
backs off after `HOPS_MAX` redirects without a result, and then continues with the current group.

This module performs no I/O.
"""

from collections.abc import Sequence
from enum import Enum, auto
from typing import Final

from raft.types import GroupId
from shardctrler.types import NO_GROUP, ShardConfig, ShardId
from shardkv.common.types import Answer, Code

HOPS_MAX: Final = 2
"""Number of redirects for a shard without a result after which the client backs off."""


class RetryAction(Enum):
    """How to retry an operation that was redirected."""

    RETRY_NOW = auto()  # Retry immediately at the group that `Redirects.target_group` now returns.
    BACK_OFF = auto()
    REFRESH = auto()  # Fetch the newer configuration first.


class _Redirect:
    __slots__ = ("gid", "hops")

    def __init__(self) -> None:
        self.gid: GroupId | None = None  # None means the owner.
        self.hops = 0  # Redirects since the last result or backoff.


class Redirects:
    """The group to ask instead of the owner, for each shard that is redirected."""

    def __init__(self) -> None:
        self._redirects: dict[ShardId, _Redirect] = {}

    def __bool__(self) -> bool:
        return bool(self._redirects)

    def target_group(self, config: ShardConfig, shard: ShardId) -> GroupId:
        """Return the group to ask about a shard, or 0 if there is none."""
        owner = config.shards[shard]
        if not self._redirects:
            return owner
        redirect = self._redirects.get(shard)
        return owner if redirect is None or redirect.gid is None else redirect.gid

    def clear(self) -> None:
        """Remove all redirects, because in a new configuration the owners are asked first."""
        self._redirects.clear()

    def remove(self, shard: ShardId) -> None:
        """Remove a shard's redirect, because its target group no longer exists."""
        self._redirects.pop(shard, None)

    def reset_hops(self, shard: ShardId) -> None:
        """Reset the hop count after the shard was served."""
        redirect = self._redirects.get(shard)
        if redirect is not None:
            redirect.hops = 0

    def follow(
        self, config: ShardConfig, shard: ShardId, gid: GroupId, answer: Answer
    ) -> RetryAction:
        """Handle group `gid`'s rejection of a request for a shard."""
        code, details = answer
        if code is Code.NOT_READY:
            return self.on_not_ready(config, shard, gid, details[0], GroupId(details[1]))
        if code is Code.WRONG_GROUP:
            return self.on_wrong_group(config, shard, gid, details)
        return RetryAction.BACK_OFF

    def on_not_ready(
        self, config: ShardConfig, shard: ShardId, gid: GroupId, number: int, source: GroupId
    ) -> RetryAction:
        """Handle NOT_READY: in configuration `number`, `gid` awaits the shard from `source`."""
        if number > config.number:
            return RetryAction.REFRESH
        if source in (gid, NO_GROUP):
            return RetryAction.BACK_OFF
        return self._redirect_to(shard, source)

    def on_wrong_group(
        self, config: ShardConfig, shard: ShardId, gid: GroupId, details: Sequence[int]
    ) -> RetryAction:
        """Handle WRONG_GROUP from group `gid`.

        That group has applied configuration `details[0]`, in which group `details[1]` last had the
        shard.
        """
        number = details[0]
        holder = GroupId(details[1]) if len(details) > 1 else NO_GROUP
        if number > config.number:
            return RetryAction.REFRESH
        queried = self.target_group(config, shard)
        if gid != queried:
            return RetryAction.RETRY_NOW  # The request was sent before the latest redirect.
        if number < config.number and holder not in (gid, NO_GROUP):
            return self._redirect_to(shard, None if holder == config.shards[shard] else holder)
        owner, previous = config.shards[shard], config.previous[shard]
        redirect = self._redirects.get(shard)
        if redirect is not None and redirect.gid is not None:
            return self._redirect_to(shard, None)
        if number < config.number and previous not in (owner, NO_GROUP):
            return self._redirect_to(shard, previous)
        return RetryAction.BACK_OFF

    def on_group_unresponsive(self, config: ShardConfig, shard: ShardId, gid: GroupId) -> None:
        """Switch between owner and previous owner if the current target `gid` is unresponsive."""
        owner, previous = config.shards[shard], config.previous[shard]
        if gid == self.target_group(config, shard) and previous not in (owner, NO_GROUP):
            self._redirect_to(shard, previous if gid == owner else None)

    def _redirect_to(self, shard: ShardId, gid: GroupId | None) -> RetryAction:
        redirect = self._redirects.get(shard)
        if redirect is None:
            redirect = self._redirects[shard] = _Redirect()
        if redirect.gid != gid:
            redirect.gid = gid
            redirect.hops += 1
        if redirect.hops > HOPS_MAX:
            redirect.hops = 0
            return RetryAction.BACK_OFF
        return RetryAction.RETRY_NOW
