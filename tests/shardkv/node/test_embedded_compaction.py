"""Tests for freeing disk space in an embedded store, with real databases."""

import asyncio
from pathlib import Path
from random import Random

import pytest

import shardkv
from shardkv import aio
from shardkv.common.limits import MIB
from shardkv.datadir.disk_space import directory_bytes
from shardkv.errors import Closed, InvalidArgument
from shardkv.node import compaction


def fill_and_delete(path: Path) -> None:
    """Leave a store with one live key, and with deleted rows in its tables.

    The bytes are in long keys, because closing a store already frees the files of large values.
    """
    rng = Random(1)
    keys = [b"long/" + rng.randbytes(4000) for _ in range(1000)]
    with shardkv.open(path) as kv:
        kv.put_many(dict.fromkeys(keys, b"value"))
        kv.put("kept", "value")
        kv.compact()  # moves the rows from the log into tables
        kv.delete_many(keys)
    assert directory_bytes(path) > 11 * MIB


@pytest.mark.long
def test_compact_reports_the_bytes_that_it_freed(tmp_path: Path) -> None:
    fill_and_delete(tmp_path)
    with shardkv.open(tmp_path) as kv:
        before = directory_bytes(tmp_path)
        assert kv.compact() == pytest.approx(before - directory_bytes(tmp_path), abs=MIB / 2)
        assert directory_bytes(tmp_path) < 2 * MIB
    with shardkv.open(tmp_path) as kv:
        assert (kv.get("kept"), kv.count()) == (b"value", 1)


@pytest.mark.long
def test_a_reopened_store_frees_the_space_by_itself(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    fill_and_delete(tmp_path)
    monkeypatch.setattr(compaction, "CHECK_SECONDS", 0.05)

    async def main() -> None:
        async with aio.open(tmp_path) as kv, asyncio.timeout(60):
            while directory_bytes(tmp_path) > 4 * MIB:  # noqa: ASYNC110 - nothing announces it
                await asyncio.sleep(0.05)
            assert await kv.get("kept") == b"value"

    asyncio.run(main())


def test_closing_ends_a_compaction(tmp_path: Path) -> None:
    async def main() -> None:
        async with aio.open(tmp_path) as kv:
            compacting = asyncio.ensure_future(kv.compact())
            await asyncio.sleep(0)
        for call in (compacting, kv.compact()):
            with pytest.raises(Closed):
                await call

    asyncio.run(main())


def test_an_in_memory_store_has_nothing_to_free() -> None:
    with shardkv.open(":memory:") as kv:
        assert kv.compact() == 0
        with pytest.raises(InvalidArgument, match="NaN"):
            kv.compact(timeout=float("nan"))
