"""The client's cached view of the cluster: the shard configuration and member addresses.

The view is fetched from the controller, with one request at a time however many operations wait for
it. A stale read can use any configuration, so it may also get one from a node, in case the
controller has no quorum. If a wait times out, the error names the unavailable nodes as far as they
are known.
"""

import asyncio
import logging
from collections.abc import Callable, Sequence, Sized
from random import Random
from typing import Final, NamedTuple, Protocol

from labrpc.backoff import Backoff
from labrpc.transport import Address, Transport
from raft.types import GroupId
from shardctrler.errors import PermissionDenied as ControllerRefused
from shardctrler.errors import Rejected, ShardCtrlerError
from shardctrler.settings import cluster_level
from shardctrler.types import CONTROLLER, ShardConfig, View
from shardkv.access.rules import parse_denial
from shardkv.common.routing import Routing, SlotRouting
from shardkv.diagnosis.ask_nodes import GRACE_SECONDS, fetch_newest_view
from shardkv.diagnosis.missing_nodes import Diagnosis
from shardkv.errors import (
    Closed,
    IncompatibleCluster,
    ShardKVError,
    Unavailable,
    not_applied,
    unavailable,
)

log = logging.getLogger("shardkv.operations")

REFRESH_SECONDS: Final = 1.0
"""How long a listing waits for a newer configuration before it continues with the current one."""


class Controller(Protocol):
    """The client-side interface of the shard controller."""

    async def newest(self) -> View:
        """Return the latest configuration and member addresses, read linearizably.

        Any exception means that the caller should retry later.
        """
        ...


class Subscriber(NamedTuple):
    """A request engine that routes by a `ClusterView`."""

    in_flight: Sized
    """The engine's operations in flight. Refreshing stops while no subscriber has any."""
    on_view: Callable[[bool], None]
    """Called after each accepted view, with whether its configuration is new."""
    on_denied: Callable[[ShardKVError], None]
    """Called with the reason when the cluster rejects this client permanently."""


class ClusterView:
    """Holds one client's latest view, and refreshes it on demand.

    Args:
        controller: The source of configurations.
        nodes: Returns the nodes that can be asked for their configuration and status, or None if
            there are none.
        routing: Maps keys to shards. If None, the default routing is used with the configuration's
            number of shards.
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
        self.failure = ""  # Why the last refresh failed, if known.
        self.local_outage: Callable[[], str] = lambda: ""
        """Explains timeouts if there are no nodes to ask, as for a shared embedded store."""
        self._transport = transport
        self.controller = controller
        self.nodes = nodes
        self._rng = rng
        self._subscribers: list[Subscriber] = []
        self._loop = asyncio.get_running_loop()
        self._diagnosis = (
            Diagnosis(transport, nodes, self._needs_first_view) if nodes is not None else None
        )
        self._refresh_task: asyncio.Task[None] | None = None
        self._node_poll_task: asyncio.Task[None] | None = None
        self._lists_waiting = 0  # Listings that are waiting for a configuration.
        self._closed = False

    def subscribe(self, subscriber: Subscriber) -> None:
        """Notify an engine of every later view."""
        self._subscribers.append(subscriber)

    @property
    def _has_waiters(self) -> bool:
        return any(len(subscriber.in_flight) for subscriber in self._subscribers)

    def close(self) -> "list[asyncio.Task[None]]":
        """Stop refreshing, and return the cancelled tasks for the caller to await."""
        self._closed = True
        tasks = [task for task in (self._refresh_task, self._node_poll_task) if task is not None]
        for task in tasks:
            task.cancel()
        return tasks if self._diagnosis is None else tasks + self._diagnosis.close()

    @property
    def config(self) -> ShardConfig | None:
        """The current configuration, or None until the first one arrives."""
        return None if self.view is None else self.view.config

    def has_level(self, level: int) -> bool:
        """Return whether every node is known to read this command format. Thread-safe."""
        return (view := self.view) is not None and cluster_level(view.directory) >= level

    def apply_view(self, view: View) -> None:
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
        self.failure = ""
        is_new = before is None or view.config.number != before.config.number
        for subscriber in list(self._subscribers):  # Rerouting may create another engine.
            subscriber.on_view(is_new)

    def members(self, gid: GroupId) -> tuple[Address, ...]:
        """Return the client addresses of a group's members in the current view."""
        assert self.view is not None, "routing requires a configuration"
        return members_of(self.view, gid)

    # Refreshing the view

    def refresh(self) -> None:
        """Start fetching the latest configuration, unless a fetch is already in flight."""
        if self._closed:
            return
        if self._diagnosis is not None:
            self._diagnosis.suspect_outage()
        if self._refresh_task is None:
            self._refresh_task = self._loop.create_task(self._fetch_view())
            self._refresh_task.add_done_callback(self._on_refresh_done)

    async def _fetch_view(self) -> None:
        backoff = Backoff(self._rng)
        while True:
            try:
                view = await self.controller.newest()
            except (ShardCtrlerError, ShardKVError) as error:  # Deadlines limit the retries.
                self.failure = f"controller: {error}"
                log.debug("failed to fetch the configuration from the controller: %s", error)
                if denied := self._permanent_error(error):
                    for subscriber in list(self._subscribers):
                        subscriber.on_denied(denied)
            else:
                self.apply_view(view)
                return
            if not self._has_waiters:
                return  # No operation is waiting any longer.
            await asyncio.sleep(backoff.next())

    def _permanent_error(self, error: Exception) -> ShardKVError | None:
        """Return the error to raise if retrying cannot help, and None otherwise."""
        if isinstance(error, ShardKVError):  # A lazy client could not connect.
            return None if isinstance(error, Unavailable) else error
        if isinstance(error, Rejected):
            return IncompatibleCluster(str(error))
        # A client that has a view learns about missing permissions from the groups.
        is_final = isinstance(error, ControllerRefused) and self.view is None
        return parse_denial(str(error)) if is_final else None

    def _on_refresh_done(self, task: "asyncio.Task[None]") -> None:
        self._refresh_task = None
        if not task.cancelled() and (error := task.exception()) is not None:
            raise error  # This is a bug, so let the loop's exception handler report it.
        if self.view is None and self._has_waiters:
            self.refresh()  # An operation arrived after the task's last check.

    def refresh_from_nodes(self) -> None:
        """Ask the nodes for a configuration for a stale read, in case the controller is down."""
        if self._node_poll_task is None and self.nodes is not None and not self._closed:
            self._node_poll_task = self._loop.create_task(self._poll_nodes(self.nodes))

    async def _poll_nodes(self, nodes: Callable[[], Sequence[Address]]) -> None:
        while self.view is None and self._has_waiters:
            await asyncio.sleep(GRACE_SECONDS)
            view = await fetch_newest_view(self._transport, nodes())
            if view is not None:
                self.apply_view(view)
        self._node_poll_task = None

    async def get_view(self, refresh: bool, stale: bool) -> View | None:
        """Return the view for routing a listing, fetching it if there is none or `refresh` is set.

        If `stale` is set, the initial view may come from any node.

        Raises:
            Closed: The client is closed.
            PermissionDenied: This client may not read the configuration.
            IncompatibleCluster: Another cluster has replaced this client's.
        """
        if self._closed:
            raise Closed()
        if stale and self.view is None and self.nodes is not None:
            view = await fetch_newest_view(self._transport, self.nodes())
            if view is not None:
                self.apply_view(view)
        if refresh or self.view is None:
            if self.view is None and self._diagnosis is not None:
                self._diagnosis.suspect_outage()
            self._lists_waiting += 1
            try:
                async with asyncio.timeout(None if self.view is None else REFRESH_SECONDS):
                    self.apply_view(await self.controller.newest())
            except TimeoutError:
                self.failure = "controller: request timed out"
            except (ShardCtrlerError, ShardKVError) as error:  # The caller retries.
                self.failure = f"controller: {error}"
                if denied := self._permanent_error(error):
                    raise denied from None
            finally:
                self._lists_waiting -= 1
        return self.view

    async def get_routing(self, seconds: float) -> Routing:
        """Return the key-to-shard routing, fetching the configuration first if necessary.

        Raises:
            Unavailable: The configuration did not arrive in time.
        """
        backoff = Backoff(self._rng)
        try:
            async with asyncio.timeout(seconds):
                while self.routing is None:
                    if await self.get_view(refresh=False, stale=False) is None:
                        await asyncio.sleep(backoff.next())
        except TimeoutError:
            if outage := self.describe_outage(CONTROLLER):
                raise unavailable(outage) from None
            failure = f" ({self.failure})" if self.failure else ""
            raise not_applied(f"timed out fetching the configuration{failure}") from None
        return self.routing

    # Diagnosis of timeouts

    @property
    def last_failure(self) -> str:
        """The reason why there is no configuration yet."""
        last_overload: str = getattr(self.controller, "last_overload", "")
        return self.failure or last_overload or "no configuration yet"

    def describe_outage(self, gid: GroupId) -> str:
        """Describe a group's unavailable nodes and what to do, or return "" if none are known."""
        if self._diagnosis is None:
            return self.local_outage()
        return self._diagnosis.outage_reason(gid)

    def describe_any_outage(self) -> str:
        """Return `describe_outage` for all groups, and schedule a new diagnosis."""
        if self._diagnosis is None:
            return self.local_outage()
        self._diagnosis.suspect_outage()
        return self._diagnosis.outage_reason()

    def _needs_first_view(self) -> bool:
        """Return whether any operation is waiting for the first configuration."""
        return self.view is None and bool(self._has_waiters or self._lists_waiting)


def members_of(view: View, gid: GroupId) -> tuple[Address, ...]:
    """Return the client addresses of a group's members in a view."""
    return tuple(Address(member.address) for member in view.members(gid))
