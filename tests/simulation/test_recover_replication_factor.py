"""Tests that replication factor records do not affect the safety of controller recovery."""

import asyncio

import pytest

from raft.types import GroupId
from shardctrler.machine import VERSIONS_SKIPPED
from shardctrler.setting_types import ReplicationFactors
from shardctrler.settings import replication_factors_in
from shardkv.cluster.recovery.recover_group import RecoveryRefused
from tests.support.recovery_cluster import G1, G2, World, run_scenario

pytestmark = pytest.mark.long


def test_replication_factor_record_does_not_skip_controller_catch_up() -> None:
    """The recovery is interrupted after the controller is re-created.

    The next `apply` must still prevent the reuse of session numbers and directory versions that
    only the lost entries assigned.
    """
    name = "born after a wish"

    async def main() -> None:
        world = World(name)
        await world.start(G1, G2)
        await world.admin.set_replication_factor(lambda _: ReplicationFactors(3))
        await asyncio.sleep(1.0)
        leader = world.cluster.leader(GroupId(0))
        followers = [node for node in world.replicas(GroupId(0)) if node is not leader]
        assert leader is not None
        world.lose(leader, followers[1])
        await asyncio.sleep(1.0)
        now = asyncio.get_running_loop().time()
        first = asyncio.ensure_future(world.recoverer.apply(world.admin, 0, deadline=now + 20))
        while not any("re-created group" in line for line in world.said):
            assert not first.done(), first
            await asyncio.sleep(0.0001)
        first.cancel()
        await asyncio.gather(first, return_exceptions=True)
        before = await world.admin.newest()

        await world.recoverer.apply(world.admin, 0, deadline=now + 40)

        after = await world.admin.newest()
        assert after.directory.version >= before.directory.version + VERSIONS_SKIPPED
        assert replication_factors_in(after.directory) == ReplicationFactors(3)
        with pytest.raises(RecoveryRefused, match="nothing to recover"):
            await world.recoverer.apply(world.admin, 0, deadline=now + 60)
        world.check_history(await world.finish())

    run_scenario(main(), name)
