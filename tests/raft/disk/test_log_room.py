"""Tests for WAL preallocation on real LevelDB."""

import asyncio
import errno
import os
from pathlib import Path

import pytest

from raft.disk import preallocation
from raft.disk.leveldb import LOG_OPTIONS, LevelDB
from raft.disk.preallocation import PREALLOCATE_BYTES, WalPreallocator, newest_wal
from tests.support.storage import rows_in


@pytest.mark.long
@pytest.mark.parametrize("size", [1_000, 10_000, 100_000, 3 * PREALLOCATE_BYTES])
def test_writes_to_preallocated_wal_survive_reopen(tmp_path: Path, size: int) -> None:
    """Writes cross the end of the preallocated space, block boundaries and a switch of WAL."""
    written = [(b"%06d" % number, os.urandom(size)) for number in range(20_000_000 // size // 10)]

    async def main() -> None:
        disk = LevelDB.create(tmp_path, LOG_OPTIONS)
        for row in written:
            await disk.sync([row])
        await disk.close()

    asyncio.run(main())

    assert rows_in(tmp_path) == written
    assert rows_in(tmp_path) == written


@pytest.mark.long
def test_wal_file_is_extended_rarely(tmp_path: Path) -> None:
    """Each extension makes the next sync wait for the file system's journal."""
    lengths: dict[int, None] = {}

    async def main() -> None:
        disk = LevelDB.create(tmp_path, LOG_OPTIONS)
        for number in range(2_000):
            await disk.sync([(b"%d" % number, b"v" * 200)])
            log = newest_wal(tmp_path)
            assert log is not None
            lengths[log.stat().st_size] = None
        await disk.close()

    asyncio.run(main())

    assert 2 <= len(lengths) <= 5, lengths
    log = newest_wal(tmp_path)
    assert log is not None
    assert log.read_bytes().endswith(b"v"), "a clean close must release the unused space"


@pytest.mark.parametrize(("flags", "works"), [(0, True), (os.O_APPEND, False)])
def test_no_preallocation_for_wal_opened_in_append_mode(
    tmp_path: Path, flags: int, works: bool
) -> None:
    """In append mode, records would be written after the preallocated zeros and be lost."""
    log = tmp_path / "000003.log"
    handle = os.open(log, os.O_WRONLY | os.O_CREAT | flags)
    os.write(handle, b"record")

    WalPreallocator(tmp_path, lambda: True).reserve(1)
    os.write(handle, b" and another")
    os.close(handle)

    assert log.read_bytes().rstrip(b"\0") == b"record and another"
    assert (log.stat().st_size > PREALLOCATE_BYTES) is works


def test_no_preallocation_for_wal_not_open_in_this_process(tmp_path: Path) -> None:
    log = tmp_path / "000003.log"
    log.write_bytes(b"record")

    WalPreallocator(tmp_path, lambda: True).reserve(1)

    assert log.read_bytes() == b"record"


def test_preallocation_on_full_disk_does_not_fail(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def full(*_: object) -> int:
        raise OSError(errno.ENOSPC, "No space left on device")

    with (tmp_path / "000003.log").open("wb"):  # keep it open, as LevelDB does
        monkeypatch.setattr(preallocation.os, "pwrite", full)
        WalPreallocator(tmp_path, lambda: True).reserve(1)
