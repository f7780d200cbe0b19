"""Provides a client connected to fake groups without Raft, in virtual time."""

from collections.abc import Awaitable, Callable
from random import Random
from typing import Any

from labrpc.sim.loop import run
from shardkv.store.async_store import AsyncStore
from tests.support.fake_store import FakeStore


def with_clerk[T](
    scenario: Callable[[FakeStore, AsyncStore], Awaitable[T]],
    store: FakeStore | None = None,
    **options: Any,
) -> T:
    """Run a scenario in virtual time, and check that the store and the clerk leak no state."""

    async def main() -> T:
        world = store or FakeStore()
        numbering = {"first_seq": lambda: 1, **options}
        clerk = AsyncStore(world, world, rng=Random("clerk"), **numbering)  # type: ignore[arg-type]
        try:
            result = await scenario(world, clerk)
            engine = clerk._operations
            assert not engine._pending, "a finished operation is still pending"
            assert (engine._budget.operations, engine._budget.size) == (0, 0)
            assert not any(engine._deadlines._ticks.values()), (
                "a finished operation still has a deadline"
            )
            return result
        finally:
            await clerk.close()

    return run(main())


async def on_the_loop[T](function: Callable[..., T], *arguments: Any) -> T:
    """Replace `asyncio.to_thread` in a simulation, which has no threads."""
    return function(*arguments)
