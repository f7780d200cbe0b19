"""A simulated cluster that synchronous code drives, so that blocking interfaces can use it too."""

import asyncio
import inspect
from collections.abc import AsyncIterator, Callable, Iterator
from contextlib import AsyncExitStack, asynccontextmanager, contextmanager
from functools import partial
from itertools import count
from pathlib import Path
from random import Random
from typing import Any

import pytest

from labrpc.sim.chance import RngStreams
from labrpc.sim.loop import VirtualLoop
from labrpc.transport import Address
from shardctrler.client import ControllerClient
from shardkv.common.routing import SlotRouting
from shardkv.node.hinted_handoff.service import HintedHandoffService
from shardkv.store.async_store import TIMEOUT_SECONDS, AsyncStore
from simulator.cluster import SimCluster
from tests.support.http import SimFront

SHARDS = 2
HINTED_PREFIX = "hinted/"
ABSENT_CLAIM = "claim"
"""With the token 0, this absent key fences writes like a lock that is never lost."""
CALL_SECONDS_MAX = 100


def shard_of(key: str) -> int:
    return SlotRouting(SHARDS)(key.encode())


def key_in_other_shard(key: str) -> str:
    return next(other for n in count() if shard_of(other := f"other{n}") != shard_of(key))


class _InlineLoop(VirtualLoop):
    """Runs the file I/O of imports and exports without a thread, and ignores signals."""

    def add_signal_handler(self, *_: Any) -> None:
        pass

    def remove_signal_handler(self, _: int) -> bool:
        return False

    def run_in_executor(self, executor: Any, func: Any, *args: Any) -> Any:
        async def work() -> Any:
            return func(*args)

        return self.create_task(work())


class Cluster:
    """One group on all nodes. Virtual time advances only during `run`.

    Attributes:
        kv: An asyncio client.
        front: The HTTP front end and the internal client of the node n1.
    """

    def __init__(self, directory: Path, nodes: int) -> None:
        self.directory = directory
        self.loop = _InlineLoop()
        self._numbers = count()
        self._closing = AsyncExitStack()
        self.run(self._start, nodes)

    async def _start(self, nodes: int) -> None:
        shape = {"nodes": nodes, "replicas": nodes, "groups": 1, "nshards": SHARDS}
        self.sim = SimCluster(RngStreams("options"), keeps=(HINTED_PREFIX,), **shape)
        self.kv, self._controller = await self.sim.bootstrap()
        await asyncio.sleep(1)
        node = self.sim.nodes["n1"]
        self.front = SimFront(node, self.directory)
        self.front.clerk._internals.hints.use_node(HintedHandoffService(node.hint_queue).execute)
        for each in (self._controller, self.kv, self.front):
            self._closing.push_async_callback(each.close)

    def run(self, work: Callable[..., Any], /, *arguments: Any, **options: Any) -> Any:
        """Call a function on the loop, and await its result if that is awaitable."""

        async def call() -> Any:
            async with asyncio.timeout(CALL_SECONDS_MAX):
                result = work(*arguments, **options)
                return await result if inspect.isawaitable(result) else result

        try:
            return self.loop.run_until_complete(call())
        finally:
            self.loop.raise_failure()

    def new_name(self) -> str:
        """Return a name that is neither in use nor the prefix of another."""
        return f"k{next(self._numbers)}."

    @asynccontextmanager
    async def connect(self, timeout: float = TIMEOUT_SECONDS) -> AsyncIterator[AsyncStore]:
        """Start another client."""
        name = self.new_name()
        transport, rng = self.sim.network.transport(Address(name)), Random(name)
        controller = ControllerClient(transport, self.sim.controllers, rng)
        kv = AsyncStore(
            transport, controller, rng=rng, timeout=timeout, nodes=lambda: controller.endpoints
        )
        try:
            yield kv
        finally:
            await kv.close()
            await controller.close()

    @contextmanager
    def recording(self, method: str) -> Iterator[list[tuple[str, bytes]]]:
        """Collect the node and the body of each call to an internal RPC."""
        calls = []

        def record(name: str, handler: Any, body: bytes) -> Any:
            calls.append((name, body))
            return handler(body)

        with pytest.MonkeyPatch.context() as patch:
            for name, node in self.sim.nodes.items():
                handlers = node.transport._handlers
                patch.setitem(handlers, method, partial(record, name, handlers[method]))
            yield calls

    def close(self) -> None:
        self.loop.run_main(self._closing.aclose())
        self.loop.close()
