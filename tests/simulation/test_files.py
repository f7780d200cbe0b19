"""Tests for large files on a simulated cluster, with node crashes, expiry and backups."""

import asyncio
from random import Random

import pytest

from labrpc.sim.chance import RngStreams
from labrpc.sim.loop import run
from shardkv.common.types import KeyVersion, Row
from shardkv.errors import FileReplaced, ShardKVError, TooStale
from shardkv.node import file_gc
from shardkv.protocol.files import HEAD, HIDDEN
from shardkv.recipes import file_reader, file_writer
from shardkv.recipes.files import Files
from shardkv.store.async_store import AsyncStore
from simulator.cluster import SimCluster

pytestmark = pytest.mark.long

DATA = Random(3).randbytes(6_000_000)


async def begun(seed: int) -> tuple[SimCluster, AsyncStore, Files]:
    cluster = SimCluster(RngStreams(f"files {seed}"), nodes=3, groups=2)
    kv, controller = await cluster.bootstrap()
    await controller.close()
    return cluster, kv, Files(kv, lambda: 0, Random(seed))


async def put(files: Files, key: str, data: bytes) -> None:
    async with files.open(key, "wb") as f:
        await f.write(data)


async def get(files: Files, key: str) -> bytes:
    async with files.open(key) as f:
        return await f.read()


def test_file_chunks_are_read_from_replicas_with_leader_fallback() -> None:
    """If a replica has not yet received a chunk, the read falls back to its leader."""

    async def scenario() -> None:
        _, kv, files = await begun(1)
        data = HEAD + DATA  # file content may look like one of the store's own records
        asked: list[tuple[bytes, bool]] = []
        near, real = kv._internals.read_stale_row, kv._internals.read_row

        async def behind(key: bytes, timeout: float | None = None) -> Row:
            asked.append((key, True))
            return Row(None, KeyVersion(0)) if key.endswith(b"3") else await near(key, timeout)

        async def leader(key: bytes, timeout: float | None = None) -> Row:
            asked.append((key, False))
            return await real(key, timeout)

        await put(files, "a", data)
        vars(kv._internals).update(read_stale_row=behind, read_row=leader)
        assert await get(files, "a") == data
        chunks = [(key, is_near) for key, is_near in asked if key.startswith(HIDDEN)]
        assert len(chunks) == 12 + 1
        assert [key[-1:] for key, is_near in chunks if not is_near] == [b"3"]

    run(scenario())


def test_chunk_read_falls_back_to_leader_when_too_stale() -> None:
    """The reader of a file did not request a stale read, so staleness must not fail it."""

    async def scenario() -> None:
        _, kv, files = await begun(1)
        near, refused = kv._internals.read_stale_row, []

        async def stale(key: bytes, timeout: float | None = None) -> Row:
            if key.startswith(HIDDEN) and key.endswith(b"3"):
                refused.append(key)
                raise TooStale(2.0, None)
            return await near(key, timeout)

        await put(files, "a", DATA)
        vars(kv._internals).update(read_stale_row=stale)

        assert await get(files, "a") == DATA
        assert len(refused) == 1

    run(scenario())


@pytest.mark.parametrize("seed", range(6))
def test_files_stay_intact_across_node_crashes(seed: int) -> None:
    async def scenario() -> None:
        cluster, kv, files = await begun(seed)
        rng, ended = Random(seed), False

        async def crash() -> None:
            while not ended:
                await asyncio.sleep(rng.uniform(0.5, 4))
                node = rng.choice(sorted(cluster.nodes))
                cluster.nodes[node].crash()
                await asyncio.sleep(rng.uniform(0.2, 3))
                await cluster.nodes[node].start()

        crashing = asyncio.ensure_future(crash())
        known: dict[str, set[bytes]] = {"a": set(), "b": set()}
        for _ in range(6):
            name, length = rng.choice("ab"), rng.randrange(len(DATA))
            known[name].add(DATA[:length])
            try:
                await put(files, name, DATA[:length])
            except ShardKVError:
                pass
            else:
                known[name] = {DATA[:length]}
        ended = True
        await crashing
        for name, contents in known.items():
            if len(contents) == 1:
                assert await get(files, name) in contents
        await kv.close()

    run(scenario())


def test_file_gc_deletes_unreachable_chunks_but_spares_readers(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """An old version stays readable while it is open. All timeouts are scaled down by 10."""
    monkeypatch.setattr(file_gc, "SCAN_INTERVAL_SECONDS", 2.0)
    monkeypatch.setattr(file_gc, "GRACE_SECONDS", 6.0)
    monkeypatch.setattr(file_gc, "CHUNK_RETENTION_SECONDS", 90.0)
    monkeypatch.setattr(file_reader, "REPLACED_CHECK_SECONDS", 24.0)
    monkeypatch.setattr(file_writer, "CHUNK_TTL_SECONDS", 60.0)

    async def scenario() -> None:
        _, kv, files = await begun(1)
        data = DATA[:1_100_000]
        await put(files, "f", data)
        old = await files.open("f")
        await put(files, "f", data[::-1])
        await put(files, "g", data)
        await kv.put("g", "a value")
        half = await files.open("h", "wb")
        await half.write(data)
        half._drop()  # simulate a crash of its writer

        for _ in range(15):
            old.seek(0)
            assert await old.read() == data
            await asyncio.sleep(23)
        left = len([row async for row in kv.list(HIDDEN)])
        assert left == 2 * 4, "two versions must remain, each with 3 chunks and a record"
        forgotten = await files.open("f")
        info, head = forgotten.info, forgotten._head
        await files.delete("f")
        await old.close()
        del forgotten
        await asyncio.sleep(300)
        assert [row.key async for row in kv.list(HIDDEN)] == []
        with pytest.raises(FileReplaced):
            await file_reader.FileReader(kv, info, head, 5.0).read()
        await kv.close()

    run(scenario())
