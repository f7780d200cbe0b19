"""Tests for the guarantees and crash behavior of large files, on an embedded store."""

import asyncio
import io
import os
import random
import shutil
from collections.abc import Awaitable, Callable, Iterator
from pathlib import Path
from typing import Any

import pytest

import shardkv
from shardkv.client.internals import ClientInternals
from shardkv.embedded.single_node import open_store
from shardkv.errors import (
    FileDamaged,
    FileExists,
    FileNotWritten,
    FileReplaced,
    IsAFile,
    NoSuchFile,
    NotAFile,
    OutcomeUnknown,
    Unavailable,
)
from shardkv.node import file_gc
from shardkv.node.file_gc import FileGarbageCollector
from shardkv.protocol.files import CHUNK_BYTES, HIDDEN, HIDDEN_END, chunk_key, record_key
from shardkv.recipes import file_reader, file_writer
from shardkv.recipes.file_writer import IN_FLIGHT_MIN, FileWriter, UploadWindow
from shardkv.store.async_store import AsyncStore
from tests.support.one_node import in_virtual_time, one_node
from tests.support.steady_loop import run_steadily

SIZES = (0, 1, 16 * 1024, 16 * 1024 + 1, CHUNK_BYTES - 1, CHUNK_BYTES, 3 * CHUNK_BYTES + 17)
LONG = random.Random(1).randbytes(2 * CHUNK_BYTES + 99)
OTHER = random.Random(2).randbytes(CHUNK_BYTES + 5)


@pytest.fixture(scope="module")
def kv(tmp_path_factory: pytest.TempPathFactory) -> Iterator[shardkv.Store]:
    with shardkv.open(tmp_path_factory.mktemp("files") / "store") as store:
        yield store


def test_small_file_is_opened_read_and_closed_without_the_event_loop(
    kv: shardkv.Store, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(type(kv.files), "_on_loop", None)

    with kv.files.open("small", "wb") as out:
        out.write(b"content")

    with kv.files.open("small") as file:
        assert (file.read(3), file.read(), file.info.version) == (b"con", b"tent", out.version)


@pytest.mark.long
@pytest.mark.parametrize("size", SIZES)
def test_file_round_trips_with_seek_and_partial_reads(kv: shardkv.Store, size: int) -> None:
    data, name = os.urandom(size), f"sizes/{size}"
    with kv.files.open(name, "wb") as out:
        shutil.copyfileobj(io.BytesIO(data), out, 100_001)
        with pytest.raises(NoSuchFile):
            kv.files.stat(name)
    info = kv.files.stat(name)
    assert info.size == size
    with kv.files.open(name) as f:
        assert f.read() == data
        assert f.read() == b""
        for _ in range(20):
            begin, length = random.randint(0, size), random.randint(0, 70_000)
            assert f.seek(begin) == begin
            assert f.read(length) == data[begin : begin + length]
        assert f.seek(-min(size, 3), os.SEEK_END) == size - min(size, 3)
        assert f.read() == data[size - min(size, 3) :]
    assert [*kv.files.list(name)] == [info]


def test_the_same_bytes_have_the_same_etag(kv: shardkv.Store) -> None:
    for name, data in (("e/a", LONG), ("e/b", LONG), ("e/c", LONG[:-1] + bytes([LONG[-1] ^ 1]))):
        with kv.files.open(name, "wb") as f:
            f.write(data)
    tags = [info.etag for info in kv.files.list("e/")]
    assert tags[0] == tags[1] != tags[2]


def test_value_and_file_operations_do_not_mix_on_one_key(kv: shardkv.Store) -> None:
    with kv.files.open("f", "wb") as f:
        f.write(LONG)
    kv.put("v", "value")

    several = (lambda key: kv.get_many([key]), lambda key: kv.snapshot([key, "v"]))
    for ask in (kv.get, kv.get_row, *several, lambda key: kv.transact(lambda t: t[key])):
        with pytest.raises(IsAFile, match=r"kv\.files\.open"):
            ask("f")
    for refused in (kv.files.open, kv.files.stat, kv.files.delete):
        with pytest.raises(NotAFile, match=r"kv\.get"):
            refused("v")
        with pytest.raises(FileNotFoundError):
            refused("nothing")
    with pytest.raises(shardkv.ValueTooLong, match="cannot append to a file"):
        kv.append("f", "x")
    with pytest.raises(FileExists), kv.files.open("v", "xb") as f:
        f.write(b"x")
    with pytest.raises(shardkv.VersionMismatch), kv.files.open("f", "wb", if_version=10**9) as f:
        f.write(OTHER)
    assert kv.files.open("f").read() == LONG
    assert "f" in kv
    kv.files.delete("f")
    assert "f" not in kv


def test_listed_file_head_cannot_be_written_to_another_key(kv: shardkv.Store) -> None:
    """The copy would be a second reference to the chunks, which expire with the first reference."""
    with kv.files.open("named once", "wb") as f:
        f.write(LONG)
    (row,) = kv.list("named once", values=True)
    assert row.value is not None
    writes = [shardkv.Put("again", row.value)]
    ways: list[Callable[[], object]] = [
        lambda: kv.put("again", row.value or b""),
        lambda: kv.put("again", row.value or b"", ttl=5),
        lambda: kv.batch(writes),
        lambda: kv.txn([], writes),
        lambda: kv.transact(lambda t: t.put("again", row.value or b"")),
    ]
    for way in ways:
        with pytest.raises(shardkv.InvalidArgument, match=r"kv\.files"):
            way()
    assert "again" not in kv


def test_lists_and_watches_show_files_and_not_their_chunks(kv: shardkv.Store) -> None:
    highest = b"\xff" * 200
    kv.put(highest, "a key behind all chunks")
    changes = kv.watch()
    with kv.files.open("shown", "wb") as f:
        f.write(LONG)
    kv.put("last", "")
    keys = []
    for change in changes:
        keys.append(change.key)
        if change.key == b"last":
            break
    assert set(keys) == {b"shown", b"last"}
    kv.delete("last")
    existing = []
    for change in kv.watch(existing=True):
        existing.append(change.key)
        if change.key == highest:  # the last existing key
            break
    assert b"shown" in existing
    assert not [key for key in existing if key.startswith(HIDDEN)]
    listed = [row.key for row in kv.list()]
    assert b"shown" in listed
    assert listed[-1] == highest
    assert not [key for key in listed if key.startswith(HIDDEN)]
    assert [row.key for row in kv.list(limit=len(listed))] == listed
    assert [row.key for row in kv.list(b"\xff")] == [highest]
    assert len([*kv.list(HIDDEN)]) > 3
    assert highest > HIDDEN_END


def test_failed_upload_keeps_previous_file(kv: shardkv.Store) -> None:
    with kv.files.open("kept", "wb") as f:
        f.write(OTHER)
    with pytest.raises(ZeroDivisionError), kv.files.open("kept", "wb") as f:
        f.write(LONG)
        _ = 1 / 0
    forgotten = kv.files.open("kept", "wb")
    forgotten.write(LONG)
    with pytest.warns(RuntimeWarning, match="never closed"):
        del forgotten

    with kv.files.open("kept") as f:
        assert f.read() == OTHER


# Who dies where. The cleaner is run by hand, and its patience is none.


class Clean:
    """Controls the file garbage collector of an embedded store."""

    def __init__(self, monkeypatch: pytest.MonkeyPatch) -> None:
        self.cleaners: list[FileGarbageCollector] = []
        monkeypatch.setattr(file_gc, "GRACE_SECONDS", 0.0)
        monkeypatch.setattr(file_gc, "CHUNK_RETENTION_SECONDS", 1.0)
        monkeypatch.setattr(file_gc, "PAUSE_SECONDS", 0.0)
        make = FileGarbageCollector.__init__

        def note(cleaner: FileGarbageCollector, *arguments: Any) -> None:
            make(cleaner, *arguments)
            self.cleaners.append(cleaner)

        monkeypatch.setattr(FileGarbageCollector, "__init__", note)

    async def rounds(self, count: int = 2) -> None:
        for _ in range(count):
            await self.cleaners[0].collect()

    async def until_gone(self, kv: AsyncStore) -> None:
        """Collect garbage until no chunk or record of any file remains."""
        for _ in range(60):
            await self.rounds()
            if not [row async for row in kv.list(HIDDEN)]:
                return
            await asyncio.sleep(0.2)
        raise AssertionError([row.key async for row in kv.list(HIDDEN)])


@pytest.fixture
def clean(monkeypatch: pytest.MonkeyPatch) -> Clean:
    return Clean(monkeypatch)


def run_with_client(tmp_path: Path, scenario: Callable[[AsyncStore], Awaitable[None]]) -> None:
    async def main() -> None:
        async with open_store(tmp_path / "store") as kv:
            await scenario(kv)

    run_steadily(main())


async def put(kv: AsyncStore, key: str, data: bytes) -> None:
    async with kv.files.open(key, "wb") as f:
        await f.write(data)


async def get(kv: AsyncStore, key: str) -> bytes:
    async with kv.files.open(key) as f:
        return await f.read()


class Died(Exception):
    pass


STEPS = (
    "_touch_record",
    pytest.param("_set_chunk_ttls", marks=pytest.mark.long),
    "_one_chunk_per_group",
)
OTHER_WAYS = ("put", "delete", "ttl", "files.delete")


@pytest.mark.long
@pytest.mark.parametrize("step", STEPS)
def test_writer_crash_at_any_step_leaks_no_chunks(
    tmp_path: Path, clean: Clean, monkeypatch: pytest.MonkeyPatch, step: str
) -> None:
    monkeypatch.setattr(file_writer, "CHUNK_TTL_SECONDS", 3.0)

    async def die(*_: object, **__: object) -> None:
        raise Died

    async def scenario(kv: AsyncStore) -> None:
        await put(kv, "f", OTHER)
        with monkeypatch.context() as patch:
            patch.setattr(FileWriter, step, die)
            with pytest.raises(Died):
                await put(kv, "f", LONG)
        await clean.rounds(3)
        assert await get(kv, "f") == OTHER, "the existing file must be intact"
        await kv.files.delete("f")
        await clean.until_gone(kv)

    run_with_client(tmp_path, scenario)


@pytest.mark.long
def test_file_gc_skips_malformed_records(tmp_path: Path, clean: Clean) -> None:
    async def scenario(kv: AsyncStore) -> None:
        strange = {record_key("0") + b"\xff": b"", record_key("0"): b"\x93\x01\x02\x03"}
        for key, value in strange.items():
            await kv.put(key, value)
        await put(kv, "f", LONG)
        await kv.files.delete("f")
        for _ in range(60):
            await clean.rounds()
            left = {row.key async for row in kv.list(HIDDEN)}
            if left == set(strange):
                return
            await asyncio.sleep(0.2)
        raise AssertionError(left)

    run_with_client(tmp_path, scenario)


@pytest.mark.long
@pytest.mark.parametrize("how", ["file", *OTHER_WAYS])
def test_replaced_file_stays_readable_until_collected(
    tmp_path: Path, clean: Clean, monkeypatch: pytest.MonkeyPatch, how: str
) -> None:
    monkeypatch.setattr(file_reader, "REPLACED_CHECK_SECONDS", 0.1)

    async def scenario(kv: AsyncStore) -> None:
        await put(kv, "f", LONG)
        old = await kv.files.open("f")
        assert await old.read(10) == LONG[:10]
        match how:
            case "file":
                await put(kv, "f", b"small")
            case "put":
                await kv.put("f", "value")
            case "delete":
                await kv.delete("f")
            case "ttl":
                await kv.expire("f", 1)
                async for change in kv.watch(key="f", existing=True):
                    if change.value is None:
                        break
            case _:
                await kv.files.delete("f")
        for _ in range(20):  # twice the retention of replaced chunks that no reader renews
            await clean.rounds()
            old.seek(0)
            assert await old.read() == LONG
            await asyncio.sleep(0.1)
        await old.close()
        await clean.until_gone(kv)
        with pytest.raises(FileReplaced):
            await file_reader.FileReader(kv, old.info, old._head, 5.0).read()

    run_with_client(tmp_path, scenario)


@pytest.mark.long
def test_stalled_writer_is_fenced_and_its_chunks_collected(
    tmp_path: Path, clean: Clean, monkeypatch: pytest.MonkeyPatch
) -> None:
    one_a_group = FileWriter._one_chunk_per_group

    async def scenario(kv: AsyncStore) -> None:
        async def stand_still(writer: FileWriter) -> list[bytes]:
            keys = await one_a_group(writer)
            await clean.rounds(2)
            await writer._set_chunk_ttls(0)  # too late to have any effect
            return keys

        monkeypatch.setattr(FileWriter, "_one_chunk_per_group", stand_still)
        with pytest.raises(FileNotWritten):
            await put(kv, "f", LONG)
        assert (await kv.get_row("f")).version == 0
        await clean.until_gone(kv)

    run_with_client(tmp_path, scenario)


@pytest.mark.long
@pytest.mark.parametrize("done", [True, False])
def test_writer_resolves_commit_after_lost_reply(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, done: bool
) -> None:
    txn = AsyncStore.txn

    async def lost(kv: AsyncStore, *arguments: Any, **named: Any) -> Any:
        if done:
            await txn(kv, *arguments, **named)
        raise OutcomeUnknown("no answer")

    async def scenario(kv: AsyncStore) -> None:
        monkeypatch.setattr(AsyncStore, "txn", lost)
        if done:
            await put(kv, "f", LONG)
            assert await get(kv, "f") == LONG
        else:
            with pytest.raises(OutcomeUnknown):
                await put(kv, "f", LONG)
            assert (await kv.get_row("f")).version == 0

    run_with_client(tmp_path, scenario)


def test_unresolvable_file_commit_raises_outcome_unknown(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The commit's reply is lost, and then the group becomes unavailable."""
    txn = AsyncStore.txn

    async def scenario(kv: AsyncStore) -> None:
        async def away(*_: Any, **__: Any) -> None:
            raise Unavailable("no majority")

        async def lost(kv: AsyncStore, *arguments: Any, **named: Any) -> Any:
            await txn(kv, *arguments, **named)
            patch.setattr(AsyncStore, "put", away)
            raise OutcomeUnknown("no answer")

        with monkeypatch.context() as patch:
            patch.setattr(AsyncStore, "txn", lost)
            with pytest.raises(OutcomeUnknown):
                await put(kv, "f", LONG)
        assert await get(kv, "f") == LONG

    run_with_client(tmp_path, scenario)


@pytest.mark.long
def test_in_flight_renewal_does_not_expire_committed_chunks(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(file_writer, "CHUNK_TTL_SECONDS", 2.0)
    set_ttls = ClientInternals.set_ttls
    held_up: list[asyncio.Task[Any]] = []
    renews = asyncio.Event()
    writers: list[ClientInternals] = []

    async def late(kv: ClientInternals, keys: Any, ms: int | None, **named: Any) -> Any:
        """Like a frame queued at a node, the renewal is applied even if its sender gives up."""

        async def on_its_way() -> Any:
            await asyncio.sleep(0.5)
            return await set_ttls(kv, keys, ms, **named)

        if not ms or kv not in writers:  # a client of another test may still be renewing keys
            return await set_ttls(kv, keys, ms, **named)
        held_up.append(asyncio.ensure_future(on_its_way()))
        renews.set()
        return await asyncio.shield(held_up[-1])

    async def scenario(kv: AsyncStore) -> None:
        writers.append(kv._internals)
        monkeypatch.setattr(ClientInternals, "set_ttls", late)
        async with kv.files.open("f", "wb") as f:
            await f.write(LONG)
            await renews.wait()
        await asyncio.gather(*held_up)
        async with kv.files.open("f") as f:
            keys = [chunk_key(f._head.id, number) for number in range(3)]
        assert [await kv.remaining(key) for key in keys] == [None] * 3

    run_with_client(tmp_path, scenario)


def test_a_write_that_was_cancelled_fails_the_file(tmp_path: Path) -> None:
    async def scenario(kv: AsyncStore) -> None:
        f = await kv.files.open("f", "wb")
        writing = asyncio.ensure_future(f.write(LONG * 3))
        await asyncio.sleep(0)
        assert 0 < f.size < 3 * len(LONG)
        writing.cancel()
        with pytest.raises(asyncio.CancelledError):
            await writing
        with pytest.raises(FileNotWritten):
            await f.close()
        assert (await kv.get_row("f")).version == 0

    run_with_client(tmp_path, scenario)


def test_write_interrupted_before_starting_fails_the_file(
    kv: shardkv.Store, monkeypatch: pytest.MonkeyPatch
) -> None:
    def interrupted(*_: object) -> None:
        raise KeyboardInterrupt

    file = kv.files.open("cut-off", "wb")
    with monkeypatch.context() as patched, pytest.raises(KeyboardInterrupt):
        patched.setattr(file, "_on_loop", interrupted)
        file.write(LONG)
    with pytest.raises(FileNotWritten):
        file.close()

    assert "cut-off" not in kv


@pytest.mark.long
def test_concurrent_writers_leave_one_complete_file(tmp_path: Path) -> None:
    async def scenario(kv: AsyncStore) -> None:
        for _ in range(5):
            await asyncio.gather(put(kv, "f", LONG), put(kv, "f", OTHER))
            assert await get(kv, "f") in (LONG, OTHER)
        done = await asyncio.gather(*[new(kv) for _ in range(5)], return_exceptions=True)
        assert sorted(type(each).__name__ for each in done) == ["FileExists"] * 4 + ["NoneType"]

    async def new(kv: AsyncStore) -> None:
        async with kv.files.open("new", "xb") as f:
            await f.write(OTHER)

    run_with_client(tmp_path, scenario)


@pytest.mark.long
def test_corrupt_or_missing_chunk_raises_file_damaged(tmp_path: Path) -> None:
    async def scenario(kv: AsyncStore) -> None:
        await put(kv, "f", LONG)
        async with kv.files.open("f") as f:
            file = f._head.id
        keys = [chunk_key(file, number) for number in range(3)]
        values = [await kv.get(key) for key in keys]
        assert values[0] is not None
        flipped = bytes([values[0][0] ^ 1]) + values[0][1:]
        for damaged in (values[1], values[0][:-1], flipped, None):
            if damaged is None:
                await kv.delete(keys[0])
            else:
                await kv.put(keys[0], damaged)
            with pytest.raises(FileDamaged):
                await get(kv, "f")
        assert await kv.get(record_key(file)) is not None

    run_with_client(tmp_path, scenario)


def test_a_chunk_that_cannot_be_written_fails_the_file(tmp_path: Path) -> None:
    async def scenario(kv: AsyncStore) -> None:
        async def refuse(*_: Any, **__: Any) -> None:
            raise Unavailable("no majority")

        f = await kv.files.open("f", "wb")
        f._put_if_absent = refuse  # type: ignore[method-assign, assignment]
        with pytest.raises(Unavailable):
            for _ in range(IN_FLIGHT_MIN + 1):
                await f.write(LONG)
        with pytest.raises(Unavailable):
            await f.close()
        with pytest.raises(FileNotWritten):
            await f.write(b"more")
        assert (await kv.get_row("f")).version == 0

    run_with_client(tmp_path, scenario)


def test_upload_window_grows_only_if_throughput_improves() -> None:
    """If the disk takes 10 ms per chunk, other writes must queue behind only a few chunks."""
    pace = UploadWindow(12)
    rooms = []
    for _ in range(500):
        pace.record_latency(0.005 + 0.010 * pace.size)
        rooms.append(pace.size)
    assert max(rooms) <= 3
    rooms = []
    for _ in range(500):
        pace.record_latency(0.020)
        rooms.append(pace.size)
    assert max(rooms) >= 10, "the window grows if chunks are written in parallel"


@pytest.mark.long
def test_failed_file_read_can_be_retried(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    async def away(*_: object) -> None:
        raise Unavailable("no leader")

    async def scenario(kv: AsyncStore) -> None:
        await put(kv, "f", OTHER)
        async with kv.files.open("f") as f:
            with monkeypatch.context() as patch, pytest.raises(Unavailable):
                patch.setattr(ClientInternals, "read_stale_row", away)
                await f.read(5)

            assert await f.read(5) == OTHER[:5]

    run_with_client(tmp_path, scenario)


@pytest.mark.parametrize("failing", range(3))
@in_virtual_time
async def test_a_read_that_fails_at_any_chunk_keeps_its_position(failing: int) -> None:
    async with one_node(1) as node:
        kv = node.kv
        await put(kv, "f", LONG)
        async with kv.files.open("f") as file:
            key = chunk_key(file._head.id, failing)
            chunk = await kv.get(key)
            await kv.delete(key)
            file.seek(7)
            with pytest.raises(FileDamaged):
                await file.read()
            assert file.tell() == 7

            await kv.put(key, chunk)
            is_intact = await file.read() == LONG[7:]
            assert is_intact
