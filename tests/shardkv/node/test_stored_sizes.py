"""Tests for the estimated size of each shard, in a simulated cluster and on LevelDB."""

import asyncio
from collections.abc import Callable, Mapping
from itertools import count
from pathlib import Path
from random import Random

import pytest

from raft.types import GroupId
from shardctrler.types import CONTROLLER, ShardId
from shardkv import aio
from shardkv.embedded import single_node as embedded
from shardkv.node import stored_sizes
from shardkv.node.assembly import GroupServices
from shardkv.node.stored_sizes import QUERY_SECONDS_MAX, REFRESH_SECONDS, StoredSizes
from tests.support.limited_users import SHARDS, AuthorizedCluster, key_in, shard_of, with_users


def near(size: int) -> object:
    return pytest.approx(size, rel=0.05, abs=4096)


@pytest.mark.long
def test_every_replica_reports_its_shards_and_the_size_follows_a_move() -> None:
    async def scenario(world: AuthorizedCluster) -> None:
        source = GroupId(world.leader_of(1)[0])
        (target,) = set(world.cluster.gids) - {source}
        nodes = [node.assembly for node in world.cluster.nodes.values() if node.assembly]
        await world.ops.put(key_in(1, b"a"), bytes(100_000))
        await asyncio.sleep(1)

        assert len(nodes) == 3
        for node in nodes:
            sizes = {**node.stored_bytes(source), **node.stored_bytes(target)}
            assert sizes == {0: near(0), 1: near(100_000), 2: near(0), 3: near(0)}
            assert node.stored_bytes(CONTROLLER) == node.stored_bytes(GroupId(99)) == {}

        await world.controller.move(ShardId(1), target)
        for _ in range(2000):  # An estimate that is made during the transfer must not be kept.
            for node in nodes:
                node.stored_bytes(target)
            await asyncio.sleep(0.001)

        for node in nodes:
            assert node.stored_bytes(target)[1] == near(100_000)
            assert 1 not in node.stored_bytes(source)

    with_users(scenario)


def test_estimates_are_cached_and_a_slow_disk_is_asked_in_turns() -> None:
    async def scenario(world: AuthorizedCluster) -> None:
        gid = GroupId(world.leader_of(0)[0])
        server = world.cluster.servers(gid)[0]
        first, second = [s for s in range(SHARDS) if server.machine.serves(ShardId(s))]
        ticks = count(0, 2 * QUERY_SECONDS_MAX)  # Each query has time for one estimate.
        sizes = StoredSizes(server.machine, server.replica.store.reader, lambda: next(ticks))
        await world.ops.put(key_in(first, b"a"), bytes(100_000))
        await asyncio.sleep(1)

        assert sizes.latest() == {first: near(100_000), second: near(100_000)}
        assert sizes.latest() == {first: near(100_000), second: near(0)}

        await world.ops.delete(key_in(first, b"a"))
        await world.ops.put(key_in(second, b"a"), bytes(50_000))
        await asyncio.sleep(1)
        assert sizes.latest() == {first: near(100_000), second: near(0)}

        await asyncio.sleep(REFRESH_SECONDS)
        assert sizes.latest() == {first: near(0), second: near(0)}
        assert sizes.latest() == {first: near(0), second: near(50_000)}

    with_users(scenario)


@pytest.mark.long
@pytest.mark.parametrize("content", [bytes, Random(1).randbytes], ids=["zeros", "random"])
def test_estimates_on_leveldb_cover_values_and_files_and_fall_after_deletes(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, content: Callable[[int], bytes]
) -> None:
    opened: list[GroupServices] = []

    class Observed(GroupServices):
        async def open(self) -> None:
            opened.append(self)
            await super().open()

    monkeypatch.setattr(embedded, "GroupServices", Observed)
    monkeypatch.setattr(stored_sizes, "REFRESH_SECONDS", 0)
    monkeypatch.setattr(stored_sizes, "QUERY_SECONDS_MAX", 60)

    async def main() -> None:
        async with aio.open(tmp_path, shards=SHARDS) as kv:

            async def sizes() -> Mapping[int, int]:
                await kv.compact()
                return opened[0].stored_bytes(embedded.GROUP)

            keys = [b"%d" % number for number in range(2000)]
            small = [key for key in keys if shard_of(key) == 0]
            await kv.put_many({key: content(2000) for key in small})
            await kv.put(key_in(1, b"large"), content(500_000))
            assert await sizes() == {
                0: near(2000 * len(small)), 1: near(500_000), 2: near(0), 3: near(0),
            }  # fmt: skip

            await asyncio.gather(*[kv.delete(key) for key in [*small, key_in(1, b"large")]])
            assert max((await sizes()).values()) < 50_000

            async with kv.files.open("file", "wb") as file:
                await file.write(content(3_000_000))
            assert sum((await sizes()).values()) == near(3_000_000)

    asyncio.run(main())
