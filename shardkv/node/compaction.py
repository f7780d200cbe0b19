"""Frees the disk space of deleted data, automatically and on request.

Deleted data stays on disk in four places: the Raft log, LevelDB's WAL files, its tables, and
large-value files. LevelDB and the host clean these up only as a side effect of further writes. This
service does it when those writes do not come. Every node runs it for its own disk, whatever the
roles of its replicas, and nothing is replicated. `compaction_policy.py` has the schedule.

Deleted rows also slow down every scan that steps over them, even if they take little space, as
those of a lock's queue do. The ranges of slow scans are therefore compacted too. Time only prompts
a measurement; the dead space that it finds decides.
"""

import asyncio
import logging
from collections import deque
from collections.abc import Awaitable, Callable, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from typing import Final

from labrpc.errors import Refused
from labrpc.transport import Transport
from raft.disk.dead_space import SizedRange
from raft.disk.leveldb_space import CompactionDeferred, DatabaseSpace, SpaceEstimate
from raft.disk.range_heads import Range
from raft.errors import StorageFailed
from raft.host.background import cancel_and_wait, start_supervised_task, wait_for_event
from raft.host.host import Host
from raft.host.log_trimming import LogTrimmer
from shardkv.client.engine.arguments import positive_seconds
from shardkv.client.engine.operations import TIMEOUT_SECONDS_MAX
from shardkv.datadir.node_directory import DATA_DATABASE, LOG_DATABASE, NodeDatabases
from shardkv.errors import Closed, Unavailable
from shardkv.node.compaction_policy import CHECK_SECONDS, CompactionPolicy
from shardkv.protocol.admin import COMPACT, COMPACT_SECONDS, Compacted, Empty, rpc_handler

log = logging.getLogger("shardkv.compaction")

GARBAGE_SECONDS: Final = 60.0
"""How long a request waits for the rows of moved shards and removed replicas to be deleted."""
SLOW_RANGES_MAX: Final = 1024


@dataclass(slots=True)
class Database:
    """A database with its schedule and its metrics."""

    space: DatabaseSpace
    policy: CompactionPolicy = field(default_factory=CompactionPolicy)
    dead_bytes: int = 0
    """The estimated dead space in the tables."""
    compactions: int = 0
    freed_bytes: int = 0
    seconds: float = 0.0
    deferred: str = ""
    """Why the last compaction stopped early, or "" if it did not."""


class Compactor:
    """Runs all compactions of a node in one task, from `start` until `close`.

    Args:
        spaces: The databases by name.
        trim_logs: Trims the Raft logs of idle groups, or of all groups if its argument is true.
        collect_garbage: Deletes the rows that no replica needs.
        measure: Returns the disk usage of the databases in bytes.
        should_postpone: Returns whether automatic compactions should wait for a move to end.
        is_behind: Returns whether LevelDB's own compactions should go first. A manual one would
            take their thread while writers are being paced.
    """

    def __init__(
        self,
        spaces: Mapping[str, DatabaseSpace],
        trim_logs: Callable[[bool], Awaitable[None]],
        collect_garbage: Callable[[], Awaitable[None]],
        measure: Callable[[], Awaitable[int]],
        should_postpone: Callable[[], bool] = lambda: False,
        is_behind: Callable[[], bool] = lambda: False,
    ) -> None:
        self.databases = {name: Database(space) for name, space in spaces.items()}
        self._trim_logs = trim_logs
        self._collect_garbage = collect_garbage
        self._measure = measure
        self._should_postpone = should_postpone
        self._is_behind = is_behind
        self._clock = asyncio.get_running_loop().time
        self._requests: list[asyncio.Future[Compacted | str]] = []  # a string says why it failed
        self._requested = asyncio.Event()
        self._stop_reason = ""
        self._old_wal = True
        self._task: asyncio.Task[None] | None = None

    @classmethod
    def of(cls, host: Host, databases: NodeDatabases) -> "Compactor":
        """Return the compactor for a node's replicas and databases."""
        trimmer = LogTrimmer(
            host.replicas, databases.log_store, databases.data_disk.flush, host.log_retention
        )
        spaces = {DATA_DATABASE: databases.data_disk.space, LOG_DATABASE: databases.log_disk.space}
        return cls(
            spaces,
            lambda busy: trimmer.trim(include_busy=busy),
            host.collect_garbage,
            databases.disk_bytes,
            lambda: host.should_postpone_cleanup,
            lambda: host.debt_monitor.measure()[0] > 0 and host.has_disk_space(),
        )

    @property
    def is_stopped(self) -> bool:
        """Whether the compactor was closed, or the storage has failed."""
        return bool(self._stop_reason)

    def serve(self, transport: Transport) -> None:
        """Register the RPC handler on `transport`."""
        transport.serve(COMPACT, rpc_handler(Empty, lambda _: self.compact()))

    def start(self) -> None:
        self._task = start_supervised_task(
            self._run, "compaction failed, so deleted data keeps its disk space"
        )

    async def close(self) -> None:
        """Stop compacting. The databases wait for the current piece when they are closed."""
        self._stop("it is shutting down")
        await cancel_and_wait(self._task)

    async def compact(self) -> Compacted:
        """Compact everything now. Requests that arrive during one compaction share the next one.

        Raises:
            Refused: The node is shutting down, or the compaction failed.
        """
        outcome: Compacted | str = self._stop_reason
        if not outcome:
            request = asyncio.get_running_loop().create_future()
            self._requests.append(request)
            self._requested.set()
            outcome = await request
        if isinstance(outcome, str):
            raise Refused("UNAVAILABLE", f"the node did not finish compacting: {outcome}")
        return outcome

    def _stop(self, reason: str) -> None:
        self._stop_reason = reason
        _resolve_requests(self._requests, reason)

    async def _run(self) -> None:
        try:
            while True:
                check_at = self._clock() + CHECK_SECONDS
                while ranges := await self._wait_for_slow_scan(check_at):
                    await self._compact_slow_ranges(ranges)
                requested = self._requested.is_set()
                await (self._serve_requests() if requested else self._periodic_check())
        except StorageFailed:  # the database has reported it, and accepts no more work
            self._stop("its storage failed")

    async def _wait_for_slow_scan(self, until: float) -> Sequence[Range]:
        """Return the ranges of slow scans, or nothing at time `until` or if there is a request."""
        database = self.databases[DATA_DATABASE]
        slow: deque[Range] = deque(maxlen=SLOW_RANGES_MAX)
        loop = asyncio.get_running_loop()

        def request() -> None:
            if database.space.on_slow_scan is on_slow_scan and not self._should_postpone():
                self._requested.set()

        def on_slow_scan(seconds: float, ranges: Sequence[Range]) -> None:
            """Any thread may call this. A race only miscounts the wasted time."""
            slow.extend(ranges)
            if database.policy.record_slow_scan(seconds):
                with suppress(RuntimeError):  # The event loop has ended.
                    loop.call_soon_threadsafe(request)

        database.space.on_slow_scan = on_slow_scan if self._clock() < until else None
        await wait_for_event(self._requested, until - self._clock())
        database.space.on_slow_scan = None
        if self._requests or not self._requested.is_set():
            return ()
        self._requested.clear()
        return list(slow)

    async def _compact_slow_ranges(self, ranges: Sequence[Range]) -> None:
        database = self.databases[DATA_DATABASE]
        started, before = self._clock(), database.compactions
        if await self._can_flush(DATA_DATABASE):
            await database.space.drain_buffer()
            await database.space.flush()  # only rows in tables can be measured and compacted
            if pieces := await database.space.find_dead_pieces(ranges):
                await self._compact(DATA_DATABASE, pieces, requested=False, surveyed=False)
        is_done = database.compactions > before
        database.policy.record_cleanup(self._clock() - started if is_done else None)

    async def _periodic_check(self) -> None:
        await self._discard_old_wal()
        if await self._can_flush(DATA_DATABASE):  # trimming flushes the data
            await self._trim_logs(False)
        for name, database in self.databases.items():
            if not await self._can_flush(name):
                continue
            space, policy = database.space, database.policy
            await space.drain_buffer()
            policy.observe(space.written)
            deferred = ""
            if space.dead_file_bytes and not self._should_postpone():
                deferred = await self._rewrite_files(name, requested=False)
            if policy.should_flush(self._clock(), space.obsolete_bytes) or (
                policy.is_quiet and await space.has_obsolete_tables()
            ):
                await space.flush()
                policy.record_flush(self._clock())
            postpone = self._should_postpone() or self._is_behind()
            if policy.should_survey(self._clock(), postpone=postpone):
                survey = await self._survey(database)
                if pieces := policy.choose_pieces(self._clock(), *survey):
                    await self._compact(name, pieces, requested=False)
                elif not deferred:
                    database.deferred = ""

    async def _serve_requests(self) -> None:
        requests, self._requests = self._requests, []
        self._requested.clear()
        try:
            _resolve_requests(requests, await self._compact_everything())
        finally:
            _resolve_requests(requests, self._stop_reason or "an error occurred; see its log")

    async def _compact_everything(self) -> Compacted:
        before, incomplete = await self._measure(), ""
        await self._discard_old_wal()
        if not await self._can_flush(DATA_DATABASE):
            return Compacted(before, await self._measure(), self.databases[DATA_DATABASE].deferred)
        await self._trim_logs(True)
        try:
            async with asyncio.timeout(GARBAGE_SECONDS):
                await self._collect_garbage()
        except TimeoutError:
            incomplete = "moved shards or removed replicas are still being deleted; retry later"
        for name, database in self.databases.items():
            if await self._can_flush(name):
                await database.space.drain_buffer()
                deferred = await self._rewrite_files(name, requested=True)
                incomplete = incomplete or deferred
                await database.space.flush()
                await self._compact(name, (await self._survey(database)).pieces, requested=True)
            incomplete = incomplete or database.deferred
        return Compacted(before, await self._measure(), incomplete)

    async def _can_flush(self, name: str) -> bool:
        """Return whether a flush fits on the disk. If not, record the reason for deferring it."""
        database = self.databases[name]
        try:
            await database.space.check_free_space()
        except CompactionDeferred as reason:
            self._set_deferred(name, str(reason))
            database.policy.record_deferral()
            return False
        return True

    def _set_deferred(self, name: str, reason: str) -> None:
        database = self.databases[name]
        if reason and not database.deferred:
            log.info("compaction postponed: %s", reason, extra={"database": name})
        database.deferred = reason

    async def _discard_old_wal(self) -> None:
        if self._old_wal:  # the log database sets aside only a torn WAL, which is kept as evidence
            await self.databases[DATA_DATABASE].space.discard_old_wal()
            self._old_wal = False

    async def _survey(self, database: Database) -> SpaceEstimate:
        survey = await database.space.estimate()
        database.dead_bytes = sum(piece.dead for piece in survey.pieces)
        return survey

    async def _rewrite_files(self, name: str, *, requested: bool) -> str:
        """Rewrite batch files in steps, and return why that stopped early, or "" if it did not.

        Like `_compact`, an automatic rewrite rests after each step and gives way to a request.
        """
        database = self.databases[name]
        files = await database.space.choose_files(everything=requested)
        freed = 0
        seconds = 0.0
        deferred = ""
        while files and (requested or not self._requested.is_set()):
            started = self._clock()
            try:
                freed += await database.space.rewrite_files(files)
            except CompactionDeferred as reason:
                deferred = str(reason)
                self._set_deferred(name, deferred)
                break
            took = self._clock() - started
            seconds += took
            if not requested:
                await wait_for_event(self._requested, took)
        if freed and await self._can_flush(name):
            await database.space.flush()
            database.policy.record_flush(self._clock())
            self._record(name, freed, seconds, logging.INFO)
        return deferred

    def _record(self, name: str, freed: int, seconds: float, level: int) -> None:
        """Count and log a compaction."""
        database = self.databases[name]
        database.compactions += 1
        database.freed_bytes += freed
        database.seconds += seconds
        details = {"database": name, "freed_bytes": freed, "seconds": f"{seconds:.2f}"}
        log.log(level, "compacted", extra=details)

    async def _compact(
        self, name: str, pieces: Sequence[SizedRange], *, requested: bool, surveyed: bool = True
    ) -> None:
        """Compact pieces one at a time.

        An automatic compaction rests after each piece for as long as the piece took, because
        LevelDB has only one thread for the flushes and compactions of both databases. It also gives
        way to a request, and after its first piece to compaction debt.

        Args:
            surveyed: Whether a survey found the pieces. Those of slow scans may be frequent, so
                they must not delay the next survey or fill the log.
        """
        database = self.databases[name]
        expected = freed = done = 0
        seconds, deferred = 0.0, ""
        for piece in pieces:
            if not requested and (self._requested.is_set() or (done and self._is_behind())):
                break
            started = self._clock()
            try:
                shrunk = await database.space.compact(piece)
            except CompactionDeferred as reason:  # a smaller piece may still fit
                deferred = str(reason)
                continue
            took = self._clock() - started
            done = done + 1
            expected = expected + piece.dead
            freed = freed + shrunk
            seconds += took
            database.dead_bytes -= piece.dead if surveyed else 0
            if not requested:
                await wait_for_event(self._requested, took)
        self._set_deferred(name, deferred)
        if done < len(pieces):
            database.policy.record_deferral()
        if done:
            await database.space.flush()
            database.policy.record_flush(self._clock())
            if surveyed and not requested:
                database.policy.record_compaction(self._clock(), seconds, expected, freed)
            self._record(name, freed, seconds, logging.INFO if surveyed else logging.DEBUG)


async def compact_embedded(compactor: Compactor | None, timeout: float | None) -> int:
    """Implement `AsyncStore.compact` for an embedded store. An in-memory store has no compactor."""
    seconds = positive_seconds(COMPACT_SECONDS if timeout is None else timeout)
    if compactor is None:
        return 0
    try:
        async with asyncio.timeout(min(seconds, TIMEOUT_SECONDS_MAX)):
            sizes = await compactor.compact()
    except TimeoutError:
        raise Unavailable(
            f"the compaction did not finish within {seconds:g} s; it continues in the background"
        ) from None
    except Refused as error:
        if compactor.is_stopped:
            raise Closed("the store is closed") from None
        raise Unavailable("the compaction failed; see the log for the cause") from error
    if sizes.incomplete:
        raise Unavailable(f"freed only {sizes.freed} bytes: {sizes.incomplete}")
    return sizes.freed


def _resolve_requests(
    requests: "Sequence[asyncio.Future[Compacted | str]]", outcome: Compacted | str
) -> None:
    for request in requests:
        if not request.done():
            request.set_result(outcome)
