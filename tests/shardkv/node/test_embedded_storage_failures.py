"""Tests what the callers of an embedded store see when its directory is deleted."""

import asyncio
import shutil
from collections.abc import Awaitable
from pathlib import Path

import pytest

import shardkv
from shardkv.embedded.single_node import open_node, open_store
from shardkv.store.async_store import AsyncStore
from tests.support.steady_loop import run_steadily

pytestmark = pytest.mark.long


def delete_store(path: Path) -> None:
    """Delete a store in one step, so that it cannot restore a file in between."""
    shutil.rmtree(path.rename(path.with_name("deleted")))


def writes(store: AsyncStore) -> list[Awaitable[object]]:
    """Return a write for each of the client's request engines."""
    return [
        store.put("plain", "value"),
        store.put("expiring", "value", ttl=3600),
        store.batch([shardkv.Put("single", "value")]),
        store.batch([shardkv.Put(f"key {number}", "value") for number in range(8)]),
    ]


def test_store_without_its_directory_serves_only_reads(tmp_path: Path) -> None:
    path = tmp_path / "store"
    with shardkv.open(path, timeout=60) as store:
        store.put("key", "value")
        delete_store(path)
        with pytest.raises((shardkv.OutcomeUnknown, shardkv.DataUnusable), match="was deleted"):
            store.put("key", "value")
        with pytest.raises(shardkv.DataUnusable, match="was deleted"):
            store.delete("a key of a shard without a session")
        assert store.get("key") == b"value"
    assert not path.exists()


def test_every_kind_of_write_names_the_deleted_directory(tmp_path: Path) -> None:
    async def scenario() -> None:
        async with open_store(tmp_path / "store") as store:
            delete_store(tmp_path / "store")
            for error in await asyncio.gather(*writes(store), return_exceptions=True):
                assert isinstance(error, shardkv.OutcomeUnknown | shardkv.DataUnusable)
                assert "was deleted" in str(error)

    run_steadily(scenario())


def test_calls_name_the_failed_flush_that_closed_the_store(tmp_path: Path) -> None:
    path = tmp_path / "store"

    async def scenario() -> None:
        async with open_node(path) as node:
            await asyncio.gather(*writes(node.store))
            delete_store(path)
            # This flush has already passed the check for its directory.
            flush = node.assembly.host._data_disk.flush_now()
            *pending, _ = await asyncio.gather(*writes(node.store), flush, return_exceptions=True)
            later = await asyncio.gather(
                *writes(node.store), node.store.get("plain"), return_exceptions=True
            )

            assert all(isinstance(error, shardkv.Closed) for error in later), later
            for error in (*pending, *later):
                assert str(path / "data") in str(error) and "No such file" in str(error)

    run_steadily(scenario())
