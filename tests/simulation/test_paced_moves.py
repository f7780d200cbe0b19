"""Tests that optional moves share one budget per node, and that nothing urgent waits for it.

Work takes no virtual time, so the budget is charged for bytes alone. The tests make bytes expensive
enough for a few hundred kilobytes to take seconds.
"""

import asyncio

import pytest

from raft.core.config import RaftConfig
from raft.disk.records import ReplicaRecord
from raft.host.host import BUSY_GARBAGE_ROWS, GARBAGE_ROWS_MAX, CompactionConfig
from raft.host.replica import Replica
from raft.types import GroupId, NodeId, ReplicaId
from shardctrler.types import ShardId
from shardkv.common.limits import MIB, MOVE_BUDGET_PERCENT
from shardkv.group.migration.reserve import FREE_BYTES_MIN
from shardkv.group.server.move_budget import PAUSE_SECONDS_MAX
from shardkv.group.server.transfer_throttle import TransferThrottle
from shardkv.group.statemachine.phases import Phase
from shardkv.protocol.command_codec import encode
from shardkv.protocol.commands import Freeze, cursor_counter
from tests.support.paced_moves import (
    FOUR,
    NEW,
    OLD,
    ONE,
    OTHER,
    THREE,
    TWO,
    VALUE,
    World,
    pretend_busy,
    report_free_bytes,
    run_scenario,
    set_low_space,
    until,
)

SHARE = MOVE_BUDGET_PERCENT / 100
BUSY_BYTES_PER_SECOND = 40_000
CHUNK_BYTES = 4_000


@pytest.fixture(autouse=True)
def expensive_bytes(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(
        "shardkv.group.server.move_budget.BYTE_SECONDS", SHARE / BUSY_BYTES_PER_SECOND
    )
    monkeypatch.setattr("shardkv.group.migration.driver.CHUNK_BYTES_MAX", CHUNK_BYTES)


# Shard migrations


def test_an_idle_cluster_never_pauses() -> None:
    async def scenario(world: World) -> None:
        await world.start([OLD, NEW, NEW], nshards=6)
        await world.join(TWO, THREE)
        await world.settled()
        assert world.paused_seconds() == 0

    run_scenario(scenario)


def test_a_source_has_one_budget_for_all_destinations() -> None:
    """The destinations are idle, so each node's groups pull several shards at once."""

    async def scenario(world: World) -> None:
        await world.start([OLD, NEW, NEW, OTHER], nshards=16, keys=30)
        async with world.writing(0):
            await world.join(TWO, THREE, FOUR)
            await asyncio.sleep(4.0)
            sent = [world.service(node).sent_shard_bytes for node in OLD]
        await world.settled()
        assert 0.7 < max(sent) / (4 * BUSY_BYTES_PER_SECOND) < 1.4, sent

    run_scenario(scenario)


def test_a_destination_has_one_budget_for_the_groups_that_it_leads_and_follows(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    async def scenario(world: World) -> None:
        await world.start([OLD, NEW, NEW[::-1], NEW], nshards=4, keys=100)
        pretend_busy(monkeypatch, [world.service(node) for node in NEW])
        await asyncio.sleep(1.0)
        await world.join(TWO, THREE, FOUR)
        await asyncio.sleep(4.0)
        received = sum(world.throttle(node).received.charged_bytes for node in NEW)
        assert world.cluster.leader(TWO) is not world.cluster.leader(THREE)
        assert 0.7 < received / (4 * BUSY_BYTES_PER_SECOND) < 1.2
        assert all(world.throttle(node).paused_seconds == 0 for node in OLD)

    run_scenario(scenario)


def test_a_follower_counts_the_writes_that_it_replicates_as_load() -> None:
    async def scenario(world: World) -> None:
        await world.start([OLD, NEW], keys=0)
        async with world.writing(0):
            busy = [world.throttle(node).is_busy for node in OLD + NEW]
        assert busy == [True] * 3 + [False] * 3

    run_scenario(scenario)


@pytest.mark.long
def test_groups_that_swap_shards_on_the_same_nodes_finish(monkeypatch: pytest.MonkeyPatch) -> None:
    """Each node is a source and a destination at once, and has a single pull to give away."""
    monkeypatch.setattr("shardkv.group.server.transfer_throttle.TRANSFERS_MAX", 1)

    async def scenario(world: World) -> None:
        await world.start([OLD, OLD, OLD], nshards=6, keys=10)
        async with world.writing(0, 5):
            await world.join(TWO, THREE)
            for shard, gid in enumerate((await world.admin.newest()).config.shards):
                await world.admin.move(ShardId(shard), GroupId(gid % 3 + 1))
            await world.settled()
        assert world.paused_seconds() > 0

    run_scenario(scenario)


@pytest.mark.long_except("2")
@pytest.mark.parametrize("alive", [ONE, TWO])
def test_a_dead_source_holds_up_no_other_group(
    monkeypatch: pytest.MonkeyPatch, alive: GroupId
) -> None:
    """Groups 3 and 4 are led by the same node, and the pulls of one of them time out."""
    monkeypatch.setattr("shardkv.group.server.transfer_throttle.TRANSFERS_MAX", 1)

    async def scenario(world: World) -> None:
        await world.start([OLD, OTHER, NEW, NEW], nshards=4, keys=5, controller=NEW)
        await world.join(TWO)
        await world.settled()
        pretend_busy(monkeypatch, [world.service(node) for node in NEW])
        before = (await world.admin.newest()).config.shards
        for node in OTHER if alive == ONE else OLD:
            world.cluster.nodes[node].pause()
        moved = await world.join(THREE, FOUR)
        assert world.cluster.leader(THREE) is world.cluster.leader(FOUR)
        ((gid, shard),) = [(g, s) for g in moved for s in moved[g] if before[s] == alive]
        await until(lambda: world.phase(gid, shard) is Phase.SERVING, seconds=0.9)

    run_scenario(scenario)


def test_the_cutover_does_not_wait_for_an_exhausted_budget(monkeypatch: pytest.MonkeyPatch) -> None:
    """Each chunk of rows is followed by the longest possible pause."""
    monkeypatch.setattr("shardkv.group.server.move_budget.BYTE_SECONDS", SHARE / 4_000)

    async def scenario(world: World) -> None:
        await world.start([OLD, OLD], nshards=4, keys=5)
        async with world.writing(0, 1, 2, 3, value=VALUE):
            (shards,) = (await world.join(TWO)).values()
            machines = [*world.cluster.machines(ONE), *world.cluster.machines(TWO)]
            unserved_ms = 0
            while any(world.phase(ONE, shard) is not Phase.ABSENT for shard in shards):
                unserved_ms += sum(not any(m.serves(shard) for m in machines) for shard in shards)
                await asyncio.sleep(0.001)
        await world.settled()
        assert unserved_ms < 50
        assert world.paused_seconds() > 4 * PAUSE_SECONDS_MAX

    run_scenario(scenario)


@pytest.mark.parametrize("stays_low", [False, True], ids=["enough space", "low space"])
def test_a_shard_that_is_frozen_before_its_scan_waits_for_neither_budget_nor_space(
    monkeypatch: pytest.MonkeyPatch, stays_low: bool
) -> None:
    """The source freezes the shard as it does after the last restart."""

    async def scenario(world: World) -> None:
        await world.start([OLD, NEW])
        pretend_busy(monkeypatch, [world.service(node) for node in OLD + NEW])
        set_low_space(world, NEW, True)
        ((shard,),) = (await world.join(TWO)).values()
        await asyncio.sleep(1.5)
        source = next(server for server in world.cluster.servers(ONE) if server.rsm.is_leader)
        record = source.machine.record(shard)
        await source.rsm.submit(encode(Freeze(shard, record.number, record.transfer_id)))
        paused = world.paused_seconds()
        set_low_space(world, NEW, stays_low)
        await world.settled(seconds=3.0)
        assert world.paused_seconds() == paused

    run_scenario(scenario)


def test_pacing_does_not_make_a_transfer_restart(monkeypatch: pytest.MonkeyPatch) -> None:
    """At the paced rate, the writes would overflow the change log during every scan."""
    monkeypatch.setattr("shardkv.group.migration.driver.CHANGE_ROWS_MAX", 80)
    monkeypatch.setattr("shardkv.group.server.transfer_source.CHANGE_ROWS_MAX", 80)
    monkeypatch.setattr("shardkv.group.server.transfer_source.PACED_CHANGES_MAX", 10)

    async def scenario(world: World) -> None:
        await world.start([OLD, OLD], keys=150)
        async with world.writing(0, 1):
            ((shard,),) = (await world.join(TWO)).values()
            source = world.cluster.machines(ONE)[0]
            await until(lambda: source.record(shard).restarts or not source.serves(shard))
            restarts = source.record(shard).restarts
        await world.settled()
        assert restarts == 0 and world.paused_seconds() > 0

    run_scenario(scenario)


@pytest.mark.long
@pytest.mark.parametrize(("writes", "rows"), [((0, 1), BUSY_GARBAGE_ROWS), ((), GARBAGE_ROWS_MAX)])
def test_a_busy_node_deletes_a_moved_shard_in_small_batches(
    monkeypatch: pytest.MonkeyPatch, writes: tuple[int, ...], rows: int
) -> None:
    batches: list[int] = []
    collect = Replica.collect_garbage

    def recorded(replica: Replica, rows_max: int) -> bool:
        if has_deleted := collect(replica, rows_max):
            batches.append(rows_max)
        return has_deleted

    monkeypatch.setattr(Replica, "collect_garbage", recorded)
    monkeypatch.setattr("simulator.directory_checker.REBUILD_PROBABILITY", 0)  # It adds batches.

    async def scenario(world: World) -> None:
        await world.start([OLD, OLD], keys=10)
        async with world.writing(*writes):
            await world.join(TWO)
            await world.settled()
            await asyncio.sleep(2.0)
        assert set(batches) == {rows} and len(batches) >= len(OLD)

    run_scenario(scenario)


# Replica moves


async def start_replica_move(world: World, *, replaces: bool, log_bytes_max: int = MIB) -> None:
    """Start to add n4 to group 1, in place of n3 or in addition. It needs a snapshot of 200 kB."""
    compaction = CompactionConfig(
        log_entries_max=20, keep_entries=2, snapshot_log_bytes_max=log_bytes_max
    )
    raft = RaftConfig(snapshot_chunk_bytes_max=CHUNK_BYTES)
    await world.start([OLD], keys=100, nodes=4, raft=raft, compaction=compaction)
    async with world.writing(0):
        await asyncio.sleep(1.0)
    cluster, leader = world.cluster, world.leader(ONE)
    membership = leader.core.membership
    remove = [voter.id for voter in membership.voters if voter.node == "n3" and replaces]
    add = [(NodeId("n4"), str(cluster.nodes["n4"].address))]
    cluster.nodes["n1"].context.run(lambda: leader.change_members(add=add, remove=remove))
    record = ReplicaRecord(ONE, cluster.uuids[ONE], ReplicaId(membership.next_id), 1)
    await cluster.nodes["n4"].create_replica(record)


def has_joined(world: World) -> bool:
    return "n4" in [voter.node for voter in world.cluster.voters(ONE)]


@pytest.mark.long
def test_the_snapshot_for_a_moved_replica_is_paced() -> None:
    async def scenario(world: World) -> None:
        await start_replica_move(world, replaces=True)
        async with world.writing(0):
            await until(lambda: has_joined(world))
        assert world.paused_seconds() == pytest.approx(200_000 / BUSY_BYTES_PER_SECOND, rel=0.25)

    run_scenario(scenario)


@pytest.mark.long
def test_the_snapshot_for_an_additional_replica_is_not_paced() -> None:
    async def scenario(world: World) -> None:
        await start_replica_move(world, replaces=False)
        async with world.writing(0):
            await until(lambda: has_joined(world))
        assert world.throttle("n1").budget.spent_seconds > 0
        assert world.paused_seconds() == 0

    run_scenario(scenario)


def test_a_replica_move_becomes_a_repair_when_a_voter_dies() -> None:
    async def scenario(world: World) -> None:
        await start_replica_move(world, replaces=True)
        async with world.writing(0):
            world.cluster.nodes["n3"].kill()
            await until(lambda: has_joined(world))
        assert 0 < world.paused_seconds() < 0.6 * 200_000 / BUSY_BYTES_PER_SECOND

    run_scenario(scenario)


def test_pacing_does_not_make_a_snapshot_start_over() -> None:
    """At the paced rate, the log that the snapshot retains would exceed its limit."""

    async def scenario(world: World) -> None:
        await start_replica_move(world, replaces=True, log_bytes_max=60_000)
        transfers = world.leader(ONE).transfers
        async with world.writing(0, value=VALUE):
            await until(lambda: has_joined(world) or transfers.abort_count)
        assert has_joined(world) and world.paused_seconds() > 0

    run_scenario(scenario)


# Low disk space


def staged(world: World, shard: ShardId) -> list[bytes]:
    """Return how far each replica of group 2 has got with a shard."""
    return [machine.record(shard).cursor for machine in world.cluster.machines(TWO)]


@pytest.mark.long_except("rows-follower")
@pytest.mark.parametrize("full", [["n4"], ["n6"], NEW], ids=["leader", "follower", "all"])
@pytest.mark.parametrize("stage", ["rows", "changes"])
def test_a_group_stops_pulling_while_any_member_is_low_on_space(
    monkeypatch: pytest.MonkeyPatch, full: list[str], stage: str
) -> None:
    """The source serves the shard meanwhile, and the transfer continues when space returns."""
    monkeypatch.setattr("shardkv.group.server.transfer_source.FREEZE_BYTES", 2 * len(VALUE))

    async def scenario(world: World) -> None:
        await world.start([OLD, NEW], keys=60)
        async with world.writing(0, 1):
            ((shard,),) = (await world.join(TWO)).values()
            await until(lambda: all(staged(world, shard)))
            await asyncio.gather(*[world.clerk.put(world.key(shard, n), VALUE) for n in range(400)])
            if stage == "changes":
                await until(lambda: cursor_counter(staged(world, shard)[0]) is not None)
            set_low_space(world, full, True)
            await asyncio.sleep(1.0)
            cursors = staged(world, shard)
            await asyncio.sleep(5.0)
            assert world.cluster.leader(TWO) is world.cluster.nodes["n4"]
            assert staged(world, shard) == cursors
            assert world.phase(ONE, shard) is Phase.MOVING
            assert await world.clerk.get(world.key(shard, 399)) == VALUE

            set_low_space(world, full, False)
            await world.settled()
        assert await world.clerk.get(world.key(shard, 399)) == VALUE

    run_scenario(scenario)


def test_a_member_that_died_on_a_full_disk_does_not_stop_the_others() -> None:
    async def scenario(world: World) -> None:
        await world.start([OLD, NEW], keys=5)
        set_low_space(world, ["n6"], True)
        await asyncio.sleep(1.0)
        ((shard,),) = (await world.join(TWO)).values()
        await asyncio.sleep(2.0)
        assert world.phase(TWO, shard) is Phase.ARRIVING
        world.cluster.nodes["n6"].kill()
        await world.settled()

    run_scenario(scenario)


@pytest.mark.parametrize(
    ("free", "continues"),
    [(FREE_BYTES_MIN, True), (FREE_BYTES_MIN - 1, False), (None, False)],
    ids=["enough", "too little", "an older version"],
)
def test_a_newer_configuration_lets_a_full_group_pull_only_into_a_confirmed_reserve(
    free: int | None, continues: bool
) -> None:
    async def scenario(world: World) -> None:
        await world.start([OLD, NEW], keys=5)
        set_low_space(world, ["n4", "n6"], True)
        report_free_bytes(world.cluster, "n4", FREE_BYTES_MIN)
        if free is not None:
            report_free_bytes(world.cluster, "n6", free)
        await asyncio.sleep(1.0)
        ((shard,),) = (await world.join(TWO)).values()
        await asyncio.sleep(3.0)
        assert not any(staged(world, shard)), "nothing waits for this configuration to finish"

        await world.admin.move(shard, ONE)
        if continues:
            await world.settled()
        else:
            await asyncio.sleep(5.0)
            assert not any(staged(world, shard))
            assert world.phase(ONE, shard) is Phase.MOVING
        assert await world.clerk.get(world.key(shard)) == VALUE

    run_scenario(scenario)


# Compaction debt


@pytest.mark.long
@pytest.mark.parametrize("kind", ["snapshot", "shard"])
def test_an_idle_destination_receives_nothing_more_while_it_waits_for_compaction(
    monkeypatch: pytest.MonkeyPatch, kind: str
) -> None:
    async def scenario(world: World) -> None:
        turn = asyncio.get_running_loop().create_future()
        sizes: list[int] = []

        def reserve(_: TransferThrottle, size: int, core: object = None) -> object:
            sizes.append(size)
            return turn

        monkeypatch.setattr(TransferThrottle, "reserve", reserve)
        if kind == "snapshot":
            await start_replica_move(world, replaces=False)
        else:
            await world.start([OLD, NEW])
            await world.join(TWO)
        await until(lambda: sizes)
        await asyncio.sleep(1.5)
        assert sizes == [pytest.approx(CHUNK_BYTES, rel=0.3)]
        turn.set_result(True)
        await (until(lambda: has_joined(world)) if kind == "snapshot" else world.settled())

    run_scenario(scenario)
