"""The log store's in-memory state for each replica, and how it is loaded at startup."""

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
    LogStart,
    LogTail,
    ReplicaRecord,
    corruption_error,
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
    """The in-memory state of one replica's log, including changes that are not yet durable."""

    __slots__ = (
        "base_total", "hard_state", "loaded", "pending", "record", "start", "swept", "tail",
        "ticket", "totals", "unswept",
    )  # fmt: skip

    def __init__(
        self, record: ReplicaRecord, hard_state: HardState, start: LogStart, tail: LogTail
    ) -> None:
        self.record = record
        self.hard_state = hard_state
        self.start = start
        self.tail = tail
        self.swept = self.unswept = self.first
        """Entries in `[swept, unswept)` are compacted but not yet deleted. No lower ones exist."""
        self.pending: dict[Index, tuple[Entry, bytes]] = {}
        """Entries that are still being written and may not be on disk, with their chain values."""
        self.totals = array("Q")
        """The cumulative size in bytes at each entry of the log."""
        self.base_total = 0
        """The cumulative size at the start of the log. Compaction does not reset the sums."""
        self.ticket = 0
        """The ticket of the promise that records the latest durable term and vote."""
        self.loaded = False

    @property
    def first(self) -> Index:
        return Index(self.start.meta.last.index + 1)

    def add_sizes(self, entries: Sequence[Entry]) -> None:
        total = self.totals[-1] if self.totals else self.base_total
        for entry in entries:
            total += ENTRY_HEAD_BYTES + len(entry[3])
            self.totals.append(total)

    def drop_front(self, start: LogStart) -> None:
        """Move the start of the log to `start`, which must be within the log or at its end."""
        dropped = start.meta.last.index - self.start.meta.last.index
        if dropped:
            self.base_total = self.totals[dropped - 1]
            del self.totals[:dropped]
        self.start = start
        self.unswept = self.first

    def drop_all(self, start: LogStart) -> None:
        self.unswept = Index(min(self.tail.last.index, start.meta.last.index) + 1)
        self.start, self.tail = start, LogTail(start.meta.last, start.chain)
        self.totals, self.base_total = array("Q"), 0
        self.pending.clear()
        self.loaded = True


class DroppedLogRange(NamedTuple):
    """The entries `[lo, end)` of a dropped replica, which have yet to be deleted."""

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
            raise corruption_error(f"log database, group {gid}", "the log ends before it starts")
        for row, _ in disk.range(group_key(ENTRY, gid), entry_key(gid, group.first)):
            group.swept = index_of(row)
            break
        groups[gid] = group
    return groups


def read_dropped_ranges(disk: Disk) -> dict[GroupId, DroppedLogRange]:
    """Return the dropped ranges that earlier processes did not finish deleting, in gid order."""
    ranges: dict[GroupId, DroppedLogRange] = {}
    for key, raw in disk.range(DROPPED_RANGE, bytes([DROPPED_RANGE[0] + 1])):
        gid = group_of(key)
        end = decode_number(f"log database, group {gid}, dropped range", key, raw)
        lo = end
        for row, _ in disk.range(group_key(ENTRY, gid), entry_key(gid, Index(end))):
            lo = index_of(row)
            break
        ranges[gid] = DroppedLogRange(lo, end)
    return ranges


def read_tombstone(disk: Disk, gid: GroupId) -> ReplicaId:
    key = group_key(TOMBSTONE, gid)
    raw = disk.get(key)
    if raw is None:
        return NO_REPLICA
    return ReplicaId(decode_number(f"log database, group {gid}, tombstone", key, raw))
