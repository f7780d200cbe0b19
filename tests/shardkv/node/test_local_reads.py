"""Tests that a node reads its own replica only if a regular client would get the same result."""

import asyncio
from pathlib import Path

import pytest

from shardctrler.types import ShardId
from shardkv.common.limits import VALUE_BYTES_MAX
from shardkv.common.routing import SlotRouting
from shardkv.errors import Closed, ShardKVError, Unavailable
from shardkv.node.local_reads import TIMEOUT_SECONDS_MIN
from tests.support.http import SimFront, World, with_world

SECONDS = 5.0


def leading(world: World) -> SimFront:
    leader = world.cluster.leader(world.cluster.gids[0])
    return next(front for front in world.fronts if front.node is leader)


def cut_off(world: World, front: SimFront) -> None:
    cluster = world.cluster
    others = [node.address for node in cluster.nodes.values()]
    cluster.network.isolate(front.node.address, [*others, *cluster.client_addresses])


async def outcome(read):
    try:
        return await read
    except ShardKVError as error:
        return type(error), str(error)


@pytest.mark.long
def test_every_node_answers_as_the_ordinary_client_does(tmp_path: Path) -> None:
    async def scenario(world: World) -> None:
        ordinary, _ = world.cluster.client()
        values = {b"key %d" % n: b"%d" % n for n in range(300)}  # more than fit into one frame
        values |= {b"{large}%d" % n: bytes([n]) * VALUE_BYTES_MAX for n in range(5)}  # or one reply
        await ordinary.put_many(values | {b"empty": b""})
        assert (await world.http.ask("PUT", "/files/file", b"content")).status == 200
        keys = [*values, b"empty", b"absent", b"file", b"", b"x" * 5000, "text"]

        async def read_all(clerk):
            return await asyncio.gather(*(outcome(clerk.get_row(k, timeout=SECONDS)) for k in keys))

        expected = await read_all(ordinary)
        for front in world.fronts:
            assert await read_all(front.clerk) == expected

    with_world(tmp_path, scenario, fronts=3)


def test_the_leader_sends_no_frame_and_counts_the_read(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def scenario(world: World) -> None:
        front = leading(world)
        await front.clerk.put("key", "value")
        meter = front.node.assembly.service.metrics
        before = sum(meter.operations)
        monkeypatch.setattr(front.clerk, "_operations", None)

        row = await front.clerk.get_row("key", timeout=SECONDS)

        monkeypatch.undo()
        assert row.value == b"value"
        assert sum(meter.operations) == before + 1

    with_world(tmp_path, scenario, fronts=3, joined=1)


@pytest.mark.long_except("3.0")
@pytest.mark.parametrize("timeout", [0.1, TIMEOUT_SECONDS_MIN, 3.0])
def test_a_leader_without_a_quorum_answers_no_read_and_fails_in_time(
    tmp_path: Path, timeout: float
) -> None:
    async def scenario(world: World) -> None:
        front, loop = leading(world), asyncio.get_running_loop()
        await front.clerk.put("key", "old")
        await front.clerk.get("key", timeout=SECONDS)
        cut_off(world, front)

        async def read(after: float) -> None:
            await asyncio.sleep(after)
            begun = loop.time()
            with pytest.raises(Unavailable):
                await front.clerk.get("key", timeout=timeout)
            assert timeout <= loop.time() - begun < timeout + 0.1

        await asyncio.gather(*(read(n * 0.05) for n in range(30)))

    with_world(tmp_path, scenario, fronts=3, joined=1)


def test_a_read_does_not_share_a_barrier_that_began_before_it(tmp_path: Path) -> None:
    """The leader may have been deposed since that barrier's heartbeats were answered."""

    async def scenario(world: World) -> None:
        front, network = leading(world), world.cluster.network
        await front.clerk.put("key", "old")
        await asyncio.sleep(0.01)
        first = asyncio.ensure_future(front.clerk.get("key", timeout=SECONDS))
        while not front.node.assembly.service.groups[world.cluster.gids[0]].replica.reads.in_flight:  # noqa: ASYNC110
            await asyncio.sleep(0)
        await asyncio.sleep(1e-6)
        for node in world.cluster.nodes.values():
            if node is not front.node:  # The heartbeats in flight are the last ones to arrive.
                network.cut(front.node.address, node.address)

        with pytest.raises(Unavailable):
            await front.clerk.get("key", timeout=2.0)
        assert await first == b"old"

    with_world(tmp_path, scenario, fronts=3, joined=1)


@pytest.mark.long
def test_no_read_is_stale_while_the_shard_moves_back_and_forth(tmp_path: Path) -> None:
    async def scenario(world: World) -> None:
        writer, controller = world.cluster.client()
        acknowledged = await writer.put("key", "0")
        shard: ShardId = SlotRouting(world.cluster.nshards)(b"key")

        async def move() -> None:
            for gid in [*world.cluster.gids] * 2:
                await controller.move(shard, gid)
                await asyncio.sleep(0.3)

        moving = asyncio.ensure_future(move())

        async def read(front: SimFront) -> None:
            while not moving.done():
                minimum = acknowledged
                assert (await front.clerk.get_row("key", timeout=SECONDS)).version >= minimum
                await asyncio.sleep(0.01)

        reading = asyncio.gather(*map(read, world.fronts))
        while not moving.done():
            acknowledged = await writer.put("key", "next")
            await asyncio.sleep(0.01)
        await asyncio.gather(moving, reading)

    with_world(tmp_path, scenario, fronts=3)


def test_a_cancelled_read_leaves_the_others_and_a_closed_client_reads_nothing(
    tmp_path: Path,
) -> None:
    async def scenario(world: World) -> None:
        clerk = leading(world).clerk
        await clerk.put("key", "value")
        reads = [asyncio.ensure_future(clerk.get("key", timeout=SECONDS)) for _ in range(3)]
        await asyncio.sleep(0)
        reads.pop(0).cancel()

        await clerk.close()

        assert await asyncio.gather(*reads) == [b"value"] * 2
        with pytest.raises(Closed):
            await clerk.get("key", timeout=SECONDS)

    with_world(tmp_path, scenario, fronts=3, joined=1)
