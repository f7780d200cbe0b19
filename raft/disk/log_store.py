"""Durable storage for the Raft logs and hard state of all replicas on a node.

Every write is synced, and the `Disk` combines the writes of one event loop iteration into one batch
and one fsync. Each write includes a counter, the *write number*, which is also recorded in the
promise file (`promise.py`). This detects a database that has lost its most recent writes.

A save has two guarantees:

- Its future resolves once its rows are durable. If it changed the term or the vote, the promise
  that records them must be durable too. A group's futures resolve in call order, so a save with
  only entries waits for an earlier vote. No message can therefore carry a term that a crash could
  lose.
- Its entries atomically replace the log from the first entry's index onward. A crash never leaves a
  log that is truncated without the replacement, or that mixes entries from two different logs.

Entries before the start of a log become garbage as soon as the start record is written. Later saves
delete them in small batches at no extra fsync, and any that remain are found at the next startup.
When a replica is dropped, its entries stay, and a *dropped range* record marks where they end.
`sweep` deletes both kinds of garbage, because idle groups and dropped replicas do not save. It also
works in small batches, because one large batch would stall every group on the node.
"""

import asyncio
from array import array
from bisect import bisect_left
from collections.abc import Iterator, Sequence
from functools import partial
from typing import Final, NamedTuple

from raft.core.codec import encode_membership
from raft.disk.group_log import (
    DroppedLogRange,
    GroupLog,
    read_dropped_ranges,
    read_groups,
    read_tombstone,
)
from raft.disk.promise import (
    Promise,
    PromiseWriter,
    ReplicaPromise,
    find_promise,
    missing_promise_error,
)
from raft.disk.records import (
    BOOT_KEY,
    DROPPED_RANGE,
    ENTRY,
    HARD_STATE,
    IDENTITY_KEY,
    MARKER_WITH_USERS,
    REJOIN_ADVICE,
    REPLICA,
    START,
    TAIL,
    TOMBSTONE,
    WRITE_NUMBER_KEY,
    LogStart,
    LogTail,
    NodeIdentity,
    ReplicaRecord,
    corruption_error,
    decode_entry,
    decode_identity,
    decode_number,
    encode_entry,
    encode_hard_state,
    encode_identity,
    encode_number,
    encode_replica,
    encode_start,
    encode_tail,
    entry_error,
    entry_key,
    extend_chain,
    group_key,
    index_of,
    initial_chain,
    marker_of,
    peek_entry,
)
from raft.errors import Compacted, DataUnusable, RaftError
from raft.ports import Disk, Slot, Write
from raft.types import (
    NO_REPLICA,
    Entry,
    EntryId,
    EntryKind,
    GroupId,
    HardState,
    Index,
    Membership,
    ReplicaId,
    SnapshotMeta,
    Term,
)

__all__ = ["LogStore", "NodeIdentity", "ReplicaRecord", "ReplicaRefused", "SavedLog"]

SWEEP_ROWS_MAX: Final = 256
"""Maximum number of compacted entries that each save deletes."""
HARD_STATE_BYTES: Final = 16

Slots = tuple[Slot, Slot]
Raw = bytes  # an alias, because `LogStore.bytes` shadows the builtin


class ReplicaRefused(RaftError):
    """The replica cannot be created, because its group already has one here or its ID was used."""


class SavedLog(NamedTuple):
    """A replica's persisted state. `entries` must be fully consumed before the first save."""

    record: ReplicaRecord
    hard_state: HardState
    start: SnapshotMeta
    entries: Iterator[Entry]


class LogStore:
    """A node's log database and promise file. Use `create` or `open` to get an instance."""

    def __init__(
        self,
        disk: Disk,
        promise_writer: PromiseWriter,
        identity: NodeIdentity,
        groups: dict[GroupId, GroupLog],
        write_number: int,
        boot: int,
    ) -> None:
        self.identity = identity
        self.boot = boot
        """The number of times this directory has been opened. It is unique to this process."""
        self._disk = disk
        self._promise_writer = promise_writer
        self._groups = groups
        self._write_number = write_number
        self._outstanding: dict[asyncio.Future[None], asyncio.Future[None]] = {}
        """Maps the future of each unfinished save to the sync that it waits for."""
        self._next_sync: asyncio.Future[asyncio.Future[None]] | None = None
        self._dropped: dict[GroupId, ReplicaId] = {}  # tombstones that may not be durable yet
        self._dropped_ranges = read_dropped_ranges(disk)

    # Creating, opening and closing

    @classmethod
    async def create(cls, disk: Disk, slots: Slots, identity: NodeIdentity) -> "LogStore":
        """Initialize the store for a new node. It is safe to call this again after a crash.

        Raises:
            DataUnusable: The disk or the slots already contain a node's data, or remnants of it.
        """
        found = find_promise(slots)
        has_promises = found.promise is not None and found.promise.promises
        if has_promises or found.valid == 2 or found.damaged == 2 or read_groups(disk):
            raise DataUnusable(
                "the log database or promise file already contains a node's data; nothing was "
                f"changed. If the node cannot be opened: {REJOIN_ADVICE}"
            )
        rows: list[Write] = [
            (IDENTITY_KEY, encode_identity(identity)),
            (BOOT_KEY, encode_number(BOOT_KEY, 1)),
            (WRITE_NUMBER_KEY, encode_number(WRITE_NUMBER_KEY, 1)),
        ]
        await disk.sync(rows)
        promise_writer = PromiseWriter(slots, identity, found, 1)
        for _ in slots:
            await promise_writer.write_now()
        return cls(disk, promise_writer, identity, {}, 1, 1)

    @classmethod
    async def open(
        cls, disk: Disk, slots: Slots, identity: NodeIdentity | None = None
    ) -> "LogStore":
        """Open a node's store, check that no writes were lost, and repair a corrupt promise slot.

        The entries themselves are checked by `load`.

        Args:
            identity: The expected owner of the directory, if known.

        Raises:
            DataUnusable: The data belongs to another node, is corrupt, was written by a newer
                version, or is behind the promise file.
        """
        found = find_promise(slots)
        promise = found.promise
        stored = disk.get(IDENTITY_KEY)
        if promise is None:
            if stored is None and not found.written:
                raise DataUnusable("log database: not initialized; create the node first")
            raise missing_promise_error()
        if stored is None:
            raise corruption_error(
                "log database",
                f"it is empty, but this directory was used by node {promise.identity.node}",
            )
        _check_identity(decode_identity(stored), promise.identity, identity)
        what = "log database, write number"
        number = decode_number(what, WRITE_NUMBER_KEY, disk.get(WRITE_NUMBER_KEY))
        if number < promise.write_number:
            raise corruption_error(
                "log database",
                f"it ends at write {number}, but the promise file records write "
                f"{promise.write_number}, so the log was truncated or replaced by an older copy",
            )
        boot = decode_number("log database, boot number", BOOT_KEY, disk.get(BOOT_KEY)) + 1
        groups = read_groups(disk)
        _check_promised_votes(disk, groups, promise)
        # Write the boot number and a promise that covers it, which also repairs a corrupt slot.
        number += 1
        await disk.sync(
            [
                (BOOT_KEY, encode_number(BOOT_KEY, boot)),
                (WRITE_NUMBER_KEY, encode_number(WRITE_NUMBER_KEY, number)),
            ]
        )
        promise_writer = PromiseWriter(slots, promise.identity, found, number)
        promise_writer.restore(
            ReplicaPromise(gid, groups[gid].record.replica, groups[gid].hard_state)
            for gid in sorted(groups)
        )
        await promise_writer.write_now()
        return cls(disk, promise_writer, promise.identity, groups, number, boot)

    @property
    def has_users(self) -> bool:
        """Whether `mark_users` has ever completed in this directory."""
        stored = self._disk.get(IDENTITY_KEY)
        return stored is not None and marker_of(stored) == MARKER_WITH_USERS

    async def mark_users(self) -> None:
        """Record durably that the cluster has users."""
        if not self.has_users:
            identity = encode_identity(self.identity, MARKER_WITH_USERS)
            await self._disk.sync([(IDENTITY_KEY, identity)])

    async def close(self) -> None:
        """Wait for in-flight saves and write the final promise.

        The disk stays open, and must be closed by its owner.
        """
        while self._outstanding:
            # A canceled save's future is already done, so wait for its sync instead.
            ends = [s if done.cancelled() else done for done, s in self._outstanding.items()]
            await asyncio.gather(*map(asyncio.shield, ends))
            # Callbacks remove finished saves from `_outstanding`. Since Python 3.12, `gather` does
            # not yield to the event loop if all of its futures are already done.
            await asyncio.sleep(0)
        await self._promise_writer.close()

    def abandon(self) -> None:
        """Cancel the store's timers without writing anything, as a crash would."""
        self._promise_writer.abandon()

    # Replicas

    def replicas(self) -> list[ReplicaRecord]:
        """Return the replicas on this node, in group ID order."""
        return [self._groups[gid].record for gid in sorted(self._groups)]

    def record(self, gid: GroupId) -> ReplicaRecord:
        return self._groups[gid].record

    def find(self, gid: GroupId) -> ReplicaRecord | None:
        """Return the group's replica on this node, or None."""
        group = self._groups.get(gid)
        return None if group is None else group.record

    def hard_state(self, gid: GroupId) -> HardState:
        return self._groups[gid].hard_state

    def tombstone(self, gid: GroupId) -> ReplicaId:
        """Return the highest ID of the group's former replicas on this node, or 0 if none."""
        if gid in self._dropped:
            return self._dropped[gid]
        return read_tombstone(self._disk, gid)

    def create_replica(
        self, record: ReplicaRecord, start: SnapshotMeta, hard_state: HardState | None = None
    ) -> "asyncio.Future[None]":
        """Create a replica whose log starts after `start`. Only explicit commands may call this.

        Raises:
            ReplicaRefused: The group already has a replica here, or one with the same or a higher
                ID was dropped. IDs are never reused, because the old replica's votes may still be
                in flight.
        """
        gid, _, replica, _ = record
        if gid in self._groups:
            raise ReplicaRefused(f"group {gid} already has a replica on this node")
        if replica <= (dropped := self.tombstone(gid)):
            raise ReplicaRefused(
                f"cannot create replica {replica} of group {gid}: IDs up to {dropped} were "
                "already used on this node"
            )
        state = hard_state if hard_state is not None else HardState()
        assert state.term >= start.last.term, "the term is below the log's last term"
        first = LogStart(start, initial_chain(record.uuid, start.last))
        group = GroupLog(record, state, first, LogTail(start.last, first.chain))
        group.loaded = True
        self._groups[gid] = group
        rows: list[Write] = [
            (group_key(REPLICA, gid), encode_replica(record)),
            (group_key(HARD_STATE, gid), encode_hard_state(gid, state)),
            (group_key(START, gid), encode_start(gid, first)),
            (group_key(TAIL, gid), encode_tail(gid, group.tail)),
        ]
        if gid in self._dropped_ranges:
            # Delete the old entries in this batch, or they would mix with the new ones.
            rows += self._sweep_dropped(gid, None)
        return self._sync(group, rows, state)

    def fence_replica(self, gid: GroupId) -> "asyncio.Future[None]":
        """Write a replica's tombstone, so that its ID never runs again, but keep its log."""
        group, key = self._groups[gid], group_key(TOMBSTONE, gid)
        self._dropped[gid] = group.record.replica
        return self._sync(group, [(key, encode_number(key, group.record.replica))], None)

    def is_fenced(self, gid: GroupId) -> bool:
        """Return whether `fence_replica` was called for the group's current replica."""
        return self.tombstone(gid) == self._groups[gid].record.replica

    def drop_replica(self, gid: GroupId) -> "asyncio.Future[None]":
        """Delete a replica and leave a tombstone, so that its ID is never reused on this node.

        Its entries remain as a dropped range until `sweep` has deleted them.
        """
        group = self._groups.pop(gid)
        highest = self._dropped[gid] = max(group.record.replica, self.tombstone(gid))
        tombstone_key = group_key(TOMBSTONE, gid)
        range_key = group_key(DROPPED_RANGE, gid)
        end = group.tail.last.index + 1
        rows: list[Write] = [
            (tombstone_key, encode_number(tombstone_key, highest)),
            (range_key, encode_number(range_key, end)),
        ]
        rows += [(group_key(kind, gid), None) for kind in (REPLICA, HARD_STATE, START, TAIL)]
        self._dropped_ranges[gid] = DroppedLogRange(group.swept, end)
        return self._sync(group, rows, None, dropped=True)

    def sweep(self, rows_max: int) -> bool:
        """Delete up to `rows_max` entries that are compacted or belong to dropped replicas.

        Returns:
            Whether there were any.
        """
        rows: list[Write] = []
        for gid in list(self._dropped_ranges):
            if len(rows) < rows_max:
                rows += self._sweep_dropped(gid, rows_max - len(rows))
        for group in self._groups.values():
            if len(rows) < rows_max:
                self._sweep_compacted(group, rows, rows_max - len(rows))
        if not rows:
            return False
        self._sync(None, rows, None)
        return True

    def _sweep_dropped(self, gid: GroupId, rows_max: int | None) -> list[Write]:
        """Return the next deletes for a dropped range. The last batch also deletes its record.

        Args:
            rows_max: The maximum number of entries, or None for all that remain.
        """
        lo, end = self._dropped_ranges[gid]
        hi = end if rows_max is None else min(end, lo + rows_max)
        rows = _deletes(gid, lo, hi)
        if hi < end:
            self._dropped_ranges[gid] = DroppedLogRange(hi, end)
        else:
            del self._dropped_ranges[gid]
            rows.append((group_key(DROPPED_RANGE, gid), None))
        return rows

    async def recreate_group(self, record: ReplicaRecord, membership: Membership) -> None:
        """Turn a replica into the first member of a new group, keeping its log and state.

        This recovers a group that has permanently lost its quorum (`shardkv ctl recover`). The log
        continues under a new UUID, with an entry that sets `membership`. Everything is written in
        one synced batch, so a crash leaves either the old replica or the new one. The new group
        commits any entries that were uncommitted in the old one, because its only voter has them.
        The replica must not be running.

        Args:
            record: The replica's new identity. It keeps the gid, and the incarnation so that it
                keeps its state. It needs a new UUID, and a replica ID above every ID that the old
                group assigned, so that none is reused.
            membership: The new membership, with `record.replica` as the only voter.
        """
        gid = record.gid
        group = self._groups[gid]
        old = group.record
        # An in-flight save would record its vote in the promise under the new ID before that ID is
        # durable. `shield` keeps a canceled caller from canceling other replicas' saves.
        saves = [asyncio.shield(save) for save in self._outstanding.values()]
        await asyncio.gather(*saves, return_exceptions=True)
        assert group.loaded and self._groups[gid] is group, (
            "the replica is not loaded or was dropped"
        )
        assert record.incarnation == old.incarnation and record.uuid != old.uuid, (old, record)
        assert record.replica > old.replica, f"{record} reuses a replica ID: {old}"
        last = group.tail.last
        term = Term(max(group.hard_state.term, last.term) + 1)
        entry = Entry(
            Index(last.index + 1), term, EntryKind.MEMBERSHIP, encode_membership(membership)
        )
        group.record, group.hard_state = record, HardState(term)
        key = group_key(TOMBSTONE, gid)
        used = max(old.replica, self.tombstone(gid))
        self._dropped[gid] = ReplicaId(used)
        rows: list[Write] = [
            (group_key(REPLICA, gid), encode_replica(record)),
            (key, encode_number(key, used)),
            (group_key(HARD_STATE, gid), encode_hard_state(gid, group.hard_state)),
        ]
        self._append(group, (entry,), rows)
        await self._sync(group, rows, group.hard_state, (entry,))

    # Log operations

    def load(self, gid: GroupId) -> SavedLog:
        """Return a replica's persisted state. Entries and the hash chain are verified lazily.

        Raises:
            DataUnusable: The log is corrupt. The iterator can raise this too, and the message names
                the group and index.
        """
        group = self._groups[gid]
        assert not group.pending, "cannot load a log with pending writes"
        return SavedLog(group.record, group.hard_state, group.start.meta, self._load_entries(group))

    def save(
        self, gid: GroupId, hard_state: HardState | None, entries: Sequence[Entry]
    ) -> "asyncio.Future[None]":
        """Persist hard state and entries. The module docstring describes the future's guarantees.

        Args:
            hard_state: The new term and vote, or None if they are unchanged.
            entries: Contiguous entries. The first either follows the log's last entry, or replaces
                an existing entry and all entries after it.
        """
        group = self._groups[gid]
        rows: list[Write] = []
        if hard_state is not None:
            old = group.hard_state
            assert hard_state.term > old.term or (
                hard_state.term == old.term and old.vote in (NO_REPLICA, hard_state.vote)
            ), (
                f"{old} -> {hard_state}: the term decreased or the vote changed within a term "
                "(R2, R12)"
            )
            group.hard_state = hard_state
            rows.append((group_key(HARD_STATE, gid), encode_hard_state(gid, hard_state)))
        if entries:
            self._append(group, entries, rows)
        self._sweep_compacted(group, rows)
        return self._sync(group, rows, hard_state, entries)

    def reset(self, gid: GroupId, start: SnapshotMeta) -> "asyncio.Future[None]":
        """Atomically restart a log after an installed snapshot.

        All entries are discarded, because keeping any that conflict with the group's log would lose
        writes (hashicorp/raft#697). If the replica's term is below the snapshot's, it is raised in
        the same batch, so a crash never leaves the log ahead of the term. The new term has no vote,
        because a vote in that term would already have been saved.
        """
        group = self._groups[gid]
        # Entries after the new start must be deleted in this batch. Earlier ones can be swept
        # later.
        above = max(group.swept, start.last.index + 1)
        rows = _deletes(gid, above, group.tail.last.index + 1)
        group.drop_all(LogStart(start, initial_chain(group.record.uuid, start.last)))
        rows.append((group_key(START, gid), encode_start(gid, group.start)))
        rows.append((group_key(TAIL, gid), encode_tail(gid, group.tail)))
        raised = None
        if group.hard_state.term < start.last.term:
            raised = group.hard_state = HardState(start.last.term, NO_REPLICA)
            rows.append((group_key(HARD_STATE, gid), encode_hard_state(gid, raised)))
        self._sweep_compacted(group, rows)
        return self._sync(group, rows, raised)

    def compact(self, gid: GroupId, start: SnapshotMeta) -> "asyncio.Future[None]":
        """Compact the log up to and including `start.last`, which must be in the log.

        The effects of these entries must already be durable in the data database's tables.
        """
        group = self._groups[gid]
        assert group.start.meta.last.index <= start.last.index <= group.tail.last.index
        term, chain = self._link_at(group, start.last.index)
        assert term == start.last.term, f"{start.last} is not in this log, which has term {term}"
        group.drop_front(LogStart(start, chain))
        rows: list[Write] = [(group_key(START, gid), encode_start(gid, group.start))]
        self._sweep_compacted(group, rows)
        return self._sync(group, rows, None)

    def read(self, gid: GroupId, lo: Index, hi: Index, bytes_max: int) -> tuple[Entry, ...]:
        """Read and verify the entries in `[lo, hi)`, up to `bytes_max` bytes but at least one.

        Raises:
            Compacted: `lo` is before the first entry.
            DataUnusable: An entry is corrupt.
        """
        group = self._groups[gid]
        if lo < group.first:
            raise Compacted(lo, group.first)
        assert hi <= group.tail.last.index + 1, f"[{lo}, {hi}) ends past {group.tail.last.index}"
        found: list[Entry] = []
        size = 0
        chain: Raw | None = None
        index = lo
        stored: Iterator[tuple[Raw, Raw]] | None = None
        while index < hi:
            item = group.pending.get(index)
            if item is None:
                if stored is None:
                    chain = self._link_at(group, Index(index - 1))[1]
                    stored = self._disk.range(entry_key(gid, index), entry_key(gid, hi))
                key, raw = next(stored, (b"", b""))
                if key != entry_key(gid, index):
                    raise entry_error(gid, index, "the entry is missing")
                assert chain is not None
                item = decode_entry(gid, index, raw, chain)
            else:
                stored = None
            entry, chain = item
            size += len(entry.data)
            if found and size > bytes_max:
                break
            found.append(entry)
            index = Index(index + 1)
        return tuple(found)

    def last(self, gid: GroupId) -> EntryId:
        """Return the ID of the log's last entry, or of its snapshot if the log is empty."""
        return self._groups[gid].tail.last

    def start(self, gid: GroupId) -> SnapshotMeta:
        return self._groups[gid].start.meta

    def term_at(self, gid: GroupId, index: Index) -> Term:
        """Return the term of an entry in the log, or of the entry just before its start."""
        return self._link_at(self._groups[gid], index)[0]

    def bytes(self, gid: GroupId) -> int:
        """Return the log's size: the term, index and data of each entry, plus the hard state."""
        group = self._groups[gid]
        stored = group.totals[-1] - group.base_total if group.totals else 0
        return stored + HARD_STATE_BYTES

    def tail_start(self, gid: GroupId, entries_max: int, bytes_max: int) -> Index:
        """Return the lowest index after which the rest of the log fits within both limits."""
        group = self._groups[gid]
        totals = group.totals
        surplus = (totals[-1] if totals else group.base_total) - bytes_max
        dropped = 0 if group.base_total >= surplus else bisect_left(totals, surplus) + 1
        return Index(max(group.first - 1 + dropped, group.tail.last.index - entries_max))

    def bytes_up_to(self, gid: GroupId, index: Index) -> int:
        """Return how many bytes compacting up to and including `index` would free."""
        group = self._groups[gid]
        cut = index - (group.first - 1)
        return group.totals[cut - 1] - group.base_total if cut else 0

    # Internals

    def _append(self, group: GroupLog, entries: Sequence[Entry], rows: list[Write]) -> None:
        gid = group.record.gid
        first, last = entries[0].index, group.tail.last.index
        assert group.loaded, "a log must be fully loaded before it is written"
        assert group.first <= first <= last + 1, (
            f"{first} does not continue ({group.first}, {last}]"
        )
        term, chain = group.tail.last.term, group.tail.chain
        if first <= last:
            term, chain = self._link_at(group, Index(first - 1))
            del group.totals[first - group.first :]
        expected = first
        for entry in entries:
            assert entry.index == expected and entry.term >= term, f"{entry.id} is out of order"
            chain = extend_chain(chain, entry)
            rows.append((entry_key(gid, expected), encode_entry(entry, chain)))
            group.pending[expected] = (entry, chain)
            term = entry.term
            expected = Index(expected + 1)
        group.add_sizes(entries)
        for index in range(expected, last + 1):
            rows.append((entry_key(gid, index), None))
            group.pending.pop(Index(index), None)
        group.tail = LogTail(entries[-1].id, chain)
        rows.append((group_key(TAIL, gid), encode_tail(gid, group.tail)))

    def _link_at(self, group: GroupLog, index: Index) -> tuple[Term, Raw]:
        """Return the term and chain value at `index`, which may be the log's start."""
        if index == group.start.meta.last.index:
            return group.start.meta.last.term, group.start.chain
        if index == group.tail.last.index:
            return group.tail.last.term, group.tail.chain
        if index < group.first:
            raise Compacted(index, group.first)
        item = group.pending.get(index)
        if item is not None:
            return item[0].term, item[1]
        gid = group.record.gid
        return peek_entry(gid, index, self._disk.get(entry_key(gid, index)))

    def _load_entries(self, group: GroupLog) -> Iterator[Entry]:
        gid = group.record.gid
        chain = group.start.chain
        expected = group.first
        term = group.start.meta.last.term
        group.totals, group.base_total, group.loaded = array("Q"), 0, False
        last = group.tail.last.index
        for key, raw in self._disk.range(
            entry_key(gid, expected), group_key(ENTRY, GroupId(gid + 1))
        ):
            index = index_of(key)
            if index != expected:
                why = f"the entry is missing (the next one is {index}, and the log ends at {last})"
                raise entry_error(gid, expected, why)
            entry, chain = decode_entry(gid, index, raw, chain)
            if entry.term < term:
                raise entry_error(gid, index, "the term decreases")
            term, expected = entry.term, Index(expected + 1)
            group.add_sizes((entry,))
            yield entry
        if LogTail(EntryId(Index(expected - 1), term), chain) != group.tail:
            why = f"the log ends before this entry, but it was written up to index {last}"
            raise entry_error(gid, expected, why)
        if term > group.hard_state.term:
            raise corruption_error(
                f"log database, group {gid}, term and vote",
                f"the stored term is {group.hard_state.term}, but entry {last} has term {term}",
            )
        group.loaded = True

    def _sweep_compacted(
        self, group: GroupLog, rows: list[Write], rows_max: int = SWEEP_ROWS_MAX
    ) -> None:
        """Append deletes for up to `rows_max` compacted entries to `rows`."""
        lo, hi = group.swept, min(group.unswept, group.swept + rows_max)
        if lo < hi:
            rows += _deletes(group.record.gid, lo, hi)
            group.swept = Index(hi)
        if hi >= group.unswept:
            group.swept = group.unswept = group.first

    @property
    def disk(self) -> Disk:
        return self._disk

    @property
    def running_sync(self) -> "asyncio.Future[None] | None":
        """The oldest sync that has not finished, or None. Do not cancel it."""
        for sync in self._outstanding.values():
            if not sync.done():
                return sync
        return None

    def next_sync(self) -> "asyncio.Future[asyncio.Future[None]]":
        """Return a future for the next sync that is requested. Only the last caller gets it."""
        self._next_sync = asyncio.get_running_loop().create_future()
        return self._next_sync

    def probe(self) -> None:
        """Request a sync that changes no log, so that the disk can be timed."""
        self._sync(None, [], None)

    def _sync(
        self,
        group: GroupLog | None,
        rows: list[Write],
        hard_state: HardState | None,
        entries: Sequence[Entry] = (),
        *,
        dropped: bool = False,
    ) -> "asyncio.Future[None]":
        self._write_number += 1
        rows.append((WRITE_NUMBER_KEY, encode_number(WRITE_NUMBER_KEY, self._write_number)))
        done: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        synced = self._outstanding[done] = self._disk.sync(rows)
        save = _Save(self._write_number, group, hard_state, entries, dropped, done)
        synced.add_done_callback(partial(self._on_synced, save))
        if self._next_sync is not None and not self._next_sync.done():
            self._next_sync.set_result(synced)
        return done

    def _on_synced(self, save: "_Save", synced: "asyncio.Future[None]") -> None:
        done, group = save.done, save.group
        error = synced.exception()
        if error is not None:
            del self._outstanding[done]
            if not done.done():
                done.set_exception(error)
            return
        if group is None:  # a sweep changes no term or vote
            self._promise_writer.on_log_synced(save.number)
            del self._outstanding[done]
            self._promise_writer.resolve_when_durable(0, done)
            return
        for entry in save.entries:
            pending = group.pending.get(entry.index)
            if pending is not None and pending[0] is entry:
                del group.pending[entry.index]
        self._promise_writer.on_log_synced(save.number)
        if save.hard_state is not None:
            group.ticket = self._promise_writer.record_vote(
                group.record.gid, group.record.replica, save.hard_state
            )
        elif save.dropped:
            group.ticket = self._promise_writer.remove_replica(group.record.gid)
        if group.ticket <= self._promise_writer.written:
            del self._outstanding[done]
        else:
            done.add_done_callback(self._on_save_done)
        self._promise_writer.resolve_when_durable(group.ticket, done)

    def _on_save_done(self, done: "asyncio.Future[None]") -> None:
        self._outstanding.pop(done, None)


class _Save(NamedTuple):
    """An in-flight save."""

    number: int
    group: GroupLog | None
    hard_state: HardState | None
    entries: Sequence[Entry]
    dropped: bool
    done: "asyncio.Future[None]"


def _deletes(gid: GroupId, lo: int, hi: int) -> list[Write]:
    return [(entry_key(gid, index), None) for index in range(lo, hi)]


def _check_identity(
    stored: NodeIdentity, promised: NodeIdentity, expected: NodeIdentity | None
) -> None:
    if stored != promised:
        raise corruption_error(
            "log database",
            f"it belongs to node {stored.node} of cluster {stored.cluster.hex()}, but the "
            f"promise file belongs to node {promised.node} of cluster "
            f"{promised.cluster.hex()}, so files were swapped",
        )
    if expected is not None and stored != expected:
        raise DataUnusable(
            f"log database: it belongs to node {stored.node} of cluster "
            f"{stored.cluster.hex()}, not to node {expected.node} of cluster "
            f"{expected.cluster.hex()}. Use this node's own data directory."
        )


def _check_promised_votes(disk: Disk, groups: dict[GroupId, GroupLog], promise: Promise) -> None:
    """Check that the log database has not lost any term or vote recorded in the promise."""
    for gid, replica, promised in promise.promises:
        group = groups.get(gid)
        if group is None or group.record.replica != replica:
            if read_tombstone(disk, gid) >= replica:
                continue  # the replica was dropped after the promise was written
            raise corruption_error(
                f"log database, group {gid}",
                f"replica {replica} is missing, but the promise file records it at term "
                f"{promised.term}",
            )
        stored = group.hard_state
        if stored.term < promised.term or (
            stored.term == promised.term and promised.vote not in (NO_REPLICA, stored.vote)
        ):
            raise corruption_error(
                f"log database, group {gid}, term and vote",
                f"the record has term {stored.term}, vote {stored.vote}, but the promise file has "
                f"term {promised.term}, vote {promised.vote}",
            )
