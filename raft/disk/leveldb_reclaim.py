"""Gives the space of deleted rows back to the disk.

LevelDB keeps deleted rows until it happens to compact them. Until then the disk is as full as
before, and a search for the next row walks over every deleted one. So after a long run of deletes
(of a shard that moved away, say) a thread compacts the range, a piece at a time. If the disk is
nearly full, all ranges are compacted (`reclaim`): clients cannot write then, and without writes
LevelDB would never compact anything again.
"""

import asyncio
import logging
import shutil
from collections.abc import Callable, Sequence
from functools import partial
from pathlib import Path
from time import perf_counter
from typing import Final

import plyvel

from raft.disk.delete_runs import RUN_PAUSE_SECONDS, DeleteRuns
from raft.disk.leveldb_options import MIB
from raft.disk.range_splitting import split_range
from raft.disk.worker import Job, Worker
from raft.ports import LateWrite

log = logging.getLogger("raft.disk.leveldb")

PIECE_BYTES: Final = 64 * MIB
"""How much `reclaim` compacts at a time: `close` waits until it is done."""
RECLAIM_SHARE: Final = 0.1
"""The share of the time that `reclaim` may take at most."""
RECLAIM_FREE_BYTES: Final = 384 * MIB
"""What must be free on the disk before `reclaim` compacts a piece; if all tables together are
smaller, a quarter more than they take is enough. LevelDB writes tables anew before it deletes the
old ones. With the first piece it writes all of the newest tables anew, whatever that piece is."""
LAST: Final = b"\xff" * 32
"""No key is greater but those of the index rows of large values, which are short."""


class Reclaimer:
    """Compacts ranges of one database, in a thread of its own: no flush may wait for that.

    Args:
        writer: The thread that gives LevelDB its rows.
        hand_over: Has `writer` give LevelDB all that gathered until now.
        guarded: Does work in a thread. If that fails, so has the database.
    """

    def __init__(
        self,
        path: Path,
        db: "plyvel.DB",
        writer: Worker,
        hand_over: Callable[[], None],
        guarded: Callable[[Job], None],
    ) -> None:
        self._path = path
        self._db = db
        self._writer = writer
        self._hand_over = hand_over
        self._guarded = guarded
        self._runs = DeleteRuns(self.size)
        self._runs_timer: asyncio.TimerHandle | None = None
        self._tidier: Worker | None = None
        self._closing = False
        self._reclaiming = False
        self._reclaim_from = 0.0  # not to be done again before this time
        self._reclaimed = 0  # what `deletes` was when `reclaim` began last
        self.deletes = 1
        """Deletes given to LevelDB; not 0, as earlier processes may have had some."""
        self.snapshots = 0
        """How many are open."""

    def size(self, lo: bytes, hi: bytes) -> int:
        """About how many bytes these rows take in the tables. The newest ones may not count yet."""
        size: int = self._db.approximate_size(lo, hi)
        return size

    def note(self, batch: Sequence[LateWrite]) -> None:
        """Look for runs of deletes in what is written."""
        loop = asyncio.get_running_loop()
        for lo, hi in self._runs.take(batch, loop.time()):
            self._give_back(lo, hi)
        if self._runs and self._runs_timer is None:
            self._runs_timer = loop.call_later(RUN_PAUSE_SECONDS, self._end_runs)

    async def close(self) -> None:
        """Begin nothing more, and finish the piece under way."""
        self._closing = True
        if self._runs_timer is not None:
            self._runs_timer.cancel()
        if self._tidier is not None:
            await asyncio.to_thread(self._tidier.stop)

    def _end_runs(self) -> None:
        loop = asyncio.get_running_loop()
        for lo, hi in self._runs.pause(loop.time()):
            self._give_back(lo, hi)
        self._runs_timer = None
        if self._runs:
            self._runs_timer = loop.call_later(RUN_PAUSE_SECONDS, self._end_runs)

    def _give_back(self, lo: bytes, hi: bytes) -> None:
        """Compact a range, so that its deleted rows leave the disk.

        That begins once LevelDB has been given the deletes.
        """
        self._hand_over()
        self._writer.submit(lambda: None, lambda _: self._tidy(lo, hi))

    def _tidy(self, lo: bytes, hi: bytes) -> None:
        if not self._closing:
            compact = partial(self._compact_piece, lo, hi)
            self._tidy_worker().submit(lambda: self._guarded(compact), _told_by_the_next_write)

    def _tidy_worker(self) -> Worker:
        if self._tidier is None:
            self._tidier = Worker(f"leveldb-{self._path.name}-tidy")
        return self._tidier

    def _compact_piece(self, lo: bytes, hi: bytes) -> None:
        if not self._closing:
            self._db.compact_range(start=lo, stop=hi)

    def reclaim(self) -> None:
        """Give back the space of all that was deleted since the last time, piece by piece.

        This is for a disk that is nearly full: call it again and again while it is. It writes all
        tables anew, so it does nothing if nothing was deleted, and takes a tenth of the time at
        most. It also does nothing if it might fill the disk: if there is too little room, or if an
        open snapshot would keep the old tables.
        """
        if self._reclaiming or self._closing or perf_counter() < self._reclaim_from:
            return
        if not self._may_rewrite():
            return
        self._hand_over()
        if self.deletes == self._reclaimed:
            return
        self._reclaiming, self._reclaimed = True, self.deletes
        log.info("compacting to reclaim deleted space", extra={"database": self._path.name})
        begun = perf_counter()

        def done(_: BaseException | None) -> None:
            self._reclaiming = False
            now = perf_counter()
            self._reclaim_from = now + (now - begun) / RECLAIM_SHARE

        def begin(_: BaseException | None) -> None:
            if self._closing:
                self._reclaiming = False
            else:
                self._tidy_worker().submit(lambda: self._guarded(self._compact_all), done)

        self._writer.submit(lambda: None, begin)  # after what was handed over

    def _may_rewrite(self) -> bool:
        needed = min(RECLAIM_FREE_BYTES, self.size(b"", LAST) * 5 // 4)
        return not self.snapshots and shutil.disk_usage(self._path).free >= needed

    def _compact_all(self) -> None:
        for lo, hi in split_range(b"", LAST, self.size, PIECE_BYTES):
            if self._closing or not self._may_rewrite():
                break
            self._db.compact_range(start=lo, stop=hi)


def _told_by_the_next_write(error: BaseException | None) -> None:
    """Nobody waits for a compaction. A failure ends the process or, at the latest, shows in the
    next write."""
