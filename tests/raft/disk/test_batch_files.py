"""Tests when a batch gets a file, and how the file is measured, verified and freed."""

import asyncio
import os
import shutil
from dataclasses import replace
from random import Random
from types import SimpleNamespace

import pytest

from raft.disk.integrity.value_files import ValueFiles
from raft.disk.large_values import batch_index, open_files
from raft.disk.large_values.batch_format import MAGIC
from raft.disk.leveldb_space import CompactionDeferred
from raft.errors import DataUnusable, StorageFailed, Unavailable
from tests.support.batch_files import (
    ALL,
    SMALL,
    batch_files,
    database,
    deletes,
    file_bytes,
    flip_bit,
    open_disk,
    rewrite,
    rows,
    settle,
    store,
)
from tests.support.descriptors import open_descriptors


@pytest.mark.parametrize(
    ("count", "size", "compression", "files"),
    [
        (10, 20, None, 1),
        (9, 22, None, 0),
        (99, 19, None, 0),
        (2, 1000, None, 0),
        (10, 20, "snappy", 0),
    ],
)
def test_only_a_large_batch_of_medium_values_gets_a_file(tmp_path, count, size, compression, files):
    async def main():
        batch, options = rows(range(count), size), replace(SMALL, compression=compression)
        async with database(tmp_path, batch, options=options) as disk:
            assert len(batch_files(disk.path)) == files
            assert dict(disk.range(*ALL)) == batch

    asyncio.run(main())


def test_batch_stays_in_leveldb_if_no_file_can_be_created(tmp_path):
    async def main():
        async with database(tmp_path) as disk:
            (disk.path / "large").touch()
            await store(disk, rows(range(10)))
            assert dict(disk.range(*ALL)) == rows(range(10))

    asyncio.run(main())


def test_truncating_the_log_deletes_its_files_without_a_flush(tmp_path):
    async def main():
        async with database(tmp_path) as disk:
            for batch in (rows(range(8)), rows(range(8, 16)), deletes(range(15))):
                await disk.sync(list(batch.items()))
            await settle(disk)
            assert len(batch_files(disk.path)) == 1
            assert not list(disk.path.glob("*.ldb"))

    asyncio.run(main())


@pytest.mark.long
def test_random_overwrites_keep_the_files_within_bounds(tmp_path, monkeypatch):
    monkeypatch.setattr(batch_index, "URGENT_DEAD_BYTES", 0)
    rng = Random(1)

    async def main():
        loads = [rows(range(first, first + 50)) for first in range(0, 1000, 50)]
        async with database(tmp_path, *loads) as disk:
            live = await file_bytes(disk)
            for _ in range(80):
                await store(disk, rows(rng.sample(range(1000), 50)))
            assert await file_bytes(disk) < 2.5 * live
            for _ in range(2):  # The second check finds that the files have settled.
                await rewrite(disk)
            assert await file_bytes(disk) < 1.5 * live
            await rewrite(disk, everything=True)
            assert await file_bytes(disk) < 1.02 * live
            assert dict(disk.range(*ALL)) == rows(range(1000))

    asyncio.run(main())


def test_slow_writer_does_not_accumulate_small_files(tmp_path, monkeypatch):
    monkeypatch.setattr(batch_index, "SMALL_FILES_MAX", 3)

    async def main():
        async with database(tmp_path, *(rows([n, n + 1]) for n in range(0, 8, 2))) as disk:
            await settle(disk)
            assert len(batch_files(disk.path)) == 1
            assert dict(disk.range(*ALL)) == rows(range(8))

    asyncio.run(main())


def test_shard_sizes_and_dead_space_survive_a_restart(tmp_path):
    first, second = b"a" * 28, b"b" * 28
    kept, deleted = rows(range(20), prefix=first), rows(range(60), prefix=second)

    def sizes(disk):
        return [disk.large_values.size(shard, shard + b"\xff") for shard in (first, second)]

    async def main():
        async with database(tmp_path, kept | deleted, dict.fromkeys(deleted)) as disk:
            assert (sizes(disk), disk.space.dead_file_bytes) == ([2000, 6000], 6000)
        async with database(tmp_path) as disk:
            assert (sizes(disk), disk.space.dead_file_bytes) == ([2000, 6000], 6000)
            await rewrite(disk, everything=True)
            assert (sizes(disk), disk.space.dead_file_bytes) == ([2000, 0], 0)

    asyncio.run(main())


def test_full_disk_frees_dead_files_and_copies_nothing(tmp_path, monkeypatch):
    async def main():
        async with database(tmp_path, rows(range(8)), rows(range(8, 16))) as disk:
            _, partly_dead = batch_files(disk.path)
            with monkeypatch.context() as patch:
                patch.setattr(shutil, "disk_usage", lambda _: SimpleNamespace(free=100_000))
                await store(disk, deletes(range(9)))
                await file_bytes(disk)
                with pytest.raises(CompactionDeferred, match="more free disk space"):
                    await disk.space.rewrite_files(await disk.space.choose_files(everything=True))
                assert batch_files(disk.path) == [partly_dead]

            for _ in range(2):  # A node calls this once per second while it is below its watermark.
                disk.reclaim()
                await settle(disk)
            assert not partly_dead.exists()
            assert dict(disk.range(*ALL)) == rows(range(9, 16))

    asyncio.run(main())


@pytest.mark.parametrize("offset", [len(MAGIC), -1], ids=["value", "catalog"])
def test_damaged_file_is_reported_and_kept_until_it_is_restored(tmp_path, offset):
    async def main():
        async with database(tmp_path, rows(range(8)), deletes(range(1, 8))) as disk:
            (file,), checks = batch_files(disk.path), ValueFiles(disk, disk)
            flip_bit(file, offset)
            await rewrite(disk, everything=True)
            assert await file_bytes(disk) > 0
            assert [damage.path for damage in checks.inspect(thorough=False)] == [file]

            flip_bit(file, offset)
            os.utime(file, (1, 1))
            assert not list(checks.inspect(thorough=False))
            await rewrite(disk, everything=True)
            assert await file_bytes(disk) == 0
            assert dict(disk.range(*ALL)) == rows([0])

    asyncio.run(main())


def test_damaged_value_is_never_returned(tmp_path):
    async def main():
        async with database(tmp_path, rows(range(8))) as disk:
            (file,) = batch_files(disk.path)
            flip_bit(file, len(MAGIC))
            with pytest.raises(Unavailable):
                disk.get_from_any_thread(b"0000")
            for read in (
                lambda: disk.get(b"0000"),
                lambda: list(disk.range(*ALL)),
                lambda: disk.heads([ALL], 1, 1),
            ):
                with pytest.raises(StorageFailed, match=f"{file}: wrong length or checksum"):
                    read()

    asyncio.run(main())


@pytest.mark.parametrize(
    "damage",
    [os.unlink, lambda file: os.truncate(file, 100), lambda file: flip_bit(file, -1)],
    ids=["deleted", "truncated", "catalog"],
)
def test_startup_names_a_damaged_file_of_the_log(tmp_path, damage):
    async def main():
        async with database(tmp_path, rows(range(8))) as disk:
            (file,) = batch_files(disk.path)
        damage(file)
        with pytest.raises(DataUnusable, match=f"{file}: .*Restore the file"):
            open_disk(disk.path, is_log=True)

    asyncio.run(main())


def test_deleted_file_is_restored_while_it_is_open(tmp_path):
    async def main():
        async with database(tmp_path, rows(range(8))) as disk:
            shutil.rmtree(disk.path / "large")
            checks = ValueFiles(disk, disk)
            (damage,) = checks.inspect(thorough=False)
            damage.repair()
            assert not list(checks.inspect(thorough=True))
        async with database(tmp_path) as disk:
            assert dict(disk.range(*ALL)) == rows(range(8))

    asyncio.run(main())


def test_few_files_stay_open_and_no_deleted_one(tmp_path, monkeypatch):
    monkeypatch.setattr(open_files, "FILES_MAX", 2)

    def count_open(inodes):
        return sum(
            inode in inodes and mode == "-rw-------" for _, mode, inode in open_descriptors()
        )

    async def main():
        async with database(tmp_path, *(rows([n, n + 1]) for n in range(0, 8, 2))) as disk:
            assert dict(disk.range(*ALL)) == rows(range(8))
            inodes = {file.stat().st_ino for file in batch_files(disk.path)}
            assert count_open(inodes) == 2
            await store(disk, deletes([6, 7]))
            await file_bytes(disk)
            assert count_open(inodes) == 1
        assert count_open(inodes) == 0

    asyncio.run(main())
