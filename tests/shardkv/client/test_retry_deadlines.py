"""Tests that calls which retry after a conflict with another client give up at their timeout."""

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from typing import Any

import pytest

from labrpc.sim.chance import RngStreams
from labrpc.sim.loop import run
from shardkv.errors import Unavailable
from shardkv.recipes.files import Files
from shardkv.store.async_store import AsyncStore
from simulator.cluster import SimCluster

TIMEOUT = 2.0


@asynccontextmanager
async def two_clients() -> AsyncIterator[tuple[AsyncStore, AsyncStore]]:
    cluster = SimCluster(RngStreams("retry deadlines"), nodes=3, groups=1)
    clients = await cluster.bootstrap(), cluster.client()
    yield clients[0][0], clients[1][0]
    for clerk, controller in clients:
        await clerk.close()
        await controller.close()


@asynccontextmanager
async def times_out(message: str) -> AsyncIterator[None]:
    """Assert that the block raises `Unavailable` shortly after `TIMEOUT`."""
    loop = asyncio.get_running_loop()
    started = loop.time()
    async with asyncio.timeout(TIMEOUT + 0.5):
        with pytest.raises(Unavailable, match=message):
            yield
    assert loop.time() >= started + TIMEOUT


@pytest.mark.long
@pytest.mark.parametrize("call", ["expire", "persist"])
def test_ttl_change_times_out_if_the_key_is_always_overwritten(
    call: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def main() -> None:
        async with two_clients() as (kv, other):
            set_ttls = kv._internals.set_ttls

            async def after_an_overwrite(*arguments: Any, **options: Any) -> Any:
                await other.put("k", "v", ttl=500)
                return await set_ttls(*arguments, **options)

            await other.put("k", "v", ttl=500)
            monkeypatch.setattr(kv._internals, "set_ttls", after_an_overwrite)
            async with times_out("kept being overwritten"):
                if call == "expire":
                    await kv.expire("k", 5, timeout=TIMEOUT)
                else:
                    await kv.persist("k", timeout=TIMEOUT)

            assert await other.remaining("k") == pytest.approx(500, abs=5)

    run(main(), seed=1)


@pytest.mark.long
def test_delete_many_below_level_9_times_out_if_the_key_is_always_created_and_deleted(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    async def main() -> None:
        async with two_clients() as (kv, other):
            delete, txn = kv.delete, kv.txn

            async def after_a_put(*arguments: Any, **options: Any) -> Any:
                await other.put("k", "v")
                return await delete(*arguments, **options)

            async def after_a_delete(*arguments: Any, **options: Any) -> Any:
                await other.delete("k")
                return await txn(*arguments, **options)

            monkeypatch.setattr(kv._operations.shared.view, "has_level", lambda _: False)
            monkeypatch.setattr(kv, "delete", after_a_put)
            monkeypatch.setattr(kv, "txn", after_a_delete)
            async with times_out("kept being created and deleted"):
                await kv.delete_many(["k"], timeout=TIMEOUT)

    run(main(), seed=1)


def test_cache_miss_times_out_while_it_waits_for_another_callers_read(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    async def main() -> None:
        async with two_clients() as (kv, other), kv.cache("") as cache:
            get_row, may_read = kv.get_row, asyncio.Event()

            async def delayed(*arguments: Any, **options: Any) -> Any:
                await may_read.wait()
                return await get_row(*arguments, **options)

            await other.put("k", "v")
            monkeypatch.setattr(kv, "get_row", delayed)
            first = asyncio.create_task(cache.get("k", timeout=60))
            await asyncio.sleep(1)
            async with times_out("timed out"):
                await cache.get("k", timeout=TIMEOUT)

            may_read.set()
            assert await first == b"v"

    run(main(), seed=1)


@pytest.mark.long
def test_file_delete_times_out_if_the_file_is_always_replaced(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    async def main() -> None:
        async with two_clients() as (kv, other):
            delete = kv.delete

            async def replace() -> None:
                async with Files(other, lambda: 0, other._internals.rng).open("f", "wb") as file:
                    await file.write(b"v")

            async def after_a_replacement(*arguments: Any, **options: Any) -> Any:
                await replace()
                return await delete(*arguments, **options)

            await replace()
            monkeypatch.setattr(kv, "delete", after_a_replacement)
            async with times_out("kept being replaced"):
                await kv.files.delete("f", timeout=TIMEOUT)

    run(main(), seed=1)
