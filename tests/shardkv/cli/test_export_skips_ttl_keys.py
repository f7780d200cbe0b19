"""Tests that exports find the keys with a TTL, so that an import never makes them permanent."""

import asyncio
from collections.abc import AsyncIterator

import pytest

from labrpc.sim.chance import Chance
from labrpc.sim.loop import run
from raft.types import GroupId
from shardkv import aio
from shardkv.client.import_export import with_ttls
from shardkv.protocol.kv import KV_3
from shardkv.protocol.lists import Listed
from simulator.cluster import SimCluster


@pytest.mark.slow
def test_keys_with_a_ttl_are_told_from_the_others() -> None:
    async def main() -> None:
        async with aio.open(":memory:") as kv:
            await kv.put_many({f"{number:04}": "v" for number in range(1200)})
            for number in range(7, 1200, 100):
                await kv.expire(f"{number:04}", 60)
            rows = [row async for row in with_ttls(kv, kv.list("", values=True))]
            found = [row.key for row, ttl in rows if ttl is not None]
            assert found == [b"%04d" % number for number in range(7, 1200, 100)]
            assert len(rows) == 1200

    asyncio.run(main())


def test_a_key_that_changes_after_it_was_listed_is_not_exported_as_permanent() -> None:
    async def main() -> None:
        async with aio.open(":memory:") as kv:
            await kv.put("gone", "old", ttl=60)
            await kv.put("rewritten", "old", ttl=60)

            async def listed() -> AsyncIterator[Listed]:
                async for row in kv.list("", values=True):
                    yield row
                await kv.delete("gone")
                await kv.put("rewritten", "new")

            rows = [(row.key, row.value, ttl) async for row, ttl in with_ttls(kv, listed())]
            assert rows == [(b"rewritten", b"new", None)]

    asyncio.run(main())


def test_a_cluster_that_is_too_old_has_no_such_keys() -> None:
    """Its nodes do not know the question. An export of it goes on as ever."""

    async def main() -> None:
        cluster = SimCluster(Chance("old"), nodes=3, groups=1, nshards=4)
        await cluster.start()
        clerk, admin = cluster.client()
        await admin.join([cluster.joining(GroupId(1))])

        for node in cluster.nodes.values():
            assert node.transport is not None
            del node.transport._handlers[KV_3]
        keys = [b"%d" % number for number in range(20)]
        for key in keys:
            await clerk.put(key, "v")

        rows = with_ttls(clerk, clerk.list("", values=True))
        assert {row.key: ttl async for row, ttl in rows} == dict.fromkeys(keys)
        assert await clerk.remaining(b"1") is None

    run(main(), seed="old")
