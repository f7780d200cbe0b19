"""Rebuild the groups' states from a series, to extract a point or to verify the series.

Snapshots are loaded into a scratch database, and the production state machines apply the entries.
The meaning of every released command is therefore part of the stored format
(`tests/formats/test_histories.py`). Only the current and the prefetched segments are in memory.
"""

import asyncio
from collections.abc import AsyncGenerator, AsyncIterator, Callable, Iterable, Iterator, Sequence
from contextlib import AbstractAsyncContextManager, aclosing, suppress
from typing import Final, NamedTuple

from raft.disk.data_store import ReplicaData
from raft.errors import BadChunk, StopReplica
from raft.host.background import wait_shielded
from raft.host.rsm import Machine, decode_entry
from raft.ports import Disk, Reader
from raft.types import Entry, EntryId, EntryKind, GroupId, Index, Membership, SnapshotMeta, Term
from shardctrler.machine import ControllerMachine
from shardctrler.types import CONTROLLER, ShardConfig
from shardkv.cluster.backup.create import ChunkSink, ConsistentCut, GroupCut, write_group
from shardkv.cluster.backup.history import segments
from shardkv.cluster.backup.history.catalog import Point, Series
from shardkv.cluster.backup.history.segments import Header, Segment, SeriesPosition, Snapshot
from shardkv.cluster.backup.history.series_writer import decode_page
from shardkv.cluster.backup.history.targets import Target
from shardkv.cluster.backup.history.times import format_time
from shardkv.cluster.backup.manifest import UnknownBackupFormat
from shardkv.cluster.backup.rows import BackupDamaged, count_keys
from shardkv.cluster.backup.settling import ALL_ROWS, settle
from shardkv.group.statemachine.digests import digests
from shardkv.group.statemachine.store_machine import StoreMachine
from shardkv.protocol.verify import ShardDigest

BATCH_BYTES: Final = 64 * 1024
"""Entries are applied in batches of this size, as on a node."""


class _Group:
    """One group's state in the scratch database."""

    def __init__(self, disk: Disk, start: SeriesPosition, nshards: int) -> None:
        self.gid = GroupId(start.gid)
        self.uuid = start.uuid
        self.data = ReplicaData(disk, self.gid)
        # A later snapshot may have a lower index, for example after a recovery.
        self.data.bind_incarnation(self.data.incarnation + 1, Membership())
        self.machine: Machine = (
            StoreMachine(self.gid, nshards) if self.gid else ControllerMachine(nshards)
        )

    @property
    def position(self) -> SeriesPosition:
        return SeriesPosition(self.gid, self.uuid, *self.data.applied)

    async def load(self, start: SeriesPosition, chunks: Iterable[bytes]) -> None:
        staged = self.data.stage(SnapshotMeta(EntryId(Index(start.index), Term(start.term))))
        for chunk in chunks:
            staged.add(chunk)
            await self.let_disk_catch_up()
        if not staged.complete:
            raise BadChunk("the file ends before its last chunk")
        await staged.install()
        self.machine.reload(self.data.reader)

    def apply(self, entries: Sequence[Entry]) -> int:
        """Apply consecutive entries, and return the number of their commands."""
        rows = self.data.overlay()
        apply = self.machine.apply
        count = 0
        for entry in entries:
            if entry.kind == EntryKind.COMMAND:
                index, commands = entry.index, decode_entry(entry)
                for command in commands:
                    apply(index, command, rows)
                count += len(commands)
        self.data.commit(rows.writes(), entries[-1].id, None)
        return count

    async def let_disk_catch_up(self) -> None:
        backpressure = self.data.backpressure
        await (asyncio.sleep(0) if backpressure is None else wait_shielded(backpressure))

    def digests(self) -> list[ShardDigest]:
        return [one for one in digests(self.data.reader, self.gid) if isinstance(one, ShardDigest)]


class Replay:
    """The replay of one series.

    Args:
        disk: An empty scratch database.
        known: If given, the digests of other series' snapshots, each with its path. A group's state
            is compared with one whenever it reaches its position, and this series' are added.

    Attributes:
        last_point: The time of the last point that was reached.
        commands: The number of commands applied.
        comparisons: The number of snapshots in `known` that matched.
    """

    def __init__(
        self,
        target: Target,
        series: Series,
        disk: Disk,
        known: dict[SeriesPosition, tuple[str, list[ShardDigest]]] | None = None,
    ) -> None:
        self.groups: dict[int, _Group] = {}
        self.last_point: int | None = None
        self.commands = self.comparisons = 0
        self._target = target
        self._series = series
        self._disk = disk
        self._known = known
        self._ahead: int = getattr(target, "prefetch", 0)
        self._snapshots: dict[str, Snapshot] = {}

    async def run(self, count: int) -> AsyncGenerator[Segment]:
        """Replay the first `count` segments, and yield each one that has a point.

        Raises:
            BackupDamaged: The message names the file and the last good point.
        """
        series, names = self._series, self._series.segments[:count]
        try:
            snapshots = self._completed_snapshots(count)
            for segment in segments.read_chain(self._target, series.name, names, self._ahead):
                await self._replay_segment(segment, snapshots)
                if segment.header.point is not None:
                    self._check_positions(segment.header)
                    yield segment
                    self.last_point = segment.name.time
        except BackupDamaged as error:
            last = "none" if self.last_point is None else format_time(self.last_point)
            raise type(error)(f"{error}; the last good point of this series is {last}") from error

    def _completed_snapshots(self, count: int) -> Iterator[Snapshot]:
        """Look ahead for the snapshots that were completed, up to any damage."""
        with suppress(BackupDamaged):  # The replay reports it, after the points before it.
            for at, name in enumerate(self._series.segments[:count]):
                if name.is_noted:
                    yield from self._series.header(self._target, at).snapshots

    async def _replay_segment(self, segment: Segment, snapshots: Iterator[Snapshot]) -> None:
        path = segment.header.path
        try:
            for start, file in segment.header.starts:
                self.groups.pop(start.gid, None)
                while file not in self._snapshots and (found := next(snapshots, None)):
                    self._snapshots[found.file] = found
                if file in self._snapshots:
                    await self._load(start, self._snapshots[file], segment.header.nshards)
            for gid, page in segment.pages:
                if gid in self.groups:  # Otherwise its snapshot was never completed.
                    await self._apply_page(self.groups[gid], decode_page(page), path)
        except StopReplica as error:
            raise UnknownBackupFormat(
                f"{path}: {error}; use the version that the cluster ran"
            ) from error

    async def _load(self, start: SeriesPosition, snapshot: Snapshot, nshards: int) -> None:
        group = _Group(self._disk, start, nshards)
        path = f"{self._series.name}/{snapshot.file}"
        try:
            await group.load(
                start, segments.read_snapshot(self._target, self._series.name, snapshot)
            )
        except BadChunk as error:
            raise BackupDamaged(f"{path}: damaged: {error}") from error
        self.groups[start.gid] = group
        if self._known is not None and not self._compare(group):
            self._known[start] = (path, group.digests())

    async def _apply_page(self, group: _Group, entries: Sequence[Entry], path: str) -> None:
        first = group.data.applied.index + 1
        if [entry.index for entry in entries] != [*range(first, first + len(entries))]:
            raise BackupDamaged(f"{path}: does not continue the log of group {group.gid}")
        stops = {one.index for one in self._known or () if one.gid == group.gid}
        begin = size = 0
        for end, entry in enumerate(entries, 1):
            size += len(entry.data)
            if size >= BATCH_BYTES or end == len(entries) or entry.index in stops:
                self.commands += group.apply(entries[begin:end])
                self._compare(group)
                begin, size = end, 0
        await group.let_disk_catch_up()

    def _compare(self, group: _Group) -> bool:
        """Compare a group with the known snapshot at its position. Return whether there is one."""
        if not self._known or (found := self._known.get(group.position)) is None:
            return False
        if found[1] != group.digests():
            raise BackupDamaged(
                f"{found[0]} differs from the state that series {self._series.name} has for group "
                f"{group.gid} at entry {group.position.index}"
            )
        self.comparisons += 1
        return True

    def _check_positions(self, header: Header) -> None:
        assert header.point is not None
        for member in header.point.groups:
            group = self.groups.get(member.gid)
            if group is None or group.position not in header.positions:
                raise BackupDamaged(f"{header.path}: group {member.gid} does not reach this point")

    @property
    def config(self) -> ShardConfig:
        machine = self.groups[CONTROLLER].machine
        assert isinstance(machine, ControllerMachine)
        return machine.view.config

    def settled(self, header: Header) -> dict[GroupId, Reader]:
        """Return the rows of each group of the backup at the point that was just yielded."""
        assert header.point is not None
        rows: dict[GroupId, Reader] = {
            GroupId(member.gid): self.groups[member.gid].data for member in header.point.groups
        }
        controller = rows.pop(CONTROLLER)
        return {CONTROLLER: controller, **settle(self.config, rows)}


async def extract(
    target: Target, point: Point, disk: Disk, sink: ChunkSink
) -> tuple[ConsistentCut, Header]:
    """Write the backup of a point to `sink`. Raise `BackupDamaged` if a file is unusable."""
    replay = Replay(target, point.series, disk)
    header = None
    async for segment in replay.run(point.at + 1):
        header = segment.header
    assert header is not None and header.point is not None, "the last segment has a point"
    members = {member.gid: member for member in header.point.groups}
    groups = {}
    for gid, rows in replay.settled(header).items():
        group, member = replay.groups[gid], members[gid]
        last = group.data.applied
        contents = write_group(sink, gid, last, rows.range(*ALL_ROWS))
        uuid = bytes.fromhex(group.uuid)
        groups[gid] = GroupCut(uuid, last, member.newest_term, member.nodes, contents)
    cut = ConsistentCut(replay.config.number, header.nshards, groups, header.point.nodes)
    return cut, header


class SeriesVerification(NamedTuple):
    """The result of verifying one series."""

    name: str
    points: int
    commands: int
    comparisons: int  # with the snapshots of later series
    damage: str
    keys: int | None  # at the last point, if the replay reached it


async def verify(
    target: Target,
    history: Sequence[Series],
    scratch: Callable[[], AbstractAsyncContextManager[Disk]],
) -> AsyncIterator[SeriesVerification]:
    """Replay every series, newest first, and compare it with the snapshots of its successors."""
    known: dict[SeriesPosition, tuple[str, list[ShardDigest]]] = {}
    for series in reversed(history):
        async with scratch() as disk:
            replay = Replay(target, series, disk, known)
            points = 0
            damage = ""
            expected, keys = len(series.points), None
            try:
                async with aclosing(replay.run(len(series.segments))) as reached:
                    async for segment in reached:
                        points += 1
                        if points == expected:
                            groups = replay.settled(segment.header)
                            del groups[CONTROLLER]
                            keys = sum(map(count_keys, groups.values()))
            except BackupDamaged as error:
                damage = str(error)
        yield SeriesVerification(
            series.name, points, replay.commands, replay.comparisons, damage, keys
        )
