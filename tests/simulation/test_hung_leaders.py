"""Tests that long polls promptly follow a new leader if the old one hangs but stays connected."""

import asyncio
from collections.abc import Awaitable, Callable

import pytest

from labrpc.sim.network import Faults
from labrpc.transport import PING
from shardkv.protocol.change_feed import CHANGE_FEED
from shardkv.protocol.kv import KV
from shardkv.store.async_store import AsyncStore
from simulator.cluster import SimCluster
from tests.support.redis_cluster import World, run_with_gateways

pytestmark = pytest.mark.long

LAG_SECONDS = 1.5
"""How long after the new leader acknowledged a write a waiting client may learn of it."""
WATCH_LAG_SECONDS = 2.0
"""The same for a watch, which also waits up to `RELIST_JITTER_SECONDS` before it lists again."""


def client(world: World) -> AsyncStore:
    clerk, controller = world.cluster.client()
    world.opened += [clerk, controller]
    return clerk


def hang(cluster: SimCluster, key: bytes, how: str = "pause") -> Callable[[], None]:
    """Stop the leader of the key's group, and return a function that brings it back."""
    servers = {gid: cluster.servers(gid)[0] for gid in cluster.gids}
    (gid,) = [gid for gid, each in servers.items() if each.machine.serves(each.routing(key))]
    leader = cluster.leader(gid)
    assert leader is not None
    if how == "pause":
        leader.pause()
        return leader.resume
    others = [node.address for node in cluster.nodes.values() if node is not leader]
    clients = cluster.client_addresses if how == "unplug" else []
    cluster.network.isolate(leader.address, [*others, *clients])
    return cluster.network.heal


@pytest.mark.parametrize("how", ["pause", "unplug", "cut from peers"])
@pytest.mark.parametrize("seed", range(8))
def test_watches_and_caches_follow_the_new_leader(how: str, seed: int) -> None:
    async def scenario(world: World) -> None:
        kv = client(world)
        await world.kv.put("config/a", "old")
        watches = [await kv.watch("config/"), await kv.watch("config/")]
        watches.append(await kv.watch(key="config/a"))
        cache = await kv.cache("config/", max_age=3600)
        assert await cache.get("config/a") == b"old"
        await asyncio.sleep(16 + seed / 3)

        back = hang(world.cluster, b"config/a", how)
        await world.kv.put("config/a", "new", timeout=30)
        async with asyncio.timeout(WATCH_LAG_SECONDS):
            assert [(await anext(watch)).value for watch in watches] == [b"new"] * 3
            while await cache.get("config/a") != b"new":  # noqa: ASYNC110 (virtual time)
                await asyncio.sleep(0.05)
        back()

    run_with_gateways(scenario, gateways=0, seed=seed)


@pytest.mark.parametrize("seed", range(8))
def test_a_lock_waiter_follows_the_new_leader(seed: int) -> None:
    async def scenario(world: World) -> None:
        held = await world.kv.lock("job", ttl=600).acquire()
        lock = client(world).lock("job", wait=None, ttl=600)
        waiting = asyncio.ensure_future(lock.acquire())
        await asyncio.sleep(0.5 + seed / 3)

        back = hang(world.cluster, held._claim.key)
        await held.release()
        await asyncio.wait_for(waiting, LAG_SECONDS)
        back()
        await lock.end(is_failing=False)

    run_with_gateways(scenario, gateways=0, seed=seed)


@pytest.mark.parametrize("seed", range(4))
def test_blocking_redis_commands_follow_the_new_leader(seed: int) -> None:
    async def scenario(world: World) -> None:
        worker = world.client(0)
        worker.send("BLPOP jobs 0")
        await asyncio.sleep(1)
        back = hang(world.cluster, b"jobs")
        assert await world.client(1).ask("RPUSH jobs one") == 1
        # The pop itself is a transaction, which has to find the new leader as well.
        assert await worker.next(LAG_SECONDS + 2) == ["jobs", "one"]
        back()

    run_with_gateways(scenario, seed=seed)


@pytest.mark.parametrize("node", range(3))
def test_redis_subscribers_follow_the_new_leader(node: int) -> None:
    async def scenario(world: World) -> None:
        subscriber = world.client(0)
        await subscriber.ask("SUBSCRIBE news")
        await asyncio.sleep(1)
        hung = list(world.cluster.nodes.values())[node]
        hung.pause()
        await world.client(1).ask("PUBLISH news hello")
        assert await subscriber.next(LAG_SECONDS) == ["message", "news", "hello"]
        hung.resume()

    run_with_gateways(scenario)


@pytest.mark.parametrize("how", ["pause", "unplug", "cut from peers"])
def test_a_large_write_does_not_mistake_a_hung_leader_for_a_slow_link(how: str) -> None:
    async def scenario(world: World) -> None:
        await world.kv.put("key", "old")
        restore = hang(world.cluster, b"key", how)
        await world.kv.append("key", bytes(500_000), timeout=3)
        restore()
        await asyncio.sleep(1)
        assert await world.kv.get("key") == b"old" + bytes(500_000)

    run_with_gateways(scenario, gateways=0)


def measured(during: Callable[[World, AsyncStore], Awaitable[None]]) -> int:
    """Return the number of polls, pings and probes of 20 idle watches while `during` runs."""

    async def scenario(world: World) -> int:
        kv, calls = client(world), world.cluster.network.counts.calls_by_method
        watches = [await kv.watch(f"{number}/") for number in range(20)]
        await asyncio.sleep(2)
        methods = CHANGE_FEED, PING, KV
        before = sum(calls[method] for method in methods)
        await during(world, kv)
        assert not any(watch.failure for watch in watches)
        return sum(calls[method] for method in methods) - before

    return run_with_gateways(scenario, gateways=0)


def test_idle_watches_cost_one_call_per_second_and_node() -> None:
    assert 0 < measured(lambda *_: asyncio.sleep(10)) <= 2 * 10


def test_a_slow_link_does_not_interrupt_polls() -> None:
    async def slow(world: World, _: AsyncStore) -> None:
        for node in world.cluster.nodes.values():
            delay = Faults(delay_seconds_min=0.7, delay_seconds_max=0.7)
            world.cluster.network.set_faults(
                delay, node.address, world.cluster.client_addresses[-1]
            )
        await asyncio.sleep(10)

    # This allows for pings and probes. Each interruption would add a call for all 20 watches.
    assert measured(slow) <= 70
