"""The state machines' rows: one replica's state, and how far it has come.

The data database is written un-synced, and only what a flush put into its tables counts after a
crash (`leveldb_files.py`). That is enough, because the raft logs replay the rest, and safe, because
each commit puts rows and applied index into one batch: LevelDB keeps a prefix of the batches.

A received snapshot is staged beside the live rows, under a new *install* number. Installing it is
one small batch, however many rows there are: the progress record changes to the new install, with
its applied index and membership. The rows of all other installs are garbage from then on, and are
deleted in bounded slices. An install number is never used twice, not even after a crash, nor after
a replica was dropped and created again while rows of it were still there. So a late clean-up
touches nothing alive.
"""

import asyncio
from collections.abc import Collection, Iterator, Sequence
from itertools import islice
from typing import Final, cast

from raft.core.codec import encode_membership
from raft.disk.log_store import LogStore
from raft.disk.overlay import LateOverlay, Overlay
from raft.disk.range_heads import Head, Range, heads
from raft.disk.records import (
    FORMAT,
    damaged,
    group_key,
    group_of,
    seal,
)
from raft.disk.state_rows import (
    BLANK,
    PROGRESS,
    PROGRESS_HEAD,
    Progress,
    decode_progress,
    rows_prefix,
    without_prefix,
)
from raft.disk.state_snapshots import Capture, Staging
from raft.errors import DataUnusable
from raft.ports import Disk, LateWrite, Reader, SizeEstimator, TakesLateRows, Write
from raft.types import (
    ZERO,
    EntryId,
    GroupId,
    Index,
    Membership,
    SnapshotMeta,
)

GARBAGE_BYTES_MAX: Final = 4 * 1024 * 1024
"""A slice of garbage ends with the row at which the values read to find its keys reach this."""


class ReplicaData:
    """One replica's state machine rows. Keys are the state machine's own, without any prefix."""

    def __init__(self, disk: Disk, gid: GroupId) -> None:
        """Load how far the replica has come; blank if the tables hold nothing of it.

        Raises:
            DataUnusable: the record is damaged, or newer than this version.
        """
        self.gid = gid
        self._disk = disk
        self._overlay: type[LateOverlay] = (
            LateOverlay if isinstance(disk, TakesLateRows) else Overlay
        )
        self._key = group_key(PROGRESS, gid)
        raw = disk.get(self._key)
        self._born = raw is not None
        self._progress = BLANK if raw is None else decode_progress(gid, self._key, raw)
        self._prefix = rows_prefix(gid, self._progress.install)
        self._membership_bytes = encode_membership(self._progress.membership)
        self._staged: dict[int, Staging] = {}
        self._flips = False  # an installation is becoming durable
        self._garbage_from: bytes | None = rows_prefix(gid, 0)
        """Where the next look for garbage begins; None: there is none."""

    # What it holds

    @property
    def applied(self) -> EntryId:
        """The last entry whose effects are visible."""
        return self._progress.applied

    @property
    def relief(self) -> "asyncio.Future[None] | None":
        """The `relief` of the disk below; see `raft.ports.Disk`."""
        return self._disk.relief

    @property
    def membership(self) -> Membership:
        """The members as of `applied`."""
        return self._progress.membership

    @property
    def install(self) -> int:
        return self._progress.install

    @property
    def installed(self) -> EntryId:
        """Where the last installed snapshot ended."""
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
        """About how many bytes these rows take on the disk; 0: not known."""
        if not isinstance(self._disk, SizeEstimator):
            return 0
        return self._disk.size(self._prefix + lo, self._prefix + hi)

    def range(
        self, lo: bytes, hi: bytes, *, reverse: bool = False
    ) -> Iterator[tuple[bytes, bytes]]:
        """Rows with `lo <= key < hi` as they stand now, whatever is committed while iterating."""
        prefix = self._prefix
        return without_prefix(
            self._disk.range(prefix + lo, prefix + hi, reverse=reverse), len(prefix)
        )

    def heads(
        self, ranges: Sequence[Range], rows_max: int, bytes_max: int, skip: int = 0
    ) -> list[Head]:
        """The first rows of many ranges; see `raft/disk/range_heads.py`."""
        prefix = self._prefix
        placed = [(prefix + lo, prefix + hi) for lo, hi in ranges]
        return heads(self._disk, placed, rows_max, bytes_max, len(prefix) + skip)

    def overlay(self) -> LateOverlay:
        """A view for applying entries; its `writes()` go to `commit`."""
        return self._overlay(self)

    # How it changes

    def commit(
        self, rows: Sequence[LateWrite], applied: EntryId, membership: Membership | None
    ) -> None:
        """Write rows, applied index and membership in one batch.

        They are visible at once, and durable after a flush.

        Args:
            applied: The last entry whose effects `rows` hold; the present one for rows that
                change no answer, such as deletes of garbage.
            membership: The new one, None if it has not changed.
        """
        incarnation, install, install_next, before, installed, members = self._progress
        assert applied.index > before.index or applied == before, (
            f"{applied} is already applied (R7)"
        )
        if membership is not None:
            self._membership_bytes, members = encode_membership(membership), membership
        self._progress = Progress(incarnation, install, install_next, applied, installed, members)
        prefix = self._prefix
        batch: list[LateWrite] = [(prefix + key, value) for key, value in rows]
        batch.append(self._record())
        self._disk.write(cast(list[Write], batch))  # no row is late unless it `TakesLateRows`

    async def flush(self) -> Index:
        """Make what is applied now durable and return its index, noted before the flush began."""
        index = self.applied.index
        await self._disk.flush()
        return index

    def adopt(self, incarnation: int, membership: Membership) -> None:
        """Belong to this replica from here on; begin blank if the state is another one's.

        Args:
            membership: The members at the replica's birth.
        """
        if self._born and self._progress.incarnation == incarnation:
            return
        old, self._born = self._progress, True  # what another replica left is garbage
        self._progress = Progress(
            incarnation, old.install_next, old.install_next + 1, ZERO, ZERO, membership
        )
        self._switched()
        self._disk.write([self._record()])

    # Snapshots

    def capture(self) -> Capture:
        """The state as it stands now, for a follower. Close it: it holds disk space."""
        return Capture(self.gid, self._disk.snapshot(), self._progress)

    def stage(self, meta: SnapshotMeta) -> Staging:
        """Begin to receive a snapshot, beside the live rows and under a new install number."""
        number = self._progress.install_next
        self._progress = self._progress._replace(install_next=number + 1)
        # Written before any row of the snapshot: a crash that keeps such a row keeps this, too.
        self._disk.write([self._record()])
        staging = self._staged[number] = Staging(
            meta, number, rows_prefix(self.gid, number), self._disk, self._flip, self._abort
        )
        return staging

    def collect_garbage(self, rows_max: int) -> bool:
        """Delete up to `rows_max` rows, or 4 MiB, of installs that nothing needs.

        Returns:
            Whether there may be more.
        """
        if self._garbage_from is None:
            return False
        alive = sorted([self._progress.install, *self._staged])
        for lo, hi in _gaps(self.gid, alive):
            lo = max(lo, self._garbage_from)
            if lo >= hi:
                continue
            keys, size = [], 0
            for key, value in islice(self._disk.range(lo, hi), rows_max):
                keys.append(key)
                size += len(value)
                if size >= GARBAGE_BYTES_MAX:
                    break
            if keys:
                self._disk.write([(key, None) for key in keys])
                self._garbage_from = keys[-1]
                return True
        self._garbage_from = None
        return False

    async def _flip(self, staging: Staging) -> None:
        meta = staging.meta
        assert meta.last.index > self.applied.index, f"{meta.last} is older than {self.applied}"
        flipped = self._progress._replace(
            install=staging.number,
            applied=meta.last,
            installed=meta.last,
            membership=meta.membership,
        )
        self._flips = True  # a record written now from what memory says would take the flip back
        self._disk.write([self._record_of(flipped, encode_membership(meta.membership))])
        await self._disk.flush()
        # Readers see the new rows from here on. The caller goes on in this same step of the loop,
        # so it can reload at once what it mirrors of the rows in memory.
        del self._staged[staging.number]
        self._progress, self._flips = flipped, False
        self._switched()

    def _abort(self, staging: Staging) -> None:
        if self._staged.pop(staging.number, None) is not None:
            self._garbage_from = rows_prefix(self.gid, 0)

    def _switched(self) -> None:
        self._prefix = rows_prefix(self.gid, self._progress.install)
        self._membership_bytes = encode_membership(self._progress.membership)
        self._garbage_from = rows_prefix(self.gid, 0)

    def _record(self) -> Write:
        assert not self._flips, "cannot apply or stage during a snapshot install"
        return self._record_of(self._progress, self._membership_bytes)

    def _record_of(self, progress: Progress, membership: bytes) -> Write:
        incarnation, install, install_next, applied, installed, _ = progress
        head = PROGRESS_HEAD.pack(FORMAT, incarnation, install, install_next, *applied, *installed)
        return self._key, seal(self._key, head + membership)


async def reconcile(log_store: LogStore, data: ReplicaData, gid: GroupId) -> None:
    """Make a replica's log and state fit each other at the start, before the log is loaded.

    Installing a snapshot takes two batches: one for the state, then one that restarts the log. A
    crash between them leaves the state ahead of the log, or at an index where the log has another
    term. The log's restart is then finished here. That is done only if the state says that nothing
    was applied after the snapshot. Otherwise the log has lost entries: an entry is applied only
    once it is durable in the log.

    Raises:
        DataUnusable: the log or the state has lost what the other relies on.
    """
    record, start, last = log_store.record(gid), log_store.start(gid), log_store.last(gid)
    data.adopt(record.incarnation, start.membership)
    applied = data.applied
    if applied.index < start.last.index:
        raise DataUnusable(
            f"data database, group {gid}: the applied index is {applied.index}, but the log "
            f"starts after {start.last.index}, so the lost data cannot be replayed. Remove the "
            "replica from its group and add it again under a new ID."
        )
    if applied.index <= last.index and log_store.term_at(gid, applied.index) == applied.term:
        return
    if data.installed != applied:
        raise damaged(
            f"log database, group {gid}",
            f"entry {applied.index} of term {applied.term} was applied but is not in the log, "
            f"which ends at index {last.index} of term {last.term}",
        )
    await log_store.reset(gid, SnapshotMeta(applied, data.membership))


class OrphanSweep:
    """Deletes the rows of groups that have no replica here, in slices.

    A group's progress record is deleted together with its last rows, never earlier. As long as it
    is there, a new replica of the group does not take the old rows for its own
    (`ReplicaData.adopt`).
    """

    def __init__(self, disk: Disk) -> None:
        self._disk = disk
        # Up to this key all rows of the group are deleted: the next slice need not walk over them.
        self._at: dict[GroupId, bytes] = {}

    def slice(self, held: Collection[GroupId], rows_max: int) -> bool:
        """Delete up to `rows_max` rows, or 4 MiB, of a group that is not among `held`.

        Returns:
            Whether there may be more.
        """
        for key, _ in self._disk.range(PROGRESS, bytes([PROGRESS[0] + 1])):
            gid = group_of(key)
            if gid in held:
                self._at.pop(gid, None)
                continue
            keys, size = [], 0
            lo, hi = self._at.get(gid, rows_prefix(gid, 0)), rows_prefix(GroupId(gid + 1), 0)
            for row, value in islice(self._disk.range(lo, hi), rows_max):
                keys.append(row)
                size += len(value)
                if size >= GARBAGE_BYTES_MAX:
                    break
            else:
                if len(keys) < rows_max:
                    keys.append(key)
            if keys[-1] == key:
                self._at.pop(gid, None)
            else:
                self._at[gid] = keys[-1]
            self._disk.write([(row, None) for row in keys])
            return True
        return False


def _gaps(gid: GroupId, alive: Sequence[int]) -> Iterator[tuple[bytes, bytes]]:
    """The key ranges of a group's rows that lie under no install of `alive`, which ascends."""
    lo = 0
    for number in alive:
        yield rows_prefix(gid, lo), rows_prefix(gid, number)
        lo = number + 1
    yield rows_prefix(gid, lo), rows_prefix(GroupId(gid + 1), 0)
