"""Tests batch files with little disk space, few descriptors, brief runs and open snapshots."""

import asyncio
import errno
import os
import shutil
from dataclasses import replace
from types import SimpleNamespace

import pytest

from raft.disk.integrity.value_files import ValueFiles
from raft.disk.large_values import batch_index, references
from raft.disk.large_values import store as value_store
from raft.disk.large_values.batch_format import MAGIC
from raft.disk.leveldb_options import MIB
from raft.disk.preallocation import newest_wal
from raft.errors import StorageFailed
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


def set_free_bytes(monkeypatch, free: int) -> None:
    monkeypatch.setattr(shutil, "disk_usage", lambda _: SimpleNamespace(free=free))


def run_out_of_descriptors(path, *_):
    raise OSError(errno.EMFILE, os.strerror(errno.EMFILE), str(path))


def test_short_runs_do_not_accumulate_dead_files(tmp_path):
    async def run_once():
        disk = open_disk(tmp_path / "db")
        disk.write(list(rows(range(8)).items()))
        await disk.flush()
        await disk.close()

    for _ in range(3):
        asyncio.run(run_once())
    assert len(batch_files(tmp_path / "db")) == 1


def test_snapshots_keep_only_the_files_that_existed_when_they_were_taken(tmp_path):
    async def main():
        async with database(tmp_path, rows(range(8)), rows(range(8, 16))) as disk:
            older = disk.snapshot()
            await store(disk, rows(range(8), 101))
            newer = disk.snapshot()
            for size in (102, 103, 104):
                await store(disk, rows(range(16), size))
            await file_bytes(disk)
            assert len(batch_files(disk.path)) == 4
            assert dict(newer.range(*ALL)) == rows(range(16)) | rows(range(8), 101)

            newer.close()
            await file_bytes(disk)
            assert len(batch_files(disk.path)) == 3
            assert dict(older.range(*ALL)) == rows(range(16))

            older.close()
            await file_bytes(disk)
            assert len(batch_files(disk.path)) == 1

    asyncio.run(main())


def test_file_that_a_snapshot_keeps_is_not_copied(tmp_path, monkeypatch):
    monkeypatch.setattr(batch_index, "URGENT_DEAD_BYTES", 0)

    async def main():
        async with database(tmp_path, rows(range(8))) as disk:
            before, snapshot = await file_bytes(disk), disk.snapshot()
            await store(disk, deletes(range(5)))
            assert await file_bytes(disk) == before
            snapshot.close()
            await store(disk, {b"other": b""})
            assert await file_bytes(disk) < before

    asyncio.run(main())


def test_file_that_only_seems_dead_does_not_block_dead_ones_on_a_full_disk(tmp_path, monkeypatch):
    async def main():
        async with database(tmp_path, rows(range(20)), rows(range(20, 28))) as disk:
            first, _ = batch_files(disk.path)
            sampled = dict.fromkeys(sorted(disk.large_values.batch_files.samples))
            set_free_bytes(monkeypatch, 2 * MIB)
            await store(disk, sampled)
            await file_bytes(disk)
            assert batch_files(disk.path) == [first]
            assert dict(disk.range(*ALL)).keys() == rows(range(20)).keys() - sampled.keys()
            await store(disk, deletes(range(20)))
            assert await file_bytes(disk) == 0

    asyncio.run(main())


def test_copied_file_is_deleted_at_once_if_space_is_short(tmp_path, monkeypatch):
    async def main():
        async with database(tmp_path, rows(range(8)), deletes(range(4))) as disk:
            (copied,) = batch_files(disk.path)
            set_free_bytes(monkeypatch, 50 * MIB)
            await rewrite(disk, everything=True)
            await settle(disk)
            assert not copied.exists()

    asyncio.run(main())


def test_reclaiming_starts_no_flush_that_would_fill_the_disk(tmp_path, monkeypatch):
    async def main():
        async with database(tmp_path, rows(range(8))) as disk:
            await store(disk, deletes(range(8)) | rows(range(100, 200), size=19))
            wal = newest_wal(disk.path)
            set_free_bytes(monkeypatch, 10)
            disk.reclaim()
            await settle(disk)
            await settle(disk)
            assert newest_wal(disk.path) == wal

    asyncio.run(main())


@pytest.mark.parametrize("fault", [run_out_of_descriptors, shutil.rmtree])
def test_batch_stays_in_leveldb_if_its_directory_cannot_be_opened(tmp_path, monkeypatch, fault):
    sync_directory = value_store.sync_directory

    def sync_after_fault(directory):
        fault(directory)
        sync_directory(directory)

    async def main():
        async with database(tmp_path, rows(range(8))) as disk:
            assert await file_bytes(disk) == 0
            assert dict(disk.range(*ALL)) == rows(range(8))

    monkeypatch.setattr(value_store, "sync_directory", sync_after_fault)
    asyncio.run(main())


def test_failed_sync_of_the_directory_fails_the_database(tmp_path, monkeypatch):
    def fail(_):
        raise OSError(errno.EIO, os.strerror(errno.EIO))

    async def main():
        async with database(tmp_path) as disk:
            with pytest.raises(StorageFailed):
                await disk.sync(list(rows(range(8)).items()))

    monkeypatch.setattr(value_store, "sync_directory", fail)
    asyncio.run(main())


@pytest.mark.parametrize(("module", "name"), [(references, "read_range"), (shutil, "disk_usage")])
def test_rewrite_waits_for_a_free_descriptor(tmp_path, monkeypatch, module, name):
    monkeypatch.setattr(batch_index, "URGENT_DEAD_BYTES", 0)

    async def main():
        async with database(tmp_path, rows(range(8))) as disk:
            with monkeypatch.context() as patch:
                patch.setattr(module, name, run_out_of_descriptors)
                await store(disk, deletes(range(7)))
            await rewrite(disk, everything=True)
            assert await file_bytes(disk) == 0

    asyncio.run(main())


def test_compaction_moves_values_into_the_tables_once_compression_is_on(tmp_path):
    async def main():
        async with database(tmp_path, rows(range(8))):
            pass
        async with database(tmp_path, options=replace(SMALL, compression="snappy")) as disk:
            await rewrite(disk, everything=True)
            assert await file_bytes(disk) == 0
            assert dict(disk.range(*ALL)) == rows(range(8))

    asyncio.run(main())


def test_alarm_ends_if_a_file_is_restored_with_its_modification_time(tmp_path):
    async def main():
        async with database(tmp_path, rows(range(8)), deletes([7])) as disk:
            (file,), checks = batch_files(disk.path), ValueFiles(disk, disk)
            flip_bit(file, len(MAGIC))
            await rewrite(disk, everything=True)
            assert list(checks.inspect(thorough=True))
            flip_bit(file, len(MAGIC))
            assert not list(checks.inspect(thorough=True))

    asyncio.run(main())


def test_restored_file_can_be_restored_again(tmp_path):
    async def main():
        async with database(tmp_path, rows(range(8))) as disk:
            (file,), checks = batch_files(disk.path), ValueFiles(disk, disk)
            for _ in range(2):
                file.unlink()
                (damage,) = checks.inspect(thorough=False)
                damage.repair()
                assert not list(checks.inspect(thorough=True))

    asyncio.run(main())
