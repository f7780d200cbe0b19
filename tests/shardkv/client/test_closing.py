"""Every way to close an asyncio store releases its directory."""

import asyncio
import inspect

import pytest

import shardkv
import shardkv.aio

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
