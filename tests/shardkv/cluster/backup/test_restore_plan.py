"""Tests for the plan that gives the groups of a restored cluster their replicas."""

import asyncio
from pathlib import Path

import pytest

from labrpc.sim.chance import RngStreams
from labrpc.transport import Address
from shardctrler.settings import auto_grow_enabled, replication_factors_in
from shardkv.cluster.admin.bootstrap import GroupSpec
from shardkv.cluster.backup.replication import RestorePlan, complete_restore, pending_plan
from shardkv.cluster.healing.cluster_view import HealPolicy
from simulator.cluster import SimCluster
from tests.support.one_node import in_virtual_time


@pytest.mark.parametrize("grows", [False, True])
@in_virtual_time
async def test_a_plan_waits_for_the_data_and_then_adds_the_voters(tmp_path: Path, grows) -> None:
    heal = HealPolicy(heal=False, uneven_seconds=1e6)
    cluster = SimCluster(RngStreams("plan"), nodes=2, groups=1, replicas=1, nshards=2, heal=heal)
    kv, controller = await cluster.bootstrap()
    await kv.put(b"key", b"restored")
    await asyncio.sleep(1)
    plan = RestorePlan((GroupSpec(0, ("n1", "n2")), GroupSpec(1, ("n2", "n1", "gone"))), 2, grows)
    plan.write(tmp_path)
    cluster.nodes["n2"].kill()
    transport, lines = cluster.network.transport(Address("restore")), asyncio.Queue()

    async with asyncio.timeout(30):
        task = asyncio.create_task(
            complete_restore(tmp_path, controller, transport, lines.put_nowait)
        )
        assert "has the data of group 1" in await lines.get()
        assert pending_plan(tmp_path) == plan
        await cluster.nodes["n2"].start()
        await task

    directory = (await controller.newest()).directory
    assert [len(cluster.voters(gid)) for gid in (0, 1)] == [2, 2]
    assert (replication_factors_in(directory).default, auto_grow_enabled(directory)) == (2, grows)
    assert (await kv.get(b"key"), pending_plan(tmp_path)) == (b"restored", None)
