"""A short run of the index workload alone, in which shards move and clients crash."""

import asyncio
from collections import Counter

import pytest

from labrpc.sim.chance import RngStreams
from labrpc.sim.loop import run
from shardkv.client.indexes import unique
from shardkv.group.server.key_expiry import GRACE_SECONDS
from shardkv.group.server.range_fairness import RangeFairness
from shardkv.records.indexes import builds
from simulator.cluster import SimCluster
from simulator.index_workload import CLIENTS, IndexWorkload
from simulator.transfers import BankClients
from tests.support.simulated_transactions import move, unlocked


def run_indexes(seed: int, seconds: float = 3.0) -> Counter[str]:
    """Return the number of operations of each kind that succeeded.

    The seeds vary as in `simulated_ranges.py`. In four of five, a step of a build or cleanup
    examines only one or two rows, so that writes arrive between the steps, and a few unique values
    are verified in the way that many are.
    """

    async def main() -> Counter[str]:
        chance = RngStreams(f"indexes {seed}")
        cluster = SimCluster(chance, nodes=2, groups=2, replicas=1, nshards=6)
        witness, admin = await cluster.bootstrap()
        await asyncio.sleep(GRACE_SECONDS)
        processes = BankClients(cluster, CLIENTS)
        clients = IndexWorkload(
            processes.clerks, cluster.oracle, chance.rng("indexes"), pause_max=0.02,
            respawn=processes.respawn if seed % 2 else None,
        )  # fmt: skip
        moving = asyncio.ensure_future(move(admin, chance))
        if seed % 3 == 0:
            moving.cancel()
        asyncio.get_running_loop().call_later(seconds, clients.stop)
        await clients.run()
        moving.cancel()
        await unlocked(cluster)
        await clients.check(witness)
        cluster.observer.finish()
        return clients.succeeded

    with pytest.MonkeyPatch.context() as patch:
        if seed % 4 < 2:
            patch.setattr(RangeFairness, "is_relevant", lambda *_: False)
            patch.setattr(RangeFairness, "may_defer_expiry", lambda *_: False)
        if seed % 5:
            patch.setattr(builds, "FIRST_STEP_KEYS", 1)
            patch.setattr(builds, "INDEX_STEP_KEYS_MAX", 2)
            patch.setattr(unique, "LOOKUPS_AT_ONCE", 2)
        return run(main(), seed=f"indexes {seed}")
