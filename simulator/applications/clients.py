"""The real clients, connected to the simulated network."""

import os
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import AbstractAsyncContextManager, asynccontextmanager
from functools import partial
from random import Random
from typing import Any, TypeVar

from shardctrler.client import ControllerClient
from shardkv import aio, sync
from shardkv.client.clerk import TIMEOUT_SECONDS, Clerk
from shardkv.client.engine.arguments import positive_seconds
from shardkv.errors import Closed
from simulator.applications.processes import CURRENT, Process, current_process

T = TypeVar("T")


@asynccontextmanager
async def connected(timeout: float = TIMEOUT_SECONDS) -> AsyncIterator[Clerk]:
    """Open an asyncio client in the current process."""
    process = current_process()
    transport, rng = process.transport, Random(process.world.urandom(16))
    controller = ControllerClient(transport, process.world.cluster.controllers, rng)
    seconds = positive_seconds(timeout)
    clerk = Clerk(
        transport, controller, rng=rng, timeout=seconds, nodes=lambda: controller.endpoints
    )
    try:
        yield clerk
    finally:
        await clerk._internals.stop()
        await controller.close()


class SimulatedStore(sync.Store):
    """A blocking client. Each process that uses it gets its own connection, as after a fork.

    Args:
        owner: Returns the process whose connection a call uses.
    """

    def __init__(self, timeout: float, owner: Callable[[], Process] = current_process) -> None:
        super().__init__(
            partial(connected, timeout),
            "simulated client",
            runner=lambda opening: _Runner(opening, owner),
        )


class _Runner:
    """Runs a blocking client's calls on the simulator's loop (see `sync.Runner`)."""

    def __init__(
        self,
        opening: Callable[[], AbstractAsyncContextManager[Clerk]],
        owner: Callable[[], Process],
    ) -> None:
        self._opening, self._owner, self.process = opening, owner, os.getpid()

    @property
    def is_closed(self) -> bool:
        return CURRENT.get() is None or self._owner().clients.get(self, True) is None

    @property
    def client(self) -> Clerk:
        clients = self._owner().clients
        if self not in clients:
            clients[self] = self._wait(aio.Opening(self._opening()).__aenter__)
        if clients[self] is None:
            raise Closed()
        clerk: Clerk = clients[self]
        return clerk

    def run(self, work: Callable[..., Awaitable[T]], /, *arguments: Any, **kwargs: Any) -> T:
        async def step() -> T:
            await current_process().before_step()
            return await work(*arguments, **kwargs)

        _ = self.client  # Connect now, because `work` cannot block to do so.
        result: T = self._wait(step)
        return result

    def close(self) -> None:
        if not self.is_closed:
            clerk, self._owner().clients[self] = self.client, None
            self._wait(clerk.close)

    def _wait(self, work: Callable[[], Any]) -> Any:
        caller, owner = current_process(), self._owner()
        return caller.wait(work if caller is owner else lambda: owner.spawn(work()))
