"""Transaction workloads, shard moves and lock checks for a simulated cluster."""

import asyncio
from collections.abc import Mapping

from labrpc.sim.chance import RngStreams
from labrpc.sim.loop import run
from raft.core.config import RaftConfig
from raft.types import GroupId
from shardctrler.client import ControllerClient
from shardctrler.errors import ShardCtrlerError
from shardctrler.types import ShardId
from simulator.cluster import SimCluster
from simulator.nemesis import Nemesis
from simulator.observer import InvariantBroken
from simulator.transfers import BankClients, BankWorkload

SETTLED_SECONDS = 2.0 + 20 * RaftConfig().election_seconds_max
FORGOTTEN_SECONDS = 30.0

ONE, TWO = GroupId(1), GroupId(2)
FAULTS = (
    "loss", "delay", "duplication", "partition", "crash", "kill", "pause", "isolate", "clients",
)  # fmt: skip


def transferred(seed: int, seconds: float = 12.0) -> Mapping[str, int]:
    """Run transfers under faults while shards move between two groups. Return what was observed."""

    async def main() -> Mapping[str, int]:
        chance = RngStreams(f"transfers {seed}")
        cluster = SimCluster(chance, nodes=5, groups=2, nshards=6)
        await cluster.start()
        tellers = BankClients(cluster, 5)
        _, admin = cluster.client()
        await admin.join([cluster.joining(ONE)])
        clients = BankWorkload(
            tellers.clerks, chance.rng("transfers"),
            respawn=tellers.respawn, in_time=cluster.oracle.check_deadline,
        )  # fmt: skip
        await clients.open_accounts()
        await admin.join([cluster.joining(TWO)])
        nemesis = Nemesis(
            cluster, list(FAULTS), chance.rng("faults"), pause_max=2.0,
            election_seconds=cluster.raft.election_seconds_max, acknowledged=lambda: 0,
        )  # fmt: skip
        with cluster.oracle.watching():
            asking = asyncio.ensure_future(clients.run())
            moving = asyncio.ensure_future(move(admin, chance))
            await nemesis.inject(seconds)
            moving.cancel()
            await nemesis.heal(None)
            await asyncio.sleep(2.0)
            clients.stop()
            await asking
        await unlocked(cluster)
        witness, _ = cluster.client()
        await clients.check(witness)
        cluster.observer.finish()
        return {**cluster.observer.probes, **clients.refused, "done": len(clients.steps)}

    return run(main(), seed=f"transfers {seed}")


async def unlocked(cluster: SimCluster) -> None:
    """Check that all locks are soon released and transactions resolved, despite crashes (X6)."""
    loop, transactions = asyncio.get_running_loop(), cluster.oracle.transactions.map
    healed = loop.time()
    while transactions.leftovers():
        seconds = loop.time() - healed
        longest = SETTLED_SECONDS if transactions.parts else FORGOTTEN_SECONDS
        if seconds > longest:
            raise InvariantBroken(
                "X6", f"{transactions.leftovers()}, {seconds:.1f} s after the healing"
            )
        await asyncio.sleep(0.1)


async def move(admin: ControllerClient, chance: RngStreams) -> None:
    """Move the shards to random groups one by one. For a while, one group owns all of them."""
    rng = chance.rng("moves")
    while True:
        gid = rng.choice((ONE, TWO))
        for shard in rng.sample(range(6), rng.choice((1, 6))):
            try:
                await admin.move(ShardId(shard), gid, timeout=2.0)
            except ShardCtrlerError:  # faults hit the controller too
                await asyncio.sleep(0.1)
        await asyncio.sleep(rng.uniform(0, 1.5))
