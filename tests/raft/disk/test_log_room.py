"""Tests for WAL preallocation on real LevelDB."""

import asyncio
import errno
import os
from pathlib import Path

import pytest

from raft.disk import preallocation
from raft.disk.leveldb import LOG_OPTIONS, LevelDB
from raft.disk.preallocation import PREALLOCATE_BYTES, WalPreallocator, newest_log
from tests.support.storage import rows_in


@pytest.mark.slow
@pytest.mark.parametrize("size", [1_000, 10_000, 100_000, 3 * PREALLOCATE_BYTES])
def test_what_is_written_over_the_room_is_read_again(tmp_path: Path, size: int) -> None:
    """Past the end of the room, across blocks, into the next log: nothing is lost."""
    written = [(b"%06d" % number, os.urandom(size)) for number in range(20_000_000 // size // 10)]

    async def main() -> None:
        disk = LevelDB.create(tmp_path, LOG_OPTIONS)
        for row in written:
            await disk.sync([row])
        await disk.close()

    asyncio.run(main())

    assert rows_in(tmp_path) == written
    assert rows_in(tmp_path) == written


@pytest.mark.slow
def test_the_file_grows_once_in_many_writes(tmp_path: Path) -> None:
    """Each time that it does the sync waits for the file system's journal."""
    lengths: dict[int, None] = {}

    async def main() -> None:
        disk = LevelDB.create(tmp_path, LOG_OPTIONS)
        for number in range(2_000):
            await disk.sync([(b"%d" % number, b"v" * 200)])
            log = newest_log(tmp_path)
            assert log is not None
            lengths[log.stat().st_size] = None
        await disk.close()

    asyncio.run(main())

    assert 2 <= len(lengths) <= 5, lengths
    log = newest_log(tmp_path)
    assert log is not None
    assert log.read_bytes().endswith(b"v"), "a clean end gives back what was not used"


@pytest.mark.parametrize(("flags", "works"), [(0, True), (os.O_APPEND, False)])
def test_no_room_is_made_where_the_log_is_appended_to(
    tmp_path: Path, flags: int, works: bool
) -> None:
    """Behind the zeros its records would be lost."""
    log = tmp_path / "000003.log"
    handle = os.open(log, os.O_WRONLY | os.O_CREAT | flags)
    os.write(handle, b"record")

    WalPreallocator(tmp_path).take(1)
    os.write(handle, b" and another")
    os.close(handle)

    assert log.read_bytes().rstrip(b"\0") == b"record and another"
    assert (log.stat().st_size > PREALLOCATE_BYTES) is works


def test_a_log_that_nobody_here_has_open_is_left_alone(tmp_path: Path) -> None:
    log = tmp_path / "000003.log"
    log.write_bytes(b"record")

    WalPreallocator(tmp_path).take(1)

    assert log.read_bytes() == b"record"


def test_on_a_full_disk_there_is_no_room_ahead_and_no_failure(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def full(*_: object) -> int:
        raise OSError(errno.ENOSPC, "No space left on device")

    with (tmp_path / "000003.log").open("wb"):  # as LevelDB has it
        monkeypatch.setattr(preallocation.os, "pwrite", full)
        WalPreallocator(tmp_path).take(1)
