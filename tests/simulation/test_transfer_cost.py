"""Tests that shard transfers validate each chunk once per replica and batch only on idle nodes."""

import asyncio
import sys
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from typing import Any

import msgpack
import pytest

from labrpc.sim.chance import RngStreams
from labrpc.sim.loop import run
from raft.host.rsm import ENTRY_BYTES_MAX
from raft.types import GroupId
from shardctrler.client import ControllerClient
from shardctrler.types import ShardId
from shardkv.common.routing import SlotRouting
from shardkv.group.migration.driver import MigrationDriver
from shardkv.group.server.transfer_throttle import IDLE_BATCH_CHUNKS
from shardkv.group.statemachine.phases import Phase
from shardkv.group.statemachine.store_machine import StoreMachine
from shardkv.protocol import command_codec, migration
from shardkv.store.async_store import AsyncStore
from simulator.cluster import SimCluster
from simulator.store_invariants import WatchedMachine
from tests.support.calls import Calls

SOURCE, TARGET = GroupId(1), GroupId(2)
NODES = ["n1", "n2", "n3"]
SHARD = ShardId(SlotRouting(2)(b"{a}"))
SMALL_CHUNK_BYTES = 2_000


@dataclass
class Transfer:
    """A three-node cluster with a filled shard that is about to move from SOURCE to TARGET."""

    cluster: SimCluster
    clerk: AsyncStore
    admin: ControllerClient
    rows: dict[bytes, bytes] = field(default_factory=dict)

    @classmethod
    async def prepare(cls, seed: object, keys: int, value_bytes: int = 100) -> "Transfer":
        cluster = SimCluster(RngStreams(seed), nodes=3, groups=2, nshards=2)
        await cluster.start()
        clerk, admin = cluster.client()
        await admin.join([cluster.joining(SOURCE), cluster.joining(TARGET)])
        await admin.move(ShardId(1 - SHARD), SOURCE)
        await admin.move(SHARD, SOURCE)
        rows = {b"{a}%05d" % number: b"%0*d" % (value_bytes, number) for number in range(keys)}
        await asyncio.gather(*(clerk.put(key, value) for key, value in rows.items()))
        await asyncio.sleep(2.0)
        return cls(cluster, clerk, admin, rows)

    async def move(self) -> None:
        """Move the shard, and wait until every replica of the target serves it."""
        await self.admin.move(SHARD, TARGET)
        await self.until(
            lambda: (
                [m.record(SHARD).phase for m in self.cluster.machines(TARGET)]
                == [Phase.SERVING] * len(NODES)
            )
        )

    async def until(self, condition: Callable[[], object]) -> None:
        async with asyncio.timeout(60):
            while not condition():  # noqa: ASYNC110 - there is no event to wait for
                await asyncio.sleep(0.005)

    async def verify(self) -> None:
        """Check that every replica of the target stores the same rows, and clients read them."""
        stored = [
            list(server.replica.store.reader.range(*server.machine.row_range(SHARD)))
            for server in self.cluster.servers(TARGET)
        ]
        assert stored == [stored[0]] * len(NODES)
        values = await asyncio.gather(*(self.clerk.get(key) for key in self.rows))
        assert values == list(self.rows.values())
        await self.clerk.close()
        await self.admin.close()


@pytest.fixture
def batches(monkeypatch: pytest.MonkeyPatch) -> list[int]:
    """Use small chunks, and record the length of every batch that is proposed."""
    lengths: list[int] = []
    stage = MigrationDriver._stage

    async def recorded(driver: MigrationDriver, pull: Any, batch: Any) -> bool:
        lengths.append(len(batch))
        return await stage(driver, pull, batch)

    monkeypatch.setattr("shardkv.group.migration.driver.CHUNK_BYTES_MAX", SMALL_CHUNK_BYTES)
    monkeypatch.setattr("shardkv.group.server.move_budget.SAMPLE_SECONDS", 0.02)
    monkeypatch.setattr(MigrationDriver, "_stage", recorded)
    return lengths


def test_each_replica_validates_a_row_once(monkeypatch: pytest.MonkeyPatch) -> None:
    validated: list[bytes] = []
    validate = command_codec._decode_chunk_rows

    def recorded(pairs: Any, *bounds: bytes, allow_absent: bool) -> object:
        validated.extend(key for key, _ in pairs)
        return validate(pairs, *bounds, allow_absent=allow_absent)

    monkeypatch.setattr(command_codec, "_decode_chunk_rows", recorded)
    # Simulated replicas normally share a cache of decoded commands, and the checker decodes too.
    monkeypatch.setattr(WatchedMachine, "_decode", staticmethod(command_codec.decode))
    monkeypatch.setattr(WatchedMachine, "apply", StoreMachine.apply)

    async def main() -> None:
        transfer = await Transfer.prepare("validations", keys=20)
        await transfer.move()
        assert validated.count(b"d{a}00007") == len(NODES)
        await transfer.verify()

    run(main(), seed="validations")


def test_validating_a_chunk_makes_no_python_call_per_row() -> None:
    def calls(rows: int) -> int:
        pairs = [(b"d%05d" % number, b"value") for number in range(rows)]
        data = msgpack.packb([1, 24, 0, 4, 17, b"", b"e", pairs])
        counter = Calls()
        sys.setprofile(counter)
        try:
            command_codec.decode(data)
        finally:
            sys.setprofile(None)
        return counter.count

    assert calls(2_000) == calls(2)


@pytest.mark.long_except("descending keys")
@pytest.mark.usefixtures("batches")
@pytest.mark.parametrize(
    "damage",
    [
        pytest.param(lambda rows: rows[::-1], id="descending keys"),
        pytest.param(lambda rows: [*rows, (b"z", b"row")], id="a key beyond the cursor"),
        pytest.param(lambda rows: [(key, None) for key, _ in rows], id="deleted rows"),
        pytest.param(lambda rows: [(key, "text") for key, _ in rows], id="text values"),
    ],
)
def test_a_malformed_chunk_reaches_no_replica(
    monkeypatch: pytest.MonkeyPatch, damage: Callable[[Sequence[Any]], Sequence[Any]]
) -> None:
    """Every third chunk is malformed, so that bad chunks arrive at each position of a batch."""
    encode_reply = migration.encode_pull_reply
    sent = 0

    def damaged(reply: migration.PullReply) -> bytes:
        nonlocal sent
        if reply.chunk is not None and reply.chunk.next_cursor.startswith(b"d"):
            sent += 1
            if sent % 3 == 0:
                chunk = reply.chunk._replace(rows=tuple(damage(reply.chunk.rows)))
                reply = reply._replace(chunk=chunk)
        return encode_reply(reply)

    monkeypatch.setattr(migration, "encode_pull_reply", damaged)

    async def main() -> None:
        transfer = await Transfer.prepare("malformed", keys=300)
        await transfer.move()
        assert sent > 20
        await transfer.verify()

    run(main(), seed="malformed")


@pytest.mark.long
def test_an_idle_node_puts_several_chunks_into_one_entry(
    batches: list[int], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("shardkv.group.migration.driver.CHUNK_BYTES_MAX", ENTRY_BYTES_MAX)

    async def main() -> None:
        transfer = await Transfer.prepare("idle", keys=800, value_bytes=4096)
        replica = transfer.cluster.servers(TARGET)[0].replica
        before = replica.applied
        await transfer.move()
        assert max(batches) == IDLE_BATCH_CHUNKS
        assert replica.applied - before < sum(batches) / 2, "log entries per chunk"
        await transfer.verify()

    run(main(), seed="idle")


def test_large_values_keep_a_log_entry_each(batches: list[int]) -> None:
    async def main() -> None:
        transfer = await Transfer.prepare("large", keys=40, value_bytes=SMALL_CHUNK_BYTES)
        await transfer.move()
        assert set(batches) == {1}
        await transfer.verify()

    run(main(), seed="large")


@pytest.mark.long
def test_a_batch_ends_at_the_row_limit(batches: list[int], monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("shardkv.group.migration.driver.BATCH_ROWS", 20)  # a chunk has 14 rows

    async def main() -> None:
        transfer = await Transfer.prepare("rows", keys=1_000)
        await transfer.move()
        assert max(batches) == 2
        await transfer.verify()

    run(main(), seed="rows")


@pytest.mark.long
def test_writes_through_another_node_keep_batches_at_one_chunk(batches: list[int]) -> None:
    """The target's leader answers no client here, but the writes pass through its node's log."""

    async def write(clerk: AsyncStore) -> None:
        key = next(k for k in (b"a", b"b", b"c", b"d") if SlotRouting(2)(k) != SHARD)
        while True:
            await clerk.put(key, b"value")

    async def main() -> None:
        transfer = await Transfer.prepare("writes", keys=1_000)
        cluster = transfer.cluster
        if cluster.leader(SOURCE) is cluster.leader(TARGET):
            replica = next(s.replica for s in cluster.servers(TARGET) if s.rsm.is_leader)
            replica.transfer_leadership(
                next(m.id for m in cluster.voters(TARGET) if m.id != replica.id)
            )
        writing = asyncio.create_task(write(transfer.clerk))
        await asyncio.sleep(0.3)
        await transfer.move()
        writing.cancel()
        assert cluster.leader(SOURCE) is not cluster.leader(TARGET)
        assert set(batches) == {1}
        await transfer.verify()

    run(main(), seed="writes")


@pytest.mark.long
def test_a_new_leader_continues_after_an_interrupted_batch(batches: list[int]) -> None:
    async def main() -> None:
        transfer = await Transfer.prepare("interrupted", keys=1_000)
        network = transfer.cluster.network
        moving = asyncio.create_task(transfer.move())
        await transfer.until(lambda: IDLE_BATCH_CHUNKS in batches)
        leader = transfer.cluster.leader(TARGET)
        assert leader is not None and not moving.done()
        network.isolate(leader.address, [node.address for node in transfer.cluster.nodes.values()])
        await asyncio.sleep(3.0)
        assert transfer.cluster.leader(TARGET) is not leader
        network.heal()
        await moving
        await transfer.verify()

    run(main(), seed="interrupted")
