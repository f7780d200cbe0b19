"""Keeps a running node's data durable when another program deletes or changes its files.

A write to an open file succeeds even if the file has been deleted, but a restart will not find it.

**Invariant: a sync of the log completes only if the WAL was still in place after it, or the damage
has been repaired, or `is_durable` is false.** While it is false, the node acknowledges no client
write. It keeps running, because its memory and open files may hold the only copy of the data.
The exception is a long run of fast syncs, of which only one per `WAL_CHECK_SECONDS` is checked. The
next check saves the writes of the others too.

**Invariant: a repair destroys no data.** Whatever has taken a file's place is renamed. If another
store has taken the whole directory's place, the storage fails, because LevelDB would create and
delete files there.

The event loop only compares the status of a few files. If that has changed, a thread inspects them
all. `docs/design/storage.md` lists how soon each kind of damage is noticed.
"""

import asyncio
import logging
from collections.abc import Callable, Sequence
from contextlib import suppress
from functools import partial
from math import inf
from pathlib import Path
from typing import Final

from raft.disk.integrity.damage import (
    MISSING,
    Damage,
    probe_directory,
)
from raft.disk.integrity.database import DatabaseFiles
from raft.disk.integrity.wal import WalStatus
from raft.disk.leveldb_space import CompactionDeferred
from raft.disk.process import error_text, open_files_hint
from raft.disk.worker import Worker, resolve_future
from raft.errors import StorageFailed
from raft.host.background import start_background_task, wait_shielded
from shardkv.datadir.storage_inspector import TAKEN_OVER, StorageInspector

log = logging.getLogger("shardkv.nodedir")

WAL_CHECK_SECONDS: Final = 0.005
WAL_CHECK_BURST: Final = 200
"""After this many syncs in quick succession, the WAL is checked once per `WAL_CHECK_SECONDS`.
Checking it every time makes sequential writes to a fast disk 10% slower.
"""
QUICK_CHECK_SECONDS: Final = 0.05
"""Syncs check the status of files other than the WAL at most this often."""
POLL_SECONDS: Final = 2.0
CPU_SHARE: Final = 0.005
"""Inspections that only follow a change to a directory use at most this share of the time."""
ALARM_CPU_SHARE: Final = 0.05
"""The same for those that look whether reported damage has been undone, and for the rows' check."""
SETTLE_SECONDS: Final = 0.05
"""The pause before a repair, in which a command such as `rm -r` or `mv` can finish."""
SETTLE_ROUNDS: Final = 10
"""The limit on such pauses, because a busy database changes its directory too."""
REPAIR_ROUNDS: Final = 4
"""A directory, its files and its WAL are repaired one after another."""
ROTATE_SECONDS: Final = 10.0
"""Minimum time between the flushes that replace a WAL because it is too long to verify."""
WARNING_SECONDS: Final = 3600.0
WARNINGS_MAX: Final = 5
FLUSH_ADVICE: Final = (
    "Leave it running: the data is saved as soon as the directory is intact and has free space"
)


class StorageMonitor:
    """Watches the files of open databases until `close`.

    Attributes:
        alarms: The damage that the last check found and could not repair.
        last_resort: What an alarm advises if a file is permanently lost, instead of a remedy that
            needs other nodes.
    """

    def __init__(self, inspector: StorageInspector) -> None:
        self.alarms: tuple[str, ...] = ()
        self.last_resort = ""
        self._inspector = inspector
        self._log_disk = inspector.log.disk
        self._wal = WalStatus(self._log_disk)
        self._loop = asyncio.get_running_loop()
        self._worker = Worker("storage-monitor")
        self._turn = asyncio.Lock()
        self._checks: set[asyncio.Task[None]] = set()
        self._is_durable = True
        self._is_closing = self._is_closed = False
        self._suspicions = self._suspicions_checked = 0
        """Syncs wait while these differ. A check covers the suspicions raised before its start."""
        self._repaired_at: dict[str, float] = {}
        self._directory_times: list[int] = []
        self._quick_check_from = self._inspect_from = self._retry_from = self._rotate_from = -inf
        self._wal_check_from = -inf
        self._follow_up: asyncio.TimerHandle | None = None
        self._timer = self._loop.call_later(POLL_SECONDS, self._poll)
        self._log_disk.synced.before_sync = self._quick_check
        self._log_disk.synced.after_sync = self._confirm_sync
        for database in inspector.databases:
            database.disk.can_create_files = database.can_create_files

    def is_durable(self) -> bool:
        """Return whether a restart would find the writes that have been synced."""
        return self._is_durable

    @property
    def warnings(self) -> tuple[str, ...]:
        """The damage that was repaired within the last `WARNING_SECONDS`."""
        since = self._loop.time() - WARNING_SECONDS
        return tuple(text for text, at in self._repaired_at.items() if at > since)

    async def restart_problems(self) -> list[str]:
        """Check and repair the files, and return what would still make a restart fail."""
        await wait_shielded(self._start_check(thorough=True))
        return list(self.alarms)

    async def set_row_damage(self, damage: Damage | None) -> None:
        """Raise the alarm for unreadable rows, or clear it."""
        if damage != self._inspector.row_damage:
            self._inspector.row_damage = damage
            await self.restart_problems()

    async def close(self) -> None:
        """Repair what can be repaired, and stop. The databases must still be open."""
        if self._is_closed:
            return
        self._timer.cancel()
        self._is_closing = True
        self._start_check(thorough=True)
        while self._checks:
            await asyncio.wait(self._checks)
        self._is_closed = True
        if self._follow_up is not None:
            self._follow_up.cancel()
        self._log_disk.synced.before_sync = self._log_disk.synced.after_sync = None
        self._worker.stop()
        self._inspector.close()

    # Checks on the event loop

    def _quick_check(self) -> None:
        """Compare the status of the most important files. No sync may be running."""
        now = self._loop.time()
        if now < self._quick_check_from:
            return
        self._quick_check_from = now + QUICK_CHECK_SECONDS
        with suppress(OSError):  # The inspection reports it.
            if (
                self._wal.looks_intact(was_written=False)
                and self._inspector.metadata_looks_intact()
            ):
                return
        self._suspicions += 1

    def _confirm_sync(self) -> "asyncio.Future[None] | None":
        """Return the check that a finished sync must wait for, if any."""
        now = self._loop.time()
        if now >= self._wal_check_from:
            earliest = now - WAL_CHECK_BURST * WAL_CHECK_SECONDS
            self._wal_check_from = max(self._wal_check_from, earliest) + WAL_CHECK_SECONDS
            self._check_wal()
        else:
            self._wal.expect_change()
            if self._follow_up is None:
                self._follow_up = self._loop.call_later(QUICK_CHECK_SECONDS, self._check_last_sync)
        return self._inspect_if_suspicious()

    def _check_last_sync(self) -> None:
        self._follow_up = None
        if not self._log_disk.synced.pending:
            self._check_wal()
            self._inspect_if_suspicious()

    def _check_wal(self) -> None:
        try:
            if not self._wal.looks_intact(was_written=True):
                self._suspicions += 1
        except OSError:  # The inspection reports it.
            self._suspicions += 1

    def _inspect_if_suspicious(self) -> "asyncio.Future[None] | None":
        if self._suspicions == self._suspicions_checked or not self._is_durable:
            return None
        return self._start_check(thorough=False)

    def _poll(self) -> None:
        self._timer = self._loop.call_later(POLL_SECONDS, self._poll)
        if self._checks:
            return
        if not self._log_disk.synced.pending:
            self._quick_check()
        if self._is_durable and self._suspicions != self._suspicions_checked:
            self._start_check(thorough=False)
        elif self.alarms or not self._is_durable:
            if self._loop.time() >= self._retry_from:
                self._start_check(thorough=True)
        elif self._loop.time() >= self._inspect_from:
            times = self._inspector.directory_times()
            if times != self._directory_times:
                self._directory_times = times
                self._start_check(thorough=False)

    # Inspection and repair

    def _start_check(self, *, thorough: bool) -> "asyncio.Task[None]":
        """Start a check. It is never canceled, because its thread uses the databases."""
        task = start_background_task(self._check(thorough), "failed to check the data files")
        self._checks.add(task)
        task.add_done_callback(self._checks.discard)
        return task

    async def _check(self, thorough: bool) -> None:
        async with self._turn:
            if self._is_closed or any(one.disk.has_failed for one in self._inspector.databases):
                return
            suspicions = self._suspicions
            is_suspected = suspicions != self._suspicions_checked
            thorough = thorough or bool(self.alarms)  # No other check may clear an alarm.
            try:
                self._publish(await self._inspect_and_repair(thorough, is_suspected))
                self._suspicions_checked = suspicions
            except StorageFailed:  # The database has reported it.
                self._is_durable = False
            except Exception as error:
                if self._suspicions != self._suspicions_checked:
                    self._is_durable = False
                    self.alarms = self.alarms or (
                        f"{self._inspector.directory} cannot be checked, so client writes are "
                        f"rejected for now. {open_files_hint(error) or error_text(error)}",
                    )
                if not open_files_hint(error):
                    raise
                log.warning("cannot check the data files: %s", error_text(error))
            self._retry_from = self._loop.time() + self._inspector.cpu_seconds / ALARM_CPU_SHARE
            if not (thorough or is_suspected):
                self._inspect_from = self._loop.time() + self._inspector.cpu_seconds / CPU_SHARE

    async def _inspect_and_repair(self, thorough: bool, is_suspected: bool) -> list[Damage]:
        inspect = self._inspector.inspect
        with suppress(OSError):  # The inspection reports it.
            self._wal.follow_rotation()
        found = await self._in_thread(partial(inspect, thorough, is_suspected))
        if found:
            await self._settle()
            found = await self._in_thread(partial(inspect, True))
        for _ in range(REPAIR_ROUNDS):
            repaired, found = await self._repair(found)
            if not repaired:
                break
            found = await self._in_thread(partial(inspect, True))
            self._record_repairs(repaired)
        if (thorough or is_suspected) and not found and self._inspector.wal.has_unverified_records:
            await self._rotate_wal(is_suspected)
        for database in self._inspector.databases:
            if not found and database.values.has_unverified_files:
                await self._flush(database)
        return found

    async def _settle(self) -> None:
        """Wait until the directories stop changing. A restored file would make `rm -r` fail."""
        for _ in range(SETTLE_ROUNDS):
            before = self._inspector.directory_times()
            await asyncio.sleep(SETTLE_SECONDS)
            if self._inspector.directory_times() == before:
                return

    async def _rotate_wal(self, is_urgent: bool) -> None:
        """Make the WAL unnecessary, which is cheaper than verifying a long one."""
        if is_urgent or self._is_closing:
            # The compaction thread may be busy, and Python may refuse to start it at exit.
            await self._flush(self._inspector.log)
        elif self._loop.time() >= self._rotate_from:
            self._rotate_from = self._loop.time() + ROTATE_SECONDS
            with suppress(CompactionDeferred):  # Low disk space has its own alarm.
                await self._log_disk.space.check_free_space()
                await self._log_disk.space.flush_in_background()

    async def _repair(self, found: Sequence[Damage]) -> tuple[list[Damage], list[Damage]]:
        """Return the damage that was repaired, and the rest."""
        repaired: list[Damage] = []
        left: list[Damage] = []
        for damage in found:
            try:
                if damage.repair is not None:
                    await self._in_thread(damage.repair)
            except OSError as error:
                cause = f"{damage.cause} and cannot be restored ({error_text(error)})"
                left.append(damage._replace(cause=cause, needs_flush=False))
            else:
                (left if damage.repair is None or damage.needs_flush else repaired).append(damage)
        for database in self._inspector.databases:
            waiting = {d for d in left if d.needs_flush and d.path.is_relative_to(database.path)}
            if waiting and await self._flush(database):
                repaired += waiting
                left = [damage for damage in left if damage not in waiting]
        return repaired, left

    async def _flush(self, database: DatabaseFiles) -> bool:
        """Flush a database and return True, unless the flush would fail and end the process."""
        try:
            await database.disk.space.check_free_space()
            await self._in_thread(partial(probe_directory, database.path))
        except (CompactionDeferred, OSError) as error:
            log.debug("cannot flush %s yet: %s", database.path, error)
            return False
        await database.disk.flush_now()
        return True

    async def _in_thread[T](self, work: Callable[[], T]) -> T:
        done: asyncio.Future[None] = self._loop.create_future()
        results: list[T] = []
        self._worker.submit(lambda: results.append(work()), partial(resolve_future, done))
        await done
        return results[0]

    # Reporting

    def _record_repairs(self, repaired: Sequence[Damage]) -> None:
        for summary, damage in _summarize(repaired):
            is_kept = damage.cause != MISSING and damage.repair is not None and damage.blocks_writes
            kept = f", keeping what it found as {damage.path.name}.replaced-*" if is_kept else ""
            text = (
                f"{summary}, and shardkv has repaired that{kept}. Exclude "
                f"{self._inspector.directory} from cleanup jobs and log rotation"
            )
            log.warning("%s", text)
            self._repaired_at.pop(text, None)
            self._repaired_at[text] = self._loop.time()
        self._repaired_at = dict(list(self._repaired_at.items())[-WARNINGS_MAX:])

    def _publish(self, found: Sequence[Damage]) -> None:
        before, self.alarms = (
            self.alarms,
            tuple(_alarm(*each, self.last_resort) for each in _summarize(found)),
        )
        self._is_durable = not any(damage.blocks_writes for damage in found)
        for alarm in self.alarms:
            if alarm not in before:
                log.error("%s", alarm)
        if before and not self.alarms:
            log.warning("the data files are intact again")
        if any(damage.cause == TAKEN_OVER for damage in found):
            for database in self._inspector.databases:
                database.disk.abort(OSError(f"{self._inspector.directory} {TAKEN_OVER}"))


def _alarm(summary: str, damage: Damage, last_resort: str) -> str:
    rejected = "client writes are rejected and " if damage.blocks_writes else ""
    advice = FLUSH_ADVICE if damage.needs_flush else damage.advice.text(last_resort)
    return f"{summary}, so {rejected}a restart is not safe. {advice}"


def _summarize(found: Sequence[Damage]) -> list[tuple[str, Damage]]:
    """Return a clause and an example for each set of similar files with the same damage."""
    groups: dict[tuple[Path, str, str], list[Damage]] = {}
    for damage in sorted(found, key=lambda damage: damage.path):
        groups.setdefault((damage.path.parent, damage.path.suffix, damage.cause), []).append(damage)
    summaries = []
    for first, *others in groups.values():
        more = f" (like {len(others)} more in its directory)" if others else ""
        summaries.append((f"{first.path}{more} {first.cause}", first))
    return summaries
