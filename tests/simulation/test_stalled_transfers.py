"""Tests that a shard transfer whose peer group is down blocks no other work."""

import asyncio
from typing import Any

import pytest

from labrpc.sim.chance import RngStreams
from labrpc.sim.loop import run
from raft.types import GroupId
from shardctrler.types import ShardConfig, ShardId
from shardkv.common.limits import RESTARTS_MAX
from shardkv.common.routing import SlotRouting
from shardkv.group.migration.reserve import FREE_BYTES_MIN
from shardkv.group.server import transfer_throttle
from shardkv.group.statemachine.phases import Phase
from shardkv.store.async_store import AsyncStore
from simulator.cluster import SimCluster
from tests.support.paced_moves import report_free_bytes

pytestmark = pytest.mark.long

CONTROLLER, ONE, TWO, THREE = (GroupId(gid) for gid in range(4))
NODES = [f"n{number}" for number in range(1, 10)]


def phases(cluster: SimCluster, gid: GroupId, shards: list[ShardId]) -> set[Phase]:
    """Return the phases of these shards at the group's first replica."""
    machine = cluster.machines(gid)[0]
    return {machine.record(shard).phase for shard in shards}


def test_source_serves_shard_while_target_is_down(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """Regardless of the write volume, the transfer restarts and the shard is never frozen."""
    monkeypatch.setattr("shardkv.group.migration.driver.CHANGE_ROWS_MAX", 50)
    monkeypatch.setattr("shardkv.group.server.transfer_source.CHANGE_ROWS_MAX", 50)

    async def main() -> None:
        placement = {CONTROLLER: NODES[:3], ONE: NODES[:3], TWO: NODES[3:6]}
        cluster = SimCluster(RngStreams("down"), nodes=6, groups=2, placement=placement)
        await cluster.start()
        clerk, admin = cluster.client()
        await admin.join([cluster.joining(ONE)])
        await admin.join([cluster.joining(TWO)])
        config = (await admin.newest()).config
        for node in placement[TWO]:
            cluster.nodes[node].kill()
        routing = SlotRouting(len(config.shards))
        key = next(key for key in map(b"%d".__mod__, range(99)) if config.shards[routing(key)] == 2)

        for number in range(400):
            await clerk.put(key, b"%d" % number)
        assert phases(cluster, ONE, [routing(key)]) == {Phase.MOVING}
        assert await clerk.get(key, consistency="spread") == b"399"

        for node in placement[TWO]:
            await cluster.nodes[node].start()
        await asyncio.sleep(20.0)
        assert phases(cluster, TWO, [routing(key)]) == {Phase.SERVING}
        assert await clerk.get(key) == b"399"

    run(main(), seed="down")


def fill_disks(cluster: SimCluster, nodes: list[str]) -> None:
    """Put the free disk space of these nodes below the watermark."""
    for node in nodes:
        cluster.nodes[node].disk_space.has_disk_space = False


def test_source_serves_shard_while_target_disk_is_full(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """This holds even if the transfer has used all its restarts and is partly complete."""
    monkeypatch.setattr("shardkv.group.migration.driver.CHANGE_ROWS_MAX", 50)
    monkeypatch.setattr("shardkv.group.server.transfer_source.CHANGE_ROWS_MAX", 50)
    # In one batch the whole shard would arrive at once.
    monkeypatch.setattr("shardkv.group.server.transfer_throttle.IDLE_BATCH_CHUNKS", 1)
    monkeypatch.setattr(transfer_throttle, "TRANSFER_BYTES_PER_SECOND", 100_000.0)

    async def main() -> None:
        placement = {CONTROLLER: NODES[:3], ONE: NODES[:3], TWO: NODES[3:6]}
        cluster = SimCluster(RngStreams("room"), nodes=6, groups=2, nshards=2, placement=placement)
        await cluster.start()
        clerk, admin = cluster.client()
        await admin.join([cluster.joining(ONE)])
        for number in range(100):
            await clerk.put(b"%d" % number, bytes(20_000))
        await admin.join([cluster.joining(TWO)])
        shard = (await admin.newest()).config.shards_of(TWO)[0]
        routing = SlotRouting(2)
        key = next(key for key in map(b"%d".__mod__, range(999)) if routing(key) == shard)
        source, target = cluster.machines(ONE)[0], cluster.machines(TWO)[0]
        while source.record(shard).restarts < RESTARTS_MAX:
            await clerk.put(key, b"")
            await asyncio.sleep(0.12)
        # No writes meanwhile: too many of them would freeze the shard before the disks are full.
        while source.record(shard).transfer_id != target.record(shard).transfer_id:  # noqa: ASYNC110
            await asyncio.sleep(0.12)
        fill_disks(cluster, placement[TWO])

        for number in range(200):
            await clerk.put(key, b"%d" % number, timeout=5.0)
            await asyncio.sleep(0.12)
        assert phases(cluster, ONE, [shard]) == {Phase.MOVING}

    run(main(), seed="room")


def test_shards_can_move_off_a_group_with_full_disks() -> None:
    """A group applies the next configuration only after finishing the previous one's moves."""

    async def main() -> None:
        placement = {CONTROLLER: NODES[:3], ONE: NODES[:3], TWO: NODES[3:6]}
        cluster = SimCluster(
            RngStreams("relief"), nodes=6, groups=2, nshards=8, placement=placement
        )
        await cluster.start()
        clerk, admin = cluster.client()
        await admin.join([cluster.joining(ONE), cluster.joining(TWO)])
        for number in range(50):
            await clerk.put(b"%d" % number, b"v")
        await asyncio.sleep(5.0)
        config = (await admin.newest()).config
        fill_disks(cluster, placement[TWO])
        for node in placement[TWO]:
            report_free_bytes(cluster, node, FREE_BYTES_MIN)
        comes, goes = config.shards_of(ONE)[0], config.shards_of(TWO)
        await admin.move(comes, TWO)  # by an operator who is unaware of the full disks
        await asyncio.sleep(2.0)
        assert phases(cluster, ONE, [comes]) == {Phase.MOVING}, "the transfer must be on hold"

        for shard in (comes, *goes):
            await admin.move(shard, ONE)
        await asyncio.sleep(60.0)
        assert phases(cluster, ONE, [comes, *goes]) == {Phase.SERVING}

    run(main(), seed="relief")


def test_transfers_from_lost_group_do_not_block_others() -> None:
    """Check L12 when the lost group's shards are first in the transfer queue."""

    async def main() -> None:
        placement = {CONTROLLER: NODES[6:], ONE: NODES[:3], TWO: NODES[3:6], THREE: NODES[6:]}
        cluster = SimCluster(RngStreams("lost"), nodes=9, groups=3, nshards=48, placement=placement)
        await cluster.start()
        clerk, admin = cluster.client()
        await admin.join([cluster.joining(ONE), cluster.joining(TWO)])
        await clerk.put(b"key", b"")
        before = (await admin.newest()).config
        for node in placement[ONE]:
            cluster.nodes[node].kill()

        await admin.join([cluster.joining(THREE)])
        after = (await admin.newest()).config
        await asyncio.sleep(30.0)

        moved = [ShardId(shard) for shard in range(48) if after.shards[shard] == THREE]
        healthy = [shard for shard in moved if before.shards[shard] == TWO]
        assert len(moved) - len(healthy) > 4, "the stalled shards must exceed the concurrency limit"
        assert phases(cluster, THREE, healthy) == {Phase.SERVING}

    run(main(), seed="lost")


async def slowly_joined(cluster: SimCluster) -> tuple[AsyncStore, Any, ShardConfig]:
    """Join group 2 to take half of group 1's shards, of a few hundred kB each, over minutes."""
    await cluster.start()
    clerk, admin = cluster.client()
    await admin.join([cluster.joining(ONE)])
    config = (await admin.newest()).config
    routing = SlotRouting(len(config.shards))
    for number in range(300):
        await clerk.put(b"%d" % number, bytes(20_000))
    assert len({routing(b"%d" % number) for number in range(300)}) == len(config.shards)
    await admin.join([cluster.joining(TWO)])
    return clerk, admin, (await admin.newest()).config


@pytest.fixture
def slow_copies(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(transfer_throttle, "TRANSFER_BYTES_PER_SECOND", 20_000.0)


@pytest.mark.usefixtures("slow_copies")
def test_shard_queued_for_transfer_is_served(monkeypatch: pytest.MonkeyPatch) -> None:
    """This holds under any write volume, while the target is up but busy with other shards."""
    monkeypatch.setattr("shardkv.group.migration.driver.CHANGE_ROWS_MAX", 50)
    monkeypatch.setattr("shardkv.group.server.transfer_source.CHANGE_ROWS_MAX", 50)

    async def main() -> None:
        cluster = SimCluster(RngStreams("queue"), nodes=3, groups=2, nshards=16)
        clerk, _, config = await slowly_joined(cluster)
        routing, last = SlotRouting(16), max(config.shards_of(TWO))
        key = next(key for key in map(b"%d".__mod__, range(999)) if routing(key) == last)
        for number in range(600):
            async with asyncio.timeout(1.0):
                await clerk.put(key, b"%d" % number)
            await asyncio.sleep(0.02)
        assert phases(cluster, ONE, [last]) == {Phase.MOVING}

    run(main(), seed="queue")


@pytest.mark.usefixtures("slow_copies")
def test_new_client_finds_shard_whose_target_is_busy() -> None:
    """Two configurations later, both the owner and the previous owner are the busy group."""

    async def main() -> None:
        cluster = SimCluster(RngStreams("busy"), nodes=3, groups=2, nshards=16)
        _, admin, config = await slowly_joined(cluster)
        first, second = config.shards_of(ONE)[:2]
        await admin.move(first, TWO)
        await admin.move(second, TWO)
        routing = SlotRouting(16)
        key = next(key for key in map(b"%d".__mod__, range(999)) if routing(key) == first)
        newcomer, _ = cluster.client()
        async with asyncio.timeout(1.0):
            await newcomer.put(key, b"found")
        assert await newcomer.get(key) == b"found"

    run(main(), seed="busy")


def test_transfer_is_throttled_only_by_target_client_load() -> None:
    """Without client load, the transfer never waits.

    Each chunk is requested while the previous one is being committed.
    """

    async def main() -> None:
        placement = {CONTROLLER: NODES[:3], ONE: NODES[:3], TWO: NODES[3:6]}
        cluster = SimCluster(RngStreams("quick"), nodes=6, groups=2, nshards=2, placement=placement)
        await cluster.start()
        clerk, admin = cluster.client()
        await admin.join([cluster.joining(ONE), cluster.joining(TWO)])
        config = (await admin.newest()).config
        shard, routing = config.shards_of(ONE)[0], SlotRouting(2)
        moving = [key for key in map(b"%d".__mod__, range(400)) if routing(key) == shard]
        other = next(key for key in map(b"%d".__mod__, range(400)) if routing(key) != shard)
        for key in moving:
            await clerk.put(key, bytes(20_000))
        loop = asyncio.get_running_loop()

        async def move(to: GroupId) -> float:
            begun = loop.time()
            await admin.move(shard, to)
            while phases(cluster, to, [shard]) != {Phase.SERVING}:  # noqa: ASYNC110 - nobody tells
                await asyncio.sleep(0.001)
            seconds = loop.time() - begun
            await asyncio.sleep(2.0)
            return seconds

        async def ask() -> None:
            while True:
                await clerk.get(other)
                await asyncio.sleep(0.01)

        await asyncio.sleep(2.0)
        calm = await move(TWO)
        await move(ONE)
        asking = asyncio.create_task(ask())
        await asyncio.sleep(1.0)
        busy = await move(TWO)
        asking.cancel()
        assert busy > 1.3 * calm
        assert calm < 0.12, "without pipelining, the transfer takes 0.14 s"

    run(main(), seed="quick")
