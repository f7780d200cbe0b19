"""Tests for the free-space watermark and the ballast, and for which writes a full disk accepts."""

import asyncio
import errno
import os
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest

from shardctrler.types import ShardId
from shardkv.common.limits import MIB
from shardkv.common.types import SessionId
from shardkv.datadir.disk_space import (
    BALLAST_FILE,
    DatabaseSizes,
    DiskSpace,
    DiskUsage,
    disk_usage,
    make_ballast,
    release_ballast,
)
from shardkv.group.server.admission.proposal_filter import is_allowed_when_disk_full
from shardkv.protocol.commands import Batch, BatchWrite, Mutation, Op, OpenSession
from tests.support.platforms import needs_linux

S0 = ShardId(0)
GIB = 1024 * MIB
WIDE = DiskUsage(free=80 * GIB, total=100 * GIB)


def test_full_disk_allows_only_commands_that_add_no_data() -> None:
    def mutation(op: Op) -> Mutation:
        return Mutation(op, S0, SessionId(1), 1, 1, b"k", b"" if op is Op.DELETE else b"v")

    def batch(*ops: Op) -> Batch:
        return Batch(S0, SessionId(1), 1, 1, tuple([BatchWrite(op, b"k") for op in ops]))

    taken = [mutation(Op.DELETE), batch(Op.DELETE, Op.DELETE), OpenSession(S0)]
    refused = [mutation(Op.PUT), mutation(Op.APPEND), batch(Op.PUT), batch(Op.DELETE, Op.APPEND)]
    assert all(map(is_allowed_when_disk_full, taken))
    assert not any(map(is_allowed_when_disk_full, refused))


def test_free_inodes_count_like_free_space() -> None:
    inodes = iter([(0, 0), (50, 1000), (49, 1000), (59, 1000), (60, 1000)])
    space = DiskSpace(lambda: DiskUsage(WIDE.free, WIDE.total, *next(inodes)))
    for expected in (True, True, False, False, True):
        space.check()
        assert space.has_disk_space is expected
        assert all("inodes" in warning for warning in space.warnings)


def test_free_space_watermark_has_hysteresis() -> None:
    """A disk that hovers around the watermark must not flap."""
    free = [100.0, 5.0, 4.9, 5.1, 5.9, 6.0, 5.0, 4.0]
    left = iter(free)
    disk = DiskSpace(lambda: DiskUsage(int(next(left) * 10), 1000))

    has_disk_space = []
    for _ in free:
        disk.check()
        has_disk_space.append(disk.has_disk_space)

    assert has_disk_space == [True, True, False, False, False, True, True, False]


@pytest.mark.parametrize(("free_mib", "is_spare"), [(100, False), (856, False), (857, True)])
def test_backup_logs_are_kept_only_256_mib_above_the_watermark(free_mib, is_spare) -> None:
    """Writes resume at 6% of the disk, which is 600 MiB."""
    disk = DiskSpace(lambda: DiskUsage(free_mib * MIB, 10_000 * MIB))
    disk.check()

    assert disk.has_spare_space() is is_spare


def test_low_disk_warning_shows_free_space_and_threshold() -> None:
    """While space is low, the warning shows the latest measurement and the level needed to
    recover."""
    left = iter([0.5, 0.049, 0.055, 0.06])
    disk = DiskSpace(lambda: DiskUsage(int(next(left) * 1000), 1000))

    reported = []
    for _ in range(4):
        disk.check()
        reported.append(disk.warnings)

    text = (
        "% of the disk is free, which is below free_percent_min (5): client writes are "
        "rejected until 6.0 % is free"
    )
    assert reported == [(), (f"only 4.9 {text}",), (f"only 5.5 {text}",), ()]


def test_zero_watermark_never_rejects_writes() -> None:
    disk = DiskSpace(lambda: DiskUsage(0, 1000), percent_min=0)

    disk.check()

    assert disk.has_disk_space


def test_failed_disk_check_keeps_previous_state() -> None:
    answers: Iterator[DiskUsage | OSError] = iter([DiskUsage(1, 1000), OSError(errno.EIO, "gone")])

    def look() -> DiskUsage:
        answer = next(answers)
        if isinstance(answer, OSError):
            raise answer
        return answer

    disk = DiskSpace(look)
    disk.check()
    disk.check()

    assert not disk.has_disk_space
    assert disk.space == DiskUsage(1, 1000)


def test_disk_usage_reports_free_and_total_space(tmp_path: Path) -> None:
    found = disk_usage(tmp_path)

    assert 0 < found.free < found.total
    assert 0.0 < found.percent < 100.0


@pytest.mark.parametrize(
    ("space", "size"),
    [
        pytest.param(WIDE, 64 * MIB, id="as wished for"),
        pytest.param(DiskUsage(900 * MIB, 1000 * MIB), 50 * MIB, id="at most a twentieth"),
        pytest.param(DiskUsage(7 * GIB, 100 * GIB), 64 * MIB, id="above the mark"),
        pytest.param(
            DiskUsage(6 * GIB, 100 * GIB), 0, id="not where it takes what keeps writes going"
        ),
        pytest.param(DiskUsage(0, 0), 0, id="a volume that says nothing"),
    ],
)
def test_ballast_size_depends_on_free_space(tmp_path: Path, space: DiskUsage, size: int) -> None:
    assert make_ballast(tmp_path, 64 * MIB, space, 5.0) == size

    path = tmp_path / BALLAST_FILE
    assert (path.stat().st_size if path.exists() else 0) == size


def test_ballast_file_is_not_sparse(tmp_path: Path) -> None:
    """The ballast must occupy real disk blocks."""
    make_ballast(tmp_path, 4 * MIB, WIDE, 5.0)

    assert (tmp_path / BALLAST_FILE).stat().st_blocks * 512 >= 4 * MIB


def test_complete_ballast_is_kept_and_partial_one_recreated(tmp_path: Path) -> None:
    path = tmp_path / BALLAST_FILE
    make_ballast(tmp_path, MIB, WIDE, 5.0)
    inode = path.stat().st_ino

    assert make_ballast(tmp_path, MIB, WIDE, 5.0) == MIB
    assert path.stat().st_ino == inode
    os.truncate(path, 17)
    assert make_ballast(tmp_path, MIB, WIDE, 5.0) == MIB


def test_disabling_ballast_deletes_the_file(tmp_path: Path) -> None:
    make_ballast(tmp_path, MIB, WIDE, 5.0)

    assert make_ballast(tmp_path, 0, WIDE, 5.0) == 0
    assert not (tmp_path / BALLAST_FILE).exists()


def test_release_ballast_returns_bytes_freed(tmp_path: Path) -> None:
    make_ballast(tmp_path, MIB, WIDE, 5.0)

    assert release_ballast(tmp_path) == MIB
    assert release_ballast(tmp_path) == 0, "the ballast is already gone"


@needs_linux("posix_fallocate")
def test_ballast_is_skipped_on_enospc(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    def full(handle: int, offset: int, size: int) -> None:
        raise OSError(errno.ENOSPC, "No space left on device")

    monkeypatch.setattr(os, "posix_fallocate", full)

    assert make_ballast(tmp_path, MIB, WIDE, 5.0) == 0
    assert not (tmp_path / BALLAST_FILE).exists(), "no partial file may remain"


def test_ballast_leaves_space_to_open_the_database(tmp_path: Path) -> None:
    """Even without a watermark, a restart must not recreate the ballast in the space that releasing
    it has just freed."""
    assert make_ballast(tmp_path, 72 * MIB, DiskUsage(72 * MIB, 20 * 1024 * MIB), 0.0) == 0


def test_database_sizes_include_large_values_and_are_cached(tmp_path: Path) -> None:
    """A database of many gigabytes has ten thousand files, and every status request needs its
    size."""
    (tmp_path / "large").mkdir()
    (tmp_path / "000005.ldb").write_bytes(bytes(10))
    (tmp_path / "large" / "1").write_bytes(bytes(1000))
    now, duration = 5.0, 0.0

    async def aside(work: Callable[[], list[int]]) -> list[int]:
        nonlocal now
        await asyncio.sleep(0)
        now += duration
        return work()

    async def measured() -> None:
        nonlocal now, duration
        sizes = DatabaseSizes([tmp_path, tmp_path / "gone"], lambda: now, aside)
        assert await asyncio.gather(sizes.get(), sizes.get()) == [[1010, 0]] * 2
        (tmp_path / "000007.ldb").write_bytes(bytes(5))
        assert await sizes.get() == [1010, 0]
        now, duration = now + 2, 1.0
        assert await sizes.get() == [1015, 0], "a quick measurement is soon repeated"
        (tmp_path / "000008.ldb").write_bytes(bytes(5))
        now += 58
        assert await sizes.get() == [1015, 0], "a slow one is not"
        now += 1
        assert await sizes.get() == [1020, 0]

    asyncio.run(measured())
