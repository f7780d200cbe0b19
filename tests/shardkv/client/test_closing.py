"""Closing a store: every way releases its directory, and no stream passes for complete."""

import asyncio
import inspect
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor

import pytest

import shardkv
import shardkv.aio
from shardkv.protocol.list_pages import LIST_ROWS_MAX

CLOSERS = ["close", "aclose"]


async def read_after_reopening(directory):
    async with shardkv.aio.open(directory) as kv:
        return await kv.get("key")


@pytest.mark.parametrize("method", CLOSERS)
def test_closing_an_awaited_store_releases_its_directory(tmp_path, method):
    async def main():
        kv = await shardkv.aio.open(tmp_path, shards=1)
        await kv.put("key", "value")
        await getattr(kv, method)()
        assert await read_after_reopening(tmp_path) == b"value"
        for again in CLOSERS:
            await getattr(kv, again)()
        with pytest.raises(shardkv.Closed):
            await kv.get("key")

    asyncio.run(main())


@pytest.mark.parametrize("method", CLOSERS)
def test_closing_inside_the_block_releases_the_directory_and_keeps_its_error(tmp_path, method):
    async def main():
        async with shardkv.aio.open(tmp_path, shards=1) as kv:
            await kv.put("key", "value")
            await getattr(kv, method)()
            raise LookupError(await read_after_reopening(tmp_path))

    with pytest.raises(LookupError, match="value"):
        asyncio.run(main())


def test_a_concurrent_close_returns_only_when_the_directory_is_released(tmp_path):
    async def main():
        kv = await shardkv.aio.open(tmp_path, shards=1)
        await kv.put("key", "value")
        first = asyncio.create_task(kv.aclose())
        await asyncio.sleep(0)
        await kv.close()
        assert first.done()
        assert await read_after_reopening(tmp_path) == b"value"

    asyncio.run(main())


def test_only_the_store_has_both_forms_of_close():
    """A class that gains the second form needs the tests above."""
    classes = {name: getattr(shardkv.aio, name) for name in dir(shardkv.aio)}
    both = [
        name
        for name, found in classes.items()
        if inspect.isclass(found) and all(hasattr(found, method) for method in CLOSERS)
    ]
    assert both == ["Store"]


# Streams of a store that closes

KEYS = 600
"""More than one batch of a blocking iterator."""


@pytest.fixture
def filled():
    with shardkv.open(":memory:", shards=2) as kv:
        kv.put_many({f"key/{number}": "value" for number in range(KEYS)})
        yield kv


def in_another_thread(function):
    with ThreadPoolExecutor(1) as pool:
        pool.submit(function).result()


def test_listing_raises_if_another_thread_closes_the_store(filled):
    filled.put_many({f"key/more/{number}": "" for number in range(LIST_ROWS_MAX)})
    rows = filled.list("key/")
    next(rows)
    in_another_thread(filled.close)

    with pytest.raises(shardkv.Closed):
        list(rows)


@pytest.mark.parametrize("closed", ["watch", "store"])
def test_watch_loop_ends_if_another_thread_closes_it_during_the_listing(filled, closed):
    watch = filled.watch("key/", existing=True)
    next(watch)
    in_another_thread(watch.close if closed == "watch" else filled.close)

    assert len(list(watch)) < KEYS - 1
    with pytest.raises(shardkv.Closed):
        watch.next(0)


@pytest.mark.parametrize("closed", ["watch", "store"])
def test_closing_ends_a_waiting_loop_but_fails_the_initial_listing(closed):
    async def main():
        async with shardkv.aio.open(":memory:", shards=1) as kv:
            await kv.put_many({"a": "1", "b": "2"})
            watch = await kv.watch(existing=True)
            assert len(await watch.initial_batch(1)) == 1
            idle = watch if closed == "watch" else kv
            waiting = asyncio.ensure_future(anext(quiet := await kv.watch("quiet/"), "ended"))
            await asyncio.sleep(0)
            await idle.aclose()
            await quiet.aclose()

            assert await waiting == "ended"
            for call in (watch.initial_batch, watch.next_batch):
                with pytest.raises(shardkv.Closed):
                    await call(1)

    asyncio.run(main())


WATCH_ON_A_FAILING_DISK = """
import asyncio, logging, resource, signal, sys
import shardkv, shardkv.aio

async def main():
    async with shardkv.aio.open(sys.argv[1], shards=1) as kv:
        watch = await kv.watch("quiet/")
        logging.disable()
        signal.signal(signal.SIGXFSZ, signal.SIG_IGN)
        resource.setrlimit(resource.RLIMIT_FSIZE, (1, 1))
        try:
            await kv.put("key", "value")
        except shardkv.ShardKVError as error:
            print(type(error).__name__)
        try:
            async for change in watch:
                pass
        except shardkv.Closed as error:
            print(error)

asyncio.run(main())
"""


@pytest.mark.long
def test_watch_raises_if_its_store_closes_because_the_disk_failed(tmp_path):
    command = [sys.executable, "-c", WATCH_ON_A_FAILING_DISK, str(tmp_path / "store")]
    done = subprocess.run(command, capture_output=True, text=True, check=False, timeout=60)

    assert "its storage failed" in done.stdout, done
