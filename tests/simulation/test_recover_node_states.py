"""Tests that `ctl recover` preserves node states and handles reuse of a dead node's address."""

import asyncio

import pytest

from raft.types import GroupId
from shardctrler.setting_types import NodeState
from shardctrler.settings import state_of
from shardkv.cluster.recovery.survivors import Survivors
from tests.support.recovery_cluster import G1, G2, World, disable_raft_invariants, run_scenario

__all__ = ["disable_raft_invariants"]  # Recovery loses committed entries, which they forbid.


@pytest.mark.long
def test_recovered_controller_learns_missed_node_states() -> None:
    name = "recovered node states"

    async def main() -> None:
        world = World(name)
        await world.start(G1, G2)
        await world.admin.set_node_states(lambda _: {"n4": NodeState.CORDONED}, migrated=True)
        await asyncio.sleep(1.0)
        leader = world.cluster.leader(GroupId(0))
        survivor, other = [node for node in world.replicas(GroupId(0)) if node is not leader]
        assert leader is not None
        survivor.kill()
        missed = {"n4": NodeState.ACTIVE, "n7": NodeState.DRAINING}
        await world.admin.set_node_states(lambda _: missed)
        await asyncio.sleep(3.0)
        world.lose(leader, other)
        await survivor.start()

        now = asyncio.get_running_loop().time()
        await world.recoverer.apply(world.admin, 0, deadline=now + 40)

        directory = (await world.admin.newest()).directory
        assert {node: state_of(directory, node) for node in missed} == missed
        world.check_history(await world.finish())

    run_scenario(main(), name)


def test_a_survivor_at_the_address_of_a_dead_node_is_counted_once() -> None:
    name = "reused address"

    async def main() -> None:
        world = World(name)
        await world.start(G1, G2)
        world.lose(*(world.cluster.nodes[node] for node in ("n5", "n6")))
        addresses = {"n4": "n4", "n5": "n4", "n6": "n6"}

        found, silent = await Survivors(world.transport, addresses).find_survivors(G1)

        assert ([left.node for left in found], silent) == (["n4"], ["n5", "n6"])
        for node in ("n5", "n6"):
            await world.cluster.nodes[node].start()
        world.check_history(await world.finish())

    run_scenario(main(), name)
