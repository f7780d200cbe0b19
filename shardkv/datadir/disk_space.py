"""Disk space monitoring: a low watermark for client writes, and a ballast file for recovery.

A full disk stops a node or an embedded store, because a failed write is never retried. Client
writes are therefore rejected while there is still space for what keeps a group running: terms,
votes, membership changes, shard transfers and deletes. They resume at a higher watermark, and the
gap prevents flapping. Leadership is transferred from a node with a full disk to one with free space
(`healing/leadership.py`).

The watermark is a percentage of the volume, but never less than the *reserve*. LevelDB writes new
files before it deletes old ones, and its flushes and compactions cannot be put off. Without space
for them, a store could neither reopen nor free the space of a deleted key. The reserve is measured
from the files that they would rewrite, so a small store can use a small volume.

The *ballast* is a file that only reserves space. If another program has used up the reserve, a node
deletes the ballast in order to start. It is re-created at the next start with enough free space.
"""

import asyncio
import contextlib
import logging
import os
import shutil
from collections.abc import Awaitable, Callable, Sequence
from math import inf
from pathlib import Path
from typing import TYPE_CHECKING, Final, NamedTuple

from labrpc.system.files import allocate, inode_usage
from raft import file_checks
from raft.host.background import cancel_and_wait, start_supervised_task
from shardkv.common.limits import MIB

if TYPE_CHECKING:
    from raft.disk.leveldb import LevelDB

log = logging.getLogger("shardkv.disk_space")

CHECK_SECONDS: Final = 1.0
CACHE_SECONDS: Final = 0.05
"""How long `check_before_write` relies on a measurement."""
PENDING_BYTES: Final = 8 * MIB
"""Allowance for the data written before the next check."""
REPLICATION_BYTES: Final = 32 * MIB
"""A node's further allowance, for the writes that leaders admit before they hear that it is full,
and for the deletes that follow.
"""
NODE_BYTES_MIN: Final = 128 * MIB
"""The free space that a new node needs. With less, its reserve would leave hardly any for data."""
RESERVED_INODES: Final = 128
"""Allowance for the files of pending large values, of one compaction and of reopening."""
AMPLE_BYTES: Final = 1024 * MIB
"""With this much free space for each node on the volume, the reserve need not be measured."""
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
"""The most space that opening a node's databases needs. It flushes their memtables to files."""
OPENING_INODES: Final = 16
"""The number of files that this may create."""

UNLIMITED: Final = DiskUsage(1 << 40, 1 << 40)


def disk_usage(directory: Path) -> DiskUsage:
    """Return the usage of a directory's volume. Space reserved for root does not count as free."""
    found = shutil.disk_usage(directory)
    return DiskUsage(found.free, found.total, *inode_usage(directory))


class DiskSpace:
    """Checks the free space once per second from `start` until `close`, and after large writes.

    Args:
        read_usage: Returns the current usage of the volume. If it fails, the state is unchanged.
        percent_min: The watermark as a percentage of the space and of the inodes, or 0 for none.

    Attributes:
        has_disk_space: Whether client writes are accepted.
        working_bytes: The part of the reserve that flushes and compactions need.
    """

    def __init__(self, read_usage: Callable[[], DiskUsage], percent_min: float = 5.0) -> None:
        self.has_disk_space = True
        self.space = UNLIMITED
        self.working_bytes = 0
        self._read_usage = read_usage
        self._percent_min = percent_min
        self._disks: Sequence[LevelDB] = ()
        self._nodes = 1
        self._allowance = 0
        self._cached_until = -inf
        self._task: asyncio.Task[None] | None = None

    def reserve_for(self, data: "LevelDB", raft_log: "LevelDB", *, nodes: int = 0) -> None:
        """Keep a reserve for these databases, and free their dead space while the disk is full.

        Args:
            nodes: The number of nodes on the volume, or 0 for an embedded store. Replicas receive
                the same writes, so they flush and compact at the same time.
        """
        self._disks = data, raft_log
        self._nodes, self._allowance = max(nodes, 1), nodes * REPLICATION_BYTES
        data.on_growth = raft_log.on_growth = self.check_after_writes
        data.views.watermark = self.watermark_bytes

    def start(self) -> None:
        self.check()
        self._task = start_supervised_task(self._run, "the disk space monitor failed")

    async def close(self) -> None:
        self._disks = ()
        await cancel_and_wait(self._task)

    async def _run(self) -> None:
        while True:
            await asyncio.sleep(CHECK_SECONDS)
            self.check()

    def watermark_bytes(self) -> int:
        """Return the free space below which client writes are rejected."""
        return max(self._percent_bytes, self.working_bytes + self._allowance)

    @property
    def _percent_bytes(self) -> int:
        return int(self.space.total * self._percent_min / 100)

    @property
    def reserved_bytes(self) -> int:
        """The free space at which client writes resume."""
        return int(self.watermark_bytes() * RESUME_FACTOR)

    def has_spare_space(self) -> bool:
        """Return whether the node can afford to keep log entries for a backup or a follower."""
        return self.has_disk_space and self.space.free > self.reserved_bytes + SPARE_BYTES

    @property
    def warnings(self) -> tuple[str, ...]:
        """The low disk space warning for health reports, if there is one."""
        if self.has_disk_space:
            return ()
        space, percent = self.space, self._percent_min
        free = f"{space.percent:.1f} % of the disk is free"
        watermark, enough = f"free_percent_min ({percent:g})", f"{percent * RESUME_FACTOR:.1f} %"
        if space.free >= self.reserved_bytes:
            free = f"{space.inode_percent:.1f} % of the disk's inodes are free (see `df -i`)"
        elif self.watermark_bytes() > self._percent_bytes:
            free = f"{space.free // MIB} MiB of the disk is free"
            watermark, enough = "the reserve for compactions", f"{self.reserved_bytes // MIB} MiB"
        return (
            f"only {free}, which is below {watermark}: client writes are rejected until "
            f"{enough} is free",
        )

    def measure(self) -> tuple[int, int]:
        """Return the free and total bytes now. A transfer can fill a disk between two checks."""
        with contextlib.suppress(OSError):  # `check` logs the failure
            self._measure()
        return self.space.free, self.space.total

    def _measure(self) -> None:
        self.space = self._read_usage()
        disks = self._disks if self.space.free < AMPLE_BYTES * self._nodes else ()
        needs = [disk.space.working_bytes() for disk in disks]
        self.working_bytes = (sum(needs) + PENDING_BYTES) * self._nodes if needs else 0

    def _is_above(self, factor: float) -> bool:
        """Return whether the free bytes and inodes reach this multiple of the watermark."""
        return (
            self.space.free >= int(self.watermark_bytes() * factor)
            and self.space.inode_percent >= self._percent_min * factor
            and self.space.has_inodes(RESERVED_INODES if self._disks else 0)
        )

    def check_before_write(self) -> bool:
        """Return `has_disk_space` without `start`, so that an idle store never checks the disk."""
        if self._disks and (now := asyncio.get_running_loop().time()) >= self._cached_until:
            self._cached_until = now + CACHE_SECONDS
            self.measure()
            if self._is_above(1 if self.has_disk_space else RESUME_FACTOR) != self.has_disk_space:
                self.check()
            if not self.has_disk_space and self._task is None:
                self.start()  # Space must be freed even if no more writes come.
        return self.has_disk_space

    def check_after_writes(self) -> None:
        """Check early. A bulk load or delete can use all of the reserve within a second."""
        self.measure()
        if not (self.has_disk_space and self._is_above(1)):
            self.check()

    def check(self) -> None:
        """Check the free space now."""
        try:
            self._measure()
        except OSError as error:
            log.warning("failed to determine the free disk space: %s", error)
            return
        if self.has_disk_space and not self._is_above(1):
            self.has_disk_space = False
            log.warning("%s. Free up disk space", *self.warnings)
        elif not self.has_disk_space and self._is_above(RESUME_FACTOR):
            self.has_disk_space = True
            percent = self.space.percent
            log.warning("%.1f %% of the disk is free: accepting client writes again", percent)
        if not self.has_disk_space:
            for disk in self._disks:
                disk.reclaim(self._nodes)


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
