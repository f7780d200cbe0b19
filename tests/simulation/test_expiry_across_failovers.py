"""Tests that old state still expires when leaders are killed every few minutes for hours.

All timeouts, and the interval between kills, are scaled down by a factor of 10.
"""

import asyncio
from random import Random

import pytest

from labrpc.sim.chance import RngStreams
from labrpc.sim.loop import run
from raft.types import GroupId
from shardctrler.types import ShardId
from shardkv.group.server import key_expiry, session_expiry
from shardkv.group.server.group import GroupServer
from shardkv.group.statemachine import idempotency
from shardkv.node import file_gc
from shardkv.protocol.files import RECORDS
from shardkv.recipes import file_reader, file_writer
from shardkv.recipes.files import Files
from simulator.cluster import SimCluster

pytestmark = pytest.mark.long

GROUP = GroupId(1)
KILL_SECONDS = 25.0
STEP_SECONDS = 20.0
STEPS = 36
"""The run lasts two hours, scaled down by a factor of 10."""


@pytest.fixture
def tenths(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(file_gc, "SCAN_INTERVAL_SECONDS", 2.0)
    monkeypatch.setattr(file_gc, "GRACE_SECONDS", 6.0)
    monkeypatch.setattr(file_gc, "CHUNK_RETENTION_SECONDS", 90.0)
    monkeypatch.setattr(file_reader, "REPLACED_CHECK_SECONDS", 24.0)
    monkeypatch.setattr(file_writer, "CHUNK_TTL_SECONDS", 60.0)
    monkeypatch.setattr(key_expiry, "RECORD_TIME_SECONDS", 6.0)
    monkeypatch.setattr(key_expiry, "GRACE_SECONDS", 0.5)
    monkeypatch.setattr(idempotency, "RETENTION_MS", 240_000)
    monkeypatch.setattr(session_expiry, "SURVEY_SECONDS", 6.0)
    monkeypatch.setattr(session_expiry, "AGE_STEP_SECONDS", 5.0)
    monkeypatch.setattr(session_expiry, "SESSION_IDLE_SECONDS", 180.0)


async def kill_leaders(cluster: SimCluster) -> None:
    while True:
        await asyncio.sleep(KILL_SECONDS)
        node = cluster.leader(GROUP)
        if node is not None:
            node.crash()
            await asyncio.sleep(2.0)
            await node.start()


def test_old_state_expires_and_live_state_survives_failovers(tenths: None) -> None:
    """Replaced files, sessions of dead clients and idempotency keys must all expire.

    A file that is being read and the session of an occasional writer must survive.
    """

    async def scenario() -> None:
        cluster = SimCluster(RngStreams("old"), nodes=3, groups=1, nshards=2)
        kv, controller = await cluster.bootstrap()
        await controller.close()
        files = Files(kv, lambda: 0, Random(1))
        data = Random(2).randbytes(20_000)
        for name in ("read", "f"):
            async with files.open(name, "wb") as f:
                await f.write(data)
        reader = await files.open("read")
        await files.delete("read")
        patient, _ = cluster.client()
        await patient.append("n", "x")
        (shard,) = await patient.shards_of(["n"])
        young = max(sessions(cluster, shard))
        killing = asyncio.ensure_future(kill_leaders(cluster))

        for step in range(STEPS):
            await asyncio.sleep(STEP_SECONDS)
            async with files.open("f", "wb") as f:  # each replaces the previous file
                await f.write(data)
            reader.seek(0)
            assert await reader.read() == data
            await kv.put("named", str(step), idempotency_key=f"request {step}", timeout=10.0)
            if step % 8 == 7:  # more often than the session timeout
                await patient.append("n", "x", timeout=10.0)
            dying, _ = cluster.client()
            await dying.put(f"by {step}", "1", timeout=10.0)
            if step == STEPS // 2:
                then = [max(sessions(cluster, ShardId(number))) for number in range(2)]
        killing.cancel()
        await asyncio.sleep(5.0)

        assert await kv.get("n") == b"x" * (1 + STEPS // 8)
        assert young in sessions(cluster, shard)
        for number in range(2):
            old = [one for one in sessions(cluster, ShardId(number)) if one <= then[number]]
            assert len(old) <= 6, "only the sessions of live clients may remain"
        assert len([row async for row in kv.list(RECORDS)]) <= 12, "replaced files must expire"
        server = leader_of(cluster)
        ttl_tables = [
            server.machine.idempotency_stats(server.replica.store.reader, ShardId(number))
            for number in range(2)
        ]
        assert 12 <= sum(table.records for table in ttl_tables if table is not None) <= 24
        await kv.close()

    run(scenario())


def leader_of(cluster: SimCluster) -> GroupServer:
    node = cluster.leader(GROUP)
    assert node is not None and node.assembly is not None
    return node.assembly.groups[GROUP].server


def sessions(cluster: SimCluster, shard: ShardId) -> list[int]:
    """Return the IDs of the sessions that a shard holds."""
    server = leader_of(cluster)
    return [
        number for number, _ in server.machine.scan_sessions(server.replica.store.reader, shard)
    ]
