"""Tests that exports omit keys with a TTL, which would never expire after an import."""

import asyncio
from pathlib import Path

import pytest

from labrpc.sim.chance import Chance
from labrpc.sim.loop import run
from raft.types import GroupId
from shardkv import aio
from shardkv.cli.export_command import _pages
from shardkv.client.keys_with_ttl import keys_with_ttl
from shardkv.protocol.kv import KV_3
from simulator.cluster import SimCluster


@pytest.mark.slow
def test_keys_with_a_ttl_are_told_from_the_others(tmp_path: Path) -> None:
    async def main() -> None:
        async with aio.open(tmp_path / "store") as kv:
            for number in range(1200):
                await kv.put(f"{number:04}", "v", ttl=60 if number % 100 == 7 else None)
            found: list[bytes] = []
            pages = 0
            async for rows in _pages(kv.list("", values=True)):
                found += sorted(await keys_with_ttl(kv, [row.key for row in rows]))
                pages += 1
            assert found == [b"%04d" % number for number in range(7, 1200, 100)]
            assert pages == 2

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

        assert await keys_with_ttl(clerk, keys) == frozenset()
        assert await clerk.remaining(b"1") is None

    run(main(), seed="old")
