"""Interrupts a stream at a chosen step, on a simulated cluster in virtual time.

A step is a request that the stream's client sends, the arrival of its response, or the delivery of
an item to the consumer. The chosen step waits until the cut has happened, while other steps
continue.

The test drives the event loop from outside, so blocking code, such as a CLI command, runs here too.
"""

import asyncio
import os
from collections.abc import AsyncIterator, Awaitable, Callable, Coroutine, Iterator
from contextlib import AsyncExitStack, asynccontextmanager, closing, contextmanager
from itertools import count
from pathlib import Path
from random import Random
from typing import Any

import pytest

from labrpc.errors import Unreachable
from labrpc.sim.chance import RngStreams
from labrpc.sim.loop import VirtualLoop
from raft.types import GroupId
from shardctrler.client import ControllerClient
from shardkv import aio
from shardkv.access.table import User, UserIndex, UserTable
from shardkv.client.internals import ClientInternals
from shardkv.errors import Closed
from shardkv.node.auth.authenticator import Authenticator
from shardkv.protocol.list_pages import LIST
from shardkv.redis.gateway import Gateway, NoAuthStore
from shardkv.store import blocking_store
from shardkv.store.async_store import AsyncStore
from simulator.cluster import SimCluster, SimNode
from tests.support.http import SimFront, silent
from tests.support.limited_users import AuthorizedCluster
from tests.support.users import NOBODY, OPS, SALT, user

EXPIRES_AT = 1000
_READER = user("reader", is_operator=True)
USER = _READER._replace(secrets=(_READER.secrets[0]._replace(expires=EXPIRES_AT),))
TABLE = UserTable(SALT, (NOBODY, OPS, USER))
OUTAGE_SECONDS = 100
"""Longer than every timeout of a client."""
HANG_SECONDS = 400


class World:
    """Three groups on the nodes n2 to n4. Node n1 serves HTTP and typed gRPC."""

    def __init__(self, directory: Path) -> None:
        self.directory = directory
        self.loop = VirtualLoop()
        self.trial_numbers = count()
        self.trial: Trial

    def run[T](self, work: Coroutine[Any, Any, T]) -> T:
        """Run the loop until `work` has finished. A stream that hangs raises `TimeoutError`."""
        task = self.loop.create_task(asyncio.wait_for(work, HANG_SECONDS))
        self.loop._run(task)
        return task.result()

    async def start(self) -> None:
        placement = {GroupId(gid): ["n2", "n3", "n4"] for gid in range(4)}
        placement[GroupId(0)] = ["n1", "n2", "n3"]
        self.cluster = SimCluster(
            RngStreams("cuts"), nodes=4, groups=3, nshards=3, placement=placement
        )
        for client in await self.cluster.bootstrap():
            await client.close()
        self.users = AuthorizedCluster(self.cluster, Authenticator(UserIndex(1, TABLE), silent))
        self.admin = self.users.ops
        for node in self.cluster.nodes.values():
            self._serve_status(node)

    def _serve_status(self, node: SimNode) -> None:
        node.serve_admin(node.host.boot, Random(1))

    async def fail_over(self) -> None:
        """Kill and restart leaders until every group has elected a new one."""
        cluster = self.cluster
        for node in dict.fromkeys(cluster.leader(gid) for gid in cluster.gids):
            node.kill()
            await self._wait_for_leaders()
            await node.start()
            self._serve_status(node)
            await asyncio.sleep(0.3)
        await self._wait_for_leaders()

    async def _wait_for_leaders(self) -> None:
        while not all(map(self.cluster.leader, self.cluster.gids)):  # noqa: ASYNC110 - no event
            await asyncio.sleep(0.05)


@contextmanager
def running_world(directory: Path, patch: pytest.MonkeyPatch) -> Iterator[World]:
    """Start a world, and point the CLI and the blocking client at its current trial."""
    world = World(directory)

    async def on_the_loop[T](function: Callable[..., T], *arguments: Any) -> T:
        return function(*arguments)

    @asynccontextmanager
    async def connected(*_: Any, **__: Any) -> AsyncIterator[AsyncStore]:
        yield world.trial.kv

    async def accepts_hinted_writes(*_: Any) -> bool:
        return False  # Otherwise any denial fails the listing, wherever it occurs.

    patch.setattr(asyncio, "to_thread", on_the_loop)  # The simulator has no threads.
    patch.setattr("shardkv.cli.request._run_in_new_loop", world.run)
    patch.setattr(aio, "connected", connected)
    patch.setattr(blocking_store, "RunningStore", lambda *_, **__: _RunningStore(world.trial))
    patch.setattr(ClientInternals, "accepts_hinted_writes", accepts_hinted_writes)
    try:
        world.run(world.start())
        yield world
        world.loop.run_main(world.users.closing.aclose())
        world.loop.finalize_generators()
        world.loop.raise_failure()
    finally:
        with closing(world.loop):
            world.loop.run_main(asyncio.sleep(0))


Cut = Callable[["Trial"], Awaitable[None]]


class Trial:
    """One run of a stream, with clients of its own.

    Args:
        at: The number of the step at which `cut` happens, or None for a run without a cut.

    Attributes:
        kv: The client that reads the stream, for a program or on behalf of a node's caller.
        directory: An empty directory for the stream's output files.
    """

    def __init__(self, world: World, cut: Cut | None = None, at: int | None = None) -> None:
        self.world, self._cut, self._at = world, cut, at
        self.number = next(world.trial_numbers)
        self.directory = world.directory / str(self.number)
        self.directory.mkdir()
        self.steps = 0
        self.is_closed = self.is_unreachable = self.is_listing_down = False
        self.front: SimFront | None = None
        self.cutting: asyncio.Task[None] | None = None
        self._closing = AsyncExitStack()
        world.trial = self

    async def start(self) -> None:
        self.authenticators = [self.world.users.authenticator]
        self.set_users(TABLE, now=0)
        self.kv = self._connect(USER)

    def _connect(self, caller: User) -> AsyncStore:
        self.transport: Any = _SteppedTransport(self, self.world.users.connections(caller))
        rng = Random(self.number)
        self.controller = ControllerClient(self.transport, self.world.cluster.controllers, rng)
        clerk = AsyncStore(self.transport, self.controller, rng=rng)
        self._closing.push_async_callback(self.controller.close)
        self._closing.push_async_callback(clerk.close)
        return clerk

    async def node(self) -> SimFront:
        """Start the HTTP and gRPC front end, which checks the caller's token itself."""
        if self.front is None:
            self.front = SimFront(self.world.cluster.nodes["n1"], self.directory, TABLE)
            self._closing.push_async_callback(self.front.clerk.close)
            self.kv = self.front.clerk = self._connect(OPS)
            self._closing.push_async_callback(self.front.close)
            self.authenticators.append(self.front.logins.authenticator)
            self.set_users(TABLE, now=0)
        return self.front

    async def gateway(self) -> Gateway:
        """Start a Redis gateway whose store is this trial's client."""
        return await self._closing.enter_async_context(running_gateway(self.kv))

    def set_users(self, table: UserTable, now: float) -> None:
        """Give every endpoint this user table, and this time by which tokens expire."""
        for authenticator in self.authenticators:
            authenticator.wall_clock = lambda: now
            authenticator.replace(UserIndex(authenticator.users.version + 1, table))
        self.world.users.change()

    async def step(self) -> None:
        self.steps += 1
        if self.steps - 1 == self._at:
            # Closing a client cancels its tasks, and this may be one of them.
            self.cutting = asyncio.create_task(self._cut(self))
            await asyncio.shield(self.cutting)

    async def finish(self) -> None:
        self._at = None
        if self.cutting is not None:
            await self.cutting
        await self._closing.aclose()


@asynccontextmanager
async def running_gateway(kv: AsyncStore) -> AsyncIterator[Gateway]:
    time = asyncio.get_running_loop().time
    gateway = Gateway(NoAuthStore(kv), lambda: 1_700_000_000 + time(), Random(time()))
    gateway.timer = time
    try:
        await gateway.accounts.check_cluster()
        yield gateway
    finally:
        for connection in [*gateway.connections.values()]:
            connection.abort()
        await asyncio.sleep(0)
        await gateway.accounts.close()


class _SteppedTransport:
    """A `Transport` whose requests and responses are steps of a trial."""

    def __init__(self, trial: Trial, connections: Any) -> None:
        self._trial, self._connections = trial, connections

    async def call(self, to: Any, method: str, body: bytes, *, timeout: float) -> bytes:
        await self._trial.step()
        if self._trial.is_closed or self._trial.is_unreachable:
            raise Unreachable(f"cannot reach {to}")
        if self._trial.is_listing_down and method == LIST:
            raise Unreachable(f"{to} does not serve listings")
        response = await self._connections.call(to, method, body, timeout=timeout)
        await self._trial.step()
        return response


class _RunningStore:
    """Replaces the thread of a blocking store: each call runs the simulator's loop."""

    def __init__(self, trial: Trial) -> None:
        self._trial, self.client = trial, trial.kv
        self.process = os.getpid()

    @property
    def is_closed(self) -> bool:
        return self._trial.is_closed

    def run(self, work: Callable[..., Any], *arguments: Any, **kwargs: Any) -> Any:
        async def call() -> Any:
            await self._trial.step()
            if self.is_closed:
                raise Closed()
            return await work(*arguments, **kwargs)

        return self._trial.world.run(call())

    def close(self) -> None:
        """Do nothing, because the trial closes its client."""


# Cuts


async def shutdown(trial: Trial) -> None:
    """Stop the serving node in the order of a real one, or close the program's client."""
    trial.is_closed = True
    if trial.front is not None:
        await trial.front.front.close()
    await trial.kv.close()


async def failover(trial: Trial) -> None:
    await trial.world.fail_over()


async def outage(trial: Trial) -> None:
    """Fail over, while the client cannot reach any node for longer than its timeouts."""
    trial.is_unreachable = True
    await trial.world.fail_over()
    asyncio.get_running_loop().call_later(OUTAGE_SECONDS, setattr, trial, "is_unreachable", False)


async def listing_outage(trial: Trial) -> None:
    """Fail over, and serve no listings for so long that a watch gives up the one in progress.

    The watch then lists the shards that it has already reported together with the others.
    """
    trial.is_listing_down = True
    await trial.world.fail_over()
    asyncio.get_running_loop().call_later(3, setattr, trial, "is_listing_down", False)


async def permission_loss(trial: Trial) -> None:
    trial.set_users(TABLE.with_user(USER._replace(is_operator=False)), now=0)


async def revocation(trial: Trial) -> None:
    trial.set_users(TABLE.with_user(USER._replace(secrets=())), now=0)


async def expiry(trial: Trial) -> None:
    trial.set_users(TABLE, now=EXPIRES_AT)
