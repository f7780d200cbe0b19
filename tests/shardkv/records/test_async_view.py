"""Tests for the asyncio view, on a simulated cluster in virtual time."""

import asyncio
from collections.abc import Awaitable, Callable
from datetime import timedelta

import pytest

from labrpc.sim.chance import RngStreams
from labrpc.sim.loop import run
from shardkv import DecodeError, EncodeError, InvalidArgument, aio
from simulator.cluster import SimCluster


def simulate(scenario: Callable[[SimCluster, aio.Store, aio.Store], Awaitable[None]]) -> None:
    """Run a scenario with two clients of a three-node cluster."""

    async def main() -> None:
        cluster = SimCluster(RngStreams("views"), nodes=3, groups=2)
        await cluster.start()
        (one, controller), (other, second_controller) = cluster.client(), cluster.client()
        await controller.join([cluster.joining(gid) for gid in cluster.gids])
        try:
            await scenario(cluster, one, other)
        finally:
            for client in (one, other, controller, second_controller):
                await client.close()

    run(main())


def test_reads_writes_and_listings() -> None:
    async def scenario(_: SimCluster, kv: aio.Store, __: aio.Store) -> None:
        view = kv.view("v/")
        await kv.put("v0", "outside")
        await view.put("a", None)
        await view.put_many({"b": 0, "c": [1]})

        assert (await view.get("a", 1), await view.get("z", 1)) == (None, 1)
        assert await view.contains("a") and not await view.contains("z")
        assert await view.get_many(["a", "z"]) == {"a": None}
        assert await view.setdefault("a", 1) is None
        assert [key async for key in view] == ["a", "b", "c"]
        assert [value async for value in view.values()] == [None, 0, [1]]
        assert [item async for item in view.scan(end="c", reverse=True, limit=1)] == [("b", 0)]
        assert [item async for item in view.scan(start="c")] == [("c", [1])]
        assert await view.count() == 3
        assert await view.pop("a", 1) is None
        with pytest.raises(KeyError):
            await view.pop("a")
        assert await view.delete("b") and not await view.delete("b")

        with pytest.raises(InvalidArgument, match="returned None"):
            await view.modify("c", lambda items: items.append(2))
        with pytest.raises(EncodeError, match="'v/c'"):
            await view.put("c", {1})
        with pytest.raises(DecodeError, match="'v0'"):
            await kv.view("").get("v0")
        with pytest.raises(InvalidArgument, match="empty prefix"):
            await kv.view("").clear()
        await view.clear()
        assert [row.key async for row in kv.list()] == [b"v0"]

    simulate(scenario)


@pytest.mark.long
def test_keys_expire_after_the_default_ttl() -> None:
    async def scenario(_: SimCluster, kv: aio.Store, __: aio.Store) -> None:
        view = kv.view("v/", ttl=timedelta(seconds=10))
        await view.put_many({"many": 1, "extended": 1, "persisted": 1})
        await view.put("put", 1)
        await view.put("permanent", 1, ttl=None)
        await view.put_if_absent("created", 1)
        await view.setdefault("default", 1)
        await view.modify("counter", abs, default=1)
        assert await view.expire("extended", 60) and await view.persist("persisted")

        await asyncio.sleep(8)
        await view.modify("counter", abs)  # This does not restart the TTL.
        assert await view.count() == 8
        await asyncio.sleep(6)

        assert [key async for key in view] == ["extended", "permanent", "persisted"]
        assert 40 < await view.remaining("extended") < 50

    simulate(scenario)


@pytest.mark.long
def test_atomic_operations_of_two_clients_survive_a_node_failure() -> None:
    async def scenario(cluster: SimCluster, one: aio.Store, other: aio.Store) -> None:
        views = list(enumerate([one.view("v/"), other.view("v/")] * 5))

        async def increment(number: int) -> int:
            if number == 5:
                cluster.nodes["n1"].crash()
            return number + 1

        counts = [view.modify("count", increment, default=0, timeout=60) for _, view in views]
        assert sorted(await asyncio.gather(*counts)) == list(range(1, 11))
        winners = await asyncio.gather(*[view.setdefault("owner", at) for at, view in views])
        assert len(set(winners)) == 1
        taken = await asyncio.gather(*[view.pop("owner", None) for _, view in views])
        assert [value for value in taken if value is not None] == winners[:1]
        created = await asyncio.gather(*[view.put_if_absent("new", at) for at, view in views])
        assert created.count(True) == 1

    simulate(scenario)


def test_pages_and_watches() -> None:
    async def scenario(_: SimCluster, kv: aio.Store, other: aio.Store) -> None:
        view = kv.view("v/")
        await view.put_many({"a": 1, "b": 2, "c": 3})

        first = await view.list_page(limit=2)
        assert first.items == (("a", 1), ("b", 2))
        assert await view.list_page(token=first.token) == ((("c", 3),), None)
        assert [item async for item in view.scan(after="b")] == [("c", 3)]

        single = await view.watch(key="a")
        async with view.watch("c", existing=True) as changes:
            assert (await anext(changes))[:2] == ("c", 3)
            await other.delete("v/c")
            assert await changes.next(10) == ("c", None, 0)
            assert await changes.next(1) is None
        assert [change async for change in changes] == []
        version = await other.put("v/a", "[]")
        assert await single.next(10) == ("a", [], version)
        await single.aclose()

    simulate(scenario)
