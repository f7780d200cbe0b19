"""Tests that a backup contains only complete files despite concurrent writes and deletes."""

import asyncio
from random import Random

import pytest

from labrpc.sim.loop import run
from labrpc.transport import Address
from shardkv.cluster.backup.create import BackupCreator, ConsistentCut
from shardkv.group.statemachine.rows import DATA_KEY_BYTES, GENERATIONS
from shardkv.protocol.files import chunk_key, decode_chunk, decode_head, is_head
from shardkv.recipes.files import Files
from shardkv.util.rate_limit import RateLimit
from simulator.memory_backups import MemorySink
from tests.support.simulated_backups import keys_in, make_cluster

pytestmark = pytest.mark.long

DATA = Random(5).randbytes(1_100_000)
TTL_ENTRY = b"l"


def files_in(cut: ConsistentCut, memory: MemorySink) -> int:
    """Return the number of files in a backup, checking that each is complete and has no TTL."""
    kept = keys_in(cut, memory)
    with_ttl = {
        key[DATA_KEY_BYTES:]
        for gid in cut.groups
        if gid
        for key, _ in memory.rows(gid).range(*GENERATIONS)
        if key[DATA_KEY_BYTES - 1 : DATA_KEY_BYTES] == TTL_ENTRY
    }
    heads = [decode_head(value) for value in kept.values() if is_head(value)]
    for head in heads:
        content = b""
        for number in range(head.chunks):
            key = chunk_key(head.id, number)
            assert key not in with_ttl, "the key would expire after a restore"
            content += decode_chunk(key, kept[key], head.length(number))
        assert content == DATA[: head.size]
    return len(heads)


@pytest.mark.parametrize("seed", range(5))
def test_backup_has_only_complete_files_under_concurrent_writes(seed: int) -> None:
    async def main() -> None:
        cluster = make_cluster(f"files/{seed}")
        clerk, admin = await cluster.bootstrap()
        files, rng, ended = Files(clerk, lambda: 0, Random(seed)), Random(seed), False

        async def write(name: str) -> None:
            while not ended:
                async with files.open(name, "wb") as f:
                    await f.write(DATA[: rng.randrange(20_000, len(DATA))])
                await asyncio.sleep(rng.uniform(0, 0.2))
                if rng.random() < 0.2:
                    await files.delete(name)

        writing = [asyncio.ensure_future(write(name)) for name in "ab"]
        await asyncio.sleep(2)
        transport = cluster.network.transport(Address("operator"))
        found = 0
        for _ in range(3):
            memory = MemorySink()
            taker = BackupCreator(transport, admin, RateLimit(1e9), lambda _: None)
            found += files_in(await taker.read_cut(memory, settle_seconds=20.0), memory)
            await asyncio.sleep(rng.uniform(0, 1))
        ended = True
        await asyncio.gather(*writing)
        assert found >= 2
        await clerk.close()
        await admin.close()

    run(main())
