"""Tests that race file deletes and garbage collection with writers and readers at chosen steps.

Step names such as w4 and c2 refer to the table in `shardkv/recipes/files.py`. The tests
invoke the collector directly, with tiny chunks and short grace periods.
"""

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager
from random import Random
from typing import Any

import msgpack
import pytest

from raft.types import GroupId
from shardkv.common.types import KeyVersion
from shardkv.errors import (
    CheckFailed,
    FileExists,
    FileNotWritten,
    NoSuchFile,
    NotAFile,
    OutcomeUnknown,
    VersionMismatch,
)
from shardkv.node import file_gc
from shardkv.node.file_gc import FileGarbageCollector
from shardkv.protocol.files import HIDDEN, RECORDS, chunk_key, record_key
from shardkv.recipes import file_reader, file_writer
from shardkv.recipes.files import Files
from tests.support.one_node import OneNode, in_virtual_time, one_node

OLD, NEW, INLINE = b"old content.", b"NEW CONTENT!", b"in"
CHUNKS = 3
PATIENCE, KEPT = 1.0, 3.0


@pytest.fixture(autouse=True)
def small_limits(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(file_writer, "CHUNK_BYTES", len(OLD) // CHUNKS)
    monkeypatch.setattr(file_writer, "INLINE_BYTES_MAX", len(INLINE))
    monkeypatch.setattr(file_gc, "GRACE_SECONDS", PATIENCE)
    monkeypatch.setattr(file_gc, "CHUNK_RETENTION_SECONDS", KEPT)
    monkeypatch.setattr(file_gc, "CHUNK_CONCURRENCY", 2)


class Store:
    """A client, the file named `f`, and a collector that runs only when a test calls it."""

    def __init__(self, node: OneNode) -> None:
        self.kv = node.kv
        self.files = Files(node.kv, lambda: 0, Random(1))
        self.collector = FileGarbageCollector(node.server(1), lambda: node.kv)

    async def write(self, data: bytes, **options: Any) -> None:
        async with self.files.open("f", "wb", **options) as writer:
            await writer.write(data)

    async def read(self) -> bytes:
        async with self.files.open("f") as reader:
            return await reader.read()

    async def records(self) -> list[bytes]:
        return [row.key async for row in self.kv.list(RECORDS)]

    async def chunks(self) -> list[bytes]:
        return [row.key async for row in self.kv.list(HIDDEN) if not row.key.startswith(RECORDS)]

    async def expiring(self, keys: list[bytes]) -> list[bool]:
        return [(await self.kv._internals.get_ttl(key)).left_ms is not None for key in keys]

    async def notice(self) -> None:
        """Run c1, and wait until the collector may give up the records that it noticed."""
        await self.collector.collect()
        await asyncio.sleep(PATIENCE + 0.2)

    async def collect(self) -> None:
        """Run c1 to c4, and wait until the chunks of unreferenced files have expired."""
        await self.notice()
        await self.collector.collect()
        await asyncio.sleep(KEPT * 1.5)

    async def touch_record(self) -> None:
        """Rewrite the only record, as a writer or another collector does."""
        (key,) = await self.records()
        await self.kv.put(key, await self.kv.get(key) or b"")

    def before(self, method: str, rival: Callable[[], Awaitable[object]]) -> None:
        """Run `rival` just before the next call of a client method."""
        owner = self.kv if method in dir(self.kv) else self.kv._internals
        call = getattr(owner, method)

        async def raced(*args: Any, **kwargs: Any) -> Any:
            delattr(owner, method)
            await rival()
            return await call(*args, **kwargs)

        setattr(owner, method, raced)

    async def stalled_write(self) -> Callable[[], Awaitable[None]]:
        """Start a write that stalls before w4. Return a function that lets it finish."""
        stalled, resumed = asyncio.Event(), asyncio.Event()

        async def stall() -> None:
            stalled.set()
            await resumed.wait()

        async def finish() -> None:
            resumed.set()
            await writing

        self.before("txn", stall)
        writing = asyncio.create_task(self.write(NEW))
        await stalled.wait()
        return finish


@asynccontextmanager
async def open_store(content: bytes | None = None) -> AsyncIterator[Store]:
    async with one_node(1) as node:
        await node.assembly.groups[GroupId(1)].file_gc.close()
        store = Store(node)
        await store.collector.close()  # This stops only its timer.
        if content is not None:
            await store.write(content)
        yield store
        owners = store.kv, store.kv._internals
        assert not [name for one in owners for name in vars(one) if hasattr(type(one), name)], (
            "a planned race never ran"
        )


# Deletes and writes


@in_virtual_time
async def test_a_delete_spares_a_value_that_has_just_replaced_the_file() -> None:
    async with open_store(OLD) as store:
        store.before("delete", lambda: store.kv.put("f", "value"))

        with pytest.raises(NotAFile):
            await store.files.delete("f")

        assert await store.kv.get("f") == b"value"


@in_virtual_time
async def test_a_delete_retries_if_the_file_has_just_been_rewritten() -> None:
    async with open_store(OLD) as store:
        store.before("delete", lambda: store.write(NEW))

        await store.files.delete("f")

        assert await store.kv.get("f") is None


@in_virtual_time
async def test_only_one_of_two_concurrent_deletes_succeeds() -> None:
    async with open_store(OLD) as store:
        store.before("delete", lambda: store.files.delete("f"))

        with pytest.raises(NoSuchFile):
            await store.files.delete("f")


@pytest.mark.parametrize("data", [NEW, INLINE])
@in_virtual_time
async def test_a_conditional_write_does_not_resurrect_a_deleted_file(data: bytes) -> None:
    async with open_store(OLD) as store:
        version = (await store.files.stat("f")).version
        writer = await store.files.open("f", "wb", if_version=version)
        await writer.write(data)
        await store.files.delete("f")

        with pytest.raises(VersionMismatch):
            await writer.close()

        assert await store.kv.get("f") is None


@pytest.mark.parametrize("data", [NEW, INLINE])
@in_virtual_time
async def test_an_exclusive_write_does_not_replace_a_file_created_meanwhile(data: bytes) -> None:
    async with open_store() as store:
        writer = await store.files.open("f", "xb")
        await writer.write(data)
        await store.write(OLD)

        with pytest.raises(FileExists):
            await writer.close()

        assert await store.read() == OLD


@in_virtual_time
async def test_writer_fences_its_commit_after_lost_reply() -> None:
    async with open_store(OLD) as store:
        delayed: list[Any] = []

        async def no_reply(*args: Any, **_: Any) -> None:
            del store.kv.txn
            delayed.extend(args)
            raise OutcomeUnknown("injected")

        vars(store.kv)["txn"] = no_reply
        with pytest.raises(OutcomeUnknown):
            await store.write(NEW)
        await store.files.delete("f")

        with pytest.raises(CheckFailed):
            await store.kv.txn(*delayed)


@in_virtual_time
async def test_a_file_with_a_missing_chunk_is_not_committed() -> None:
    async with open_store() as store:

        async def expire_a_chunk() -> None:
            assert await store.records(), "the record must exist before any chunk is permanent"
            await store.kv._internals.set_ttls({(await store.chunks())[0]: KeyVersion(0)}, 1_000)
            await asyncio.sleep(2)

        store.before("set_ttls", expire_a_chunk)

        with pytest.raises(FileNotWritten, match="1 of its 3 chunks"):
            await store.write(NEW)


@in_virtual_time
async def test_the_commit_checks_that_chunks_exist() -> None:
    async with open_store() as store:
        finish = await store.stalled_write()
        for chunk in await store.chunks():
            await store.kv.delete(chunk)

        with pytest.raises(FileNotWritten):
            await finish()


@in_virtual_time
async def test_a_delayed_renewal_puts_no_ttl_on_a_committed_file(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(file_writer, "CHUNK_TTL_SECONDS", 4.0)
    async with open_store() as store:
        renewing = asyncio.Event()

        async def arrive_late(*args: Any, **kwargs: Any) -> Any:
            await asyncio.sleep(1)
            return await store.kv._internals.set_ttls(*args, **kwargs)

        def send_slowly(*args: Any, **kwargs: Any) -> Awaitable[Any]:
            del store.kv._internals.set_ttls
            renewing.set()
            return asyncio.shield(arrive_late(*args, **kwargs))  # Cancelling recalls no request.

        vars(store.kv._internals)["set_ttls"] = send_slowly
        async with store.files.open("f", "wb") as writer:
            await writer.write(NEW)
            await renewing.wait()
        await asyncio.sleep(2)

        assert await store.expiring(await store.chunks()) == [False] * CHUNKS


# The collector and writers


@pytest.mark.parametrize("successor", [NEW, b"value", None], ids=["file", "value", "deleted"])
@in_virtual_time
async def test_only_the_old_content_is_collected(successor: bytes | None) -> None:
    async with open_store(OLD) as store:
        old = {*await store.chunks(), *await store.records()}
        if successor is None:
            await store.files.delete("f")
        else:
            await (store.write(NEW) if successor == NEW else store.kv.put("f", successor))
        new = {*await store.chunks(), *await store.records()} - old

        await store.collect()
        await store.collector.collect()

        assert {*await store.chunks(), *await store.records()} == new
        assert not any(await store.expiring(sorted(new)))


@in_virtual_time
async def test_a_writer_may_commit_during_the_grace_period() -> None:
    async with open_store() as store:
        finish = await store.stalled_write()
        await store.collector.collect()
        await asyncio.sleep(PATIENCE / 2)
        await store.collector.collect()

        await finish()

        await store.collector.collect()
        assert await store.expiring(await store.records()) == [False]
        assert await store.read() == NEW


@in_virtual_time
async def test_a_writer_cannot_commit_after_the_collector_has_fenced_it() -> None:
    async with open_store() as store:
        finish = await store.stalled_write()
        await store.notice()
        await store.collector.collect()

        with pytest.raises(FileNotWritten):
            await finish()


@in_virtual_time
async def test_a_fenced_writer_cannot_take_its_record_back(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(file_writer, "TOUCH_SECONDS", 0.0)
    async with open_store() as store:
        store.before("set_ttls", store.touch_record)

        with pytest.raises(FileNotWritten):
            await store.write(NEW)


@in_virtual_time
async def test_a_commit_just_before_the_fence_keeps_its_chunks() -> None:
    async with open_store() as store:
        finish = await store.stalled_write()
        await store.notice()
        store.before("put", finish)

        await store.collector.collect()

        assert await store.expiring(await store.chunks()) == [False] * CHUNKS


@in_virtual_time
async def test_the_collector_backs_off_if_the_record_is_touched_just_before_the_fence() -> None:
    async with open_store(OLD) as store:
        await store.files.delete("f")
        await store.notice()
        store.before("put", store.touch_record)

        await store.collector.collect()

        assert await store.expiring(await store.chunks()) == [False] * CHUNKS


@in_virtual_time
async def test_touching_a_record_restarts_its_grace_period() -> None:
    async with open_store(OLD) as store:
        await store.files.delete("f")
        store.before("set_ttls", store.touch_record)

        await store.collector.collect()

        assert await store.expiring(await store.records()) == [False]


@in_virtual_time
async def test_a_record_touched_during_c4_is_not_marked_as_expiring() -> None:
    async with open_store(OLD) as store:
        await store.files.delete("f")
        await store.notice()
        store.before("set_ttls", store.touch_record)

        await store.collector.collect()

        assert await store.expiring(await store.records()) == [False]


@in_virtual_time
async def test_a_record_touched_just_before_c5_is_not_deleted() -> None:
    async with open_store(OLD) as store:
        await store.files.delete("f")
        await store.collect()
        store.before("delete", store.touch_record)

        await store.collector.collect()

        assert len(await store.records()) == 1


@in_virtual_time
async def test_the_record_stays_while_a_late_writer_has_made_one_chunk_permanent() -> None:
    async with open_store(OLD) as store:
        await store.files.delete("f")
        await store.notice()
        await store.collector.collect()
        last = (await store.chunks())[-1]
        await store.kv._internals.set_ttls({last: KeyVersion(0)}, 0)
        await asyncio.sleep(KEPT * 1.5)

        await store.collector.collect()

        assert await store.chunks() == [last]
        assert await store.expiring([last]) == [True]
        assert len(await store.records()) == 1


@in_virtual_time
async def test_the_collector_shortens_long_ttls_and_extends_none() -> None:
    async with open_store(OLD) as store:
        long, short, _ = await store.chunks()
        await store.files.delete("f")
        await store.notice()
        await store.kv._internals.set_ttls({long: KeyVersion(0)}, 600_000)
        await store.kv._internals.set_ttls({short: KeyVersion(0)}, 1_000)

        await store.collector.collect()

        assert 1_000 < ((await store.kv._internals.get_ttl(long)).left_ms or 0) <= KEPT * 1000
        assert 0 < ((await store.kv._internals.get_ttl(short)).left_ms or 0) <= 1_000


@in_virtual_time
async def test_a_long_file_is_collected_over_several_rounds(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(file_gc, "CHUNKS_PER_SCAN", 2)
    async with open_store(OLD) as store:
        await store.files.delete("f")
        await store.notice()

        await store.collector.collect()
        assert await store.expiring(await store.chunks()) == [True, True, False]
        await store.collector.collect()
        assert await store.expiring(await store.chunks()) == [True, True, True]

        await asyncio.sleep(KEPT * 1.5)
        await store.collector.collect()
        await store.collector.collect()
        assert await store.records() == []


@in_virtual_time
async def test_collection_does_not_resume_after_the_record_was_touched(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(file_gc, "CHUNKS_PER_SCAN", 2)
    async with open_store(OLD) as store:
        await store.files.delete("f")
        await store.notice()
        await store.collector.collect()
        await store.touch_record()

        await store.collector.collect()

        assert await store.expiring(await store.chunks()) == [True, True, False]


@in_virtual_time
async def test_no_chunk_is_counted_as_gone_twice(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(file_gc, "CHUNKS_PER_SCAN", 2)
    async with open_store(OLD) as store:
        await store.files.delete("f")
        for chunk in (await store.chunks())[:2]:
            await store.kv.delete(chunk)

        await store.collect()
        await store.collector.collect()

        assert len(await store.records()) == 1


@in_virtual_time
async def test_one_round_visits_every_record() -> None:
    async with open_store() as store:
        for _ in range(8):
            await store.write(OLD)
        await store.files.delete("f")

        await store.collector.collect()

        assert await store.expiring(await store.records()) == [True] * 8


# The collector and readers


@pytest.mark.parametrize("end", ["close", "drop", "garbage collection"])
@in_virtual_time
async def test_a_deleted_file_is_renewed_exactly_while_it_is_open(
    monkeypatch: pytest.MonkeyPatch, end: str
) -> None:
    """The reader fetches nothing for a long time, as if its caller were reading from a buffer."""
    monkeypatch.setattr(file_reader, "REPLACED_CHECK_SECONDS", KEPT / 4)
    async with open_store(OLD) as store:
        reader = await store.files.open("f")
        await store.files.delete("f")

        await store.collect()

        assert await reader.read() == OLD
        assert await store.expiring(await store.chunks()) == [True] * CHUNKS
        if end == "close":
            await reader.close()
        elif end == "drop":
            reader.drop()
        else:
            del reader
        await asyncio.sleep(KEPT * 1.5)
        assert await store.chunks() == []


@pytest.mark.parametrize(
    "value",
    [b"text", msgpack.packb((2, b"f", 1)), msgpack.packb(("user", b"f", 1))],
    ids=["text", "newer format", "another array"],
)
@in_virtual_time
async def test_the_collector_ignores_a_value_that_is_not_a_record(value: bytes) -> None:
    async with one_node(1) as node:
        store, keys = Store(node), [record_key("0" * 32), chunk_key("0" * 32, 0)]
        versions = await node.kv.put_many(dict.fromkeys(keys, value))

        await store.collect()
        await store.collector.collect()

        assert [await node.kv.get_row(key) for key in keys] == [(value, versions[k]) for k in keys]
        assert await store.expiring(keys) == [False, False]
