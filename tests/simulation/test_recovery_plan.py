"""Compares the recovery plan with a model, after each configuration that the survivor misses.

The group keeps its quorum, but the operator can reach only a partitioned follower. One cluster thus
provides a plan for every prefix of the history.
"""

import asyncio

import pytest

from labrpc.sim.chance import RngStreams
from labrpc.sim.loop import run
from labrpc.transport import Address
from raft.types import GroupId
from shardctrler.types import CONTROLLER
from shardkv.cluster.healing.cluster_view import HealPolicy
from shardkv.cluster.recovery.lost_shards import ForgottenShard, ShardOutcomes
from shardkv.cluster.recovery.survivors import Survivors
from simulator.cluster import SimCluster

pytestmark = pytest.mark.long

LOST, B, C = GroupId(1), GroupId(2), GroupId(3)
PLACEMENT = {CONTROLLER: ["n4"], LOST: ["n1", "n2", "n3"], B: ["n4"], C: ["n5"]}
MOVE_SECONDS = 2.0
"""Long enough for a migration to finish despite the partitioned follower."""


def test_the_plan_lists_the_shards_that_arrived_in_missed_configurations_and_stayed() -> None:
    async def main() -> None:
        # Only nodes with a healing policy serve the status that the plan requests.
        heal = HealPolicy(heal=False, uneven_seconds=1e6)
        cluster = SimCluster(
            RngStreams("plan"), nodes=5, groups=3, placement=PLACEMENT, nshards=4, heal=heal
        )
        await cluster.start()
        _, admin = await cluster.join_all()
        transport = cluster.network.transport(Address("operator"))

        async def predict(*reachable: str) -> ShardOutcomes | None:
            survivors = Survivors(transport, {name: name for name in reachable})
            view = await admin.newest()
            plan = await survivors.plan(LOST, view.directory.groups[LOST])
            return await survivors.predict_lost_shards(admin, view, plan)

        config = (await admin.newest()).config
        owners = list(config.shards)
        a, b, c = (config.shards_of(gid)[0] for gid in (LOST, B, C))
        # The survivor's last configuration has an arrival too, which must not be reported.
        await admin.move(a, B)
        known = await admin.move(a, LOST)
        await asyncio.sleep(MOVE_SECONDS)
        cluster.network.isolate(Address("n3"), [node.address for node in cluster.nodes.values()])
        assert await predict("n3", "n4", "n5") == ShardOutcomes("n3", known, known, (), ())

        emptied: list[ForgottenShard] = []
        for shard, target in ((b, LOST), (a, C), (a, B), (a, LOST), (b, B), (c, LOST)):
            newest = await admin.move(shard, target)
            await asyncio.sleep(MOVE_SECONDS)
            emptied = [one for one in emptied if one.shard != shard]
            if target == LOST:
                emptied.append(ForgottenShard(shard, newest, owners[shard]))
            owners[shard] = target

            expected = ShardOutcomes("n3", known, newest, tuple(sorted(emptied)), ())
            assert await predict("n3", "n4", "n5") == expected

        from_b, from_c = emptied
        without_c = ShardOutcomes("n3", known, newest, (from_b,), ((from_c, C),))
        assert await predict("n3", "n4") == without_c
        assert await predict(*cluster.nodes) is None, "a group with a quorum loses nothing"

    run(main())
