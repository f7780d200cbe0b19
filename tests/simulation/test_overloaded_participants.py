"""A cross-group transaction commits even if its groups need more than a second to prepare it."""

import asyncio

import pytest

from labrpc.sim.chance import RngStreams
from labrpc.sim.loop import run
from shardkv.client.txn import coordinator
from shardkv.common.types import Put
from shardkv.errors import Unavailable
from simulator.cluster import SimCluster
from simulator.spikes.service_rate import SLOW_NODE, Cost, Costs, finite_service_rate

pytestmark = pytest.mark.long

KEYS = [b"k%d" % number for number in range(200)]
"""Enough keys for every shard."""
COSTS = Costs(*[Cost(5 * each.per_item, each.per_byte) for each in SLOW_NODE])
WRITERS = 30


async def write_every_shard_under_load():
    cluster = SimCluster(RngStreams("overload"), nodes=3, groups=2, nshards=64)
    clerk, _ = await cluster.bootstrap()
    await clerk.txn([], [Put(key, b"old") for key in KEYS])
    stop = asyncio.Event()

    async def write(number):
        writer, _ = cluster.client()
        while not stop.is_set():
            await writer.put(b"w%d" % number, b"x", timeout=60)

    with finite_service_rate(cluster.nodes, COSTS):
        writers = asyncio.gather(*map(write, range(WRITERS)))
        await asyncio.sleep(2)
        try:
            for value in (b"first", b"second"):
                await clerk.txn([], [Put(key, value) for key in KEYS], timeout=30)
        finally:
            stop.set()
            await writers
    return {await clerk.get(key) for key in KEYS}


def test_the_prepare_timeout_grows_until_an_attempt_fits():
    assert run(write_every_shard_under_load(), seed="overload") == {b"second"}


def test_with_a_fixed_timeout_the_same_transaction_starves(monkeypatch):
    monkeypatch.setattr(coordinator, "OVERLOAD_SECONDS_MAX", 0.0)

    with pytest.raises(Unavailable, match="nothing was done"):
        run(write_every_shard_under_load(), seed="overload")
