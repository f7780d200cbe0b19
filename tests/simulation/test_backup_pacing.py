"""Tests that a backup's default rate limit applies exactly when its source nodes have clients."""

import asyncio

import pytest

from labrpc.sim.loop import run
from labrpc.transport import Address
from raft.host.background import cancel_and_wait
from shardkv.cluster.backup import cluster as access
from shardkv.cluster.backup.create import BackupCreator
from shardkv.common.limits import MIB
from shardkv.util.rate_limit import RateLimit
from simulator.memory_backups import MemorySink
from tests.support.simulated_backups import make_cluster

pytestmark = pytest.mark.long

BYTES_PER_SECOND = 100_000
VALUES = {f"k{number}": bytes(10_000) for number in range(60)}


@pytest.mark.parametrize(
    ("situation", "is_paced"),
    [("idle", False), ("writes", True), ("explicit rate", True), ("older nodes", True)],
)
def test_backup_is_paced_unless_its_nodes_report_no_clients(
    situation: str, is_paced: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(access, "BUSY_MIB_PER_SECOND", BYTES_PER_SECOND / MIB)
    if situation == "older nodes":
        monkeypatch.setattr(access, "LOAD", "backup.unknown")

    async def main() -> float:
        cluster = make_cluster("backup pacing")
        kv, controller = await cluster.bootstrap()
        await kv.put_many(VALUES)
        await asyncio.sleep(2)
        for node in cluster.nodes.values():
            assert node.assembly is not None
            _ = node.assembly.service.throttle.is_busy  # This sample takes in the load.
        await asyncio.sleep(1)

        async def write() -> None:
            while situation == "writes":
                await kv.put_many(dict.fromkeys([f"w{number}" for number in range(20)], b""))
                await asyncio.sleep(0.05)

        writing = asyncio.ensure_future(write())
        await asyncio.sleep(0.5)
        rate = RateLimit(BYTES_PER_SECOND) if situation == "explicit rate" else None
        transport = cluster.network.transport(Address("operator"))
        clock = asyncio.get_running_loop().time
        began = clock()
        await BackupCreator(transport, controller, rate, lambda _: None).read_cut(
            MemorySink(), settle_seconds=5
        )
        await cancel_and_wait(writing)
        return clock() - began

    assert (run(main(), seed=1) > 3) is is_paced
