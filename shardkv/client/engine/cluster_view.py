"""What a clerk knows of the cluster: the configuration that it routes by, and where members are.

It is learnt from the controller, one question at a time however many operations wait for it. A
stale read can do with any configuration, so it may also come from a node, for the controller may
have no majority. Whoever waits in vain is told which nodes are missing, as far as that is known.
"""

import asyncio
import logging
from collections.abc import Callable, Sequence, Sized
from random import Random
from typing import Final, NamedTuple, Protocol

from labrpc.transport import Address, Transport
from raft.types import GroupId
from shardctrler.errors import NotAllowed as ControllerRefused
from shardctrler.errors import Rejected, ShardCtrlerError
from shardctrler.types import CONTROLLER, ShardConfig, View
from shardkv.access.rules import parse_denial
from shardkv.diagnosis.ask_nodes import GRACE_SECONDS, fetch_newest_view
from shardkv.diagnosis.missing_nodes import Diagnosis
from shardkv.errors import Closed, IncompatibleCluster, ShardKVError, Unavailable, unavailable
from shardkv.routing import Routing, SlotRouting
from shardkv.util.backoff import Backoff

log = logging.getLogger("shardkv.operations")

REFRESH_SECONDS: Final = 1.0
"""How long a list waits for a newer configuration before it goes on with the one that it has."""


class Controller(Protocol):
    """The shard controller, as a client of it sees it."""

    async def newest(self) -> View:
        """The newest configuration and where everybody is now, linearizably.

        Whatever it raises means "ask again later".
        """
        ...


class Subscriber(NamedTuple):
    """A request engine that routes by a `ClusterView`."""

    waiting: Sized
    """Its operations in flight. The view stops asking while no subscriber has any."""
    changed: Callable[[View, bool], None]
    """Called with each accepted view, and with whether its configuration is a new one."""
    denied: Callable[[ShardKVError], None]
    """Called with the reason when the cluster rejects this client permanently."""


class ClusterView:
    """The newest view that one clerk has, and how it comes by a newer one.

    Args:
        controller: Where configurations come from.
        nodes: Who may be asked for the configuration that it knows, and how it is. None: nobody.
        routing: Key to shard; None: the store's own, for as many shards as the configuration has.
    """

    def __init__(
        self,
        transport: Transport,
        controller: Controller,
        nodes: Callable[[], Sequence[Address]] | None,
        rng: Random,
        routing: Routing | None,
    ) -> None:
        self.view: View | None = None
        self.routing = routing
        self.trouble = ""  # why there is nothing newer, as far as is known
        self._transport = transport
        self.controller = controller
        self.nodes = nodes
        self._rng = rng
        self._subscribers: list[Subscriber] = []
        self._loop = asyncio.get_running_loop()
        self._diagnosis = Diagnosis(transport, nodes, self._is_lost) if nodes is not None else None
        self._refreshing: asyncio.Task[None] | None = None
        self._looking_around: asyncio.Task[None] | None = None
        self._lists_waiting = 0  # for any configuration
        self._closed = False

    def subscribe(self, subscriber: Subscriber) -> None:
        """Tell an engine about every later view."""
        self._subscribers.append(subscriber)

    @property
    def _waiting(self) -> bool:
        return any(len(subscriber.waiting) for subscriber in self._subscribers)

    def close(self) -> "list[asyncio.Task[None]]":
        """Ask no more; returns what has yet to end."""
        self._closed = True
        tasks = [task for task in (self._refreshing, self._looking_around) if task is not None]
        for task in tasks:
            task.cancel()
        return tasks if self._diagnosis is None else tasks + self._diagnosis.close()

    @property
    def config(self) -> ShardConfig | None:
        """None before the first one was heard."""
        return None if self.view is None else self.view.config

    def adopt(self, view: View) -> None:
        """Make all engines route by `view`, unless a newer view has overtaken it."""
        before = self.view
        if before is not None and (
            view.config.number < before.config.number
            or view.directory.version < before.directory.version
        ):
            return
        if self.routing is None:
            self.routing = SlotRouting(len(view.config.shards))
        self.view = view
        self.trouble = ""
        is_new = before is None or view.config.number != before.config.number
        for subscriber in list(self._subscribers):  # rerouting may create another engine
            subscriber.changed(view, is_new)

    def members(self, gid: GroupId) -> tuple[Address, ...]:
        """Where a group's members take clients' calls, as far as is known now."""
        assert self.view is not None, "routing requires a configuration"
        return members_of(self.view, gid)

    # Something newer

    def refresh(self) -> None:
        """Learn the newest configuration; one question at a time."""
        if self._closed:
            return
        if self._diagnosis is not None:
            self._diagnosis.suspect()
        if self._refreshing is None:
            self._refreshing = self._loop.create_task(self._learn())
            self._refreshing.add_done_callback(self._learnt)

    async def _learn(self) -> None:
        backoff = Backoff(self._rng)
        while True:
            try:
                view = await self.controller.newest()
            except ShardCtrlerError as error:  # the operations' deadlines bound it
                self.trouble = f"controller: {error}"
                log.debug("failed to fetch the configuration from the controller: %s", error)
                if denied := self._denial(error):
                    for subscriber in list(self._subscribers):
                        subscriber.denied(denied)
            else:
                self.adopt(view)
                return
            if not self._waiting:
                return  # nobody waits for it any more
            await asyncio.sleep(backoff.next())

    def _denial(self, error: ShardCtrlerError) -> ShardKVError | None:
        """Return the error to raise if retrying cannot help, and None otherwise."""
        if isinstance(error, Rejected):
            return IncompatibleCluster(str(error))
        # A client that has a view learns about missing permissions from the groups.
        is_final = isinstance(error, ControllerRefused) and self.view is None
        return parse_denial(str(error)) if is_final else None

    def _learnt(self, task: "asyncio.Task[None]") -> None:
        self._refreshing = None
        if not task.cancelled() and (error := task.exception()) is not None:
            raise error  # a mistake of ours: let the loop's handler report it
        if self.view is None and self._waiting:
            self.refresh()  # one that came between the task's last look and now

    def look_around(self) -> None:
        """A stale read waits for any configuration, and the controller may have no majority."""
        if self._looking_around is None and self.nodes is not None and not self._closed:
            self._looking_around = self._loop.create_task(self._ask_around(self.nodes))

    async def _ask_around(self, nodes: Callable[[], Sequence[Address]]) -> None:
        while self.view is None and self._waiting:
            await asyncio.sleep(GRACE_SECONDS)
            view = await fetch_newest_view(self._transport, nodes())
            if view is not None:
                self.adopt(view)
        self._looking_around = None

    async def current(self, refresh: bool, stale: bool) -> View | None:
        """The view to route a list by; asked for where there is none, or with `refresh`. For a
        stale read any that a node knows will do to begin with.

        Raises:
            Closed: nobody is asked any more.
            NotAllowed: this client is told none.
            IncompatibleCluster: Another cluster has replaced this client's.
        """
        if self._closed:
            raise Closed()
        if stale and self.view is None and self.nodes is not None:
            view = await fetch_newest_view(self._transport, self.nodes())
            if view is not None:
                self.adopt(view)
        if refresh or self.view is None:
            if self.view is None and self._diagnosis is not None:
                self._diagnosis.suspect()
            self._lists_waiting += 1
            try:
                async with asyncio.timeout(None if self.view is None else REFRESH_SECONDS):
                    self.adopt(await self.controller.newest())
            except TimeoutError:
                self.trouble = "controller: request timed out"
            except ShardCtrlerError as error:  # the caller asks again, within its time
                self.trouble = f"controller: {error}"
                if denied := self._denial(error):
                    raise denied from None
            finally:
                self._lists_waiting -= 1
        return self.view

    async def known_routing(self, seconds: float) -> Routing:
        """Key to shard; asked for where it is not known yet.

        Raises:
            Unavailable: nobody said it in time.
        """
        backoff = Backoff(self._rng)
        try:
            async with asyncio.timeout(seconds):
                while self.routing is None:
                    if await self.current(refresh=False, stale=False) is None:
                        await asyncio.sleep(backoff.next())
        except TimeoutError:
            if outage := self.outage(CONTROLLER):
                raise unavailable(outage) from None
            trouble = f" ({self.trouble})" if self.trouble else ""
            raise Unavailable(
                f"timed out fetching the configuration{trouble}: nothing was done"
            ) from None
        return self.routing

    # Why nobody answers

    @property
    def trouble_of_any(self) -> str:
        """Why there is no configuration at all."""
        turned_away: str = getattr(self.controller, "turned_away", "")
        return self.trouble or turned_away or "no configuration yet"

    def outage(self, gid: GroupId) -> str:
        """Which nodes a group lacks, and what to do; "" if that is not so, or not known."""
        return "" if self._diagnosis is None else self._diagnosis.why(gid)

    def outage_of_any(self) -> str:
        """The same of all groups, for lists. To ask makes the nodes be asked soon."""
        if self._diagnosis is None:
            return ""
        self._diagnosis.suspect()
        return self._diagnosis.why()

    def _is_lost(self) -> bool:
        """Whether anything waits for any configuration at all."""
        return self.view is None and bool(self._waiting or self._lists_waiting)


def members_of(view: View, gid: GroupId) -> tuple[Address, ...]:
    """Where a group's members take clients' calls, by a view."""
    return tuple(Address(member.address) for member in view.members(gid))
