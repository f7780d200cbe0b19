"""Room on the disk: below a watermark clients' writes are refused, and a ballast helps over the
worst.

A full disk ends a node, since a failed write is never repeated. Where the disks of a whole group
fill up alike, it ends them all. So a node stops taking clients' writes while there is still room
for what keeps the group alive: terms, votes, memberships, the copies of shards, deletes. It takes
writes again by itself once there is clearly more room. The two marks lie apart, so that a disk near
the watermark does not go on and off. A group that is led from a full disk is handed to a node with
room (`healing/planner.py`).

The *ballast* is a file that means nothing but its size. LevelDB needs room to open a database,
because it writes its log and tables anew. So a node that ended on a full disk could not start
again; it can once the ballast is given up. The ballast is made again at a start that finds room.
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

from raft.host.background import cancel_and_wait, start_supervised_task
from shardkv.limits import MIB
from shardkv.util import portable

log = logging.getLogger("shardkv.disk_space")

LOOK_SECONDS: Final = 1.0
LIFT: Final = 1.2
"""Writes are taken again when so many times the watermark is free."""
BALLAST_FILE: Final = "ballast"
BALLAST_SHARE_MAX: Final = 0.05
"""The largest share of the volume that the ballast takes."""


class DiskUsage(NamedTuple):
    """A volume, in bytes."""

    free: int
    total: int

    @property
    def percent(self) -> float:
        """How much of it is free."""
        return 100.0 * self.free / self.total if self.total else 100.0


OPENING_BYTES: Final = 64 * MIB
"""What opening a node's databases writes: their memory tables, as files."""

PLENTY: Final = DiskUsage(1 << 40, 1 << 40)


def disk_usage(directory: Path) -> DiskUsage:
    """The volume that a directory is on. Room that only root may use does not count as free."""
    found = shutil.disk_usage(directory)
    return DiskUsage(found.free, found.total)


class DiskSpace:
    """Looks at the disk once a second, and never on the way of a write. `start` it, ask `roomy`,
    `close` it.

    Args:
        look: Gives the volume as it is now. If it fails, nothing changes.
        percent_min: The watermark, in percent of the volume; 0: there is none.
        short: Called at each look that finds the disk without room, to give back what can be
            spared.
    """

    def __init__(
        self,
        look: Callable[[], DiskUsage],
        percent_min: float = 5.0,
        short: Callable[[], None] = lambda: None,
    ) -> None:
        self.roomy = True
        self.space = PLENTY
        self._look = look
        self._percent_min = percent_min
        self._short = short
        self._task: asyncio.Task[None] | None = None

    def start(self) -> None:
        self.look()
        self._task = start_supervised_task(self._run, "the disk space monitor failed")

    async def close(self) -> None:
        await cancel_and_wait(self._task)

    async def _run(self) -> None:
        while True:
            await asyncio.sleep(LOOK_SECONDS)
            self.look()

    @property
    def warnings(self) -> tuple[str, ...]:
        """What everybody who asks after the node's health must be told."""
        if self.roomy:
            return ()
        mark = self._percent_min
        return (
            f"only {self.space.percent:.1f} % of the disk is free, which is below "
            f"free_percent_min ({mark:g}): client writes are rejected until {mark * LIFT:.1f} "
            "% is free",
        )

    def look(self) -> None:
        """Look now."""
        try:
            space = self.space = self._look()
        except OSError as error:
            log.warning("failed to determine the free disk space: %s", error)
            return
        mark = self._percent_min
        if self.roomy and space.percent < mark:
            self.roomy = False
            log.warning("%s. Free up disk space", *self.warnings)
        elif not self.roomy and space.percent >= mark * LIFT:
            self.roomy = True
            log.warning("%.1f %% of the disk is free: accepting client writes again", space.percent)
        if not self.roomy:
            self._short()


MEASURE_SECONDS: Final = 60.0
"""How old the sizes of the databases may be: one of 20 GB has ten thousand files."""


class DatabaseSizes:
    """How many bytes the files of each of a node's databases take.

    Args:
        places: The directory of each.
        clock: Seconds that only go forward.
        aside: Runs long work in a thread.
    """

    def __init__(
        self,
        places: Sequence[Path],
        clock: Callable[[], float],
        aside: Callable[[Callable[[], list[int]]], Awaitable[list[int]]],
    ) -> None:
        self._places, self._clock, self._aside = places, clock, aside
        self._found = [0] * len(places)
        self._measured_at = -inf
        self._measuring = asyncio.Lock()

    async def now(self) -> Sequence[int]:
        """The sizes, at most `MEASURE_SECONDS` old."""
        async with self._measuring:
            if self._clock() - self._measured_at >= MEASURE_SECONDS:
                self._found = await self._aside(lambda: [*map(directory_bytes, self._places)])
                self._measured_at = self._clock()
            return self._found


def directory_bytes(directory: Path) -> int:
    """The size of all files in a directory and below; some may vanish meanwhile."""
    total = 0
    for place, _, files in os.walk(directory):
        for file in files:
            with contextlib.suppress(FileNotFoundError):
                total += (Path(place) / file).stat().st_size
    return total


def make_ballast(directory: Path, size: int, space: DiskUsage, percent_min: float) -> int:
    """Make the ballast, unless it is there, or would bring the disk near its watermark, or would
    take the room that opening a database needs.

    Args:
        size: How many bytes are wished for; 0: none.

    Returns:
        How large it is now.
    """
    path = directory / BALLAST_FILE
    size = min(size, int(space.total * BALLAST_SHARE_MAX))
    if path.exists():
        if path.stat().st_size >= size > 0:
            return path.stat().st_size
        path.unlink()  # half made, or of another size
    left = DiskUsage(space.free - size, space.total)
    if size <= 0 or left.percent < percent_min * LIFT or left.free < OPENING_BYTES:
        return 0
    handle = os.open(path, os.O_WRONLY | os.O_CREAT | os.O_EXCL | os.O_CLOEXEC, 0o600)
    try:
        portable.allocate(handle, size)
    except OSError as error:  # not enough free space after all: continue without
        log.warning("failed to create a ballast file of %d bytes: %s", size, error.strerror)
        path.unlink()
        return 0
    finally:
        os.close(handle)
    return size


def release_ballast(directory: Path) -> int:
    """Delete the ballast; returns how many bytes that freed, 0 if there was none."""
    path = directory / BALLAST_FILE
    try:
        size = path.stat().st_size
        path.unlink()
    except FileNotFoundError:
        return 0
    return size
