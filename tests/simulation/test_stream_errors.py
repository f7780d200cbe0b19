"""Tests that permanent errors end a stream with their reason, and transient ones are retried."""

import asyncio
from collections.abc import Iterable
from typing import NoReturn

import pytest

from labrpc.errors import HandshakeRejected
from labrpc.grpc.handshake import Identity
from shardkv.client.engine import shared_state
from shardkv.common.limits import MIB
from shardkv.errors import IncompatibleCluster, PermissionDenied, Unavailable
from shardkv.store.async_store import AsyncStore
from simulator.node import SimNode
from tests.support.limited_users import AuthorizedCluster, with_users
from tests.support.redis_cluster import World, run_with_gateways
from tests.support.users import WRITER


def replace(world: World, nodes: Iterable[SimNode]) -> None:
    """Stop these nodes, and let nodes of another cluster answer at their addresses."""
    reason = Identity(b"n" * 16, "stranger").mismatch(Identity(b"o" * 16, "client").hello())
    assert reason is not None

    async def reject(_: bytes) -> NoReturn:
        raise HandshakeRejected(reason)

    for node in list(nodes):
        assert node.transport is not None
        methods = list(node.transport._handlers)
        node.crash()
        stranger = world.cluster.network.transport(node.address)
        for method in methods:
            stranger.serve(method, reject)


def client(world: World) -> AsyncStore:
    clerk, controller = world.cluster.client()
    world.opened += [clerk, controller]
    return clerk


@pytest.mark.long
def test_cluster_replacement_fails_all_streams_and_waiters() -> None:
    async def scenario(world: World) -> None:
        kv = world.kv
        watch, cache = await kv.watch("a"), await kv.cache("a", max_age=3600)
        await cache.get("a")
        held = await kv.lock("job", ttl=20).acquire()
        waiting = asyncio.ensure_future(client(world).lock("job", wait=None).acquire())
        async with kv.lease(ttl=20) as lease:
            await lease.put("member", "1")
            await asyncio.sleep(1)
            replace(world, world.cluster.nodes.values())

            async with asyncio.timeout(15):
                for call in (anext(watch), waiting, kv.get("a"), kv.put("a", "1", ttl=5)):
                    with pytest.raises(IncompatibleCluster, match="cluster id mismatch"):
                        await call
                await lease.lost.wait()
                await held.lost.wait()
            with pytest.raises(IncompatibleCluster):
                await cache.get("a")

    run_with_gateways(scenario, gateways=0)


def test_replacement_by_smaller_cluster_fails_watch() -> None:
    async def scenario(world: World) -> None:
        watch = await world.kv.watch("a")
        first, *others = world.cluster.nodes.values()
        replace(world, [first])
        for node in others:
            node.crash()
        assert await watch.next(20) is None, "the other nodes may be restarting"
        with pytest.raises(IncompatibleCluster):
            await watch.next(30)

    run_with_gateways(scenario, gateways=0)


@pytest.mark.long
@pytest.mark.parametrize("node", range(3))
def test_one_reused_address_does_not_fail_watch(node: int) -> None:
    async def scenario(world: World) -> None:
        watch = await world.kv.watch("a")
        replace(world, [list(world.cluster.nodes.values())[node]])
        assert await watch.next(40) is None
        await asyncio.gather(*[world.kv.put(f"a{n}", "1", ttl=60) for n in range(16)])
        assert await watch.next(2) is not None

    run_with_gateways(scenario, gateways=0)


def test_the_gateway_releases_its_clients_when_the_cluster_is_replaced() -> None:
    async def no_answer(_: bool) -> None:
        """This is what a rejected client learns about its user."""

    async def scenario(world: World) -> None:
        worker, subscriber = world.client(), world.client()
        worker.send("BLPOP jobs 0")
        await subscriber.ask("SUBSCRIBE news")
        await asyncio.sleep(1)
        replace(world, world.cluster.nodes.values())
        for each in (worker, subscriber):
            assert "cluster id mismatch" in await each.next(10)

        world.account().fetch_identity = no_answer
        await asyncio.sleep(5)
        accounts = world.gateways[0].accounts
        assert accounts.anonymous is None and isinstance(accounts.failure, IncompatibleCluster)
        assert worker.is_closing()

    run_with_gateways(scenario, gateways=1)


def test_a_cache_recovers_when_its_permission_is_restored() -> None:
    async def scenario(world: AuthorizedCluster) -> None:
        keys = [f"web/{number}" for number in range(5)]
        await world.ops.put_many(dict.fromkeys(keys, "x" * 1000))
        cache = await world.clerk(WRITER).cache("web/", mib=7000 / MIB, max_age=3600)
        for value in (b"y" * 1000, b"z" * 1000):
            await asyncio.gather(*map(cache.get, keys))
            world.change(WRITER._replace(reads=(b"other/",), writes=()))
            await asyncio.sleep(2)
            with pytest.raises(PermissionDenied):
                await cache.get(keys[0])
            await world.ops.put_many(dict.fromkeys(keys, value))

            world.change(WRITER)
            assert await asyncio.gather(*map(cache.get, keys)) == [value] * 5
            hits = cache.hits
            await asyncio.gather(*map(cache.get, keys))
            assert cache.hits == hits + 5, "the cache has its whole capacity again"

        await world.ops.put(keys[0], "watched")
        await asyncio.sleep(0.5)
        assert await cache.get(keys[0]) == b"watched"
        await cache.aclose()

    with_users(scenario)


@pytest.mark.long
def test_a_watch_survives_an_overloaded_client(monkeypatch: pytest.MonkeyPatch) -> None:
    async def scenario(world: World) -> None:
        watch = await client(world).watch(key="a")
        with monkeypatch.context() as patch:
            patch.setattr(shared_state, "OPERATIONS_MAX", 0)
            await world.kill_leaders()
            assert watch.failure is None
        await world.kv.put("a", "1")
        change = await watch.next(5)
        assert change is not None and change.value == b"1"

    run_with_gateways(scenario, gateways=0)


@pytest.mark.long
def test_a_timeout_does_not_quote_an_earlier_failure() -> None:
    async def scenario(world: World) -> None:
        kv, keys = world.kv, [f"{number}" for number in range(16)]
        await kv.get_many(keys)
        await world.kill_leaders()
        await kv.get_many(keys)
        for node in world.cluster.nodes.values():
            node.pause()
        for key in keys:
            with pytest.raises(Unavailable, match=r"^request timed out: nothing was done$"):
                await kv.get(key, timeout=0.001)
        for node in world.cluster.nodes.values():
            node.resume()

    run_with_gateways(scenario, gateways=0)
