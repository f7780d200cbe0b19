"""Copy every group's snapshot and log into one series, and record points in it.

**Invariant: a segment with a point is written only after everything that the point needs.** Each
group of the point has a complete snapshot in the series, followed by every entry up to the point's
index and none beyond. Segments are written one at a time, and a failed write is repeated with the
same contents before anything else is fetched, which also bounds the memory.

A group's log is copied from the moment at which its snapshot is pinned, because the nodes would not
retain it for as long as a large snapshot takes. A group whose log is no longer available, or that
was recovered under a new UUID, starts over with a new snapshot. The others continue.
"""

import asyncio
import hashlib
from collections.abc import Awaitable, Callable, Iterable, Mapping
from contextlib import aclosing, suppress
from dataclasses import dataclass
from functools import partial
from random import Random
from typing import Any, Final, NamedTuple

import msgpack

from labrpc.errors import Refused, RpcError
from labrpc.transport import Address
from raft.host.background import cancel_and_wait
from raft.host.rsm import decode_entry
from raft.types import Entry, EntryId, EntryKind, GroupId, Index, Term
from shardctrler.types import CONTROLLER
from shardkv.cluster.backup import files
from shardkv.cluster.backup.cluster import (
    CALL_SECONDS,
    ClusterAccess,
    SnapshotSource,
    Survey,
    TryAgain,
)
from shardkv.cluster.backup.history import segments
from shardkv.cluster.backup.history.errors import describe_or_raise
from shardkv.cluster.backup.history.segments import (
    Header,
    Member,
    Page,
    PointInfo,
    RangeDelete,
    Segment,
    SegmentName,
    SeriesPosition,
    Snapshot,
    SnapshotStart,
)
from shardkv.cluster.backup.history.targets import Target, put
from shardkv.cluster.backup.points import LastEntries, Leader
from shardkv.cluster.backup.rows import RowReader
from shardkv.protocol import admin
from shardkv.protocol.backup import LOG, ReadLog, RetainedLog, RetainLogs
from shardkv.protocol.command_codec import find_range_deletes
from shardkv.protocol.commands import DeleteRange
from shardkv.settings.backup_settings import BackupSettings

SEGMENT_BYTES: Final = 16 * 1024 * 1024
"""A segment is written once its pages reach this size, even without a point."""
POLL_SEGMENTS_MAX: Final = 16
FETCHES_MAX: Final = 8
DOWNLOADS_MAX: Final = 4
BACKOFF_SECONDS_MAX: Final = 600.0
"""The pause after a failed snapshot doubles up to this, since each attempt starts from scratch."""
DELETES_MAX: Final = 1000
"""The maximum number of distinct range deletes that one segment lists."""
TARGET_SECONDS: Final = 600.0
"""The deadline of a call to the target. A call sends at most one part, which needs 55 KiB/s."""
SLOW_SECONDS: Final = 15.0
DISCARD_SECONDS: Final = 3.0


class Environment(NamedTuple):
    """What a continuous backup needs from its process.

    Attributes:
        cluster_id: The cluster's ID in hex.
        offload: Runs a blocking function without blocking the event loop.
        wall_clock: Returns seconds since the epoch. It only labels series and points.
        settings: Fetches the nodes' settings that a restore carries over.
        report: Prints a line for the operator.
        tag: Ends the names of this directory's own series. A copied series is never continued,
            because its original may be too, and merging the two would break both.
    """

    cluster: ClusterAccess
    cluster_id: str
    target: Target
    offload: Callable[[Callable[[], Any]], Awaitable[Any]]
    wall_clock: Callable[[], float]
    rng: Random
    settings: Callable[[], Awaitable[BackupSettings | None]]
    report: Callable[[str], None]
    tag: bytes = b""

    async def call(self, function: Callable[[], Any], seconds: float = TARGET_SECONDS) -> Any:
        return await with_deadline(self.offload(function), seconds)


async def with_deadline(call: Awaitable[Any], seconds: float = TARGET_SECONDS) -> Any:
    """Wait for a call to the target. A call that misses its deadline may still take effect."""
    try:
        async with asyncio.timeout(seconds):
            return await call
    except TimeoutError as error:
        raise TimeoutError(str(error) or f"no response for {seconds:g} s") from None


@dataclass(slots=True)
class _Log:
    """The copy of one group's log."""

    uuid: bytes
    fetched: EntryId
    durable: int  # the index up to which the target has it
    has_snapshot: bool
    snapshot_keys: int = 0  # known only if this process copied the snapshot


class SeriesWriter:
    """The writer of one series. Only `close` may overlap with another call.

    Args:
        last: The last segment of the series to continue, or None to begin a new one.

    Attributes:
        last_point: The time of the last point that this object made durable, if any.
        failures: The reasons for which snapshots have failed since the caller cleared the list.
        is_damaged: Whether the caller has found that the series' files are damaged.
    """

    def __init__(
        self, env: Environment, name: str, nshards: int, every: float, last: Segment | None = None
    ) -> None:
        self.name = name
        self.last_point: int | None = None
        self.failures: list[str] = []
        self.is_damaged = False
        self.files: dict[str, int] = {}  # those that the target must have, with their sizes
        self.ancestors = last.header.ancestors if last else ()
        self.initial_keys = last.header.initial_keys if last else None
        self._is_continued = last is not None
        self.log_bytes = last.header.log_bytes if last else 0
        self.snapshot_bytes = last.header.snapshot_bytes if last else 0
        self._config = last.header.config if last else 0
        self._env = env
        self._nshards = nshards
        self._every = every
        self._number, self._previous = (last.name.number, last.digest) if last else (0, "")
        self._logs = {
            GroupId(gid): _Log(bytes.fromhex(uuid), EntryId(Index(index), Term(term)), index, True)
            for gid, uuid, index, term in (last.header.positions if last else ())
        }
        self._downloads: dict[GroupId, asyncio.Task[None]] = {}
        self._backoff: dict[GroupId, tuple[float, float]] = {}  # the last pause, and its end
        self._download_slots = asyncio.Semaphore(DOWNLOADS_MAX)
        self._fetch_slots = asyncio.Semaphore(FETCHES_MAX)
        self._unwritten: tuple[SegmentName, bytes, list[tuple[_Log, int]]] | None = None
        self._is_first = True  # whether the next segment is this process's first
        # The contents of the next segment:
        self._pages: list[Page] = []
        self._page_bytes = 0
        self._starts: list[SnapshotStart] = []
        self._snapshots: list[Snapshot] = []
        self._deletes: dict[tuple[bytes, bytes | None], bytes] = {}

    @property
    def is_downloading(self) -> bool:
        return any(not task.done() for task in self._downloads.values())

    @property
    def retention_request(self) -> RetainLogs:
        """The request that makes a node keep what this series has yet to store."""
        logs = [RetainedLog(gid, log.uuid, log.durable) for gid, log in self._logs.items()]
        return RetainLogs(self.name, tuple(logs))

    async def close(self) -> None:
        await cancel_and_wait(*self._downloads.values())

    # Snapshots

    def start_snapshots(self, survey: Survey, leaders: Mapping[GroupId, Leader]) -> None:
        """Start a snapshot of each of these groups whose log cannot be continued."""
        now = asyncio.get_running_loop().time()
        for gid, task in list(self._downloads.items()):
            if task.done():
                del self._downloads[gid]
                task.result()  # This raises only a permanent error.
        for gid, (_, status) in leaders.items():
            log = self._logs.get(gid)
            is_waiting = gid in self._downloads or self._backoff.get(gid, (0, now))[1] > now
            if not is_waiting and (log is None or log.uuid != status.uuid):
                self._downloads[gid] = asyncio.create_task(self._download(survey, gid, status.uuid))

    async def _download(self, survey: Survey, gid: GroupId, uuid: bytes) -> None:
        cluster, sources = self._env.cluster, []
        try:
            async with self._download_slots:
                sources.append(source := await cluster.open_snapshot(survey, gid, uuid))
                name = f"group-{gid}-{source.last.index}-{self._env.rng.randbytes(4).hex()}.rows"
                log = self._logs[gid] = _Log(uuid, source.last, source.last.index, False)
                self._starts.append(
                    SnapshotStart(SeriesPosition(gid, uuid.hex(), *source.last), name)
                )
                self._pages = [page for page in self._pages if page[0] != gid]
                snapshot = await self._copy_snapshot(source, name, log)
            self._snapshots.append(snapshot)
            self.snapshot_bytes += snapshot.bytes
            log.has_snapshot = True
            self._backoff.pop(gid, None)
        except Exception as error:
            self._logs.pop(gid, None)
            self.failures.append(f"the snapshot of group {gid} failed: {describe_or_raise(error)}")
            if sources:  # A pin that fails costs the cluster nothing.
                pause = min(2 * self._backoff.get(gid, (0.25, 0))[0], BACKOFF_SECONDS_MAX)
                self._backoff[gid] = (pause, asyncio.get_running_loop().time() + pause)
        finally:
            await cluster.close_snapshots(sources)

    async def _copy_snapshot(self, source: SnapshotSource, name: str, log: _Log) -> Snapshot:
        offload, reader = self._env.call, RowReader(source.gid, source.last)
        file = await offload(partial(self._env.target.create, self.name, name))
        digest = hashlib.sha256()
        size = 0
        data = files.HEADER
        try:
            async with aclosing(self._env.cluster.chunks(source)) as chunks:
                while not reader.complete:
                    reader.add(chunk := await anext(chunks))
                    if self._logs.get(source.gid) is not log:
                        raise TryAgain("the log after it was compacted")
                    data += files.LENGTH.pack(len(chunk)) + chunk
                    await offload(partial(file.write, data))
                    digest.update(data)
                    size, data = size + len(data), b""
            await offload(file.commit)
        finally:
            with suppress(TimeoutError):
                await offload(file.discard, DISCARD_SECONDS)
        self.files[name] = size
        log.snapshot_keys = reader.contents.keys
        self.ancestors = reader.ancestors or self.ancestors
        return Snapshot(name, size, digest.hexdigest())

    # Logs

    async def poll(self, survey: Survey) -> None:
        """Fetch the new entries of all groups, and write the segments that fill up.

        Raises:
            OSError: A segment could not be written. The next call tries again.
        """
        await self._write_pending()
        for _ in range(POLL_SEGMENTS_MAX):
            await self._fetch_all(survey, dict.fromkeys(self._logs, 0))
            if self._page_bytes < SEGMENT_BYTES:
                return
            await self.write_segment()

    async def _fetch_all(self, survey: Survey, until: Mapping[GroupId, int]) -> None:
        async def fetch(gid: GroupId, log: _Log) -> None:
            async with self._fetch_slots:
                await self._fetch(survey, gid, log, until[gid])

        logs = [(gid, log) for gid, log in self._logs.items() if gid in until]
        self._env.rng.shuffle(logs)  # If the segment fills up, no group is always the last.
        await asyncio.gather(*[fetch(gid, log) for gid, log in logs])

    async def _fetch(self, survey: Survey, gid: GroupId, log: _Log, until: int) -> None:
        """Fetch a group's entries up to `until`, or until the segment is full.

        If `until` is 0, the goal is what the first replica to respond has applied. It is at least
        what any replica had applied in the survey, in case that one lags.
        """
        replicas = survey.replicas(gid, log.uuid)
        goal = until or max((status.applied for _, status in replicas), default=0)
        before = log.fetched
        has_goal = bool(until)
        is_compacted = False
        for to, _ in replicas:
            try:
                while self._page_bytes < SEGMENT_BYTES and self._logs.get(gid) is log:
                    if has_goal and log.fetched.index >= goal:
                        return
                    applied = await self._fetch_page(to, gid, log, until)
                    goal, has_goal = goal if has_goal else max(goal, applied), True
                    if applied <= log.fetched.index < goal:
                        break
                else:
                    return
            except RpcError as error:  # Another replica may respond.
                is_compacted |= isinstance(error, Refused) and error.code == "OUT_OF_RANGE"
        if is_compacted and log.fetched == before:
            self._start_over(gid, log, "its replicas no longer have the next log entry")

    async def _fetch_page(self, to: Address, gid: GroupId, log: _Log, until: int) -> int:
        """Fetch the next entries from a replica, and return its applied index."""
        request = admin.encode(ReadLog(gid, log.uuid, *log.fetched, until))
        reply = await self._env.cluster.transport.call(to, LOG, request, timeout=CALL_SECONDS)
        applied, page = msgpack.unpackb(reply)
        entries = decode_page(page)
        if entries and self._logs.get(gid) is log:
            log.fetched = entries[-1].id
            self._pages.append((gid, page))
            self._page_bytes += len(page)
            for step in range_deletes(entries if gid != CONTROLLER else ()):
                key = (step.prefix, step.end)
                if key in self._deletes or len(self._deletes) < DELETES_MAX:
                    self._deletes[key] = min(self._deletes.get(key, step.start), step.start)
        return int(applied)

    def _start_over(self, gid: GroupId, log: _Log, reason: str) -> None:
        if self._logs.get(gid) is log:
            del self._logs[gid]
            self._env.report(f"group {gid} needs a new snapshot, because {reason}")

    # Segments

    def has_snapshots(self, leaders: Mapping[GroupId, Leader]) -> bool:
        """Return whether the series can take a point of these groups."""
        return all(
            (log := self._logs.get(gid)) is not None
            and log.has_snapshot
            and log.uuid == status.uuid
            for gid, (_, status) in leaders.items()
        )

    async def add_point(
        self, survey: Survey, point: LastEntries, time: int, settings: BackupSettings | None
    ) -> None:
        """Fetch the entries up to a point, and write a segment that ends with it.

        Raises:
            TryAgain: Some entries are not available.
            OSError: As for `poll`.
        """
        await self._write_pending()
        until = {gid: entry.index for gid, entry in point.entries.items()}
        await self._fetch_all(survey, until)
        while self._page_bytes >= SEGMENT_BYTES:
            await self.write_segment()
            await self._fetch_all(survey, until)
        if not self.has_snapshots(point.leaders):
            raise TryAgain("a group is waiting for its snapshot")
        for gid, entry in point.entries.items():
            if (log := self._logs[gid]).fetched != entry:
                if log.fetched.index >= entry.index:
                    self._start_over(gid, log, "its log is behind the backup's copy")
                raise TryAgain(f"no replica of group {gid} has supplied entry {entry.index}")
        members = tuple(
            Member(gid, status.term, tuple(voter.node for voter in status.voters))
            for gid, (_, status) in sorted(point.leaders.items())
        )
        self._config = max(self._config, survey.view.config.number)
        if self.initial_keys is None and not self._is_continued:
            self.initial_keys = sum(self._logs[gid].snapshot_keys for gid in point.leaders)
        saved = None if settings is None else dict(settings)
        await self.write_segment(time, PointInfo(members, len(survey.view.directory.nodes), saved))

    async def write_segment(self, time: int | None = None, point: PointInfo | None = None) -> None:
        """Write what has been fetched, if there is anything. Raise `OSError` as `poll` does."""
        assert point is None or self._unwritten is None, "the logs could move on meanwhile"
        await self._write_pending()
        is_noted = bool(self._is_first or self._starts or self._snapshots or self._deletes)
        if not (is_noted or self._pages or point):
            return
        self._number += 1
        self.log_bytes += self._page_bytes
        name = SegmentName(self._number, time, is_noted)
        header = Header(
            path=f"{self.name}/{name}",
            previous=self._previous,
            cluster=self._env.cluster_id,
            nshards=self._nshards,
            every=self._every,
            starts=tuple(self._starts),
            snapshots=tuple(self._snapshots),
            deletes=tuple(
                RangeDelete(prefix.hex(), start.hex(), None if end is None else end.hex())
                for (prefix, end), start in self._deletes.items()
            ),
            positions=tuple(
                SeriesPosition(gid, log.uuid.hex(), *log.fetched)
                for gid, log in sorted(self._logs.items())
                if log.has_snapshot
            ),
            point=point,
            ancestors=self.ancestors,
            config=self._config,
            initial_keys=self.initial_keys,
            log_bytes=self.log_bytes,
            snapshot_bytes=self.snapshot_bytes,
        )
        data, self._previous = segments.encode(header, self._pages)
        self._unwritten = (name, data, [(log, log.fetched.index) for log in self._logs.values()])
        self._pages = []
        self._starts = []
        self._snapshots = []
        self._deletes = {}
        self._page_bytes, self._is_first = 0, False
        await self._write_pending()

    async def _write_pending(self) -> None:
        if self._unwritten is None:
            return
        name, data, indexes = self._unwritten
        warning = f"no new point: still waiting for the target after {SLOW_SECONDS:g} s"
        timer = asyncio.get_running_loop().call_later(SLOW_SECONDS, self._env.report, warning)
        try:
            await self._env.call(partial(put, self._env.target, self.name, str(name), data))
        finally:
            timer.cancel()
        self.files[str(name)] = len(data)
        self._unwritten = None
        self.last_point = self.last_point if name.time is None else name.time
        for log, index in indexes:
            log.durable = index


def range_deletes(entries: Iterable[Entry]) -> Iterable[DeleteRange]:
    for entry in entries:
        if entry.kind == EntryKind.COMMAND:
            yield from find_range_deletes(decode_entry(entry))


def decode_page(page: bytes) -> list[Entry]:
    """Decode a page of log entries. Their kinds are plain integers."""
    return [Entry(*fields) for fields in msgpack.unpackb(page, use_list=False)]
