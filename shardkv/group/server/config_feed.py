"""The configuration feed: one watch on the controller, shared by all groups on a node.

The watch is a long poll that the controller completes when something changes or the poll times out.
After a failure, the node retries with full-jitter backoff. A group that sees an unknown
configuration number in a request calls `refresh`, which queries the controller immediately.
"""

import asyncio
import logging
from collections.abc import Callable
from math import inf
from random import Random
from typing import Final, Protocol

from labrpc.backoff import Backoff
from labrpc.transport import Address
from raft.host.background import cancel_and_wait, start_background_task, start_supervised_task
from raft.types import GroupId, NodeId
from shardctrler.errors import ShardCtrlerError
from shardctrler.types import ConfigNumber, ShardConfig, View

log = logging.getLogger("shardkv.feed")

CONFIGS_MAX: Final = 256
"""Maximum number of cached configurations, so that a lagging group fetches each only once."""
WATCH_SECONDS: Final = 2.0
"""How long the controller holds one poll.

The poll times out 1 second later, which bounds how long a hung leader or a lost reply can delay a
change of configuration or permissions. A shorter poll would multiply the traffic of an idle
cluster.
"""
UNRESPONSIVE_SECONDS: Final = 10.0
_IMMEDIATE_SECONDS: Final = 0.1


class Controller(Protocol):
    """The client interface of the shard controller. Any `ShardCtrlerError` can be retried."""

    async def newest(self) -> View:
        """Return the latest configuration and node directory, with a linearizable read."""
        ...

    async def config(self, number: ConfigNumber) -> ShardConfig:
        """Return a configuration from the history."""
        ...

    async def watch(self, seen: View, *, seconds: float) -> View:
        """Wait for a view newer than `seen`. After `seconds`, return the current view."""
        ...


class ConfigFeed:
    """This node's view of the configurations, kept up to date from `start` until `close`."""

    def __init__(self, controller: Controller, rng: Random) -> None:
        self.view: View | None = None
        self.first_view: View | None = None
        """The first view that this process received."""
        self.last_response_at = -inf
        """The loop time of the controller's last response, in seconds."""
        self._controller = controller
        self._backoff = Backoff(rng)
        self._configs: dict[ConfigNumber, ShardConfig] = {}
        self._listeners: list[Callable[[], None]] = []
        self._watch_task: asyncio.Task[None] | None = None
        self._refresh_task: asyncio.Task[None] | None = None

    @property
    def number(self) -> ConfigNumber:
        """The number of the latest known configuration, or 0 before the first response."""
        return ConfigNumber(0) if self.view is None else self.view.config.number

    def is_controller_up(self) -> bool:
        """Return whether the controller has responded within the last `UNRESPONSIVE_SECONDS`."""
        return asyncio.get_running_loop().time() - self.last_response_at < UNRESPONSIVE_SECONDS

    def start(self) -> None:
        self._watch_task = start_supervised_task(
            self._watch, "the watch for configuration changes failed"
        )

    async def close(self) -> None:
        await cancel_and_wait(self._watch_task, self._refresh_task)

    def listen(self, listener: Callable[[], None]) -> None:
        """Call `listener` whenever the view changes."""
        self._listeners.append(listener)

    def unlisten(self, listener: Callable[[], None]) -> None:
        """Remove a listener. This is necessary because the feed outlives its listeners."""
        self._listeners.remove(listener)

    def refresh(self) -> None:
        """Query the controller now, because a client or peer knows a newer configuration."""
        if self._refresh_task is None or self._refresh_task.done():
            self._refresh_task = start_background_task(
                self._fetch_latest(), "failed to fetch the latest configuration"
            )

    async def config(self, number: ConfigNumber) -> ShardConfig | None:
        """Return a configuration from the history, or None if the controller is unavailable."""
        known = self._configs.get(number)
        if known is None:
            try:
                known = await self._controller.config(number)
            except ShardCtrlerError as error:
                log.debug("configuration %d: %s", number, error)
                return None
            assert known.number == number, (known.number, number)
            self._cache_config(known)
        return known

    def cached_config(self, number: ConfigNumber) -> ShardConfig | None:
        """Return a cached configuration, or None, without querying the controller."""
        return self._configs.get(number)

    def members(self, gid: GroupId) -> tuple[Address, ...]:
        """Return the last known client addresses of a group's members, or () if there are none."""
        if self.view is None:
            return ()
        return tuple(Address(member.address) for member in self.view.members(gid))

    def address(self, gid: GroupId, node: NodeId) -> str:
        """Return the client address of one member, or "" if it is unknown."""
        if self.view is None:
            return ""
        for member in self.view.members(gid):
            if member.node == node:
                return member.address
        return ""

    async def _watch(self) -> None:
        loop = asyncio.get_running_loop()
        while True:
            started = loop.time()
            try:
                seen = self.view
                if seen is None:
                    view = await self._controller.newest()
                else:
                    view = await self._controller.watch(seen, seconds=WATCH_SECONDS)
                self.last_response_at = loop.time()
                if self._update_view(view) or loop.time() - started > _IMMEDIATE_SECONDS:
                    self._backoff.reset()
                    continue
                # An overloaded controller returns immediately, so poll with backoff.
            except ShardCtrlerError as error:
                log.debug("the controller is not responding: %s", error)
            await asyncio.sleep(self._backoff.next())

    async def _fetch_latest(self) -> None:
        try:
            self._update_view(await self._controller.newest())
        except ShardCtrlerError as error:  # the request that triggered this will be retried
            log.debug("the controller is not responding: %s", error)

    def _update_view(self, view: View) -> bool:
        """Adopt `view` if it is newer than the current one, and return whether it was."""
        before = self.view
        if before is not None and (
            view.config.number < before.config.number
            or view.directory.version < before.directory.version
            or view == before
        ):
            return False  # an outdated or unchanged view
        self.view = view
        if before is None:
            self.first_view = view
        self._cache_config(view.config)
        for listener in list(self._listeners):
            listener()
        return True

    def _cache_config(self, config: ShardConfig) -> None:
        self._configs[config.number] = config
        while len(self._configs) > CONFIGS_MAX:
            del self._configs[next(iter(self._configs))]
