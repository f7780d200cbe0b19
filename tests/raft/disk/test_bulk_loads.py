"""Tests that small values go into batch files only while a large database is being loaded."""

import asyncio
from dataclasses import replace
from pathlib import Path

import pytest

from raft.disk import bulk_loads
from raft.disk.bulk_loads import LoadDetector
from raft.disk.leveldb import DATA_OPTIONS
from raft.disk.leveldb_options import MIB
from tests.support.batch_files import (
    ALL,
    batch_files,
    deletes,
    file_bytes,
    open_disk,
    rewrite,
    rows,
    store,
)

OPTIONS = replace(DATA_OPTIONS, batch_file_bytes=1000)
BATCH = rows(range(20), 500)


def test_a_slow_writer_is_never_a_load() -> None:
    detector = LoadDetector()
    assert not any(detector.record(8 * MIB, 8.0 * batch) for batch in range(1000))


def test_a_load_starts_after_a_few_batches_and_ends_soon_however_long_it_was() -> None:
    detector = LoadDetector()
    verdicts = [detector.record(8 * MIB, float(second)) for second in range(1000)]

    assert verdicts == [False] * 4 + [True] * 996
    assert detector.record(100, 1030.0)
    assert not detector.record(100, 1032.0)


def test_idle_time_does_not_delay_the_next_load() -> None:
    assert LoadDetector().record(32 * MIB, 1e6)


@pytest.mark.parametrize(
    ("is_fast", "is_large", "value_bytes", "has_file"),
    [
        (True, True, 256, True),
        (True, True, 255, False),
        (True, False, 500, False),
        (False, True, 500, False),
    ],
)
def test_small_values_get_a_file_only_during_a_load_of_a_large_database(
    tmp_path: Path, monkeypatch, is_fast: bool, is_large: bool, value_bytes: int, has_file: bool
) -> None:
    monkeypatch.setattr(bulk_loads, "EXCESS_BYTES", 1000 if is_fast else MIB)
    monkeypatch.setattr(bulk_loads, "TABLE_BYTES_MIN", 5000 if is_large else MIB)
    newer = rows(range(10, 30), value_bytes)

    async def main() -> None:
        disk = open_disk(tmp_path / "db", OPTIONS)
        await store(disk, BATCH)
        await disk.flush()
        assert not batch_files(disk.path)
        await store(disk, newer)
        await disk.flush()
        await disk.close()

        disk = open_disk(tmp_path / "db", OPTIONS)
        assert bool(batch_files(disk.path)) == has_file
        assert dict(disk.range(*ALL)) == BATCH | newer
        await disk.close()

    asyncio.run(main())


def test_after_the_load_a_rewrite_keeps_small_values_in_a_file(tmp_path: Path, monkeypatch) -> None:
    """A rewrite reserves space for one copy. In LevelDB, the WAL and a table would need two."""
    monkeypatch.setattr(bulk_loads, "TABLE_BYTES_MIN", 0)

    async def main() -> None:
        disk = open_disk(tmp_path / "db", OPTIONS)
        with monkeypatch.context() as patch:
            patch.setattr(bulk_loads, "EXCESS_BYTES", 1000)
            await store(disk, BATCH)
        await store(disk, deletes(range(10)) | rows(range(20, 40), 500))
        assert len(batch_files(disk.path)) == 1

        await rewrite(disk, everything=True)

        assert 10 * 500 < await file_bytes(disk) < 11 * 500
        assert dict(disk.range(*ALL)) == rows(range(10, 40), 500)
        await disk.close()

    asyncio.run(main())
