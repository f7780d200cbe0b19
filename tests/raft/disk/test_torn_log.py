"""Tests for torn writes in the WAL after a power failure, on real LevelDB.

As in google/leveldb#251, the file has the expected length, but pages of its last record are zeros.
"""

import asyncio
from collections.abc import Callable
from pathlib import Path
from random import Random

import pytest

from raft.disk import leveldb_files
from raft.disk.leveldb import LOG_OPTIONS, LevelDB
from raft.disk.leveldb_files import PART_BYTES_MIN, SECTOR_BYTES, SET_ASIDE, torn_tail_offset
from raft.errors import DataUnusable
from tests.support.storage import rows_in

PAGE_BYTES = 4096


def noise(size: int) -> bytes:
    """Return arbitrary bytes without zeros, which `size_of_log` would take for free space."""
    return Random(size).randbytes(size).replace(b"\0", b"\1")


SMALL = [(b"key %d" % n, noise(100)) for n in range(5)]


def size_of_log(path: Path) -> int:
    """Return the size up to the end of the last record, excluding preallocated space."""
    (log,) = path.glob("*.log")
    return len(log.read_bytes().rstrip(b"\0"))


def write_wal(path: Path, last: int) -> tuple[Path, int]:
    """Write five small rows, then one of `last` bytes. Return the WAL and the last row's offset."""

    async def main() -> int:
        disk = LevelDB.create(path, LOG_OPTIONS)
        for row in SMALL:
            await disk.sync([row])
        before = size_of_log(path)
        await disk.sync([(b"last", noise(last))])
        await disk.close()
        return before

    before = asyncio.run(main())
    (log,) = path.glob("*.log")
    return log, before


def lose(log: Path, page: int) -> None:
    data = bytearray(log.read_bytes())
    end = min((page + 1) * PAGE_BYTES, len(data))
    data[page * PAGE_BYTES : end] = bytes(end - page * PAGE_BYTES)
    log.write_bytes(data)


@pytest.mark.parametrize("lost", [[1], [3], [1, 2, 3, 4], [4], [2, 3, 9], [8], [24]])
def test_hole_in_unsynced_record_loses_only_that_record(tmp_path: Path, lost: list[int]) -> None:
    """Pages 8, 16 and 24 each start a block, and so a fragment of the record with its own
    header."""
    log, _ = write_wal(tmp_path, 100_000)
    for page in lost:
        lose(log, page)

    assert rows_in(tmp_path) == SMALL
    assert rows_in(tmp_path) == SMALL
    assert (tmp_path / SET_ASIDE / log.name).stat().st_size > 100_000, (
        "the WAL must be kept for inspection"
    )


def test_failed_tail_truncation_is_undone_without_rewriting_wal(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Rewriting the WAL would briefly leave it empty, putting all synced records at risk."""
    log, _ = write_wal(tmp_path, 20_000)
    lose(log, 2)
    damaged = log.read_bytes()
    monkeypatch.setattr(Path, "write_bytes", None)

    with pytest.raises(KeyboardInterrupt), leveldb_files.truncate_torn_tail(tmp_path, Exception()):
        assert log.stat().st_size < PAGE_BYTES
        raise KeyboardInterrupt

    assert log.read_bytes() == damaged


def test_lost_start_of_last_record_loses_only_that_record(tmp_path: Path) -> None:
    log, before = write_wal(tmp_path, 100_000)
    data = bytearray(log.read_bytes())
    data[before:PAGE_BYTES] = bytes(PAGE_BYTES - before)
    log.write_bytes(data)

    assert rows_in(tmp_path) == SMALL


def flip(log: Path, before: int) -> None:
    data = bytearray(log.read_bytes())
    data[before // 2] ^= 1
    log.write_bytes(data)


def flip_and_lose(log: Path, before: int) -> None:
    flip(log, before)
    lose(log, 2)


@pytest.mark.parametrize("harm", [flip, flip_and_lose])
def test_a_damaged_record_that_had_been_synced_is_refused(
    tmp_path: Path, harm: Callable[[Path, int], None]
) -> None:
    log, before = write_wal(tmp_path, 20_000)
    harm(log, before)
    damaged = log.read_bytes()

    with pytest.raises(DataUnusable, match=r"[Cc]orruption|checksum"):
        rows_in(tmp_path)
    assert log.read_bytes() == damaged, "the WAL must be left unchanged"


def test_hole_before_intact_record_is_not_a_torn_tail(tmp_path: Path) -> None:
    """The damaged record was synced before the next was written, so it was reported as durable."""

    async def main() -> None:
        disk = LevelDB.create(tmp_path, LOG_OPTIONS)
        await disk.sync([(b"a", noise(50_000))])
        await disk.sync([(b"b", b"1")])
        await disk.close()

    asyncio.run(main())
    (log,) = tmp_path.glob("*.log")
    lose(log, 3)

    assert torn_tail_offset(log.read_bytes()) is None
    with pytest.raises(DataUnusable):
        rows_in(tmp_path)


def test_record_missing_any_sector_is_a_torn_tail(tmp_path: Path) -> None:
    """Records are written into preallocated space, so the file's length cannot reveal a torn
    one."""
    log, before = write_wal(tmp_path, 2_000)
    whole = log.read_bytes() + bytes(100_000)
    first = -(-before // SECTOR_BYTES)

    for sector in range(first, (before + 2_000) // SECTOR_BYTES + 1):
        data = bytearray(whole)
        data[sector * SECTOR_BYTES : (sector + 1) * SECTOR_BYTES] = bytes(SECTOR_BYTES)
        log.write_bytes(data)
        assert torn_tail_offset(bytes(data)) == before, sector
    assert rows_in(tmp_path) == SMALL


def test_record_truncated_at_any_offset_is_a_torn_tail(tmp_path: Path) -> None:
    """This happens if the process is killed during the write, or if the disk is full."""
    log, before = write_wal(tmp_path, 2_000)
    whole = log.read_bytes()

    for written in range(before, len(whole) - PART_BYTES_MIN, 7):
        data = whole[:written] + bytes(100_000)
        assert torn_tail_offset(data) in (before, None if written == before else before), written
        log.write_bytes(data)
        if written % 11 == 0:
            assert rows_in(tmp_path) == SMALL


def test_bit_flip_in_last_synced_record_is_refused(tmp_path: Path) -> None:
    """All of the record's sectors are present, and a power failure does not flip bits."""
    log, before = write_wal(tmp_path, 2_000)
    data = bytearray(log.read_bytes())
    data[before + 1_000] ^= 1
    log.write_bytes(data)

    with pytest.raises(DataUnusable):
        rows_in(tmp_path)
