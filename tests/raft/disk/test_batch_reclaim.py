"""Tests when a database rewrites its batch files, flushes for them and deletes them."""

import asyncio
import shutil
from itertools import repeat
from math import inf
from types import SimpleNamespace
from unittest.mock import AsyncMock, Mock, patch

import pytest

from raft.disk import leveldb, leveldb_opening, leveldb_point_reads, leveldb_writers
from raft.disk.large_values import batch_index, rewriter
from raft.disk.large_values.store import LargeValues
from raft.disk.leveldb_space import FLUSH_SPARE_BYTES, CompactionDeferred
from tests.support.batch_files import (
    ALL,
    batch_files,
    database,
    deletes,
    open_disk,
    rewrite,
    rows,
    settle,
    store,
)


def test_database_flushes_once_enough_was_written_to_files(tmp_path, monkeypatch):
    monkeypatch.setattr(leveldb_writers, "UNFLUSHED_BYTES_MAX", 400)

    async def main():
        async with database(tmp_path) as disk:
            for tables in (0, 1):
                await store(disk, rows([2 * tables, 2 * tables + 1]))
                assert len(disk.live_tables()) == tables

            disk.can_create_files = lambda: False
            await store(disk, rows(range(4, 8)))
            assert len(disk.live_tables()) == 1

    asyncio.run(main())


def test_database_flushes_once_enough_files_are_retired(tmp_path, monkeypatch):
    monkeypatch.setattr(leveldb_writers, "DEAD_BYTES_MAX", 400)

    async def main():
        async with database(tmp_path, rows([0, 1]), rows([2, 3])) as disk:
            await store(disk, deletes([0, 1]))
            assert len(batch_files(disk.path)) == 2
            await store(disk, deletes([2, 3]))
            assert not batch_files(disk.path)

    asyncio.run(main())


def test_reopened_log_syncs_its_rewrites_and_neither_merges_nor_flushes(tmp_path, monkeypatch):
    monkeypatch.setattr(batch_index, "SMALL_FILES_MAX", 1)
    monkeypatch.setattr(leveldb_writers, "DEAD_BYTES_MAX", 0)
    monkeypatch.setattr(leveldb_point_reads, "QUIET_SECONDS", inf)  # Gets then share an iterator.
    monkeypatch.setattr(leveldb_point_reads, "ITERATOR_SECONDS", 3600)

    async def main():
        disk = open_disk(tmp_path / "log")
        for batch in (rows([0, 1]), rows([2, 3]), deletes([0])):
            await disk.sync(list(batch.items()))
        await settle(disk)
        await disk.close()
        _, full = batch_files(disk.path)

        disk = open_disk(disk.path, is_log=True)
        tables, value = disk.live_tables(), disk.get(b"0001")
        await rewrite(disk, everything=True)
        await settle(disk)
        assert batch_files(disk.path) == [full]
        assert (disk.space.rewrites, disk.live_tables()) == (2, tables)
        assert disk.get(b"0001") == value
        await disk.close()

    asyncio.run(main())


def test_periodic_check_chooses_only_settled_files(tmp_path):
    async def main():
        async with database(tmp_path, rows([0, 1]), rows([2, 3]), deletes([0])) as disk:
            for everything, count in ((False, 0), (False, 1), (True, 2)):
                assert len(await disk.space.choose_files(everything=everything)) == count

    asyncio.run(main())


def test_rewrites_wait_for_snapshots_and_for_a_usable_directory(tmp_path):
    async def check_deferred(disk, reason):
        with pytest.raises(CompactionDeferred, match=reason):
            await disk.space.rewrite_files(await disk.space.choose_files(everything=True))
        disk.reclaim()
        await settle(disk)
        assert disk.space.dead_file_bytes == 100

    async def main():
        async with database(tmp_path, rows([0, 1])) as disk:
            snapshot = disk.snapshot()
            disk.write([(b"0000", None)])
            disk.reclaim()
            await check_deferred(disk, "still reads the old data")
            snapshot.close()

            disk.can_create_files = lambda: False
            await check_deferred(disk, "not writable")

    asyncio.run(main())


@pytest.mark.parametrize("has_file", [True, False])
def test_low_space_submits_the_deletes_that_may_free_a_file(tmp_path, monkeypatch, has_file):
    async def main():
        async with database(tmp_path, rows([0, 1] if has_file else [0])) as disk:
            monkeypatch.setattr(disk._reclaimer, "reclaim", lambda: None)
            disk.write([(b"0000", None)])
            disk.reclaim()

            assert len(disk._buffer) == (0 if has_file else 1)

    asyncio.run(main())


def test_opening_syncs_the_directory_after_leveldb_has_renamed_its_files(tmp_path, monkeypatch):
    async def main():
        await open_disk(tmp_path / "db").close()
        current, synced = tmp_path / "db" / "CURRENT", []
        monkeypatch.setattr(
            leveldb_opening,
            "sync_directory",
            lambda path: synced.append((path, current.read_text())),
        )

        await open_disk(current.parent).close()

        assert synced == [(current.parent, current.read_text())]

    asyncio.run(main())


def test_closing_database_starts_no_rewrite(tmp_path):
    async def main():
        async with database(tmp_path, rows([0, 1])) as disk:
            disk.write(list(deletes([0, 1]).items()))
            disk.buffered.submit()
        assert disk.space.dead_file_bytes == 200

    asyncio.run(main())


def test_spare_space_excludes_what_a_flush_needs(tmp_path, monkeypatch):
    async def main():
        async with database(tmp_path) as disk:
            await store(disk, rows([0]))
            disk.write(list(rows([1]).items()))
            (wal,) = disk.path.glob("*.log")
            (disk.path / "000001.log").write_bytes(wal.read_bytes())  # as during a flush
            usage = SimpleNamespace(
                free=2 * (wal.stat().st_size + disk._buffer.bytes) + FLUSH_SPARE_BYTES
            )
            monkeypatch.setattr(shutil, "disk_usage", lambda _: usage)
            await disk.space.check_free_space()

            usage.free -= 1
            with pytest.raises(CompactionDeferred, match="1 MiB more"):
                await disk.space.check_free_space()

    asyncio.run(main())


def test_rewrite_flushes_only_to_gain_the_space_of_earlier_steps(tmp_path, monkeypatch):
    monkeypatch.setattr(rewriter, "STEP_FILES", 1)

    async def main():
        async with database(tmp_path, rows([0, 1]), rows([2, 3]), deletes([0, 2])) as disk:
            space, (first, _) = disk.space, batch_files(disk.path)
            files = await space.choose_files(everything=True)
            assert await space.rewrite_files(files) == 100

            space.spare_bytes = lambda: -1
            with pytest.raises(CompactionDeferred, match="more free disk space"):
                await space.rewrite_files(files)
            assert first.exists()

            space.spare_bytes = lambda: 0 if first.exists() else 100
            assert await space.rewrite_files(files) == 100
            assert dict(disk.range(*ALL)) == rows([1, 3])

    asyncio.run(main())


@pytest.mark.parametrize("is_removing", [True, False])
def test_rewrite_that_does_not_fit_waits_for_running_deletions(tmp_path, monkeypatch, is_removing):
    async def main():
        async with database(tmp_path, rows([0, 1]), deletes([0])) as disk:
            monkeypatch.setattr(LargeValues, "is_removing", is_removing)
            space = disk.space
            space.spare_bytes, space.flush = lambda: 0, AsyncMock()

            with pytest.raises(CompactionDeferred):
                await space.rewrite_files(await space.choose_files(everything=True))
            assert space.flush.called == is_removing

    asyncio.run(main())


@pytest.mark.parametrize("state", ["due", "flushed", "flushing", "failed", "full", "closing"])
def test_low_space_starts_a_flush_only_if_that_can_free_a_file(tmp_path, state):
    async def main():
        async with database(tmp_path, rows([0, 1])) as disk:
            await store(disk, deletes([0, 1]))
            if state == "flushed":
                await disk.flush()
            elif state == "failed":
                disk.abort(OSError("injected"))

            with (
                patch.object(disk.buffered, "_flush", object() if state == "flushing" else None),
                patch.object(disk.space, "is_exhausted", side_effect=[False, state == "full"]),
                patch.object(disk._reclaimer, "is_closing", state == "closing"),
                patch.object(disk._worker, "submit", lambda job, done: done(job())),
                patch.object(disk.buffered, "_begin_flush") as begin_flush,
                patch.object(disk._reclaimer, "reclaim") as compact_tables,
            ):
                disk.reclaim()
            assert begin_flush.called == (state == "due")
            assert compact_tables.called

    asyncio.run(main())


def test_timer_that_fires_just_before_closing_starts_no_flush(tmp_path):
    async def main():
        async with database(tmp_path, rows([0, 1])) as disk:
            await store(disk, deletes([0, 1]))

        disk.buffered.flush_obsolete_files(at_once=True)
        assert disk.buffered._flush is None

    asyncio.run(main())


def test_buffer_stays_in_memory_if_the_disk_is_exhausted_or_unreadable(tmp_path):
    async def main():
        async with database(tmp_path, rows([0, 1])) as disk:
            disk.write([(b"0000", None)])
            size = disk._buffer.bytes
            for free, buffered in ((OSError(), 1), (size, 1), (size + 1, 0)):
                disk.space._free_bytes = Mock(side_effect=repeat(free))
                disk.reclaim_files()
                assert len(disk._buffer) == buffered

    asyncio.run(main())


def test_growth_is_announced_at_intervals_that_include_the_files(tmp_path, monkeypatch):
    monkeypatch.setattr(leveldb, "GROWTH_BYTES", 1000)

    async def main():
        async with database(tmp_path) as disk:
            disk.on_growth = Mock()
            for in_tables, in_files, calls in ((500, 499, 0), (500, 500, 1), (999, 1000, 1)):
                disk.space.written, disk.large_values.written_bytes = in_tables, in_files
                disk._after_batch()
                assert disk.on_growth.call_count == calls

            disk.on_growth = None
            disk.space.written += 1
            disk._after_batch()

    asyncio.run(main())


def test_snapshot_keeps_a_file_that_is_written_while_it_is_taken(tmp_path):
    async def main():
        async with database(tmp_path) as disk:
            take_snapshot = disk._db.raw_iterator

            def write_and_take_snapshot(**options):
                disk.buffered.write_batch(rows([0, 1]).items())
                return take_snapshot(**options)

            racing = Mock(wraps=disk._db, raw_iterator=write_and_take_snapshot)
            with patch.object(disk, "_db", racing):
                snapshot = disk.snapshot()
            await store(disk, deletes([0, 1]))
            await disk.space.flush()

            assert dict(snapshot.range(*ALL)) == rows([0, 1])
            snapshot.close()

    asyncio.run(main())
