"""Tests that the receiver of a transfer stops it before its disk is full."""

import asyncio
from collections.abc import Awaitable, Callable
from dataclasses import dataclass

import pytest

from labrpc.sim.chance import RngStreams
from labrpc.sim.loop import run
from labrpc.transport import Address
from raft.host import catch_up_guard
from raft.host.host import CompactionConfig
from raft.types import GroupId
from shardctrler.client import ControllerClient
from shardkv.cluster.admin.operator import ChangeAborted
from shardkv.cluster.admin.relocation import Relocation
from shardkv.cluster.admin.replica_moves import MemberChange
from shardkv.cluster.healing.cluster_view import HealPolicy
from shardkv.common.limits import MIB
from shardkv.datadir.disk_space import DiskUsage
from shardkv.store.async_store import AsyncStore
from simulator.cluster import SimCluster
from simulator.node import SimNode

pytestmark = pytest.mark.long

CONTROLLER, ONE, TWO = map(GroupId, range(3))
OLD, NEW = ["n1", "n2", "n3"], ["n4", "n5", "n6"]
VALUE = bytes(MIB // 10)
SHORT_LOG = CompactionConfig(log_entries_max=8, keep_entries=2)
either_way = pytest.mark.parametrize(
    "compaction", [SHORT_LOG, CompactionConfig()], ids=["snapshot", "log"]
)


@dataclass
class Scene:
    cluster: SimCluster
    clerk: AsyncStore
    admin: ControllerClient

    async def write(self, mib: int) -> None:
        for number in range(10 * mib):
            await self.clerk.put(b"%d" % number, VALUE)
        await asyncio.sleep(2)

    def plan(self) -> str:
        leader = self.cluster.leader(CONTROLLER)
        assert leader is not None and leader.healer is not None
        return "\n".join(leader.healer.health_report().why)


def set_disk(node: SimNode, free_mib: int, total_mib: int = 0) -> None:
    """Give a node a disk on which every write takes space, and a write without space is fatal."""
    node.drive.free_bytes, total = free_mib * MIB, (total_mib or free_mib) * MIB
    node.disk_space._read_usage = lambda: DiskUsage(int(node.drive.free_bytes), total)


def run_scenario(
    scenario: Callable[[Scene], Awaitable[None]], compaction: CompactionConfig
) -> None:
    async def main() -> None:
        cluster = SimCluster(
            RngStreams("small disks"),
            nodes=6,
            groups=2,
            nshards=2,
            placement={CONTROLLER: OLD, ONE: OLD, TWO: NEW},
            compaction=compaction,
            heal=HealPolicy(),
        )
        await cluster.start()
        scene = Scene(cluster, *cluster.client())
        await scene.admin.join([cluster.joining(ONE)])
        await scenario(scene)
        assert all(node.alive for node in cluster.nodes.values())
        assert await scene.clerk.get(b"0") == VALUE

    run(main(), seed="small disks")


@either_way
def test_a_voter_catches_up_only_once_the_data_fits(compaction: CompactionConfig) -> None:
    async def scenario(scene: Scene) -> None:
        node = scene.cluster.nodes["n3"]
        node.crash()
        await scene.write(12)
        await node.start()
        assert node.host is not None
        set_disk(node, 10, 36)
        await asyncio.sleep(15)
        assert node.alive
        assert ["group 1" in warning for warning in node.host.catch_up.warnings] == [True]
        assert "the disk of n3 is full" in scene.plan()

        if compaction is SHORT_LOG:
            set_disk(node, 10, 36)  # The discarded snapshot's space has been reclaimed.
            await asyncio.sleep(30)
            assert node.drive.free_bytes > 9.9 * MIB, "the same attempt must not be repeated"

        set_disk(node, 100)
        await asyncio.sleep(10)
        assert not node.host.catch_up.warnings
        assert node.host.replicas[ONE].applied > 120

    run_scenario(scenario, compaction)


@either_way
def test_a_command_ends_if_its_new_replica_does_not_fit(compaction: CompactionConfig) -> None:
    async def scenario(scene: Scene) -> None:
        await scene.write(12)
        set_disk(scene.cluster.nodes["n4"], 10, 36)
        transport = scene.cluster.network.transport(Address("operator"))
        deadline = asyncio.get_running_loop().time() + 60
        moves = await Relocation.create(
            scene.admin, transport, timeout=10, deadline=deadline, progress=print
        )

        with pytest.raises(ChangeAborted, match="did not fit"):
            await moves.apply_changes([MemberChange(ONE, ("n4",), ("n3",))])

    run_scenario(scenario, compaction)


@pytest.mark.parametrize("role", ["leader", "follower"])
def test_a_migration_pauses_above_the_watermark(role: str) -> None:
    async def scenario(scene: Scene) -> None:
        await scene.write(24)
        cluster, leader = scene.cluster, scene.cluster.leader(TWO)
        nodes = [cluster.nodes[name] for name in NEW]
        node = next(node for node in nodes if (node is leader) == (role == "leader"))
        set_disk(node, 20)
        await scene.admin.join([cluster.joining(TWO)])
        await asyncio.sleep(40)

        assert node.alive and node.disk_space.has_disk_space
        assert f"group 2 cannot receive its shards: {node.name} is" in scene.plan()
        await scene.write(1)

        set_disk(node, 100)
        await asyncio.sleep(10)
        assert not any(machine.migrating for machine in cluster.machines(TWO))
        assert "disk space" not in scene.plan()

    run_scenario(scenario, CompactionConfig())


def test_a_full_voter_that_dies_pauses_a_migration_only_for_a_while() -> None:
    async def scenario(scene: Scene) -> None:
        await scene.write(24)
        cluster, leader = scene.cluster, scene.cluster.leader(TWO)
        node = next(cluster.nodes[name] for name in NEW if cluster.nodes[name] is not leader)
        set_disk(node, 20)
        await scene.admin.join([cluster.joining(TWO)])
        await asyncio.sleep(5)

        node.crash()
        await asyncio.sleep(15)
        assert all(machine.migrating for machine in cluster.machines(TWO))
        await asyncio.sleep(25)
        assert not any(machine.migrating for machine in cluster.machines(TWO))
        set_disk(node, 100)
        await node.start()

    run_scenario(scenario, CompactionConfig())


def test_a_follower_stops_before_its_disk_overflows_while_the_others_have_space() -> None:
    async def scenario(scene: Scene) -> None:
        node = next(n for n in scene.cluster.nodes.values() if n is not scene.cluster.leader(ONE))
        set_disk(node, 8, 200)
        await asyncio.sleep(2)
        node.host.catch_up.working_bytes = lambda: 3 * MIB
        await scene.write(12)
        assert node.alive and node.drive.free_bytes > 5 * MIB

        set_disk(node, 100)
        await asyncio.sleep(10)
        assert node.host.replicas[ONE].applied > 120

    run_scenario(scenario, CompactionConfig())


def test_two_full_followers_still_commit_the_deletes_of_a_leader_with_space() -> None:
    keys = [b"%d" % number + bytes(4000) for number in range(400)]

    async def scenario(scene: Scene) -> None:
        await scene.write(1)
        await scene.clerk.put_many(dict.fromkeys(keys, b""))
        leader = scene.cluster.leader(ONE)
        for node in (scene.cluster.nodes[name] for name in OLD if name != leader.name):
            set_disk(node, 8, 200)
            node.host.catch_up.working_bytes = lambda: 10 * MIB
        await asyncio.sleep(2)

        for key in keys:
            await scene.clerk.delete(key)

        assert await scene.clerk.count() == 10

    run_scenario(scenario, CompactionConfig())


def test_a_discarded_snapshot_does_not_count_against_a_smaller_one(monkeypatch) -> None:
    monkeypatch.setattr(catch_up_guard, "RETRY_SECONDS", 25)

    async def scenario(scene: Scene) -> None:
        node = scene.cluster.nodes["n3"]
        node.crash()
        await scene.write(12)
        await node.start()
        set_disk(node, 10, 36)
        await asyncio.sleep(15)
        assert node.host is not None and node.host.catch_up.warnings

        for number in range(5, 120):
            await scene.clerk.delete(b"%d" % number)
        await asyncio.sleep(45)
        assert node.host.replicas[ONE].applied > 235

    run_scenario(scenario, SHORT_LOG)
