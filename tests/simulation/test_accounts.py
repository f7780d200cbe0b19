"""Tests that transfers among 100 accounts in two groups preserve the total under all faults."""

import asyncio

import pytest

from labrpc.sim.chance import RngStreams
from labrpc.sim.loop import run
from raft.types import GroupId
from shardctrler.client import ControllerClient
from shardctrler.errors import ShardCtrlerError
from shardctrler.types import ShardId
from shardkv.client.txn.optimistic import Transaction
from shardkv.common.types import Put
from shardkv.errors import OutcomeUnknown, Unavailable
from shardkv.store.async_store import AsyncStore
from simulator.cluster import SimCluster
from simulator.nemesis import FAULTS, Nemesis

pytestmark = pytest.mark.long

ACCOUNTS = 100
OPENING = 100
KEYS = [b"account %d" % number for number in range(ACCOUNTS)]


async def moved(seed: int, seconds: float = 8.0) -> tuple[int, int]:
    """Return the number of committed transfers and the number of snapshots read."""
    chance = RngStreams(f"accounts {seed}")
    cluster = SimCluster(chance, nodes=5, groups=2, nshards=8)
    await cluster.start()
    clerks = [cluster.client()[0] for _ in range(5)]
    _, admin = cluster.client()
    await admin.join([cluster.joining(gid) for gid in cluster.gids])
    await clerks[0].batch([Put(key, b"%d" % OPENING) for key in KEYS])
    done = seen = 0

    async def transfer(clerk: AsyncStore, name: int) -> None:
        nonlocal done
        rng = chance.rng(f"client {name}")
        while True:
            source, target = rng.sample(KEYS, 2)
            amount = rng.randint(1, 40)

            async def move(
                t: Transaction, source: bytes = source, target: bytes = target, amount: int = amount
            ) -> None:
                left, right = int(await t[source] or 0), int(await t[target] or 0)
                if left >= amount:
                    t[source], t[target] = b"%d" % (left - amount), b"%d" % (right + amount)

            try:
                await clerk.transact(move, timeout=3.0)
                done += 1
            except OutcomeUnknown, Unavailable:
                pass

    async def look(clerk: AsyncStore) -> None:
        nonlocal seen
        while True:
            try:
                rows = await clerk.snapshot(KEYS, timeout=5.0)
            except Unavailable:
                continue
            balances = [int(row.value or 0) for row in rows.values()]
            assert sum(balances) == ACCOUNTS * OPENING
            assert min(balances) >= 0
            seen += 1
            await asyncio.sleep(0.2)

    clients = [transfer(clerk, name) for name, clerk in enumerate(clerks[1:])]
    tasks = [
        asyncio.ensure_future(work) for work in (*clients, look(clerks[0]), move(admin, chance))
    ]
    nemesis = Nemesis(
        cluster, list(FAULTS), chance.rng("faults"), pause_max=2.0,
        election_seconds=cluster.raft.election_seconds_max, acknowledged=lambda: 0,
    )  # fmt: skip
    with cluster.oracle.watching():
        await nemesis.inject(seconds)
        await nemesis.heal(None)
        await asyncio.sleep(3.0)
        for task in tasks:
            task.cancel()
        for ended in await asyncio.gather(*tasks, return_exceptions=True):
            assert isinstance(ended, asyncio.CancelledError), ended
        await asyncio.sleep(8.0)
    rows = await clerks[0].snapshot(KEYS)
    assert sum(int(row.value or 0) for row in rows.values()) == ACCOUNTS * OPENING
    cluster.observer.finish()
    return done, seen


async def move(admin: ControllerClient, chance: RngStreams) -> None:
    """Keep moving shards between the groups."""
    rng = chance.rng("moves")
    while True:
        await asyncio.sleep(rng.uniform(0, 2))
        try:
            await admin.move(ShardId(rng.randrange(8)), GroupId(rng.randint(1, 2)), timeout=2.0)
        except ShardCtrlerError:  # faults hit the controller too
            continue


@pytest.mark.parametrize("seed", range(16))
def test_total_balance_is_preserved_under_faults(seed: int) -> None:
    done, seen = run(moved(seed), seed=f"accounts {seed}")

    assert done > 20
    assert seen > 2
