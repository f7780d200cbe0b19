"""The disk space reserve that lets an embedded store be reopened.

LevelDB writes new files before it deletes old ones. It flushes its WAL to a table when the WAL is
full or the database is opened, and it rewrites tables during compaction. A completely full disk
therefore stops a store and prevents it from reopening, so not even a delete could free space. For
this reason, writes are rejected while the free space is below what those steps need. The reserve
grows with the store, so a small store can use a small volume.

A cluster node uses a percentage watermark instead (`disk_space.py`), because the other nodes keep
serving.
"""

import asyncio
import contextlib
from collections.abc import Callable
from pathlib import Path
from typing import Final

from raft.disk.large_values.references import BATCH_SUFFIX, DIRECTORY
from shardkv.datadir.disk_space import CHECK_SECONDS, DiskUsage
from shardkv.limits import MIB

CACHE_SECONDS: Final = 0.05
"""How long a result is cached. An idle store never checks the disk."""
PENDING_BYTES: Final = 8 * MIB
"""Allowance for the data written before the next check."""
COMPACTION_BYTES_MAX: Final = 64 * MIB
"""The most that LevelDB writes in one compaction."""
RESERVED_INODES: Final = 128
"""Allowance for the files of pending large values, of one compaction and of reopening."""
AMPLE_BYTES: Final = 1024 * MIB
"""With this much free space, the store's files need not be measured."""


class ReopenReserve:
    """A callable that returns whether the volume has enough free space for another write.

    Args:
        directory: The store's directory.
        read_usage: Returns the current usage of the volume. If it fails, the last result is kept.
        clock: Returns monotonic time in seconds.
        on_low_space: Called once per second from a rejected write until there is enough space.
    """

    def __init__(
        self,
        directory: Path,
        read_usage: Callable[[], DiskUsage],
        clock: Callable[[], float],
        on_low_space: Callable[[], None] | None = None,
    ) -> None:
        self._directory = directory
        self._read_usage = read_usage
        self._clock = clock
        self._has_disk_space = True
        self._cached_until = clock()
        self._on_low_space = on_low_space
        self._timer: asyncio.TimerHandle | None = None

    def __call__(self) -> bool:
        now = self._clock()
        if now >= self._cached_until:
            self._cached_until = now + CACHE_SECONDS
            # a file was deleted during the check; retry next time
            with contextlib.suppress(OSError):
                usage = self._read_usage()
                has_bytes = usage.free >= AMPLE_BYTES or usage.free >= self._needed()
                self._has_disk_space = has_bytes and usage.has_inodes(RESERVED_INODES)
        if not self._has_disk_space and self._timer is None and self._on_low_space is not None:
            self._timer = asyncio.get_running_loop().call_later(CHECK_SECONDS, self._check_again)
        return self._has_disk_space

    def watermark_bytes(self) -> int:
        """Return the free space below which writes are rejected, or 0 if that is far away."""
        return 0 if self._read_usage().free >= AMPLE_BYTES else self._needed()

    def close(self) -> None:
        """Stop calling `on_low_space`."""
        self._on_low_space = None
        if self._timer is not None:
            self._timer.cancel()

    def _check_again(self) -> None:
        self._timer = None
        if not self() and self._on_low_space is not None:
            self._on_low_space()

    def _needed(self) -> int:
        """Return the bytes needed to flush the WALs, compact once and finish pending writes."""
        sizes = {file: file.stat().st_size for file in self._directory.glob("*/*")}
        logs = sum(size for file, size in sizes.items() if file.suffix == ".log")
        stored = sum(sizes.values())
        for file in self._directory.glob(f"*/{DIRECTORY}/*{BATCH_SUFFIX}"):
            if stored >= COMPACTION_BYTES_MAX:
                break
            stored += file.stat().st_size  # Freeing a part of such a file means copying the rest.
        return logs + min(stored, COMPACTION_BYTES_MAX) + PENDING_BYTES
