"""Tests that the disk guards keep up with a bulk load, and free space once they reject writes."""

import asyncio

import pytest

from shardkv.datadir import reopen_reserve
from shardkv.datadir.disk_space import DiskSpace, DiskUsage
from shardkv.datadir.reopen_reserve import AMPLE_BYTES, ReopenReserve
from shardkv.limits import MIB
from tests.support.batch_files import open_disk


@pytest.mark.parametrize("size", [900, MIB], ids=["batch file", "own file"])
def test_writes_to_files_prompt_a_check_of_the_watermark(tmp_path, size):
    async def main():
        guard, disk = DiskSpace(lambda: DiskUsage(4, 100)), open_disk(tmp_path / "log")
        disk.on_growth = guard.check_after_writes
        try:
            await disk.sync([(b"small", b"")])
            assert guard.has_disk_space
            await disk.sync([(b"%d" % at, bytes(size)) for at in range(0, MIB, size)])
            assert not guard.has_disk_space
        finally:
            await disk.close()

    asyncio.run(main())


@pytest.mark.parametrize("is_closed", [False, True])
def test_full_store_reclaims_until_it_has_space_or_is_closed(tmp_path, monkeypatch, is_closed):
    monkeypatch.setattr(reopen_reserve, "CHECK_SECONDS", 0)
    monkeypatch.setattr(reopen_reserve, "CACHE_SECONDS", 0)
    free = [AMPLE_BYTES, 0, 0]

    async def main():
        reserve = ReopenReserve(
            tmp_path, lambda: DiskUsage(free[-1], AMPLE_BYTES), lambda: 0.0, free.pop
        )
        assert not reserve()
        if is_closed:
            reserve.close()
        for _ in range(10):
            await asyncio.sleep(0)
        assert len(free) == (3 if is_closed else 1)

    asyncio.run(main())
