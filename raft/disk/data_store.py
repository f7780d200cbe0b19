"""State machine storage: each replica's data and applied index.

Writes to the data database are not synced, and only data that a flush has put into tables survives
a crash (see `leveldb_files.py`). This is sufficient because the Raft log replays the rest. It is
safe because each commit writes the data and the applied index in one batch, and LevelDB preserves a
prefix of the batches.

A received snapshot is staged next to the live rows under a new *install number*, which is part of
every key. Installing it takes one small batch regardless of its size: the progress record switches
to the new install number, applied index and membership. Rows under other install numbers then
become garbage and are deleted in size-limited batches.

An install number is never reused, even after a crash or after a replica is dropped and re-created
while its old rows still exist. Delayed garbage collection therefore never touches live data.
"""

import asyncio
from collections.abc import Collection, Iterator, Sequence
from itertools import islice
from typing import Final

from raft.core.codec import encode_membership
from raft.disk.log_store import LogStore
from raft.disk.overlay import LazyOverlay
from raft.disk.range_heads import Columns, Range, RangeHead, heads, small_rows
from raft.disk.records import FORMAT, REJOIN_ADVICE, corruption_error, group_key, group_of, seal
from raft.disk.state_rows import (
    INITIAL_PROGRESS,
    PROGRESS,
    PROGRESS_HEAD,
    ApplyProgress,
    decode_progress,
    rows_prefix,
    without_prefix,
)
from raft.disk.state_snapshots import Capture, StagedSnapshot
from raft.disk.stored_rows import has_marker, stored_rows
from raft.errors import DataUnusable
from raft.ports import Disk, LazyWrite, Reader, SizeEstimator, Write
from raft.types import ZERO, EntryId, GroupId, Index, Membership, SnapshotMeta

GARBAGE_BYTES_MAX: Final = 4 * 1024 * 1024
"""A garbage collection batch ends once the values read to find its keys reach this size."""


class ReplicaData:
    """One replica's state machine data. Callers use their own keys, without the storage prefix."""

    def __init__(self, disk: Disk, gid: GroupId) -> None:
        """Load the replica's progress record, or start empty if there is none.

        Raises:
            DataUnusable: The record is corrupt or was written by a newer version.
        """
        self.gid = gid
        self._disk = disk
        self._key = group_key(PROGRESS, gid)
        raw = disk.get(self._key)
        self._is_initialized = raw is not None
        self._progress = INITIAL_PROGRESS if raw is None else decode_progress(gid, self._key, raw)
        self._prefix = rows_prefix(gid, self._progress.install)
        self._membership_bytes = encode_membership(self._progress.membership)
        self._staged: dict[int, StagedSnapshot] = {}
        self._is_switching = False  # whether a snapshot install is being flushed
        self._garbage_from: bytes | None = rows_prefix(gid, 0)
        """The key at which garbage collection resumes, or None if there is no garbage."""

    # Reading

    @property
    def applied(self) -> EntryId:
        """The last entry whose effects are visible."""
        return self._progress.applied

    @property
    def backpressure(self) -> "asyncio.Future[None] | None":
        """The disk's backpressure signal. See `raft.ports.Disk`."""
        return self._disk.backpressure

    @property
    def membership(self) -> Membership:
        """The membership as of `applied`."""
        return self._progress.membership

    @property
    def install(self) -> int:
        return self._progress.install

    @property
    def installed(self) -> EntryId:
        """The last entry of the most recently installed snapshot."""
        return self._progress.installed

    @property
    def incarnation(self) -> int:
        return self._progress.incarnation

    @property
    def reader(self) -> Reader:
        return self

    def get(self, key: bytes) -> bytes | None:
        return self._disk.get(self._prefix + key)

    def size(self, lo: bytes, hi: bytes) -> int:
        """Return the approximate disk usage of a key range in bytes, or 0 if unknown."""
        if not isinstance(self._disk, SizeEstimator):
            return 0
        return self._disk.size(self._prefix + lo, self._prefix + hi)

    def range(
        self, lo: bytes, hi: bytes, *, reverse: bool = False
    ) -> Iterator[tuple[bytes, bytes]]:
        """Iterate over the rows with `lo <= key < hi`, as they are at the time of the call."""
        prefix = self._prefix
        return without_prefix(
            self._disk.range(prefix + lo, prefix + hi, reverse=reverse), len(prefix)
        )

    def stored_rows(
        self, lo: bytes, hi: bytes, *, reverse: bool = False
    ) -> Iterator[tuple[bytes, bytes]]:
        """Like `range`, but do not read value files. See `raft/disk/stored_rows.py`."""
        prefix = self._prefix
        rows = stored_rows(self._disk, prefix + lo, prefix + hi, reverse=reverse)
        return without_prefix(rows, len(prefix))

    def has_marker(self, key: bytes, reference: bytes, marker: bytes, at: int) -> bool:
        """See `raft/disk/stored_rows.py`."""
        return has_marker(self._disk, self._prefix + key, reference, marker, at)

    def heads(
        self,
        ranges: Sequence[Range],
        rows_max: int,
        bytes_max: int,
        skip: int = 0,
        resolve: bool = True,
    ) -> list[RangeHead]:
        """Return the first rows of each range. See `raft/disk/range_heads.py`."""
        prefix = self._prefix
        prefixed = [(prefix + lo, prefix + hi) for lo, hi in ranges]
        return heads(self._disk, prefixed, rows_max, bytes_max, len(prefix) + skip, resolve)

    def small_rows(self, lo: bytes, hi: bytes, rows_max: int, skip: int, reverse: bool) -> Columns:
        """See `raft/disk/range_heads.py`."""
        prefix = self._prefix
        return small_rows(
            self._disk, prefix + lo, prefix + hi, rows_max, len(prefix) + skip, reverse
        )

    def overlay(self) -> LazyOverlay:
        """Return a view for applying entries. Pass its `writes()` to `commit`."""
        return LazyOverlay(self)

    # Writing

    def commit(
        self, rows: Collection[LazyWrite], applied: EntryId, membership: Membership | None
    ) -> None:
        """Write the rows, applied index and membership in one atomic batch.

        They are visible immediately and durable after a flush.

        Args:
            applied: The last entry whose effects are in `rows`. Pass the current value for writes
                that cannot change any result, such as garbage collection.
            membership: The new membership, or None if it is unchanged.
        """
        incarnation, install, install_next, before, installed, members = self._progress
        assert applied.index > before.index or applied == before, (
            f"{applied} is already applied (R7)"
        )
        if membership is not None:
            self._membership_bytes, members = encode_membership(membership), membership
        self._progress = ApplyProgress(
            incarnation, install, install_next, applied, installed, members
        )
        prefix = self._prefix
        batch: list[LazyWrite] = [(prefix + key, value) for key, value in rows]
        batch.append(self._progress_write())
        self._disk.write(batch)

    async def flush(self) -> Index:
        """Make the applied state durable and return its index as of the start of the flush."""
        index = self.applied.index
        await self._disk.flush()
        return index

    def bind_incarnation(self, incarnation: int, membership: Membership) -> None:
        """Bind the state to a replica incarnation. Start empty if it belonged to another one.

        Args:
            membership: The membership when the replica was created.
        """
        if self._is_initialized and self._progress.incarnation == incarnation:
            return
        old = self._progress  # another incarnation's rows become garbage
        self._is_initialized = True
        self._progress = ApplyProgress(
            incarnation, old.install_next, old.install_next + 1, ZERO, ZERO, membership
        )
        self._on_switched()
        self._disk.write([self._progress_write()])

    # Snapshots

    def capture(self) -> Capture:
        """Return a snapshot of the current state. Close it after use, as it holds disk space."""
        return Capture(self.gid, self._disk.snapshot(), self._progress)

    def stage(self, meta: SnapshotMeta) -> StagedSnapshot:
        """Start receiving a snapshot under a new install number, next to the live rows."""
        number = self._progress.install_next
        self._progress = self._progress._replace(install_next=number + 1)
        # Write this first, so that any staged row that survives a crash has its number reserved.
        self._disk.write([self._progress_write()])
        prefix = rows_prefix(self.gid, number)
        staging = self._staged[number] = StagedSnapshot(
            meta, number, prefix, self._disk, self._switch_to, self._abort_staging
        )
        return staging

    def collect_garbage(self, rows_max: int) -> bool:
        """Delete up to `rows_max` rows, or 4 MiB, under obsolete install numbers.

        Returns:
            Whether more garbage may remain.
        """
        if self._garbage_from is None:
            return False
        alive = sorted([self._progress.install, *self._staged])
        for lo, hi in _garbage_ranges(self.gid, alive):
            lo = max(lo, self._garbage_from)
            if lo >= hi:
                continue
            keys, _ = _garbage_batch(self._disk, lo, hi, rows_max)
            if keys:
                self._disk.write([(key, None) for key in keys])
                self._garbage_from = keys[-1]
                return True
        self._garbage_from = None
        return False

    async def _switch_to(self, staging: StagedSnapshot) -> None:
        meta = staging.meta
        assert meta.last.index > self.applied.index, f"{meta.last} is older than {self.applied}"
        switched = self._progress._replace(
            install=staging.number,
            applied=meta.last,
            installed=meta.last,
            membership=meta.membership,
        )
        self._is_switching = True  # writing the in-memory record now would undo the switch
        self._disk.write([self._encode_progress(switched, encode_membership(meta.membership))])
        await self._disk.flush()
        # Readers see the new rows from here on. The caller resumes in the same event loop callback,
        # so it can reload its in-memory state before any reader runs.
        del self._staged[staging.number]
        self._progress, self._is_switching = switched, False
        self._on_switched()

    def _abort_staging(self, staging: StagedSnapshot) -> None:
        if self._staged.pop(staging.number, None) is not None:
            self._garbage_from = rows_prefix(self.gid, 0)

    def _on_switched(self) -> None:
        self._prefix = rows_prefix(self.gid, self._progress.install)
        self._membership_bytes = encode_membership(self._progress.membership)
        self._garbage_from = rows_prefix(self.gid, 0)

    def _progress_write(self) -> Write:
        assert not self._is_switching, "cannot apply or stage during a snapshot install"
        return self._encode_progress(self._progress, self._membership_bytes)

    def _encode_progress(self, progress: ApplyProgress, membership: bytes) -> Write:
        incarnation, install, install_next, applied, installed, _ = progress
        head = PROGRESS_HEAD.pack(FORMAT, incarnation, install, install_next, *applied, *installed)
        return self._key, seal(self._key, head + membership)


async def reconcile(log_store: LogStore, data: ReplicaData, gid: GroupId) -> None:
    """Make a replica's log and state consistent at startup, before the log is loaded.

    Installing a snapshot takes two batches: one for the state and one that restarts the log. A
    crash between them leaves the state ahead of the log, or at an index where the log has another
    term. This function then completes the log reset, but only if nothing was applied after the
    snapshot. Otherwise the log must have lost entries, because an entry is applied only once it is
    durable in the log.

    Raises:
        DataUnusable: The log or the state has lost data that the other depends on.
    """
    record = log_store.record(gid)
    start = log_store.start(gid)
    last = log_store.last(gid)
    data.bind_incarnation(record.incarnation, start.membership)
    applied = data.applied
    if applied.index < start.last.index:
        raise DataUnusable(
            f"data database, group {gid}: the applied index is {applied.index}, but the log "
            f"starts after {start.last.index}, so the lost data cannot be replayed. "
            f"{REJOIN_ADVICE}"
        )
    if applied.index <= last.index and log_store.term_at(gid, applied.index) == applied.term:
        return
    if data.installed != applied:
        raise corruption_error(
            f"log database, group {gid}",
            f"entry {applied.index} of term {applied.term} was applied but is not in the log, "
            f"which ends at index {last.index} of term {last.term}",
        )
    await log_store.reset(gid, SnapshotMeta(applied, data.membership))


class OrphanSweep:
    """Incrementally deletes the data of groups that no longer have a replica on this node.

    A group's progress record is deleted with its last rows, never earlier. While the record exists,
    a new replica of the group can tell that the old rows are not its own
    (`ReplicaData.bind_incarnation`).
    """

    def __init__(self, disk: Disk) -> None:
        self._disk = disk
        # The key up to which each group's rows are deleted, so the next batch skips their
        # tombstones.
        self._cursors: dict[GroupId, bytes] = {}

    def delete_batch(self, hosted: Collection[GroupId], rows_max: int) -> bool:
        """Delete up to `rows_max` rows, or 4 MiB, of one group that is not in `hosted`.

        Returns:
            Whether more garbage may remain.
        """
        for key, _ in self._disk.range(PROGRESS, bytes([PROGRESS[0] + 1])):
            gid = group_of(key)
            if gid in hosted:
                self._cursors.pop(gid, None)
                continue
            lo = self._cursors.get(gid, rows_prefix(gid, 0))
            hi = rows_prefix(GroupId(gid + 1), 0)
            keys, is_last = _garbage_batch(self._disk, lo, hi, rows_max)
            if is_last:
                keys.append(key)
                self._cursors.pop(gid, None)
            else:
                self._cursors[gid] = keys[-1]
            self._disk.write([(row, None) for row in keys])
            return True
        return False


def _garbage_batch(disk: Disk, lo: bytes, hi: bytes, rows_max: int) -> tuple[list[bytes], bool]:
    """Return the next keys to delete in a range, and whether they are known to be its last."""
    keys, size = [], 0
    for key, value in islice(stored_rows(disk, lo, hi), rows_max):
        keys.append(key)
        size += len(value)
        if size >= GARBAGE_BYTES_MAX:
            return keys, False
    return keys, len(keys) < rows_max


def _garbage_ranges(gid: GroupId, alive: Sequence[int]) -> Iterator[tuple[bytes, bytes]]:
    """Yield the group's key ranges outside the install numbers in `alive`, which is sorted."""
    lo = 0
    for number in alive:
        yield rows_prefix(gid, lo), rows_prefix(gid, number)
        lo = number + 1
    yield rows_prefix(gid, lo), rows_prefix(GroupId(gid + 1), 0)
