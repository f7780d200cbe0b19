"""Tests that `open(":memory:")` provides a complete store that uses no files."""

import asyncio
import os
import tracemalloc
from pathlib import Path

import pytest

import shardkv
from shardkv import aio
from tests.support.processes import wait_for


@pytest.fixture(autouse=True)
def in_an_empty_directory(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)


def test_every_feature_works(tmp_path: Path) -> None:
    content = os.urandom(3 * 1024 * 1024)
    with shardkv.open(":memory:", shards=4) as kv:
        with kv.watch("user/") as changes:
            kv.put_many({f"user/{n:03}": "x" for n in range(600)})
            assert next(changes).value == b"x"
        assert [row.key for row in kv.list("user/")] == [b"user/%03d" % n for n in range(600)]
        assert set(kv.shards_of([f"{n}" for n in range(99)])) == {0, 1, 2, 3}
        kv.txn([shardkv.Version("a", 0)], [shardkv.Put("a", "1"), shardkv.Add("b", 2)])
        assert kv.get_many(["a", "b"]) == {"a": b"1", "b": b"2"}
        assert kv.append("a", "!", idempotency_key="job") == kv.append(
            "a", "!", idempotency_key="job"
        )
        kv.put("code", "0")  # The expiry is then a change even if the watch skips the next write.
        with kv.watch(key="code") as changes:
            kv.put("code", "1", ttl=0.05)
            assert any(change.value is None for change in changes)
        with kv.lock("stock") as held, kv.lease() as lease:
            held.put("stock/7", "4")
            lease.put("here", "1")
        with kv.files.open("video", "wb") as writer:
            writer.write(content)
        with kv.files.open("video") as reader:
            assert reader.read() == content
        assert not list(tmp_path.iterdir())


def test_each_store_is_separate_and_starts_empty(tmp_path: Path) -> None:
    async def main() -> None:
        async with aio.open(":memory:") as one, aio.open(Path(":memory:")) as two:
            await one.put("a", "1")
            assert (await one.get("a"), await two.get("a")) == (b"1", None)
        async with aio.open(":memory:") as three:
            assert await three.get("a") is None

    asyncio.run(main())
    assert not list(tmp_path.iterdir())


def test_it_needs_no_working_directory(tmp_path: Path) -> None:
    tmp_path.rmdir()
    with shardkv.open(":memory:") as kv:
        assert kv.put("a", "1") == 1


def test_a_directory_of_that_name_is_opened_only_by_its_relative_path() -> None:
    with shardkv.open("./:memory:") as kv:
        kv.put("a", "stored")

    with shardkv.open(":memory:") as in_memory, shardkv.open("./:memory:") as kv:
        assert (in_memory.get("a"), kv.get("a")) == (None, b"stored")


@pytest.mark.long
def test_overwritten_values_are_freed() -> None:
    with shardkv.open(":memory:") as kv:
        tracemalloc.start()
        try:
            for n in range(120):
                kv.put("large", bytes([n]) * 1_000_000)
            # The log is truncated periodically, so the memory is not freed at once.
            wait_for(lambda: tracemalloc.get_traced_memory()[0] < 20_000_000, "memory is freed")
        finally:
            tracemalloc.stop()
