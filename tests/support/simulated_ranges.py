"""A short run of the range workload alone, in which shards move and clients crash."""

import asyncio
from collections import Counter

import pytest

from labrpc.sim.chance import RngStreams
from labrpc.sim.loop import run
from shardkv.group.server.key_expiry import GRACE_SECONDS
from shardkv.group.server.range_fairness import RangeFairness
from simulator.cluster import SimCluster
from simulator.range_workload import CLIENTS, RangeWorkload
from simulator.transfers import BankClients
from tests.support.simulated_transactions import move, unlocked


def run_ranges(seed: int, seconds: float = 3.0) -> Counter[str]:
    """Return the number of operations of each kind that succeeded.

    In odd seeds, clients crash. In two seeds of four, leaders defer nothing. Safety must not depend
    on their fairness, which keeps most conflicts from ever reaching the state machine. In one seed
    of three, no shard moves, because a move suspends the expiry of its keys.
    """

    async def main() -> Counter[str]:
        chance = RngStreams(f"ranges {seed}")
        cluster = SimCluster(chance, nodes=2, groups=2, replicas=1, nshards=6)
        witness, admin = await cluster.bootstrap()
        await asyncio.sleep(GRACE_SECONDS)
        processes = BankClients(cluster, CLIENTS)
        clients = RangeWorkload(
            processes.clerks, chance.rng("ranges"), pause_max=0.02,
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
        return run(main(), seed=f"ranges {seed}")
