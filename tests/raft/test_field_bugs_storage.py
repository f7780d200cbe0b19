"""Tests based on bugs in other systems that left the state machine and the disk inconsistent.

Each test's docstring cites the bug and describes it. `test_field_bugs_can_fail.py` verifies that
each test fails without the corresponding safeguard.
"""

import asyncio

import pytest

from labrpc.sim.loop import run
from raft.host.host import CompactionConfig
from tests.support.chaos import ChaosNode, ChaosWorld, Knobs
from tests.support.hosts import ledger
from tests.support.raft_scripts import QUICK, current_leader, others

STEP_SECONDS = 0.00005
"""A quarter of a sync."""
KEEPS = CompactionConfig(log_entries_max=100_000, keep_entries=3)


def world_of(seed: int) -> ChaosWorld:
    return ChaosWorld(seed, Knobs(size=3, faults=(), config=QUICK, compaction=KEEPS))


async def ended_while_it_applies(flushes: bool) -> None:
    """Cut a follower's power while it applies a write, a little later each time.

    Args:
        flushes: Whether its data database is being flushed meanwhile, as for a compaction.
    """
    world = world_of(11)
    await world.grow()
    victim: ChaosNode | None = None
    for step in range(60):
        await world.until(lambda: world.leading() is not None)
        leader = await current_leader(world)
        victim = others(world, leader)[step % 2]
        await world.until(lambda v=victim: v.has_replica)  # type: ignore[misc]
        assert victim.host is not None
        tasks: list[asyncio.Future[None]] = []
        writing = asyncio.ensure_future(world.submit(leader, b"write %d" % step))
        await asyncio.sleep(0.0005)
        if flushes:
            tasks.append(asyncio.ensure_future(victim.host.compact()))
        await asyncio.sleep(step * STEP_SECONDS)
        victim.power_cut(gentle=step % 3 == 0)
        for task in tasks:
            task.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)
        await writing
        victim.power_up()
        await world.until(lambda v=victim: v.has_replica)  # type: ignore[misc]
        await world.until(
            lambda v=victim, at=leader: ledger(v.replica) == ledger(at.replica),  # type: ignore[misc]
            seconds=5,
        )
    for node in world.all:
        rows = ledger(node.replica)
        assert len(rows) == len(set(rows)) == 60, f"{node.name}: a write was duplicated or lost"
        world.oracle.state_is_canonical(node.name, node.replica)
    world.look_for_silent()
    world.oracle.check()


@pytest.mark.long
def test_etcd_13766_applied_index_and_data_commit_atomically() -> None:
    """etcd#13766 (2022): a timer wrote the applied index in a different transaction from the data.
    Under high load, a crash between the two left a member with the index but not the data. It
    skipped those entries permanently and diverged silently."""
    run(ended_while_it_applies(flushes=False))


@pytest.mark.long
def test_etcd_14685_background_flush_does_not_split_an_entry() -> None:
    """etcd#14685 (2022): defragmentation committed the open transaction while an entry was being
    applied, persisting its index but only half of its effects. After a crash, the member's history
    differed from the others'. Here the data database is flushed at every point of an apply, and
    power fails at every point of the flush."""
    run(ended_while_it_applies(flushes=True))


@pytest.mark.parametrize("sync_seconds", [0.05, 0.5])
def test_tikv_994_power_loss_during_log_sync(sync_seconds: float) -> None:
    """TiKV#994 (2016), with real components: whatever a follower acknowledges must be durable (R9
    at every message), even if the disk is slow and power fails during the sync."""

    async def main() -> None:
        world = world_of(12)
        await world.grow()
        for number in range(8):
            await world.until(lambda: world.leading() is not None)
            leader = await current_leader(world)
            victim = others(world, leader)[number % 2]
            await world.until(lambda v=victim: v.has_replica)  # type: ignore[misc]
            victim.drive.sync_seconds = sync_seconds
            for more in range(3):
                await world.submit(leader, b"entry %d/%d" % (number, more))
            victim.power_cut()
            victim.drive.sync_seconds = 0.0002
            victim.power_up()
            await world.until(lambda v=victim: v.has_replica)  # type: ignore[misc]
            await world.until(
                lambda v=victim, at=leader: ledger(v.replica) == ledger(at.replica),  # type: ignore[misc]
                seconds=5,
            )
        world.look_for_silent()
        world.oracle.check()

    run(main())
