"""Tests based on snapshot and compaction bugs in other Raft implementations.

Real hosts run on the simulated network and disk, and `world.oracle` checks the invariants at every
step. Each test's docstring cites the bug and describes it. `test_field_bugs_can_fail.py` verifies
that each test fails without the corresponding safeguard.
"""

import asyncio

import pytest

from labrpc.sim.loop import run
from raft.host.group_commit import HOLD_SECONDS
from raft.host.host import CompactionConfig
from raft.types import NodeId
from tests.support.chaos import ChaosNode, ChaosWorld, Knobs, live
from tests.support.hosts import ledger
from tests.support.raft_scripts import CRASHES, QUICK, current_leader

TIGHT = CompactionConfig(log_entries_max=100_000, keep_entries=0)
"""Compact only on request, and then keep no entries."""
STEP_SECONDS = 0.00005
"""A quarter of a sync."""


def world_of(seed: int = 5, size: int = 3, compaction: CompactionConfig = TIGHT) -> ChaosWorld:
    return ChaosWorld(seed, Knobs(size=size, faults=(), config=QUICK, compaction=compaction))


async def settled(world: ChaosWorld) -> ChaosNode:
    """Return the leader once every replica's state matches its own."""
    await world.until(lambda: world.leading() is not None)
    leader = await current_leader(world)
    await world.until(lambda: all(n.has_replica and same(n, leader) for n in world.all))
    return leader


def same(one: ChaosNode, other: ChaosNode) -> bool:
    return ledger(one.replica) == ledger(other.replica)


async def with_a_tail(world: ChaosWorld, count: int) -> tuple[ChaosNode, ChaosNode]:
    """Return a partitioned, deposed leader with `count` entries that no other replica has, and the
    new leader. The new leader has committed other entries at the first of those indexes and
    compacted them."""
    old = await settled(world)
    world.network.isolate(old.address, [node.address for node in world.all])
    lost = []
    for number in range(count):
        lost.append(old.rsm.submit(b"nobody else has it %d" % number))
        await asyncio.sleep(HOLD_SECONDS)  # one entry per command
    await world.until(lambda: world.leading() is not old)
    new = await current_leader(world)
    for number in range(count // 2):
        await world.submit(new, b"committed %d" % number)
    await asyncio.gather(*lost, return_exceptions=True)
    assert new.host is not None
    await new.host.compact()
    assert old.replica.core.commit < new.replica.core.log.start.last.index
    assert new.replica.core.log.last.index < old.replica.core.log.last.index
    return old, new


def test_hashicorp_697_snapshot_discards_conflicting_log_tail() -> None:
    """hashicorp/raft#697 (2026): a follower with uncommitted entries received a snapshot that ended
    among them, restored it, and kept the entries. Its entry at the snapshot's index had a different
    term, so it rejected every append. The snapshot was resent forever, while the follower's log
    grew (L11)."""

    async def main() -> None:
        world = world_of()
        await world.grow()
        old, new = await with_a_tail(world, 20)
        installs = world.oracle.probes["installed"]

        world.network.heal()

        await world.until(lambda: same(old, new), seconds=10)
        for number in range(10):
            await world.submit(new, b"behind it %d" % number)
        await world.until(lambda: same(old, new), seconds=2)
        assert world.oracle.probes["installed"] - installs <= 2, (
            "L11: the snapshot was sent repeatedly"
        )
        assert old.replica.core.log.last == new.replica.core.log.last
        world.look_for_silent()
        world.oracle.check()

    run(main())


def test_scylladb_9551_snapshot_membership_overrides_log() -> None:
    """scylladb#9551 (2021): a server with an uncommitted membership change received a snapshot from
    a leader that had never seen the change. It kept its entries after the snapshot and used the
    membership in them, which allowed two disjoint majorities."""

    async def main() -> None:
        world = world_of(seed=7)
        await world.grow()
        old = await settled(world)
        await world.submit(old, b"before")
        world.network.isolate(old.address, [node.address for node in world.all])
        lost = []
        for number in range(20):
            lost.append(old.rsm.submit(b"nobody else has it %d" % number))
            await asyncio.sleep(HOLD_SECONDS)
        old.replica.change_members(add=[(NodeId("n9"), "n9")])
        assert [m.node for m in old.replica.core.membership.learners] == ["n9"]
        await world.until(lambda: world.leading() is not old)
        new = await current_leader(world)
        for number in range(5):
            await world.submit(new, b"committed %d" % number)
        await asyncio.gather(*lost, return_exceptions=True)
        assert new.host is not None
        await new.host.compact()
        start = new.replica.core.log.start.last.index
        assert old.replica.core.log.start.last.index < start < old.replica.core.log.last.index

        world.network.heal()

        async with asyncio.timeout(10):
            while not same(old, new):
                await asyncio.sleep(0.0001)
                if old.replica.core.log.start.last.index >= start:
                    assert old.replica.core.membership == new.replica.core.membership
        assert not old.replica.core.membership.learners
        world.look_for_silent()
        world.oracle.check()

    run(main())


@pytest.mark.long
@pytest.mark.parametrize("gentle", [False, True], ids=["power cut", "process ended"])
def test_redisraft_43_no_gap_between_the_snapshot_and_the_log(gentle: bool) -> None:
    """RedisRaft#43 (2020): nodes failed to start because of a gap between the snapshot and the log,
    which had been compacted before the snapshot was durable. Here each node in turn crashes during
    a compaction, a little later each time, and must recover all its data (R8, R18)."""

    async def main() -> None:
        world = world_of(seed=8)
        await world.grow()
        for step in range(36):
            leader = await settled(world)
            await world.submit(leader, b"command %d" % step)
            victim = world.all[step % 3]
            await world.until(lambda v=victim, at=leader: same(v, at))  # type: ignore[misc]
            assert victim.host is not None
            cutting = asyncio.ensure_future(victim.host.compact())
            await asyncio.sleep(step * STEP_SECONDS)
            victim.power_cut(gentle=gentle)
            cutting.cancel()
            await asyncio.gather(cutting, return_exceptions=True)
            victim.power_up()
            await world.until(lambda v=victim: v.has_replica)  # type: ignore[misc]
        await settled(world)
        world.look_for_silent()
        world.oracle.check()

    run(main())


@pytest.mark.long
@pytest.mark.parametrize("seed", range(6))
def test_redisraft_52_no_divergence_after_crashes_and_partitions(seed: int) -> None:
    """RedisRaft#52 (2020): after crashes and partitions, operations that reads had seen were lost,
    others were duplicated, and nodes had different histories for one key. This test combines
    crashes at any point, partitions, and snapshots every few entries. All nodes must end with the
    same history, with each acknowledged command exactly once (R6, C3, C4)."""
    oracle = live(
        seed,
        Knobs(
            size=3 if seed % 2 else 5,
            faults=("partition", "isolate", *CRASHES),
            config=QUICK,
            compaction=CompactionConfig(log_entries_max=5, keep_entries=seed % 3),
            seconds=3.0,
            pause_seconds_max=0.15,
        ),
    )

    assert oracle.acknowledged and len(oracle.commands) == len(set(oracle.commands))


def test_rqlite_2759_failed_restore_stops_only_that_replica() -> None:
    """rqlite#2759 (2026): a snapshot restore failed halfway. The node logged the error, applied
    entries on top of the partial state, returned duplicate rows, became leader, and spread its
    state to the others. Here the replica must stop and neither vote nor lead. The others continue,
    and restarting the node restores the replica completely."""

    async def main() -> None:
        world = world_of(seed=9)
        await world.grow()
        victim, leader = await with_a_tail(world, 6)
        world.network.heal()
        breaks_in_the_middle(victim)
        for _ in range(200):
            if victim.replica.stop_reason is not None:
                break
            await asyncio.sleep(0.02)
        assert victim.replica.stop_reason is not None, "R13: a half-restored replica kept running"
        for number in range(5):
            await world.submit(leader, b"without it %d" % number)

        third = next(n for n in world.all if n not in (victim, leader))
        leader.power_cut()
        for _ in range(60):
            await asyncio.sleep(0.02)
            assert world.leading() is None, "R1: a half-restored replica voted"
        leader.power_up()
        victim.power_cut()
        victim.power_up()
        await world.until(lambda: victim.has_replica and leader.has_replica)
        await world.until(lambda: world.leading() is not None)
        await world.until(lambda: same(victim, third) and same(leader, third), seconds=10)
        rows = ledger(victim.replica)
        assert len(rows) == len(set(rows)), "rows are duplicated"
        world.look_for_silent()
        world.oracle.check()

    run(main())


def breaks_in_the_middle(victim: ChaosNode) -> None:
    """Make the state machine fail to load an installed snapshot."""

    def reload(_: object) -> None:
        raise OSError("half of it is there")

    victim.rsm.machine.reload = reload  # type: ignore[assignment, method-assign]
