"""Tests that a rescue of a store with one of everything behaves like the original, or says why."""

import asyncio
from pathlib import Path

import pytest

import shardkv
import shardkv.aio
from raft.disk.leveldb import LOG_OPTIONS, LevelDB
from raft.disk.records import APPLICATION
from shardkv.datadir import access_file
from shardkv.rescue.run import rescue
from tests.support.one_of_everything import assert_is_copy, filled
from tests.support.rescues import crash_image, flush


@pytest.mark.long_except("log")
@pytest.mark.parametrize("source", ["log", "tables"])
def test_a_rescued_store_behaves_like_the_original(source: str, tmp_path: Path) -> None:
    old, new = tmp_path / "old", tmp_path / "new"

    async def fill() -> None:
        async with shardkv.aio.open(tmp_path / "live", shards=4) as kv, filled(kv):
            crash_image(tmp_path / "live", old)

    async def check() -> None:
        async with shardkv.aio.open(new) as kv:
            await assert_is_copy(kv, has_lock=True)

    asyncio.run(fill())
    if source == "tables":
        flush(old, trims_log=True)

    report = rescue(old, new)

    assert report.is_complete and not report.warnings
    asyncio.run(check())


def leave_a_hinted_write(store: Path) -> None:
    async def write() -> None:
        disk = LevelDB.open(store / "log", LOG_OPTIONS, trust_log=True)
        await disk.sync([(APPLICATION + b"key", b"")])
        await disk.close()

    asyncio.run(write())


def leave_damaged_users(store: Path) -> None:
    (store / access_file.FILE).write_bytes(b"damaged")


@pytest.mark.long
@pytest.mark.parametrize(
    ("leave", "named"), [(leave_a_hinted_write, "hinted writes"), (leave_damaged_users, "users")]
)
def test_a_rescue_that_leaves_something_behind_is_partial(leave, named, tmp_path: Path) -> None:
    shardkv.open(tmp_path / "old", shards=1).close()
    leave(tmp_path / "old")

    (loss,) = rescue(tmp_path / "old", tmp_path / "new").losses

    assert named in loss
