"""Simulated Raft hosts with a lagging follower or a snapshot installation in progress."""

import asyncio
from collections.abc import Coroutine
from typing import Any

from raft.core.config import RaftConfig
from raft.core.ready import Ready
from raft.host.host import CompactionConfig
from raft.host.snapshot_stream import CHUNK_ATTEMPTS_MAX
from raft.types import SnapshotMeta
from tests.support.chaos import ChaosNode, ChaosWorld, Knobs

QUICK = RaftConfig(
    heartbeat_seconds=0.02,
    election_seconds_min=0.08,
    election_seconds_max=0.2,
    snapshot_reply_seconds=0.2,
    snapshot_chunk_bytes_max=100,
)
SHORT_LOGS = CompactionConfig(log_entries_max=5, keep_entries=0)


def make_world(
    size: int, compaction: CompactionConfig | None = None, config: RaftConfig = QUICK
) -> ChaosWorld:
    kept = compaction or CompactionConfig()
    return ChaosWorld(7, Knobs(size=size, faults=(), config=config, compaction=kept))


async def start_three_hosts(
    compaction: CompactionConfig | None = None, config: RaftConfig = QUICK
) -> tuple[ChaosWorld, ChaosNode]:
    """Return a group of three and its leader."""
    world = make_world(3, compaction, config)
    await world.grow()
    leader = world.leading()
    assert leader is not None
    return world, leader


def others(world: ChaosWorld, one: ChaosNode) -> list[ChaosNode]:
    return [node for node in world.all if node is not one]


async def fill(world: ChaosWorld, leader: ChaosNode, count: int = 30) -> None:
    for number in range(count):
        await world.submit(leader, b"%d/%d" % (len(world.oracle.commands), number))


async def lagging_follower(world: ChaosWorld, leader: ChaosNode) -> ChaosNode:
    """Return a follower that is down and needs a snapshot to catch up."""
    follower = others(world, leader)[0]
    follower.power_cut()
    last = leader.replica.core.log.last.index
    if leader.replica.transfers.floor is not None:  # wait for the previous stream to expire
        await asyncio.sleep(2 * CHUNK_ATTEMPTS_MAX * QUICK.snapshot_reply_seconds)
    await fill(world, leader)
    assert leader.host is not None
    await leader.host.compact()
    assert leader.replica.core.log.start.last.index > last
    return follower


async def begin_install(world: ChaosWorld, follower: ChaosNode) -> None:
    """Return in the same loop iteration in which the follower starts to install a snapshot."""
    follower.power_up()
    await world.until(lambda: follower.up)
    await watch_install(follower)


def watch_install(follower: ChaosNode) -> "asyncio.Future[Ready]":
    """Return a future that resolves to the `Ready` as the follower starts to install a snapshot."""
    begins: asyncio.Future[Ready] = asyncio.get_running_loop().create_future()
    install = follower.replica._install_snapshot

    def watched(ready: Ready, meta: SnapshotMeta) -> Coroutine[Any, Any, None]:
        begins.set_result(ready)
        return install(ready, meta)

    follower.replica._install_snapshot = watched  # type: ignore[method-assign]
    return begins
