"""Disk space monitoring: a low watermark for client writes, and a ballast file for recovery.

A full disk stops a node, because a failed write is never retried. If all disks of a group fill at
the same rate, all its nodes stop. A node therefore rejects client writes while it still has space
for what keeps the group running: terms, votes, membership changes, shard transfers and deletes. It
resumes automatically at a higher watermark, and the gap prevents flapping. Leadership is
transferred from a node with a full disk to one with free space (`healing/leadership.py`).

The *ballast* is a file that only reserves space. LevelDB needs free space to open a database,
because it rewrites its log and tables. A node that stopped on a full disk could therefore not
restart, but it can once the ballast is deleted. The ballast is re-created at the next start with
enough free space.
"""

import asyncio
import contextlib
import logging
import os
import shutil
from collections.abc import Awaitable, Callable, Sequence
from math import inf
from pathlib import Path
from typing import Final, NamedTuple

from labrpc.system.files import allocate, inode_usage
from raft import file_checks
from raft.host.background import cancel_and_wait, start_supervised_task
from shardkv.limits import MIB

log = logging.getLogger("shardkv.disk_space")

CHECK_SECONDS: Final = 1.0
RESUME_FACTOR: Final = 1.2
"""Writes resume when the free space reaches this multiple of the watermark."""
SPARE_BYTES: Final = 256 * MIB
"""Optional uses of the disk end this far above that level, so they never make writes fail."""
BALLAST_FILE: Final = "ballast"
BALLAST_SHARE_MAX: Final = 0.05
"""Maximum size of the ballast, as a fraction of the volume."""


class DiskUsage(NamedTuple):
    """The free and total space of a volume in bytes, and its free and total inodes."""

    free: int
    total: int
    free_inodes: int = 0
    total_inodes: int = 0
    """Zero if the file system has no fixed limit, as with Btrfs."""

    @property
    def percent(self) -> float:
        """The free space as a percentage of the volume."""
        return 100.0 * self.free / self.total if self.total else 100.0

    @property
    def inode_percent(self) -> float:
        """The free inodes as a percentage of all."""
        return 100.0 * self.free_inodes / self.total_inodes if self.total_inodes else 100.0

    def has_inodes(self, needed: int) -> bool:
        """Return whether this many more files can be created."""
        return not self.total_inodes or self.free_inodes >= needed


OPENING_BYTES: Final = 64 * MIB
"""The space needed to open a node's databases, which flushes their memtables to files."""
OPENING_INODES: Final = 16
"""The number of files that this may create."""

UNLIMITED: Final = DiskUsage(1 << 40, 1 << 40)


def disk_usage(directory: Path) -> DiskUsage:
    """Return the usage of a directory's volume. Space reserved for root does not count as free."""
    found = shutil.disk_usage(directory)
    return DiskUsage(found.free, found.total, *inode_usage(directory))


class DiskSpace:
    """Checks the free space once per second from `start` until `close`, and after large writes.

    The attribute `has_disk_space` says whether client writes are accepted.

    Args:
        read_usage: Returns the current usage of the volume. If it fails, the state is unchanged.
        percent_min: The watermark as a percentage of the space and of the inodes, or 0 for none.
        on_low_space: Called after each check that finds too little space, to free what it can.
    """

    def __init__(
        self,
        read_usage: Callable[[], DiskUsage],
        percent_min: float = 5.0,
        on_low_space: Callable[[], None] = lambda: None,
    ) -> None:
        self.has_disk_space = True
        self.space = UNLIMITED
        self._read_usage = read_usage
        self._percent_min = percent_min
        self._on_low_space = on_low_space
        self._task: asyncio.Task[None] | None = None

    def start(self) -> None:
        self.check()
        self._task = start_supervised_task(self._run, "the disk space monitor failed")

    async def close(self) -> None:
        await cancel_and_wait(self._task)

    async def _run(self) -> None:
        while True:
            await asyncio.sleep(CHECK_SECONDS)
            self.check()

    def watermark_bytes(self) -> int:
        """Return the free space below which client writes are rejected."""
        return int(self.space.total * self._percent_min / 100)

    @property
    def reserved_bytes(self) -> int:
        """The free space at which client writes resume."""
        return int(self.space.total * self._percent_min * RESUME_FACTOR / 100)

    def has_spare_space(self) -> bool:
        """Return whether the node can afford to keep log entries for a backup or a follower."""
        return self.has_disk_space and self.space.free > self.reserved_bytes + SPARE_BYTES

    @property
    def warnings(self) -> tuple[str, ...]:
        """The low disk space warning for health reports, if there is one."""
        if self.has_disk_space:
            return ()
        watermark = self._percent_min
        free = f"{self.space.percent:.1f} % of the disk is free"
        if self.space.inode_percent < self.space.percent:
            free = f"{self.space.inode_percent:.1f} % of the disk's inodes are free (see `df -i`)"
        return (
            f"only {free}, which is below "
            f"free_percent_min ({watermark:g}): client writes are rejected until "
            f"{watermark * RESUME_FACTOR:.1f} % is free",
        )

    def measure(self) -> tuple[int, int]:
        """Return the free and total bytes now. A transfer can fill a disk between two checks."""
        with contextlib.suppress(OSError):  # `check` logs the failure
            self.space = self._read_usage()
        return self.space.free, self.space.total

    def check_after_writes(self) -> None:
        """Check the watermark early. A bulk load can use all space below it within a second."""
        if self.has_disk_space:
            self.measure()
            if min(self.space.percent, self.space.inode_percent) < self._percent_min:
                self.check()

    def check(self) -> None:
        """Check the free space now."""
        try:
            space = self.space = self._read_usage()
        except OSError as error:
            log.warning("failed to determine the free disk space: %s", error)
            return
        watermark = self._percent_min
        percent = min(space.percent, space.inode_percent)
        if self.has_disk_space and percent < watermark:
            self.has_disk_space = False
            log.warning("%s. Free up disk space", *self.warnings)
        elif not self.has_disk_space and percent >= watermark * RESUME_FACTOR:
            self.has_disk_space = True
            log.warning("%.1f %% of the disk is free: accepting client writes again", percent)
        if not self.has_disk_space:
            self._on_low_space()


MEASURE_SECONDS: Final = 60.0
"""Maximum age of the cached database sizes. A 20 GB database has 10,000 files."""
MEASURE_SECONDS_MIN: Final = 2.0
MEASURE_TIME_SHARE: Final = 0.002
"""Between these bounds, the sizes are measured as often as this share of the time allows."""


class DatabaseSizes:
    """The cached on-disk size of each of a node's databases, in bytes.

    Args:
        directories: The directory of each database.
        clock: Returns monotonic time in seconds.
        run_in_thread: Runs a slow function in a thread.
    """

    def __init__(
        self,
        directories: Sequence[Path],
        clock: Callable[[], float],
        run_in_thread: Callable[[Callable[[], list[int]]], Awaitable[list[int]]],
    ) -> None:
        self._directories = directories
        self._clock = clock
        self._run_in_thread = run_in_thread
        self._sizes = [0] * len(directories)
        self._due_at = -inf
        self._measuring = asyncio.Lock()

    async def get(self) -> Sequence[int]:
        """Return the sizes, measured at most `MEASURE_SECONDS` ago."""
        async with self._measuring:
            if (started := self._clock()) >= self._due_at:
                self._sizes = await self._run_in_thread(
                    lambda: [*map(directory_bytes, self._directories)]
                )
                pause = (self._clock() - started) / MEASURE_TIME_SHARE
                self._due_at = started + min(max(pause, MEASURE_SECONDS_MIN), MEASURE_SECONDS)
            return self._sizes


def directory_bytes(*directories: Path) -> int:
    """Return the total size of the files under directories, tolerating concurrent deletes.

    A file with several hard links counts once.
    """
    sizes: dict[tuple[int, int], int] = {}
    for directory in directories:
        for parent, _, files in os.walk(directory):
            for file in files:
                with contextlib.suppress(FileNotFoundError):
                    found = (Path(parent) / file).stat()
                    sizes[found.st_dev, found.st_ino] = found.st_size
    return sum(sizes.values())


def make_ballast(directory: Path, size: int, space: DiskUsage, percent_min: float) -> int:
    """Create the ballast unless it exists or there is too little free space.

    It is not created if that would bring the disk near its watermark or leave too little space to
    open a database.

    Args:
        size: The requested size in bytes, or 0 for no ballast.

    Returns:
        The resulting size of the ballast.
    """
    path = directory / BALLAST_FILE
    size = min(size, int(space.total * BALLAST_SHARE_MAX))
    if file_checks.exists(path):
        if path.stat().st_size >= size > 0:
            return path.stat().st_size
        path.unlink()  # incomplete, or of the wrong size
    left = DiskUsage(space.free - size, space.total)
    if size <= 0 or left.percent < percent_min * RESUME_FACTOR or left.free < OPENING_BYTES:
        return 0
    handle = os.open(path, os.O_WRONLY | os.O_CREAT | os.O_EXCL | os.O_CLOEXEC, 0o600)
    try:
        allocate(handle, size)
    except OSError as error:  # not enough free space after all, so continue without it
        log.warning("failed to create a ballast file of %d bytes: %s", size, error.strerror)
        path.unlink()
        return 0
    finally:
        os.close(handle)
    return size


def release_ballast(directory: Path) -> int:
    """Delete the ballast and return the number of bytes freed, or 0 if there was none."""
    path = directory / BALLAST_FILE
    try:
        size = path.stat().st_size
        path.unlink()
    except FileNotFoundError:
        return 0
    return size
