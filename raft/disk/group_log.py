"""What the log store keeps in memory of each replica's log, and how it is read at a start."""

from array import array
from collections.abc import Sequence
from typing import Final, NamedTuple

from raft.disk.records import (
    DROPPED_RANGE,
    ENTRY,
    HARD_STATE,
    REPLICA,
    START,
    TAIL,
    TOMBSTONE,
    ReplicaRecord,
    Start,
    Tail,
    damaged,
    decode_hard_state,
    decode_number,
    decode_replica,
    decode_start,
    decode_tail,
    entry_key,
    group_key,
    group_of,
    index_of,
)
from raft.ports import Disk
from raft.types import NO_REPLICA, Entry, GroupId, HardState, Index, ReplicaId

ENTRY_HEAD_BYTES: Final = 16  # what `LogStore.bytes` counts for an entry's term and index


class GroupLog:
    """What is kept in memory of one replica's log: as of the last call, durable or not yet."""

    __slots__ = (
        "before", "hard_state", "loaded", "pending", "record", "start", "swept", "tail", "ticket",
        "totals", "unswept",
    )  # fmt: skip

    def __init__(
        self, record: ReplicaRecord, hard_state: HardState, start: Start, tail: Tail
    ) -> None:
        self.record = record
        self.hard_state = hard_state
        self.start = start
        self.tail = tail
        self.swept = self.unswept = self.first
        """Entries in `[swept, unswept)` are garbage below the log's start; there are none lower."""
        self.pending: dict[Index, tuple[Entry, bytes]] = {}
        """Entries that are still being written, with their chain values: the disk may lack them."""
        self.totals = array("Q")
        """For each entry of the log, a running sum of the bytes of all entries up to it."""
        self.before = 0
        """That sum at the log's start: it goes on where a log is cut."""
        self.ticket = 0
        """The promise that names the newest term and vote of which the log's rows are durable."""
        self.loaded = False

    @property
    def first(self) -> Index:
        return Index(self.start.meta.last.index + 1)

    def count(self, entries: Sequence[Entry]) -> None:
        total = self.totals[-1] if self.totals else self.before
        for entry in entries:
            total += ENTRY_HEAD_BYTES + len(entry[3])
            self.totals.append(total)

    def drop_front(self, start: Start) -> None:
        """Let the log begin at `start`, within it or at its end."""
        dropped = start.meta.last.index - self.start.meta.last.index
        if dropped:
            self.before = self.totals[dropped - 1]
            del self.totals[:dropped]
        self.start = start
        self.unswept = self.first

    def drop_all(self, start: Start) -> None:
        self.unswept = Index(min(self.tail.last.index, start.meta.last.index) + 1)
        self.start, self.tail = start, Tail(start.meta.last, start.chain)
        self.totals, self.before = array("Q"), 0
        self.pending.clear()
        self.loaded = True


class DroppedLogRange(NamedTuple):
    """Entries in `[lo, end)` of a replica that was dropped."""

    lo: int
    end: int


def read_groups(disk: Disk) -> dict[GroupId, GroupLog]:
    groups: dict[GroupId, GroupLog] = {}
    for key, raw in disk.range(REPLICA, bytes([REPLICA[0] + 1])):
        record = decode_replica(key, raw)
        gid = record.gid
        group = GroupLog(
            record,
            decode_hard_state(gid, disk.get(group_key(HARD_STATE, gid))),
            decode_start(gid, disk.get(group_key(START, gid))),
            decode_tail(gid, disk.get(group_key(TAIL, gid))),
        )
        if group.tail.last.index < group.start.meta.last.index:
            raise damaged(f"log database, group {gid}", "the log ends before it starts")
        for row, _ in disk.range(group_key(ENTRY, gid), entry_key(gid, group.first)):
            group.swept = index_of(row)
            break
        groups[gid] = group
    return groups


def read_dropped_ranges(disk: Disk) -> dict[GroupId, DroppedLogRange]:
    """The graves that earlier processes of this node did not finish, in the order of the gids."""
    graves: dict[GroupId, DroppedLogRange] = {}
    for key, raw in disk.range(DROPPED_RANGE, bytes([DROPPED_RANGE[0] + 1])):
        gid = group_of(key)
        end = decode_number(f"log database, group {gid}, dropped range", key, raw)
        lo = end
        for row, _ in disk.range(group_key(ENTRY, gid), entry_key(gid, Index(end))):
            lo = index_of(row)
            break
        graves[gid] = DroppedLogRange(lo, end)
    return graves


def tombstone(disk: Disk, gid: GroupId) -> ReplicaId:
    key = group_key(TOMBSTONE, gid)
    raw = disk.get(key)
    if raw is None:
        return NO_REPLICA
    return ReplicaId(decode_number(f"log database, group {gid}, tombstone", key, raw))
