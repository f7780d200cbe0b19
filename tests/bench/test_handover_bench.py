"""Tests the load generator of the shard migration benchmark."""

import asyncio

from bench.handover import FULL_LOAD, Load
from shardkv import aio


def test_a_full_load_can_be_stopped_after_its_client_has_closed() -> None:
    """Ctrl-C closes the client, whose puts then fail without yielding to the event loop."""

    class Bounded(list):
        def append(self, failure: str) -> None:
            assert len(self) < 10 * FULL_LOAD, "the load never let another task run"
            super().append(failure)

    async def scenario() -> None:
        async with aio.open(":memory:") as kv:
            load = Load(kv, rate=0, failures=Bounded())
        running = asyncio.create_task(load.run())
        while not load.failures:  # noqa: ASYNC110  (the load signals no event)
            await asyncio.sleep(0)
        load.stopped = True
        await running
        assert not load.spans

    asyncio.run(scenario())
