"""Verifies the rows of an embedded store once, in small steps, after it has opened.

Damage becomes an alarm of the storage monitor. The store then rejects writes but still serves its
intact keys, and the next `open` verifies every row and fails. No progress is kept, so the check
starts at a random shard, as the scrubber does. Short-lived processes thus cover different rows.
"""

import asyncio
import logging
from collections.abc import Collection
from contextlib import closing
from time import perf_counter
from typing import Final

from raft.disk.data_store import ReplicaData
from raft.disk.integrity.damage import Advice, Damage
from raft.disk.large_values.references import REFERENCE_PREFIX, ValueDamaged
from raft.disk.leveldb import LevelDB
from raft.disk.leveldb_binding import binding
from raft.disk.process import error_text, is_damage
from raft.disk.state_rows import rows_prefix
from raft.errors import StorageFailed
from raft.types import GroupId
from shardctrler.types import ShardId
from shardkv.common.types import Generation
from shardkv.datadir.row_check import LAST_KEY, forget_check, is_live
from shardkv.datadir.storage_monitor import ALARM_CPU_SHARE, POLL_SECONDS, StorageMonitor
from shardkv.group.statemachine.rows import generation_prefix

log = logging.getLogger("shardkv.nodedir")

DELAY_SECONDS: Final = 1.0
"""A program that closes the store sooner does not pay for the check."""
STEP_ROWS: Final = 1000
STEP_BYTES: Final = 1024 * 1024
"""A step blocks the event loop. Within both limits, it takes about a millisecond."""


def start_of_shard(disk: LevelDB, gid: GroupId, shard: ShardId) -> bytes:
    """Return the position of a shard's rows in the data database."""
    install = ReplicaData(disk, gid).install
    return rows_prefix(gid, install) + generation_prefix(shard, Generation(0))


class BackgroundCheck:
    """One pass over the data database.

    Args:
        gids: The groups that have a replica here.
        advice: What the alarm tells the user to do.
    """

    def __init__(
        self, disk: LevelDB, gids: Collection[GroupId], monitor: StorageMonitor, advice: str
    ) -> None:
        self._disk = disk
        self._gids = gids
        self._monitor = monitor
        self._advice = Advice(advice)

    async def run(self, position: bytes) -> None:
        """Verify the rows from `position` to the end, and then those before it."""
        await asyncio.sleep(DELAY_SECONDS)
        try:
            await self._verify_range(position, LAST_KEY)
            await self._verify_range(b"", position)
        except StorageFailed:  # The database has reported it.
            return
        log.info("data verified")

    async def _verify_range(self, position: bytes, end: bytes) -> None:
        """Repeat each step until it succeeds, because a damaged file may be put back."""
        failures = 0
        while position < end:
            started = perf_counter()
            position, error = self._try_step(position, end)
            pause = min((perf_counter() - started) / ALARM_CPU_SHARE, POLL_SECONDS)
            if error is not None:
                failures += 1
                await self._on_failure(error, is_first=failures == 1)
            elif failures:
                failures = 0
                await self._monitor.set_row_damage(None)
            await asyncio.sleep(POLL_SECONDS if failures > 1 else pause)

    async def _on_failure(self, error: Exception, *, is_first: bool) -> None:
        if is_first:  # The monitor may be able to restore the file.
            await self._monitor.restart_problems()
        elif isinstance(error, binding().CorruptionError) or (
            isinstance(error, ValueDamaged) and is_damage(error.__cause__)
        ):
            forget_check(self._disk)
            cause = f"has unreadable data ({error_text(error)})"
            await self._monitor.set_row_damage(Damage(self._disk.path, cause, advice=self._advice))
        else:  # For example, a permission is missing, which the monitor reports.
            log.debug("cannot verify the data for now: %s", error_text(error))

    def _try_step(self, position: bytes, end: bytes) -> tuple[bytes, Exception | None]:
        try:
            return self._step(position, end), None
        except (binding().Error, ValueDamaged) as error:
            return position, error

    def _step(self, position: bytes, end: bytes) -> bytes:
        """Verify some rows, and return the position of the rest.

        Only the event loop releases value files, so none is deleted during a step.
        """
        size = 0
        with closing(self._disk.written_rows(position, end)) as rows:
            for count, (key, stored) in enumerate(rows):
                if count >= STEP_ROWS or size >= STEP_BYTES:
                    return key
                size += self._read_value(key, stored) if stored >= REFERENCE_PREFIX else len(stored)
        return end

    def _read_value(self, key: bytes, stored: bytes) -> int:
        """Verify a value that may be in a file, and return its size."""
        try:
            return len(self._disk.large_values.read(stored))
        except ValueDamaged:
            if is_live(self._disk, self._gids, key):
                raise
            return 0
