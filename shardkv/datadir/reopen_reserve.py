"""Room to open a store again: an embedded store takes no writes that would use it up.

LevelDB writes anew before it deletes: its log as a table, when that is full and when the database
is opened, and tables as others when it merges them. So a disk that is full to the last byte ends a
store and keeps it closed: not even a delete could make room. Therefore writes are refused while
less is free than that takes. A small store takes little, so it may live on a small volume.

A node of a cluster has a watermark in percent instead (`disk_space.py`): there the other nodes go
on.
"""

import contextlib
from collections.abc import Callable
from pathlib import Path
from typing import Final

from shardkv.datadir.disk_space import DiskUsage
from shardkv.limits import MIB

LOOK_SECONDS: Final = 0.05
"""An answer holds so long. An idle store never looks."""
ARRIVING_BYTES: Final = 8 * MIB
"""What may be written before the next look."""
MERGED_BYTES_MAX: Final = 64 * MIB
"""What LevelDB writes in one merge."""
PLENTY_BYTES: Final = 1024 * MIB
"""With so much free the store's files need not be looked at."""


class ReopenReserve:
    """Says, when asked, whether the volume has room for one more write.

    Args:
        directory: The store's.
        look: Gives the volume as it is now. If it fails, the last answer holds.
        clock: Seconds that only rise.
    """

    def __init__(
        self, directory: Path, look: Callable[[], DiskUsage], clock: Callable[[], float]
    ) -> None:
        self._directory, self._look, self._clock = directory, look, clock
        self._roomy = True
        self._until = clock()

    def __call__(self) -> bool:
        now = self._clock()
        if now >= self._until:
            self._until = now + LOOK_SECONDS
            with contextlib.suppress(OSError):  # a file was deleted as it was looked at: look again
                free = self._look().free
                self._roomy = free >= PLENTY_BYTES or free >= self._needed()
        return self._roomy

    def _needed(self) -> int:
        """Bytes for the databases' logs as tables, for a merge, and for what is under way."""
        sizes = {file: file.stat().st_size for file in self._directory.glob("*/*")}
        logs = sum(size for file, size in sizes.items() if file.suffix == ".log")
        return logs + min(sum(sizes.values()), MERGED_BYTES_MAX) + ARRIVING_BYTES
