"""Tests for the client-side cache on a simulated cluster: saved reads and staleness limits."""

import asyncio
from collections.abc import Awaitable, Callable
from functools import partial
from random import Random
from typing import Any

import pytest

from labrpc.sim.chance import RngStreams
from labrpc.sim.loop import run
from labrpc.sim.network import Faults
from labrpc.transport import Address
from shardctrler.client import ControllerClient
from shardkv.common.limits import MIB
from shardkv.common.types import Row
from shardkv.errors import Closed, InvalidArgument, Unavailable
from shardkv.recipes.cache import ENTRY_BYTES, Cache
from shardkv.store.async_store import AsyncStore
from simulator.cluster import SimCluster

HOUR = 3600


def run_scenario(
    scenario: Callable[[SimCluster, AsyncStore, AsyncStore], Awaitable[None]], seed: int = 1
) -> None:
    """Run a scenario with the cluster and two clients."""

    async def main() -> None:
        cluster = SimCluster(RngStreams(f"cache/{seed}"), nodes=3, groups=1)
        clients = await cluster.bootstrap(), cluster.client()
        await scenario(cluster, clients[0][0], clients[1][0])
        for clerk, controller in clients:
            await clerk.close()
            await controller.close()

    run(main(), seed=seed)


def test_key_is_cached_until_it_changes() -> None:
    async def scenario(cluster: SimCluster, kv: AsyncStore, other: AsyncStore) -> None:
        await other.put("config/colour", "blue")
        async with kv.cache("config/", max_age=HOUR) as config:
            calls = cluster.network.counts.calls_by_method["kv"]
            crowd = await asyncio.gather(*[config.get("config/colour") for _ in range(50)])
            assert {*crowd, await config.get("config/colour")} == {b"blue"}
            assert [await config.get("config/size", 7) for _ in range(3)] == [7, 7, 7]
            assert cluster.network.counts.calls_by_method["kv"] == calls + 2
            assert (config.hits, config.misses) == (3, 51)

            await other.delete("config/colour")
            await other.put("config/size", "9")
            await asyncio.sleep(0.1)

            assert await config.get("config/colour") is None
            assert await config.get("config/size") == b"9"
            with pytest.raises(InvalidArgument, match="prefix 'config/'"):
                await config.get("colour")
        with pytest.raises(Closed):
            await config.get("config/size")

    run_scenario(scenario)


@pytest.mark.long
def test_cache_serves_during_outage_until_max_age() -> None:
    async def scenario(cluster: SimCluster, kv: AsyncStore, _: AsyncStore) -> None:
        await kv.put("a", "1")
        cache = await kv.cache("", max_age=5)
        await cache.get("a")
        for node in cluster.nodes.values():
            node.crash()

        await asyncio.sleep(4.9)
        assert await cache.get("a") == b"1"
        await asyncio.sleep(0.1)
        with pytest.raises(Unavailable):
            await cache.get("a", timeout=1)

    run_scenario(scenario)


def test_cache_respects_size_limit_and_keeps_hot_keys() -> None:
    async def scenario(_: SimCluster, kv: AsyncStore, __: AsyncStore) -> None:
        await kv.put_many({f"{number:02}": "x" * 1000 for number in range(30)})
        cache = await kv.cache("", mib=10 * (ENTRY_BYTES + 1002) / MIB, max_age=HOUR)

        for number in range(1, 30):
            await cache.get("00")
            await cache.get(f"{number:02}")

        assert cache.misses == 30
        assert sum(cache.cached(b"%02d" % number) is not None for number in range(30)) == 10

    run_scenario(scenario)


def with_isolated_watch(
    scenario: Callable[[Cache, AsyncStore, asyncio.Event], Awaitable[None]],
) -> None:
    """Run a scenario in which the cache's watch is cut off and read replies wait for an event.

    Afterwards, the cache must converge to the store's contents.
    """

    async def whole(cluster: SimCluster, _: AsyncStore, other: AsyncStore) -> None:
        network, answers = cluster.network, asyncio.Event()

        class Late(AsyncStore):
            async def get_row(self, *arguments: Any, **named: Any) -> Row:
                row = await super().get_row(*arguments, **named)
                await answers.wait()
                return row

        transport, watcher = network.transport(Address("late")), Address("watcher")
        controller = ControllerClient(transport, cluster.controllers, Random(1))
        new_transport = partial(network.transport, watcher)
        kv = Late(transport, controller, rng=Random(2), new_transport=new_transport)
        cache = await kv.cache("", max_age=HOUR)
        network.isolate(watcher, [node.address for node in cluster.nodes.values()])
        await asyncio.sleep(20)  # the pending long poll has returned by now

        await scenario(cache, other, answers)

        network.heal()
        await asyncio.sleep(30)
        assert await cache.get("a") == await other.get("a")
        await kv.close()
        await controller.close()

    run_scenario(whole)


def test_key_created_and_deleted_without_event_is_not_cached() -> None:
    async def scenario(cache: Cache, other: AsyncStore, answers: asyncio.Event) -> None:
        answers.set()
        await other.put("a", "1")
        assert await cache.get("a") == b"1"
        await other.delete("a")

    with_isolated_watch(scenario)


@pytest.mark.parametrize("waits", [True, False])
def test_in_flight_read_does_not_hide_own_later_write(waits: bool) -> None:
    async def scenario(cache: Cache, _: AsyncStore, answers: asyncio.Event) -> None:
        before = asyncio.create_task(cache.get("a"))
        await asyncio.sleep(1)
        await cache.put("a", "1")
        answers.set()
        if waits:
            await before

        assert (await cache.get("a"), await before) == (b"1", None)

    with_isolated_watch(scenario)


@pytest.mark.long
@pytest.mark.parametrize("seed", range(4))
def test_cache_is_monotonic_reads_own_writes_and_converges(seed: int) -> None:
    """Messages are reordered, so reads, writes and change events interleave in every order.

    Keys that are created and then deleted are the hard case, because a watch may skip both events.
    """

    async def scenario(cluster: SimCluster, kv: AsyncStore, other: AsyncStore) -> None:
        rng, cache = Random(f"cache/{seed}"), await kv.cache("", max_age=HOUR)
        cluster.network.set_faults(Faults(long_delay=0.3, long_delay_seconds_max=0.03))
        least = 0

        async def count() -> None:
            nonlocal least
            for number in range(least + 1, least + 4):
                if rng.random() < 0.5:
                    await cache.put("count", str(number))
                    assert await cache.get("count") == b"%d" % number
                else:
                    await other.put("count", str(number))
            await cache.put("count", str(number))
            least = number

        async def blink(key: str) -> None:
            await other.put(key, "here")
            await other.delete(key)

        async def read(key: str) -> None:
            nonlocal least
            while True:
                before, value = least, await cache.get(key, b"0")
                if key == "count":
                    assert int(value) >= before
                    least = max(least, int(value))
                await asyncio.sleep(rng.uniform(0, 0.004))

        for _ in range(12):
            keys = [f"blink/{number}" for number in range(8)]
            async with asyncio.TaskGroup() as group:
                readers = [group.create_task(read(key)) for key in (*keys, "count", "count")]
                await asyncio.gather(count(), *map(blink, keys))
                for reader in readers:
                    reader.cancel()
            await asyncio.sleep(0.5)
            assert [await cache.get(key) for key in keys] == [None] * 8
        assert cache.hits > cache.misses

    run_scenario(scenario, seed)
