"""Tests for the outcome reported for in-flight transactions when their client is closed."""

import asyncio

import pytest

from labrpc.sim.chance import RngStreams
from labrpc.sim.loop import run
from shardkv.common.transactions import Add
from shardkv.common.types import Put
from shardkv.errors import OutcomeUnknown, ShardKVError, Unavailable
from simulator.cluster import SimCluster

pytestmark = pytest.mark.long


@pytest.mark.parametrize(("step", "known"), [("prepare", Unavailable), ("commit", OutcomeUnknown)])
def test_closing_client_fails_in_flight_transaction_with_store_error(
    step: str, known: type[ShardKVError]
) -> None:
    async def main() -> None:
        cluster = SimCluster(RngStreams(f"closing {step}"), nodes=3, groups=2)
        await cluster.start()
        clerk, admin = cluster.client()
        closed, _ = cluster.client()
        (_, gone) = cluster.client_addresses
        await admin.join([cluster.joining(gid) for gid in cluster.gids])
        keys = [b"key %d" % number for number in range(20)]
        await clerk.batch([Put(key, "1") for key in keys])
        reached = asyncio.Event()

        def cut(at: str) -> None:
            if at == step and not reached.is_set():
                cluster.network.isolate(gone, cluster.nodes)
                reached.set()

        cluster.oracle.transactions.on_step = cut
        asking = asyncio.ensure_future(closed.txn([], [Add(key, 1) for key in keys]))
        await reached.wait()
        await closed.close()

        (outcome,) = await asyncio.gather(asking, return_exceptions=True)
        assert isinstance(outcome, known), repr(outcome)

        values = {await clerk.get(key, timeout=30.0) for key in keys}
        assert values == {b"2" if step == "commit" else b"1"}
        cluster.observer.finish()

    run(main(), seed=step)
