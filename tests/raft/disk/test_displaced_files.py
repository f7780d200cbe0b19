"""Tests for a database whose directory or WAL was moved by another program."""

import shutil
from pathlib import Path

import pytest

from raft.disk import missing_wal
from raft.disk.leveldb import LOG_OPTIONS, LevelDB
from raft.disk.records import WRITE_NUMBER_KEY, encode_number
from raft.errors import DataUnusable
from tests.support.steady_loop import run_steadily

LARGE = {b"large": b"x" * 500_000}
BATCH = {b"row %d" % number: b"y" * 4000 for number in range(500)}


@pytest.mark.parametrize("rows", [LARGE, BATCH], ids=["large", "batch"])
def test_values_are_not_written_to_a_directory_that_took_the_databases_place(
    tmp_path: Path, rows: dict[bytes, bytes]
) -> None:
    path, moved = tmp_path / "db", tmp_path / "moved"

    async def main() -> None:
        disk = LevelDB.create(path, LOG_OPTIONS, on_failure=lambda _: None)
        path.rename(moved)
        path.mkdir()
        await disk.sync(list(rows.items()))
        await disk.close()
        assert list(path.iterdir()) == []

        disk = LevelDB.open(moved, LOG_OPTIONS, trust_log=True)
        assert {key: disk.get(key) for key in rows} == rows
        await disk.close()

    run_steadily(main())


@pytest.mark.parametrize("rows", [LARGE, BATCH], ids=["large", "batch"])
def test_values_survive_a_move_of_the_directory_just_before_their_file_is_created(
    tmp_path: Path, rows: dict[bytes, bytes]
) -> None:
    path, moved = tmp_path / "db", tmp_path / "moved"

    async def main() -> None:
        disk = LevelDB.create(path, LOG_OPTIONS, on_failure=lambda _: None)
        check = disk.large_values.is_in_place

        def check_then_move() -> bool:
            if is_in_place := check():
                path.rename(moved)
                path.mkdir()
            return is_in_place

        disk.large_values.is_in_place = check_then_move
        await disk.sync(list(rows.items()))
        await disk.close()

        disk = LevelDB.open(moved, LOG_OPTIONS, trust_log=True)
        assert {key: disk.get(key) for key in rows} == rows
        await disk.close()

    run_steadily(main())


def test_a_missing_wal_is_refused_only_if_the_tables_lack_its_writes(tmp_path: Path) -> None:
    path = tmp_path / "log"

    async def write() -> None:
        disk = LevelDB.create(path, LOG_OPTIONS, on_failure=lambda _: None)
        await disk.sync([(WRITE_NUMBER_KEY, encode_number(WRITE_NUMBER_KEY, 1))])
        await disk.flush_now()
        await disk.sync([(WRITE_NUMBER_KEY, encode_number(WRITE_NUMBER_KEY, 2))])
        await disk.close()

    run_steadily(write())
    assert not missing_wal.has_no_wal(path)
    for wal in path.glob("*.log"):
        shutil.move(wal, tmp_path)
    before = set(tmp_path.rglob("*"))

    assert missing_wal.has_no_wal(path)
    missing_wal.check_tables_suffice(path, promised=1)
    with pytest.raises(DataUnusable, match="put it back"):
        missing_wal.check_tables_suffice(path, promised=2)
    assert set(tmp_path.rglob("*")) == before
