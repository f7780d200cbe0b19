"""Tests for backup and restore in the simulator.

A backup taken during shard migrations and node crashes must either be consistent or fail.
"""

import asyncio
from random import Random

import pytest

from labrpc.errors import Refused
from labrpc.sim.loop import run
from labrpc.transport import Address
from raft.errors import RaftError
from raft.ports import Rows as DiskRows
from raft.types import GroupId, Term
from shardctrler.errors import ChangeRefused, ShardCtrlerError
from shardctrler.types import ShardId
from shardkv.cluster.backup.create import BackupCreator, BackupFailed
from shardkv.cluster.backup.manifest import GroupFile, Manifest, decode, encode
from shardkv.cluster.backup.restore import GroupBootstrap, create_first_replica
from shardkv.cluster.backup.rows import BackupDamaged, check_cut
from shardkv.protocol import admin as messages
from shardkv.protocol.backup import NEXT, OPEN, NamedGroup, NextChunk, SnapshotOpened
from shardkv.util.rate_limit import RateLimit
from simulator.history import History
from simulator.memory_backups import MemorySink
from simulator.node import CLUSTER
from simulator.workload import Workload, WorkloadConfig
from tests.support.simulated_backups import keys_in, make_cluster
from tests.support.storage import G1, ONE_VOTER, Storage, entry_id, record


@pytest.mark.long
@pytest.mark.parametrize("seed", range(1, 7))
def test_backup_under_moves_and_crashes_is_consistent_or_fails(seed: int) -> None:
    """A backup holds every write acknowledged before it began, and each key only once."""
    name = f"storm/{seed}"
    taken = 0

    async def main() -> None:
        nonlocal taken
        cluster = make_cluster(name)
        await cluster.start()
        pairs = [cluster.client() for _ in range(4)]
        admin = pairs[0][1]
        await admin.join([cluster.joining(gid) for gid in cluster.gids[:2]])
        history = History()
        config = WorkloadConfig(lists=8, registers=0, pairs=0, cross_shard_pairs=0, pause_max=0.03)
        workload = Workload([c for c, _ in pairs[1:]], Random(seed), config, history)
        asking = asyncio.ensure_future(workload.run())
        await asyncio.sleep(1.5)
        stop = False

        async def storm() -> None:
            rng, third = Random(name), False
            while not stop:
                try:
                    if third:
                        await admin.leave([GroupId(3)])
                    else:
                        await admin.join([cluster.joining(GroupId(3))])
                    third = not third
                except ChangeRefused, ShardCtrlerError:
                    third = GroupId(3) in (await admin.newest()).config.groups
                node = rng.choice(list(cluster.nodes.values()))
                node.crash()
                await asyncio.sleep(0.4)
                await node.start()
                await asyncio.sleep(rng.uniform(0.0, 0.8))

        raging = asyncio.ensure_future(storm())
        transport = cluster.network.transport(Address("operator"))
        controller = cluster.client()[1]
        for _ in range(4):
            before = {
                op.value: op.key
                for op in history.operations
                if op.is_write and op.happened and op.value
            }
            memory, lines = MemorySink(), list[str]()
            taker = BackupCreator(transport, controller, RateLimit(50_000), lines.append)
            try:
                cut = await taker.read_cut(memory, settle_seconds=6.0)
            except BackupFailed, ShardCtrlerError, RaftError:
                continue  # a definite failure: no backup was created
            taken += 1
            found = keys_in(cut, memory)
            for value, key in before.items():
                assert value in found[key], (value, key, lines)
        stop = True
        await asyncio.gather(raging)
        workload.stop()
        await asking
        for one, two in pairs:
            await one.close()
            await two.close()
        await controller.close()

    run(main(), seed=name)
    assert taken > 0, "no backup succeeded, so the run checked none"


@pytest.mark.long
def test_abandoned_backup_streams_are_released() -> None:
    """Nodes free the streams of a crashed backup client after a timeout."""

    async def main() -> None:
        cluster = make_cluster("idle streams")
        _, admin = await cluster.bootstrap()
        await asyncio.sleep(2.0)
        transport = cluster.network.transport(Address("operator"))
        taker = BackupCreator(transport, admin, RateLimit(1), lambda _: None)
        reading = asyncio.ensure_future(taker.read_cut(MemorySink(), settle_seconds=5.0))
        await asyncio.sleep(1.0)
        held = [len(n.assembly.backups._streams) for n in cluster.nodes.values() if n.assembly]
        assert sum(held) == 4
        transport.crash()
        reading.cancel()
        await asyncio.gather(reading, return_exceptions=True)

        await asyncio.sleep(130.0)

        held = [len(n.assembly.backups._streams) for n in cluster.nodes.values() if n.assembly]
        assert sum(held) == 0
        await admin.close()

    run(main())


def test_backup_chunk_can_be_retried_but_not_skipped() -> None:
    async def main() -> None:
        cluster = make_cluster("chunks")
        await cluster.start()
        _, admin = cluster.client()
        await admin.newest()
        transport = cluster.network.transport(Address("operator"))

        async def ask(method: str, question: NamedGroup | NextChunk) -> bytes:
            body = messages.encode(question)
            return await transport.call(cluster.controllers[0], method, body, timeout=1.0)

        opened = messages.decode(SnapshotOpened, await ask(OPEN, NamedGroup(0, b"")))
        first = await ask(NEXT, NextChunk(opened.stream, 0))
        assert await ask(NEXT, NextChunk(opened.stream, 0)) == first, "a retry gets the same chunk"
        for number in (2, 7):
            with pytest.raises(Refused, match="the last one sent was 0"):
                await ask(NEXT, NextChunk(opened.stream, number))
        await admin.close()

    run(main())


def test_restored_group_persists_state_before_its_log() -> None:
    """The whole state, including rewritten rows, survives a power failure right after bootstrap."""

    async def main() -> None:
        source, target = Storage(), Storage()
        old = source.data()
        old.bind_incarnation(7, ONE_VOTER)
        old.commit([(b"kept", b"1"), (b"rewritten", b"old")], entry_id(5, 2), ONE_VOTER)
        capture = old.capture()
        birth = GroupBootstrap(record(), ONE_VOTER.voters[0])
        store = await target.create()

        def rewrite(rows: DiskRows) -> None:
            rows.put(b"rewritten", b"new")

        data_disk, chunks = target.drive.disk("data"), capture.chunks(1000)
        await create_first_replica(
            store, data_disk, birth, entry_id(5, 2), Term(3), chunks, rewrite
        )
        store = await target.crash(store)

        data = target.data()
        assert data.applied == entry_id(5, 2) == store.last(G1)
        assert dict(data.reader.range(b"", b"z")) == {b"kept": b"1", b"rewritten": b"new"}

    run(main())


def test_inconsistent_cross_group_cut_is_detected() -> None:
    """A cut with groups at different configurations is rejected, whatever the replicas reported."""

    async def main() -> None:
        cluster = make_cluster("torn")
        await cluster.start()
        clerk, admin = cluster.client()
        number = await admin.join([cluster.joining(gid) for gid in cluster.gids[:2]])
        assert number == 1
        transport = cluster.network.transport(Address("operator"))
        first, second = MemorySink(), MemorySink()
        taker = BackupCreator(transport, admin, RateLimit(1e9), lambda _: None)
        one = first.settle(await taker.read_cut(first, settle_seconds=5.0))
        await admin.move(
            ShardId(0), GroupId(2 if one.contents[GroupId(1)].phases[0][0] == 0 else 1)
        )
        two = second.settle(await taker.read_cut(second, settle_seconds=10.0))

        assert two.number == one.number + 1
        torn = {**two.contents, GroupId(1): one.contents[GroupId(1)]}
        with pytest.raises(BackupDamaged, match="is at configuration"):
            check_cut(torn)
        missing = {gid: found for gid, found in two.contents.items() if gid != 2}
        with pytest.raises(BackupDamaged, match="lists groups"):
            check_cut(missing)
        served = two.contents[GroupId(1)].phases
        for phases in (served[1:], (*served, two.contents[GroupId(2)].phases[0])):
            wrong = {**two.contents, GroupId(1): two.contents[GroupId(1)]._replace(phases=phases)}
            with pytest.raises(BackupDamaged, match="group 1 does not serve exactly the shards"):
                check_cut(wrong)
        await clerk.close()
        await admin.close()

    run(main())


def test_manifest_round_trips_and_detects_corruption() -> None:
    group = GroupFile(
        gid=0, uuid="00" * 16, index=7, term=2, newest_term=3, nodes=("n1",), rows=1, keys=0,
        sessions=0, bytes=10, sha256="00" * 32,
    )  # fmt: skip
    manifest = Manifest(
        version="1", made="now", cluster=CLUSTER.hex(), nshards=4, config=0, groups=(group,)
    )

    data = encode(manifest)

    assert decode(data) == manifest
    for at in range(len(data)):
        with pytest.raises(BackupDamaged):
            decode(data[:at] + bytes([data[at] ^ 1]) + data[at + 1 :])
    for length in range(len(data)):
        with pytest.raises(BackupDamaged):
            decode(data[:length])
