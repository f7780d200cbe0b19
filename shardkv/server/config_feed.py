"""Configurations as a node learns them: one watch on the controller for all of its groups.

The watch is a long poll: the controller answers when there is news, or after a while. When it
fails the node asks with full jitter until it gets through again. A group that is asked about a
number it does not know calls `look`, and the question is put at once.
"""

import asyncio
import logging
from collections.abc import Callable
from math import inf
from random import Random
from typing import Final, Protocol

from labrpc.transport import Address
from raft.host.background import cancel_and_wait, start_background_task, start_supervised_task
from raft.mypyc_attributes import mypyc_attr
from raft.types import GroupId, NodeId
from shardctrler.errors import ShardCtrlerError
from shardctrler.types import ConfigNumber, ShardConfig, View
from shardkv.util.backoff import Backoff

log = logging.getLogger("shardkv.feed")

CONFIGS_MAX: Final = 256
"""How many configurations are kept, so that a group which lags asks for each only once."""
WATCH_SECONDS: Final = 2.0
"""How long the controller holds one poll. This also bounds how long a hung leader or a lost reply
delays a change of configuration or permissions: the poll times out one second later. A shorter poll
would multiply the messages of an idle cluster."""
SILENT_SECONDS: Final = 10.0
_AT_ONCE_SECONDS: Final = 0.1


class Controller(Protocol):
    """The shard controller, as a client of it sees it. A `ShardCtrlerError` means "later"."""

    async def newest(self) -> View:
        """The newest configuration and where everybody is now, linearizably."""
        ...

    async def config(self, number: ConfigNumber) -> ShardConfig:
        """One configuration of the history."""
        ...

    async def watch(self, seen: View, *, seconds: float) -> View:
        """Something newer than `seen`, as soon as there is; after `seconds` what there is."""
        ...


@mypyc_attr(allow_interpreted_subclasses=True)
class ConfigFeed:
    """What this node knows of configurations. `start` it; it asks until `close`."""

    def __init__(self, controller: Controller, rng: Random) -> None:
        self.view: View | None = None
        self.heard_at = -inf
        """When the controller answered last, in loop seconds."""
        self._controller = controller
        self._backoff = Backoff(rng)
        self._configs: dict[ConfigNumber, ShardConfig] = {}
        self._listeners: list[Callable[[], None]] = []
        self._following: asyncio.Task[None] | None = None
        self._looking: asyncio.Task[None] | None = None

    @property
    def number(self) -> ConfigNumber:
        """Of the newest configuration known here; 0 before the first answer."""
        return ConfigNumber(0) if self.view is None else self.view.config.number

    def is_answered(self) -> bool:
        """Whether the controller has answered this node lately."""
        return asyncio.get_running_loop().time() - self.heard_at < SILENT_SECONDS

    def start(self) -> None:
        self._following = start_supervised_task(
            self._follow, "the watch for configuration changes failed"
        )

    async def close(self) -> None:
        await cancel_and_wait(self._following, self._looking)

    def listen(self, listener: Callable[[], None]) -> None:
        """Call `listener` at each news."""
        self._listeners.append(listener)

    def unlisten(self, listener: Callable[[], None]) -> None:
        """Call it no more; the feed outlives its listeners."""
        self._listeners.remove(listener)

    def look(self) -> None:
        """Ask at once: somebody knows a configuration that this node does not."""
        if self._looking is None or self._looking.done():
            self._looking = start_background_task(
                self._look(), "failed to fetch the latest configuration"
            )

    async def config(self, number: ConfigNumber) -> ShardConfig | None:
        """One configuration of the history; None while the controller does not answer."""
        known = self._configs.get(number)
        if known is None:
            try:
                known = await self._controller.config(number)
            except ShardCtrlerError as error:
                log.debug("configuration %d: %s", number, error)
                return None
            assert known.number == number, (known.number, number)
            self._remember(known)
        return known

    def kept(self, number: ConfigNumber) -> ShardConfig | None:
        """One configuration of the history, if it is kept here: nobody is asked."""
        return self._configs.get(number)

    def members(self, gid: GroupId) -> tuple[Address, ...]:
        """Where a group's members take calls, as far as is known now; () if nothing is."""
        if self.view is None:
            return ()
        return tuple(Address(member.address) for member in self.view.members(gid))

    def address(self, gid: GroupId, node: NodeId) -> str:
        """Where one member takes calls; "" if that is not known."""
        if self.view is None:
            return ""
        for member in self.view.members(gid):
            if member.node == node:
                return member.address
        return ""

    async def _follow(self) -> None:
        loop = asyncio.get_running_loop()
        while True:
            asked = loop.time()
            try:
                seen = self.view
                if seen is None:
                    view = await self._controller.newest()
                else:
                    view = await self._controller.watch(seen, seconds=WATCH_SECONDS)
                self.heard_at = loop.time()
                if self._adopt(view) or loop.time() - asked > _AT_ONCE_SECONDS:
                    self._backoff.reset()
                    continue
                # An overloaded controller does not hold watches: poll.
            except ShardCtrlerError as error:
                log.debug("the controller is not responding: %s", error)
            await asyncio.sleep(self._backoff.next())

    async def _look(self) -> None:
        try:
            self._adopt(await self._controller.newest())
        except ShardCtrlerError as error:  # who asked will ask again
            log.debug("the controller is not responding: %s", error)

    def _adopt(self, view: View) -> bool:
        """Whether it is news."""
        before = self.view
        if before is not None and (
            view.config.number < before.config.number
            or view.directory.version < before.directory.version
            or view == before
        ):
            return False  # overtaken on its way, or known
        self.view = view
        self._remember(view.config)
        for listener in list(self._listeners):
            listener()
        return True

    def _remember(self, config: ShardConfig) -> None:
        self._configs[config.number] = config
        while len(self._configs) > CONFIGS_MAX:
            del self._configs[next(iter(self._configs))]
