"""Tests that deleted keys stop slowing locks and listings, on LevelDB in an embedded store.

They count the bytes that a scan has to step over. There are too few deletes for the periodic survey
or for a run of deletes, so only a slow scan can cause the compaction.
"""

import asyncio
import shutil
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager
from pathlib import Path
from random import Random
from types import SimpleNamespace
from typing import Any

import pytest

from raft.disk import leveldb_space
from raft.disk.leveldb import LevelDB
from shardkv import Delete, Put, aio
from shardkv.common.limits import KIB
from shardkv.node.compaction import Compactor, Database
from shardkv.node.compaction_policy import CompactionPolicy

pytestmark = pytest.mark.long
DELETES = 6400
CLEAN_BYTES = 16 * KIB
"""More than the live rows of these tests take, and a twentieth of the deleted ones."""
SCANS_MAX = 3000


class Node:
    """An embedded store with its data database."""

    kv: aio.Store
    disk: LevelDB
    database: Database

    async def churn(self, prefix: str, seed: int = 0) -> None:
        """Create and delete randomly named keys, as the users of a lock or a queue do."""
        rng = Random(seed)
        for _ in range(DELETES // 64):
            keys = [prefix + rng.randbytes(16).hex() for _ in range(64)]
            await self.kv.txn([], [Put(key, "") for key in keys])
            await self.kv.txn([], [Delete(key) for key in keys])

    async def stored_bytes(self) -> int:
        """Return the size of the rows and tombstones in the key ranges of users' data."""
        await self.disk.flush()
        # The one group's rows start with 17 bytes, followed by those of `generation_prefix`.
        copies = {key[:28] for key, _ in self.disk.range(b"d", b"e") if key[17:18] == b"s"}
        return sum(self.disk.size(copy + b"d", copy + b"e") for copy in copies)

    async def scan_until(
        self, scan: Callable[[], Awaitable[object]], is_done: Callable[[], object]
    ) -> None:
        """Keep the node busy with writes and scans."""
        for number in range(SCANS_MAX):
            if is_done():
                return
            await self.kv.put("busy", str(number))
            await scan()
        pytest.fail(f"the compactor did not act within {SCANS_MAX} scans")

    async def lock(self) -> None:
        async with self.kv.lock("job"):
            pass

    async def keys(self, prefix: str, **options: Any) -> list[bytes]:
        return [row.key async for row in self.kv.list(prefix, **options)]


@asynccontextmanager
async def opened(path: Path, monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[Node]:
    node, create = Node(), Compactor.of

    def remember(host: Any, databases: Any) -> Compactor:
        compactor = create(host, databases)
        node.disk, node.database = databases.data_disk, compactor.databases["data"]
        return compactor

    with monkeypatch.context() as patch:
        patch.setattr(Compactor, "of", remember)
        async with aio.open(path, shards=4) as node.kv:
            yield node


def test_a_lock_sheds_its_released_claims_again_and_again(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def scenario() -> None:
        async with opened(tmp_path / "store", monkeypatch) as node:
            for turn in range(2):
                await node.churn("{job}/lock/", turn)
                before = node.database.compactions
                await node.scan_until(node.lock, lambda: node.database.compactions > before)  # noqa: B023
                assert await node.stored_bytes() < 4 * CLEAN_BYTES, "only the latest claims remain"

    asyncio.run(scenario())


@pytest.mark.parametrize(
    ("deleted", "options"),
    [
        pytest.param("q/a", {}, id="before the live key"),
        pytest.param("r/", {}, id="beyond the prefix"),
        pytest.param("q/z", {"reverse": True}, id="in reverse"),
        pytest.param("q/a/", {"delimiter": "/"}, id="with a delimiter"),
    ],
)
def test_a_listing_sheds_the_deleted_keys_that_it_steps_over(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, deleted: str, options: dict[str, Any]
) -> None:
    async def scenario() -> None:
        async with opened(tmp_path / "store", monkeypatch) as node:
            await node.kv.put("q/live", "kept")
            await node.churn(deleted)
            assert await node.stored_bytes() > 10 * CLEAN_BYTES

            async def scan() -> None:
                assert await node.keys("q/", **options) == [b"q/live"]

            await node.scan_until(scan, lambda: node.database.compactions)
            assert await node.stored_bytes() < 2 * CLEAN_BYTES
        async with aio.open(tmp_path / "store") as kv:
            assert [row.key async for row in kv.list("")] == [b"busy", b"q/live"]
            assert await kv.get("q/live") == b"kept"

    asyncio.run(scenario())


def test_a_nearly_full_disk_postpones_the_compaction(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """There is space for a flush, but not for the tables that a compaction may write."""

    async def scenario() -> None:
        async with opened(tmp_path / "store", monkeypatch) as node:
            await node.churn("q/")
            usage = shutil.disk_usage(tmp_path)._replace(free=leveldb_space.SPARE_BYTES)
            with monkeypatch.context() as patch:
                patch.setattr(leveldb_space, "shutil", SimpleNamespace(disk_usage=lambda _: usage))
                await node.scan_until(lambda: node.keys("q/"), lambda: node.database.deferred)
                assert "free disk space" in node.database.deferred
                assert await node.stored_bytes() > 10 * CLEAN_BYTES
            await node.scan_until(lambda: node.keys("q/"), lambda: node.database.compactions)
            assert await node.stored_bytes() < 2 * CLEAN_BYTES

    asyncio.run(scenario())


def test_slow_scans_of_live_keys_rewrite_nothing(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(leveldb_space, "SEEK_SECONDS", -1.0)  # Every scan counts as slow.
    measured: list[object] = []
    monkeypatch.setattr(CompactionPolicy, "record_cleanup", lambda _, took: measured.append(took))

    async def scenario() -> None:
        async with opened(tmp_path / "store", monkeypatch) as node:
            await node.kv.put_many({f"q/{number}": bytes(100) for number in range(2000)})
            await node.scan_until(lambda: node.keys("q/"), lambda: len(measured) >= 3)
            assert not node.database.compactions

    asyncio.run(scenario())
