"""Tests that puts that wait for a locked key leave sequence numbers for transactions."""

import asyncio

import pytest

from labrpc.sim.chance import RngStreams
from labrpc.sim.loop import run
from shardkv.client.engine import operation
from shardkv.common.limits import SESSION_WINDOW
from shardkv.common.transactions import Add
from shardkv.common.types import Put
from shardkv.errors import OutcomeUnknown, Unavailable
from simulator.cluster import SimCluster

SESSIONS = 2
"""A lower limit on the sessions per engine and shard, which fewer puts can reach."""


async def abandon_transaction(cluster: SimCluster, keys: list[str]) -> None:
    """Cut off a new client once its transaction has locked the key outside its home shard."""
    client, _ = cluster.client()

    def cut(step: str) -> None:
        if step == "prepare":
            cluster.network.isolate(cluster.client_addresses[-1], cluster.nodes)

    cluster.oracle.transactions.on_step = cut
    with pytest.raises((OutcomeUnknown, Unavailable)):
        await client.txn([], [Put(key, "v") for key in keys], timeout=0.2)


def test_transactions_commit_while_puts_fill_their_sessions(monkeypatch) -> None:
    monkeypatch.setattr(operation, "SESSIONS_PER_SHARD_MAX", SESSIONS)

    async def main() -> None:
        cluster = SimCluster(RngStreams("puts"), nodes=1, replicas=1, groups=2, nshards=2)
        kv, _ = await cluster.bootstrap()
        keys = ["{b}", "{a}"]
        counters = [f"{key} counter" for key in keys]
        await kv.txn([], [Put(key, "0") for key in counters])
        assert list(await kv.shards_of(keys)) == [0, 1]
        await abandon_transaction(cluster, keys)
        count = (SESSIONS + 2) * SESSION_WINDOW
        puts = [asyncio.ensure_future(kv.put(keys[0], "v")) for _ in range(count)]
        await asyncio.sleep(0.1)

        for _ in range(SESSIONS + 2):
            await kv.txn([], [Add(key, 1) for key in counters], timeout=0.2)

        assert not any(put.done() for put in puts)
        assert await kv.get_many(counters) == dict.fromkeys(counters, b"%d" % (SESSIONS + 2))
        for put in puts:
            put.cancel()

    run(main())
