"""Helpers that take and inspect backups of a simulated cluster."""

import asyncio
from collections.abc import Sequence

from labrpc.sim.chance import RngStreams
from labrpc.sim.loop import run
from labrpc.transport import Address
from shardctrler.errors import ShardCtrlerError
from shardkv.cluster.backup.create import BackupCreator, BackupFailed, ConsistentCut
from shardkv.cluster.healing.cluster_view import HealPolicy
from shardkv.util.rate_limit import RateLimit
from simulator.cluster import SimCluster
from simulator.memory_backups import MemorySink
from simulator.nemesis import Nemesis
from simulator.transfers import OPENING_BALANCE, BankClients, BankWorkload, list_of

NSHARDS = 12


def keys_in(cut: ConsistentCut, memory: MemorySink) -> dict[bytes, bytes]:
    """Settle a backup, and return the value of every key in it."""
    return {key: row.value for key, row in memory.keys(memory.settle(cut)).items()}


def make_cluster(seed: str) -> SimCluster:
    heal = HealPolicy(heal=False, uneven_seconds=1e6)
    return SimCluster(RngStreams(seed), groups=3, nshards=NSHARDS, heal=heal)


def take_backups(seed: int, backups: int = 6, faults: Sequence[str] = ()) -> int:
    """Take backups during continuous transfers by clients that sometimes crash.

    Return the number of backups taken.
    """

    async def main() -> int:
        name = f"whole transactions {seed}"
        cluster = make_cluster(name)
        await cluster.start()
        witness, controller = cluster.client()
        await controller.join([cluster.joining(gid) for gid in cluster.gids[:2]])
        tellers = BankClients(cluster, 4)
        transfers = BankWorkload(
            tellers.clerks, RngStreams(name).rng("transfers"), respawn=tellers.respawn
        )
        await transfers.open_accounts()
        asking = asyncio.ensure_future(transfers.run())
        await asyncio.sleep(1.0)
        nemesis = Nemesis(
            cluster, list(faults), RngStreams(name).rng("faults"), pause_max=0.5,
            election_seconds=cluster.raft.election_seconds_max, acknowledged=lambda: 0,
        )  # fmt: skip
        striking = asyncio.ensure_future(nemesis.inject(1000.0))
        transport = cluster.network.transport(Address("operator"))
        lists = [list_of(account) for account in transfers.accounts]
        kept: list[dict[bytes, list[str]]] = []
        for _ in range(backups):
            memory = MemorySink()
            taker = BackupCreator(transport, controller, RateLimit(10**9), lambda _: None)
            try:
                cut = await taker.read_cut(memory, settle_seconds=10.0)
            except BackupFailed, ShardCtrlerError:
                continue
            rows = keys_in(cut, memory)
            balances = [int(rows[account]) for account in transfers.accounts]
            assert sum(balances) == OPENING_BALANCE * len(balances), ("X7", balances)
            kept.append({list_: rows.get(list_, b"").decode().split() for list_ in lists})
            await asyncio.sleep(0.3)
        striking.cancel()
        await nemesis.heal()
        before = len(transfers.steps)
        await asyncio.sleep(5.0 if faults else 3.0)  # a dead client's locks are released after 2 s
        assert len(transfers.steps) > before, "transactions must continue"
        transfers.stop()
        await asking
        await transfers.check(witness)
        cluster.observer.finish()
        for backup in kept:
            for step in transfers.steps:
                there = {step.name in backup[list_] for list_ in step.appended}
                assert len(there) < 2, ("X7", step, backup)
        assert cluster.observer.probes["transaction over groups"], cluster.observer.probes
        return len(kept)

    return run(main(), seed=f"whole transactions {seed}")
