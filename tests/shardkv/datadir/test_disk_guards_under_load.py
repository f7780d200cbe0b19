"""Tests that the reserve follows real databases, and that a full store frees space."""

import asyncio
import os
from contextlib import asynccontextmanager

import pytest

from shardkv.common.limits import MIB
from shardkv.datadir import disk_space
from shardkv.datadir.disk_space import (
    AMPLE_BYTES,
    PENDING_BYTES,
    REPLICATION_BYTES,
    DiskSpace,
    DiskUsage,
)
from shardkv.datadir.location_check import nodes_on_volume
from tests.support.batch_files import open_disk


@asynccontextmanager
async def guarded(path, read_usage, nodes=0):
    guard, data, log = DiskSpace(read_usage, 0), open_disk(path / "data"), open_disk(path / "log")
    guard.reserve_for(data, log, nodes=nodes)
    try:
        yield guard, data
    finally:
        await guard.close()
        await data.close()
        await log.close()


@pytest.mark.parametrize("size", [900, MIB], ids=["batch file", "own file"])
def test_writes_to_files_prompt_a_check_of_the_watermark(tmp_path, size):
    async def main():
        async with guarded(tmp_path, lambda: DiskUsage(4, 100)) as (guard, disk):
            await disk.sync([(b"small", b"")])
            assert guard.has_disk_space
            await disk.sync([(b"%d" % at, bytes(size)) for at in range(0, MIB, size)])
            assert not guard.has_disk_space
            assert "below the reserve for compactions" in guard.warnings[0]

    asyncio.run(main())


@pytest.mark.parametrize(("nodes", "copies"), [(0, 1), (1, 1), (3, 3)])
def test_reserve_counts_the_wal_twice_and_tables_once_for_each_node(tmp_path, nodes, copies):
    async def main():
        async with guarded(tmp_path, lambda: DiskUsage(AMPLE_BYTES - 1, 1 << 40), nodes) as parts:
            guard, disk = parts

            def measured_mib():
                guard.check()
                own = (guard.watermark_bytes() - nodes * REPLICATION_BYTES) / copies
                return (own - PENDING_BYTES) / MIB

            await disk.sync([(os.urandom(200), b"") for _ in range(10_000)])
            assert 3.5 < measured_mib() < 5
            await disk.space.flush_in_background()
            assert 2 <= measured_mib() < 3

    asyncio.run(main())


@pytest.mark.parametrize(
    ("free", "total", "accepts"), [(0, 0, True), (9, 900, False), (500, 900, True)]
)
def test_reserve_includes_inodes(tmp_path, free, total, accepts):
    async def main():
        usage = DiskUsage(AMPLE_BYTES, AMPLE_BYTES, free, total)
        async with guarded(tmp_path, lambda: usage) as (guard, _):
            assert guard.check_before_write() is accepts

    asyncio.run(main())


def test_full_store_reclaims_until_it_has_space(tmp_path, monkeypatch):
    monkeypatch.setattr(disk_space, "CHECK_SECONDS", 0)
    free = [AMPLE_BYTES, 0, 0, 0, 0]

    async def main():
        async with guarded(tmp_path, lambda: DiskUsage(free[-1], AMPLE_BYTES)) as (guard, disk):
            monkeypatch.setattr(disk, "reclaim", free.pop)
            assert not guard.check_before_write()
            for _ in range(20):
                await asyncio.sleep(0)
            assert guard.check_before_write()
            assert free == [AMPLE_BYTES]

    asyncio.run(main())


def test_nodes_beside_each_other_share_a_volume(tmp_path):
    for name in ("n1", "n2"):
        (tmp_path / name / "log").mkdir(parents=True)
        (tmp_path / name / "log" / "CURRENT").touch()
    (tmp_path / "cluster.yaml").touch()
    (tmp_path / "other").mkdir()
    assert nodes_on_volume(tmp_path / "n1") == 2
