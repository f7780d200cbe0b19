"""Tests that a snapshot without locks returns only rows that existed at one instant."""

import asyncio
from collections.abc import Awaitable, Callable
from typing import Any

import pytest

from shardkv.client.point_reads import PointReads
from shardkv.common.limits import MIB
from shardkv.common.types import Delete, Put
from tests.support.redis_cluster import World, gateway_test, run_with_gateways


async def warm_reads(world: World) -> tuple[PointReads, list[bytes]]:
    """Return reads that know both groups' applied indexes, and a key in each group."""
    keys = [key.encode() for key in await world.key_in_each_group("key")]
    await world.account().kv.get_many(keys)
    reads = world.account().batcher.executor.reader.point_reads
    assert len(await reads.snapshot(keys)) == 2
    return reads, keys


def before_each_frame(
    reads: PointReads, patch: pytest.MonkeyPatch, act: Callable[[int], Awaitable[object]]
) -> None:
    call, in_turn = reads._call, asyncio.Lock()

    async def interleaved(gid: int, *arguments: Any) -> Any:
        async with in_turn:
            await act(gid)
            return await call(gid, *arguments)

    patch.setattr(reads, "_call", interleaved)


@pytest.mark.parametrize("is_moved", [False, True])
def test_keys_that_change_between_the_frames_give_no_snapshot(
    is_moved: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A value that moves ahead of the reads leaves each key absent whenever it is read."""

    async def scenario(world: World) -> None:
        reads, keys = await warm_reads(world)

        async def write(gid: int) -> None:
            read, other = keys if gid == world.cluster.gids[0] else keys[::-1]
            await world.kv.txn([], [Put(other, "x"), Delete(read) if is_moved else Put(read, "x")])
            await world.kv.get_many(keys)  # This waits until the keys are unlocked.

        before_each_frame(reads, monkeypatch, write)

        assert await reads.snapshot(keys) == {}

    run_with_gateways(scenario, gateways=1)


@pytest.mark.parametrize(("is_busy", "frames"), [(False, 2), (True, 4)])
def test_a_second_round_is_needed_only_while_other_keys_are_written(
    is_busy: bool, frames: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def scenario(world: World) -> None:
        reads, keys = await warm_reads(world)
        sent = []

        async def count(gid: int) -> None:
            sent.append(gid)
            if is_busy:
                await world.kv.put("other", "x")

        before_each_frame(reads, monkeypatch, count)

        assert await world.client().ask(["MGET", *map(bytes.decode, keys)]) == [None, None]
        assert len(sent) == frames and not world.account().batcher.executor.backoff.commits

    run_with_gateways(scenario, gateways=1)


@pytest.mark.long
@gateway_test
async def test_snapshots_that_overflow_a_shared_reply_are_read_again(world: World) -> None:
    reads, _ = await warm_reads(world)
    keys = [b"{large}%d" % number for number in range(8)]
    await world.kv.put_many(dict.fromkeys(keys, bytes(MIB // 2)))

    found = await asyncio.gather(*[reads.snapshot([key]) for key in keys])

    assert [[*rows] for rows in found] == [[key] for key in keys]
