"""`backup --follow`: keep making points, begin a new series now and then, and prune old ones.

Only a permanent error (`errors.py`) ends the process. The nodes need nothing from it in order to
recover (`holds.py`, `raft/host/log_retention.py`).
"""

import asyncio
import math
from collections.abc import Callable, Coroutine, Mapping
from contextlib import suppress
from functools import cache, partial
from typing import Any, Final

from labrpc.errors import RpcError
from raft.host.background import cancel_and_wait
from raft.types import GroupId
from shardctrler.errors import ShardCtrlerError
from shardctrler.settings import last_backup_time, last_point_time
from shardkv.cluster.backup.cluster import Survey, TryAgain
from shardkv.cluster.backup.completion import report_completion
from shardkv.cluster.backup.create import BackupFailed
from shardkv.cluster.backup.history import catalog, pruning, segments
from shardkv.cluster.backup.history.catalog import Series
from shardkv.cluster.backup.history.errors import WRITE_FAILED, classify, describe_or_raise
from shardkv.cluster.backup.history.segments import Segment, SegmentName
from shardkv.cluster.backup.history.series_writer import SLOW_SECONDS, Environment, SeriesWriter
from shardkv.cluster.backup.history.times import format_compact, format_time
from shardkv.cluster.backup.points import Leader, PointMaker, find_leaders
from shardkv.cluster.backup.rows import BackupDamaged
from shardkv.protocol.admin import BadAdmin, Empty
from shardkv.protocol.backup import RETAIN, RetainLogs
from shardkv.settings.backup_settings import BackupSettings

POLL_SECONDS: Final = 1.0
RETRY_SECONDS: Final = 0.25
RECORD_SECONDS: Final = 60.0
"""How often the time of the newest point is recorded for monitoring."""
SERIES_SECONDS: Final = 24 * 3600.0
SERIES_LOG_BYTES: Final = 4 * 1024**3
"""A new series also begins when the log exceeds both this and the size of the snapshots."""
FAILURES_MAX: Final = 3
"""After this many failed transfers, further attempts no longer extend the wait of `take_one`."""
SILENT_SECONDS: Final = 5.0
"""How long a point may be overdue before the reason is reported."""


class Follower:
    """A continuous backup.

    Args:
        every: The seconds between points.
        keep_seconds: How far back points must remain, or None to delete nothing.

    Attributes:
        problem: Why the last attempt at a point failed, or "" if it succeeded.
    """

    def __init__(self, env: Environment, every: float, keep_seconds: float | None = None) -> None:
        self.problem = ""
        self.final_point: int | None = None  # written after the stop, but possibly not yet checked
        self._env = env
        self._every = every
        self._keep_seconds = keep_seconds
        self._loop = asyncio.get_running_loop()
        self._points = PointMaker(env.cluster)
        self._writers: list[SeriesWriter] = []
        """The current series and, until it has a point, its successor."""
        self._survey: Survey
        self._settings: BackupSettings | None = None
        self._reported = self._last_failure = ""
        self._next_point = self._next_segment = self._next_record = self._loop.time()
        self._next_series = math.inf
        self._report_once = cache(env.report)
        self._failure_count = 0
        self._has_pruning_failed = False
        self._unannounced: str | None = None  # the series whose first point is awaited
        self._next_prune = self._loop.time()
        self._unchecked: Series | None = None  # a continued series, until its files have been read
        self._checking = asyncio.Lock()
        self._tasks: dict[str, asyncio.Task[object]] = {}

    @property
    def current(self) -> SeriesWriter:
        return self._writers[0]

    async def start(self, *, resume: bool) -> None:
        """Begin a series, or continue this cluster's newest one.

        Args:
            resume: Whether to look for a series to continue. This requires the target's lock.

        Raises:
            OSError, ShardCtrlerError: The target or the cluster is unusable.
        """
        found = await self._env.call(self._series_to_continue) if resume else None
        self._survey = await self._env.cluster.survey()
        await self._refresh_settings()
        try:
            await self._open_series(None if found is None else found[1])
        except OSError as error:  # The target may be full.
            await self._prune(classify(error)[1])
            await (self.current.write_segment() if self._writers else self._open_series(None))
        if found is not None:
            self._unchecked = old = found[0]
            self.current.files |= await self._env.call(partial(self._env.target.sizes, old.name))
            await asyncio.sleep(1)  # The next point must not have the same time as the last one.

    async def run(self, should_stop: Callable[[], bool] = lambda: False) -> int:
        """Make points until `should_stop`, then make a last one and return its time."""
        while not should_stop():
            await self.step()
            await asyncio.sleep(self._pause())
        while True:
            self._next_point, self._next_series = self._loop.time(), math.inf
            await self.step()
            if not self.problem and self.current.last_point and not self.current.is_damaged:
                self.final_point = self.current.last_point
                if await self._is_intact():
                    return self.final_point
            await asyncio.sleep(RETRY_SECONDS)

    async def take_one(self, wait_seconds: float, *, is_partial: bool = False) -> int:
        """Make a single point instead, prune, and return the point's time.

        Args:
            is_partial: Whether the backup lacks something, so that the alerts must not count it.

        Raises:
            BackupFailed: For `wait_seconds`, there was no point and no snapshot in progress.
        """
        self._next_record = self._next_series = math.inf
        writer, deadline = self.current, self._loop.time() + wait_seconds
        try:
            while True:
                await self.step()
                if writer.last_point is not None:
                    break
                if writer.is_downloading and self._failure_count < FAILURES_MAX:
                    deadline = self._loop.time() + wait_seconds
                if self._loop.time() >= deadline:
                    raise BackupFailed(
                        f"no backup within {wait_seconds:g} s: "
                        f"{self._last_failure or self.problem}; retry later, or use a longer --wait"
                    )
                await asyncio.sleep(RETRY_SECONDS)
        finally:
            await self._release_logs(writer.name)
        await asyncio.gather(*self._tasks.values())
        if not (self._has_pruning_failed or is_partial):  # The backup alerts then report it.
            await self._record(is_point=False)
        return writer.last_point

    def _pause(self) -> float:
        until_point = self._next_point - self._loop.time()
        if not self.problem:
            return min(POLL_SECONDS, until_point)
        return RETRY_SECONDS if until_point > -SILENT_SECONDS else POLL_SECONDS

    async def aclose(self) -> None:
        await cancel_and_wait(*self._tasks.values())
        await asyncio.gather(*[writer.close() for writer in self._writers])

    async def step(self) -> None:
        """Copy new log entries, and make a point if one is due."""
        is_due = self._loop.time() >= self._next_point
        failures = self._failure_count
        try:
            if is_due:
                await self._make_point()
            else:
                await self._poll()
        except Exception as error:
            self._on_problem(describe_or_raise(error))
            if isinstance(error, OSError):
                self._failure_count += 1
        if self._failure_count > failures and self._loop.time() >= self._next_prune:
            self._next_prune = self._loop.time() + RECORD_SECONDS
            self._in_background("prune", self._prune(self.problem + self._last_failure))
        if is_due:
            self._in_background("retain", self._retain_logs())

    async def _poll(self) -> None:
        for writer in self._writers:
            await writer.poll(self._survey)

    async def _make_point(self) -> None:
        began, outage = self._loop.time(), ""
        try:
            self._survey = await self._env.cluster.survey()
            self._in_background("settings", self._refresh_settings())
        except ShardCtrlerError as error:
            outage = describe_or_raise(error)
        await self._poll()  # This fails while the target does, and then no group is held.
        if self._loop.time() >= self._next_segment and self.problem:
            self._next_segment = self._loop.time() + self._every
            for writer in self._writers:
                await writer.write_segment()
        if outage:
            raise TryAgain(outage)
        survey = self._survey
        writers = self._ready_writers(survey, find_leaders(survey))
        point = await self._points.make(survey)
        # Round up, so that a point never contains a write that came after its time.
        time = math.ceil(self._env.wall_clock())
        if time == self.current.last_point:
            raise TryAgain("the clock has not advanced since the last point")
        for writer in writers:
            await writer.add_point(survey, point, time, self._settings)
        self._next_point = self._next_segment = began + self._every
        await self._on_point(time, began)

    def _ready_writers(
        self, survey: Survey, leaders: Mapping[GroupId, Leader]
    ) -> list[SeriesWriter]:
        """Start the snapshots that are needed, and return the series that need none."""
        failures = []
        for writer in self._writers:
            writer.start_snapshots(survey, leaders)
            failures += writer.failures
            writer.failures.clear()
        self._failure_count += len(failures)
        if failures and failures[0] != self._last_failure:
            self._last_failure = failures[0]
            self._env.report(f"warning: {failures[0]}")
        if not (ready := [writer for writer in self._writers if writer.has_snapshots(leaders)]):
            raise TryAgain("not all snapshots are complete yet")
        return ready

    async def _on_point(self, time: int, began: float) -> None:
        now, newest = self._loop.time(), self._writers[-1]
        if newest.last_point is not None and newest.name == self._unannounced:
            self._unannounced = None
            if len(self._writers) == 1:
                self._in_background("list", self._scan("list", catalog.unrelated_warnings))
            keys = catalog.initial_keys_clause(newest.initial_keys)
            self._env.report(f"series {newest.name} has a point at {format_time(time)}{keys}")
            for finished in self._writers[:-1]:
                self._writers.remove(finished)
                await finished.close()
                await self._release_logs(finished.name)
            self._in_background("prune", self._prune())
        elif self._reported or now > began + SLOW_SECONDS:
            self._env.report(f"points resumed at {format_time(time)}")
        self.problem = self._reported = ""
        if now >= self._next_record:
            self._next_record = now + RECORD_SECONDS
            self._in_background("record", self._record(is_point=True))
        if self._unannounced is None:
            is_long = newest.log_bytes > max(SERIES_LOG_BYTES, newest.snapshot_bytes)
            if is_long or newest.is_damaged or now >= self._next_series:
                await self._open_series(None)

    def _on_problem(self, reason: str) -> None:
        self.problem = reason
        if self._loop.time() >= self._next_point + SILENT_SECONDS and reason != self._reported:
            self._reported = reason
            self._env.report(f"no new point: {reason}")

    # Series

    def _series_to_continue(self) -> tuple[Series, Segment] | None:
        """Return the series to continue, with its last segment."""
        target, now = self._env.target, self._env.wall_clock()
        own = [
            series
            for series in catalog.list_series(target)
            if series.cluster(target) == self._env.cluster_id and not series.is_link
        ]
        for series in own:
            for name in filter(segments.is_partial, series.others):
                target.delete(series.name, name)
        usable = [s for s in own if s.started <= now and s.name.endswith(self._env.tag.hex())]
        if not usable:
            return None
        newest = max(usable, key=lambda series: (bool(series.points), series.name))
        try:
            return newest, segments.read(target, newest.name, newest.segments[-1])
        except BackupDamaged as error:
            self._env.report(f"warning: beginning a new series, because {error}")
            return None

    async def _open_series(self, last: Segment | None) -> None:
        env, now = self._env, self._env.wall_clock()
        if last is None:
            name = f"{format_compact(now)}-{(env.rng.randbytes(4) + env.tag)[-4:].hex()}"
            await env.call(partial(env.target.create_series, name))
        else:
            name = last.header.path.partition("/")[0]
        writer = SeriesWriter(env, name, len(self._survey.view.config.shards), self._every, last)
        self._writers.append(writer)
        age = now - Series(name, [], [], {}).started
        self._next_series = self._loop.time() + SERIES_SECONDS - age
        self._unannounced = name
        await writer.write_segment()

    async def _refresh_settings(self) -> None:
        settings = await self._env.settings()
        self._settings = self._settings if settings is None else settings

    async def _is_intact(self) -> bool:
        """Check the current series, and have it replaced if its points cannot be extracted."""
        env = self._env
        writer = self.current
        written = dict(self.current.files)
        try:
            async with self._checking:
                if (old := self._unchecked) and old.name == writer.name and not writer.is_damaged:
                    await env.call(partial(pruning.check_files, env.target, old), SERIES_SECONDS)
                    self._unchecked = None
            sizes = await env.call(partial(env.target.sizes, writer.name))
            if wrong := written.items() - sizes.items():
                raise BackupDamaged(f"{writer.name}/{min(wrong)[0]}: missing, or its size changed")
            first = SegmentName(1, None, True)
            await env.call(partial(segments.read, env.target, writer.name, first))
            return not writer.is_damaged
        except BackupDamaged as error:
            self._env.report(f"warning: beginning a new series, because {error}")
            writer.is_damaged, self.final_point = True, None
        except OSError as error:
            self._env.report(f"warning: cannot check series {writer.name}: {error}")
            if self._next_record < math.inf:  # `take_one` needs only write access.
                describe_or_raise(error)
        return False

    async def _prune(self, failure: str = "") -> None:
        lines: list[str] | None = []
        if self._keep_seconds is not None:
            directory = self._survey.view.directory
            nodes_time = max(last_backup_time(directory), last_point_time(directory))
            window = (self._env.wall_clock(), self._keep_seconds, nodes_time)
            active = {writer.name for writer in self._writers}
            lines = await self._scan("prune", pruning.prune, active, *window)
            self._has_pruning_failed = lines is None
        if WRITE_FAILED in failure and not any(line.startswith("pruned") for line in lines or ()):
            self._env.report(
                "warning: a write failed and nothing was pruned; if the target is full, enlarge it "
                "or delete its oldest series, but not the newest that has points in `backup list`"
            )

    async def _scan(self, verb: str, scan: Callable[..., Any], *args: object) -> list[str] | None:
        """Run a function on the whole history, and report and return its lines unless it fails."""
        env = self._env
        try:
            lines = await env.call(partial(scan, env.target, env.cluster_id, *args), SERIES_SECONDS)
            for line in lines:
                env.report(line)
        except OSError as error:
            env.report(f"warning: failed to {verb} old series: {error}")
            return None
        return list(lines)

    # Requests that nothing waits for

    def _in_background(self, purpose: str, work: Coroutine[object, object, object]) -> None:
        """Run `work`, unless the last task for this purpose is still running."""
        if (running := self._tasks.get(purpose)) is not None and not running.done():
            work.close()
            return
        self._tasks[purpose] = asyncio.create_task(work)
        if running is not None:
            running.result()  # This raises only a permanent error.

    async def _retain_logs(self) -> None:
        await asyncio.gather(*[self._notify_nodes(one.retention_request) for one in self._writers])

    async def _release_logs(self, series: str) -> None:
        """Tell the nodes that a series needs no more entries."""
        await cancel_and_wait(self._tasks.pop("retain", None))
        await self._notify_nodes(RetainLogs(series, ()))

    async def _notify_nodes(self, request: RetainLogs) -> None:
        async def notify(address: str) -> None:
            with suppress(RpcError, BadAdmin):  # One replica that retains the log is enough.
                await self._env.cluster.call(address, RETAIN, Empty, request)

        await asyncio.gather(*map(notify, self._responding_nodes()))

    def _responding_nodes(self) -> list[str]:
        survey = self._survey
        return [survey.addresses[node] for node, seen in survey.seen.items() if seen is not None]

    async def _record(self, *, is_point: bool) -> None:
        if not await self._is_intact():
            return
        transport, now = self._env.cluster.transport, self._env.wall_clock()
        nodes = self._responding_nodes()
        if why := await report_completion(
            transport, nodes, now, self._report_once, is_point=is_point
        ):
            self._env.report(f"warning: the time was not recorded for monitoring: {why}")
