"""Seeded model tests for file writers, readers and garbage collectors.

The real `recipes/files.py` and `node/file_gc.py` run for hours of virtual time against an
in-memory store that is slow, drops responses and expires keys. Chunks are 10 bytes, and all limits
are small. A file must contain exactly its last complete write, a reader must continue to see the
content that it opened, and no unreachable data may remain at the end.
"""

import asyncio
from contextlib import AsyncExitStack
from random import Random
from types import SimpleNamespace
from typing import Any

import pytest

from labrpc.sim.loop import run
from shardkv.common.transactions import TxnResult
from shardkv.errors import FileExists, FileNotWritten, NoSuchFile, OutcomeUnknown, ShardKVError
from shardkv.node import file_gc
from shardkv.node.file_gc import FileGarbageCollector
from shardkv.protocol.files import Record, chunk_key, decode_head, decode_record, record_key
from shardkv.recipes import file_reader, file_writer
from shardkv.recipes.files import FileReader, Files
from tests.support.recipe_store import Keys
from tests.support.seeds import some

NAMES = (b"a", b"b")
HOUR = 3_600.0


class World:
    """Several programs that use the files of one store."""

    def __init__(self, seed: int, failure_rate: float) -> None:
        self.rng = Random(f"files/{seed}")
        self.keys = Keys(self.rng, failure_rate)
        self.files = Files(self.keys, lambda: 0, self.rng)  # type: ignore[arg-type]
        self.may_be: dict[bytes, list[set[bytes | None]]] = {name: [{None}] for name in NAMES}
        """The history of each file's possible contents, as far as the programs know. The last entry
        is current."""
        self.written = self.seen = 0

    async def write(self) -> None:
        """Write a file. Only one writer runs at a time, so the expected content is known."""
        rng, name = self.rng, self.rng.choice(NAMES)
        data = rng.randbytes(rng.choice((0, 3, 4, 5, 9, 10, 11, 40, 95)))
        mode = rng.choice(("wb", "wb", "wb", "xb"))
        before = self.may_be[name][-1]
        self.may_be[name].append(before | {data})
        known = await self._written(name, data, mode)
        self.may_be[name].append(before if known is None else known or before | {data})

    async def _written(self, name: bytes, data: bytes, mode: str) -> set[bytes | None] | None:
        """Return the possible contents afterwards: None if unchanged, or an empty set if
        unknown."""
        rng, known, writer = self.rng, self.may_be[name][-2], None
        try:
            writer = await self.files.open(name, mode)  # type: ignore[call-overload]
            rest = data
            while rest:
                size = rng.choice((1, 4, 10, 25))
                assert await writer.write(rest[:size]) == len(rest[:size])
                rest = rest[size:]
                if rng.random() < 0.05:
                    await asyncio.sleep(rng.choice((30, HOUR / 3, HOUR)))
            if (end := rng.random()) < 0.1:
                writer._drop()  # the writer crashes
                return None
            if end < 0.2:
                await writer.discard()
                return None
            if end < 0.3:
                await asyncio.sleep(HOUR)
            version = await writer.close()
        except FileExists:
            assert mode == "xb" and (known != {None} or self.keys.failure_rate), (
                "the file did not exist"
            )
            return None
        except OutcomeUnknown:
            return set()
        except ShardKVError as error:
            assert self.keys.failure_rate or isinstance(error, FileNotWritten), error
            return None
        finally:
            if writer is not None:
                await writer.discard()
        assert mode == "wb" or None in known, "the file already existed"
        assert version == self.keys.now(name).version
        self.written += 1
        return {data}

    async def delete(self) -> None:
        name = self.rng.choice(NAMES)
        try:
            if self.rng.random() < 0.5:
                await self.keys.delete(name)
            else:
                await self.files.delete(name)
        except NoSuchFile:
            assert None in self.may_be[name][-1]
        except ShardKVError:
            assert self.keys.failure_rate
            self.may_be[name].append(self.may_be[name][-1] | {None})
            return
        self.may_be[name].append({None})

    async def read(self) -> None:
        """Read a file at intervals for up to a few hours, while other programs write."""
        rng, name = self.rng, self.rng.choice(NAMES)
        since = len(self.may_be[name]) - 1
        async with AsyncExitStack() as stack:
            try:
                reader = await stack.enter_async_context(self.files.open(name))
                whole = await reader.read()
            except ShardKVError:
                return  # the file does not exist, or the store is unavailable
            assert any(whole in known for known in self.may_be[name][since:])
            self.seen += 1
            until = self.keys.loop.time() + rng.choice((0, 0, HOUR, 3 * HOUR))
            while self.keys.loop.time() < until:
                await self.look(reader, whole)
                await asyncio.sleep(rng.choice((1, 60, 200, HOUR)))

    async def look(self, reader: FileReader, whole: bytes) -> None:
        begin, size = self.rng.randrange(len(whole) or 1), self.rng.choice((1, 15, -1))
        reader.seek(begin)
        try:
            assert await reader.read(0) == b""
            found = await reader.read(size)
        except ShardKVError as error:
            assert self.keys.failure_rate, f"an open file must stay readable: {error}"
            return
        assert found == (whole[begin:] if size < 0 else whole[begin : begin + size])

    async def run_workload(self) -> None:
        cleaner = FileGarbageCollector(self.keys.server(), self.clerk)
        reading = []
        for _ in range(40):
            reading.append(asyncio.ensure_future(self.read()))
            await (self.write() if self.rng.random() < 0.8 else self.delete())
            await asyncio.sleep(self.rng.choice((0, 1, 100)))
            if self.rng.random() < 0.05:  # the leader changes
                await cleaner.close()
                cleaner = FileGarbageCollector(self.keys.server(), self.clerk)
        await asyncio.gather(*reading)
        self.keys.failure_rate = 0.0
        await asyncio.sleep(HOUR)
        await cleaner.close()
        # The chunks of a writer that crashed without a record expire by TTL.
        await asyncio.sleep(48 * HOUR)
        await self.judge()

    def clerk(self) -> Any:
        return SimpleNamespace(
            files=self.files,
            put=self.keys.put,
            _internals=SimpleNamespace(
                start_get=self.keys.start_get,
                set_ttls=self.keys.set_ttls,
                get_ttl=self.keys.get_ttl,
            ),
            delete=self.keys.delete,
        )

    async def judge(self) -> None:
        expected = set()
        for name in NAMES:
            value = self.keys.now(name).value
            found = None
            if value is not None:
                async with self.files.open(name) as reader:
                    found = await reader.read()
                head = decode_head(value)
                expected.add(name)
                expected |= {chunk_key(head.id, number) for number in range(head.chunks)}
                if head.chunks:
                    expected.add(record_key(head.id))
                    record = decode_record(self.keys.ttls[record_key(head.id)].row.value)  # type: ignore[arg-type]
                    assert record == (name, head.chunks)
            assert found in self.may_be[name][-1], name
        there = {key for key in list(self.keys.ttls) if self.keys.now(key).version}
        assert there == expected, "exactly the reachable keys must remain"
        assert all(self.keys.ttls[key].due is None for key in there)
        assert [info.key async for info in self.files.list()] == sorted({*NAMES} & expected)


def draw(seed: int, patch: pytest.MonkeyPatch) -> None:
    rng = Random(f"files' bounds/{seed}")
    patch.setattr(file_writer, "CHUNK_BYTES", 10)
    patch.setattr(file_writer, "INLINE_BYTES_MAX", 4)
    patch.setattr(file_writer, "TTL_BATCH_KEYS", rng.choice((1, 3, 2_048)))
    patch.setattr(file_reader, "TTL_BATCH_KEYS", file_writer.TTL_BATCH_KEYS)
    patch.setattr(file_writer, "ROUND_CHUNKS", 1)
    patch.setattr(file_writer, "IN_FLIGHT_MAX", rng.choice((2, 3, 12)))
    patch.setattr(file_reader, "IN_FLIGHT_MAX", file_writer.IN_FLIGHT_MAX)
    patch.setattr(file_gc, "SCAN_INTERVAL_SECONDS", 55.0)
    patch.setattr(file_gc, "CHUNK_CONCURRENCY", rng.choice((1, 3, 8)))
    patch.setattr(file_gc, "RECORD_BATCH_SIZE", rng.choice((1, 100)))
    patch.setattr(file_gc, "CHUNKS_PER_SCAN", rng.choice((4, 8_192)))


@pytest.mark.parametrize("first_seed", some(range(0, 60, 15)))
def test_files_stay_complete_and_leak_no_chunks_under_faults(
    first_seed: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    written = seen = 0
    for seed in range(first_seed, first_seed + 15):
        draw(seed, monkeypatch)
        worlds: list[World] = []

        async def main(seed: int = seed, worlds: list[World] = worlds) -> None:
            worlds.append(World(seed, failure_rate=(0.0, 0.02, 0.1)[seed % 3]))
            await worlds[0].run_workload()

        run(main(), seed=seed)
        written, seen = written + worlds[0].written, seen + worlds[0].seen
    assert written > 150 and seen > 150, "too few operations succeeded to prove anything"


# A writer and a cleaner meet


async def written(files: Files, data: bytes) -> int:
    """Write a file and return its version, or 0 if the garbage collector won the race."""
    try:
        async with files.open(b"a", "wb") as writer:
            await writer.write(data)
            return await writer.close()
    except FileNotWritten:
        return 0


@pytest.mark.parametrize("call", range(1, 8))
def test_file_commit_racing_any_gc_step_is_safe(call: int, monkeypatch: pytest.MonkeyPatch) -> None:
    """The commit of the head is delayed until the collector makes the given call. One of the two
    must then lose the race."""
    draw(0, monkeypatch)

    async def main() -> None:
        world = World(0, failure_rate=0.0)
        keys, made, appears = world.keys, 0, asyncio.Event()
        commit, clerk = keys.txn, world.clerk()

        async def late(*arguments: Any, **more: Any) -> TxnResult:
            await appears.wait()
            return await commit(*arguments, **more)

        def step(do: Any) -> Any:
            async def counted(*arguments: Any, **more: Any) -> Any:
                nonlocal made
                made += 1
                if made == call:
                    appears.set()
                    await asyncio.sleep(1)
                return await do(*arguments, **more)

            return counted

        monkeypatch.setattr(keys, "txn", late)
        clerk.files = SimpleNamespace(names=step(world.files.names))
        clerk._internals.start_get = step(clerk._internals.start_get)
        clerk.put, clerk._internals.set_ttls = step(clerk.put), step(clerk._internals.set_ttls)
        cleaner = FileGarbageCollector(keys.server(), lambda: clerk)
        writing = asyncio.ensure_future(written(world.files, b"x" * 35))
        async with asyncio.timeout(HOUR):
            version = await writing
        world.may_be[b"a"].append({b"x" * 35 if version else None})
        await asyncio.sleep(HOUR)
        await world.judge()
        await cleaner.close()

    run(main(), seed=0)


def test_clients_are_served_between_slow_searches(monkeypatch: pytest.MonkeyPatch) -> None:
    """A request takes several loop iterations, and must not wait for one search in each."""
    searches = 0

    async def main() -> None:
        loop = asyncio.get_running_loop()

        def slow_search(*_: object) -> list[tuple[bytes, bytes]]:
            nonlocal searches
            searches += 1
            monkeypatch.setattr(loop, "_now", loop.time() + 0.05)  # the loop is blocked that long
            return []

        world = World(0, failure_rate=0.0)
        server = world.keys.server()
        server.machine.nshards, server.replica.store.reader.range = 32, slow_search
        cleaner = FileGarbageCollector(server, world.clerk)
        cleaning = asyncio.ensure_future(cleaner.collect())
        for _ in range(10):
            await asyncio.sleep(0)
        assert searches == 1
        await cleaning
        assert searches >= 33
        await cleaner.close()

    run(main(), seed=0)


def test_file_gc_spares_slow_writer(monkeypatch: pytest.MonkeyPatch) -> None:
    """The writer touches its record while it makes chunks permanent. Its last step takes most of a
    minute."""
    draw(0, monkeypatch)
    monkeypatch.setattr(file_writer, "TTL_BATCH_KEYS", 1)
    monkeypatch.setattr(file_gc, "SCAN_INTERVAL_SECONDS", 20.0)

    async def main() -> None:
        world = World(0, failure_rate=0.0)

        def slowly(do: Any, seconds: float) -> Any:
            async def slow(*arguments: Any, **more: Any) -> Any:
                await asyncio.sleep(seconds)
                return await do(*arguments, **more)

            return slow

        cleaner = FileGarbageCollector(world.keys.server(), world.clerk)
        monkeypatch.setattr(world.keys, "set_ttls", slowly(world.keys.set_ttls, 16))
        monkeypatch.setattr(world.keys, "txn", slowly(world.keys.txn, 40))
        assert await written(world.files, b"x" * 200)
        await cleaner.close()

    run(main(), seed=0)


def test_record_with_huge_chunk_count_does_not_block_file_gc(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """Any user who may write one file can forge such a record. Collecting the other file takes
    several scans."""
    draw(0, monkeypatch)
    monkeypatch.setattr(file_gc, "CHUNKS_PER_SCAN", 3)

    async def main() -> None:
        world = World(0, failure_rate=0.0)
        keys, forged = world.keys, record_key("0" * 32)
        keys.write(forged, Record(b"b", 2**64 - 1).encode())
        cleaner = FileGarbageCollector(keys.server(), world.clerk)
        await asyncio.sleep(HOUR / 6)

        assert await written(world.files, b"x" * 95)
        await keys.delete(b"a")
        await asyncio.sleep(HOUR)

        assert [key for key in list(keys.ttls) if keys.now(key).version] == [forged]
        await cleaner.close()

    run(main(), seed=0)
