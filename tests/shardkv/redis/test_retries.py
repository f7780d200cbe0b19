"""Tests that a client that times out and retries does not get its write applied twice."""

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

import pytest

from shardkv.redis.outages import GRACE_SECONDS
from tests.support.redis_cluster import World, gateway_test, run_with_gateways

pytestmark = pytest.mark.long


@asynccontextmanager
async def outage(world: World) -> AsyncIterator[None]:
    nodes = [*world.cluster.nodes.values()]
    for node in nodes:
        node.crash()
    yield
    for node in nodes:
        await node.start()
    await asyncio.sleep(8)


@pytest.mark.parametrize(
    "commands",
    [["INCR k"], ["SET k 1"], ["RPUSH k x"], ["MULTI", "SET k 1", "EXEC"], ["SET a 1", "INCR k"]],
)
def test_a_write_is_not_sent_after_its_client_timed_out(commands: list[str]) -> None:
    async def scenario(world: World) -> None:
        client = world.client()
        async with outage(world):
            client.send(*commands)
            await asyncio.sleep(1)
            client.close()
            await asyncio.sleep(0.1)

        assert await world.client().ask("EXISTS k a") == 0
        assert len(world.gateways[0].connections) == 1

    run_with_gateways(scenario, gateways=1)


@gateway_test
async def test_a_round_leaves_out_only_the_client_that_timed_out(world: World) -> None:
    leaves, stays, forgets, silent = (world.client() for _ in range(4))
    async with outage(world):
        leaves.send("RPUSH k leaves")
        stays.send("RPUSH k stays")
        forgets.send("RPUSH k forgets")
        forgets.close()
        silent.send("CLIENT REPLY OFF", "RPUSH k silent")
        await asyncio.sleep(1)
        leaves.close()
        silent.close()
        await asyncio.sleep(0.1)

    assert await world.client().ask("LRANGE k 0 -1") == ["stays", "forgets", "silent"]


@gateway_test
async def test_the_timeout_includes_the_wait_for_earlier_rounds(world: World) -> None:
    first, second = world.client(), world.client()
    async with outage(world):
        first.send("RPUSH k 1")
        await asyncio.sleep(1)
        second.send("RPUSH k 2")
        timeout = world.account().batcher.executor.timeout
        assert (await second.next(timeout + 2 * GRACE_SECONDS)).startswith(("TRYAGAIN", "OUTCOME"))

    assert await first.next() and await first.ask("EXISTS k") == 0
