"""The logs of all replicas of a node: what a replica must not forget, whatever crash comes.

Every write is synced, and the writes of one turn of the loop share one batch and one sync (the
`Disk` joins them). Each contains the *write number*, which the promise (`promise.py`) repeats: so a
log that has lost its end is found out. What a save means:

- Its future resolves once its rows are durable. If it changed the term or the vote, the promise
  that names them must be on the disk, too. The futures of one group resolve in the order of the
  calls, so a save of entries alone waits for a vote that was saved before it: no message ever shows
  a term that could be forgotten.
- The entries of a save replace all that the log has from the first one's index on, in one batch. So
  no crash leaves a log whose end was cut off and not replaced, or two entries of different logs
  side by side.

Entries below a log's start are garbage as soon as the start record says so. The saves that follow
delete them in slices, which takes no further sync; what is left is found again at the next open. If
a replica is dropped, its entries stay, and a *grave* says where they end. `sweep` deletes both
kinds of garbage, because an idle group saves nothing, and a dropped replica never will again. It
works in slices, too: a batch of all entries would hold up every other group of the node.
"""

import asyncio
import contextlib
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
    tombstone,
)
from raft.disk.leveldb_options import LARGE_BYTES
from raft.disk.promise import (
    Promise,
    PromiseSlots,
    PromiseWriter,
    ReplicaPromise,
    find_promise,
    no_promise,
)
from raft.disk.records import (
    BOOT_KEY,
    DROPPED_RANGE,
    ENTRY,
    HARD_STATE,
    IDENTITY_KEY,
    REPLICA,
    SIGN,
    SIGN_LARGE,
    START,
    START_AGAIN,
    TAIL,
    TOMBSTONE,
    WRITE_NUMBER_KEY,
    NodeIdentity,
    ReplicaRecord,
    Start,
    Tail,
    damaged,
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
    entry_key,
    entry_link,
    first_link,
    flags_of,
    group_key,
    index_of,
    link,
    sign_of,
)
from raft.errors import Compacted, DataUnusable, RaftError, StorageFailed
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
"""How many entries below the start of its log each save of a group deletes at most."""
HARD_STATE_BYTES: Final = 16

Slots = tuple[Slot, Slot]
Raw = bytes  # another name, since `bytes` is a method within `LogStore`


class ReplicaRefused(RaftError):
    """The replica cannot be created: its group has one here, or its id was used before."""


class SavedLog(NamedTuple):
    """What a replica starts from. `entries` must be consumed to the end before the first save."""

    record: ReplicaRecord
    hard_state: HardState
    start: SnapshotMeta
    entries: Iterator[Entry]


class LogStore:
    """The log database of one node, with its promise. Made by `create` or `open`."""

    def __init__(
        self,
        disk: Disk,
        keeper: PromiseWriter,
        identity: NodeIdentity,
        groups: dict[GroupId, GroupLog],
        write_number: int,
        boot: int,
    ) -> None:
        """Use `create` or `open`."""
        self.identity = identity
        self.boot = boot
        """How often this directory was opened: no earlier process of the node had this number."""
        self._disk = disk
        self._keeper = keeper
        self._groups = groups
        self._number = write_number
        self._outstanding: dict[asyncio.Future[None], asyncio.Future[None]] = {}
        """The futures of saves that are not over, each with the sync that it waits for."""
        self._dropped: dict[GroupId, ReplicaId] = {}  # tombstones that may not be on the disk yet
        self._graves = read_dropped_ranges(disk)
        self._sign = sign_of(disk.get(IDENTITY_KEY) or bytes(5))
        self._flags = flags_of(disk.get(IDENTITY_KEY) or bytes(5))

    # Birth and start

    @classmethod
    async def create(cls, disk: Disk, slots: Slots, identity: NodeIdentity) -> "LogStore":
        """Write the identity of a new node. If a crash cuts the creation short, call it again.

        Raises:
            DataUnusable: the disk or the slots hold a node already, or what is left of one.
        """
        found = find_promise(slots)
        lived = found.promise is not None and found.promise.vows
        if lived or found.whole == 2 or found.damaged == 2 or read_groups(disk):
            raise DataUnusable(
                "the log database or promise file already contains a node's data; nothing was "
                f"changed. If the node cannot be opened: {START_AGAIN}"
            )
        rows: list[Write] = [
            (IDENTITY_KEY, encode_identity(identity)),
            (BOOT_KEY, encode_number(BOOT_KEY, 1)),
            (WRITE_NUMBER_KEY, encode_number(WRITE_NUMBER_KEY, 1)),
        ]
        await disk.sync(rows)
        keeper = PromiseWriter(slots, identity, found, 1)
        for _ in slots:
            await keeper.write_now()
        return cls(disk, keeper, identity, {}, 1, 1)

    @classmethod
    async def open(
        cls, disk: Disk, slots: Slots, identity: NodeIdentity | None = None
    ) -> "LogStore":
        """Read what a node left and check that it is all there; a damaged slot is repaired.

        The entries themselves are checked by `load`.

        Args:
            identity: Whose directory it should be, if that is known.

        Raises:
            DataUnusable: the data is another node's, damaged, of a newer version, or less than the
                node had promised.
        """
        found = find_promise(slots)
        promise = found.promise
        stored = disk.get(IDENTITY_KEY)
        if promise is None:
            if stored is None and not found.written:
                raise DataUnusable("log database: not initialized; create the node first")
            raise no_promise()
        if stored is None:
            raise damaged(
                "log database",
                f"it is empty, but this directory was used by node {promise.identity.node}",
            )
        _check_identity(decode_identity(stored), promise.identity, identity)
        what = "log database, write number"
        number = decode_number(what, WRITE_NUMBER_KEY, disk.get(WRITE_NUMBER_KEY))
        if number < promise.write_number:
            raise damaged(
                "log database",
                f"it ends at write {number}, but the promise file records write "
                f"{promise.write_number}, so the log was truncated or replaced by an older copy",
            )
        boot = decode_number("log database, boot number", BOOT_KEY, disk.get(BOOT_KEY)) + 1
        groups = read_groups(disk)
        _check_vows(disk, groups, promise)
        # Write the boot number, and a promise that covers it: that also repairs a damaged slot.
        number += 1
        await disk.sync(
            [
                (BOOT_KEY, encode_number(BOOT_KEY, boot)),
                (WRITE_NUMBER_KEY, encode_number(WRITE_NUMBER_KEY, number)),
            ]
        )
        keeper = _keeper(slots, found, promise.identity, groups, number)
        await keeper.write_now()
        return cls(disk, keeper, promise.identity, groups, number, boot)

    async def put_up_sign(self, sign: int = SIGN, flags: int = 0) -> None:
        """Let programs that know the first formats alone say that they are too old for what lies
        here, before they look at it. (They would stop at it anyhow.)"""
        if self._sign < sign or flags & ~self._flags:
            self._flags |= flags
            await self._disk.sync([self._signed(max(sign, self._sign))])

    @property
    def sign(self) -> int:
        """The highest one that was put up."""
        return self._sign

    def sign_large(self) -> None:
        """Begin to put up the sign of large values. An entry brings it along. But a value may have
        come by a snapshot, or have grown by small appends."""
        if self._sign < SIGN_LARGE:
            with contextlib.suppress(StorageFailed):  # who must know was told
                self._disk.sync([self._signed(SIGN_LARGE)])

    def _signed(self, sign: int) -> Write:
        self._sign = sign
        return IDENTITY_KEY, encode_identity(self.identity, sign | self._flags)

    async def close(self) -> None:
        """Wait for the saves under way, and write the last promise.

        The disk stays open: whoever opened it closes it.
        """
        while self._outstanding:
            # If the caller of a save gave up, its future is over; only the sync still tells.
            ends = [s if done.cancelled() else done for done, s in self._outstanding.items()]
            await asyncio.gather(*map(asyncio.shield, ends))
            # Callbacks take the saves that are over out of `_outstanding`. From Python 3.12 on,
            # `gather` does not let the loop run them if all its futures are done already.
            await asyncio.sleep(0)
        await self._keeper.close()

    def abandon(self) -> None:
        """Stop as a crash would: no timer of this store writes any more."""
        self._keeper.abandon()

    # Replicas

    def replicas(self) -> list[ReplicaRecord]:
        """The replicas on this node, by group id."""
        return [self._groups[gid].record for gid in sorted(self._groups)]

    def record(self, gid: GroupId) -> ReplicaRecord:
        return self._groups[gid].record

    def find(self, gid: GroupId) -> ReplicaRecord | None:
        """The group's replica here; None if there is none."""
        group = self._groups.get(gid)
        return None if group is None else group.record

    def hard_state(self, gid: GroupId) -> HardState:
        return self._groups[gid].hard_state

    def tombstone(self, gid: GroupId) -> ReplicaId:
        """The highest id of a former replica of the group on this node; 0 if there was none."""
        if gid in self._dropped:
            return self._dropped[gid]
        return tombstone(self._disk, gid)

    def create_replica(
        self, record: ReplicaRecord, start: SnapshotMeta, hard_state: HardState | None = None
    ) -> "asyncio.Future[None]":
        """Create a replica whose log begins after `start`. Nothing but an explicit command does it.

        Raises:
            ReplicaRefused: the group has a replica here, or one with this id or a higher one was
                dropped: an id is never used again, since its votes may still be on their way.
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
        first = Start(start, first_link(record.uuid, start.last))
        group = GroupLog(record, state, first, Tail(start.last, first.chain))
        group.loaded = True
        self._groups[gid] = group
        rows: list[Write] = [
            (group_key(REPLICA, gid), encode_replica(record)),
            (group_key(HARD_STATE, gid), encode_hard_state(gid, state)),
            (group_key(START, gid), encode_start(gid, first)),
            (group_key(TAIL, gid), encode_tail(gid, group.tail)),
        ]
        if gid in self._graves:  # old entries would lie among the new ones: they go in this batch
            rows += self._swept(gid, None)
        return self._sync(group, rows, state)

    def drop_replica(self, gid: GroupId) -> "asyncio.Future[None]":
        """Delete a replica and leave a tombstone; its id never comes back on this node.

        Its entries stay in their grave until `sweep` has deleted them all.
        """
        group = self._groups.pop(gid)
        highest = self._dropped[gid] = max(group.record.replica, self.tombstone(gid))
        key, grave = group_key(TOMBSTONE, gid), group_key(DROPPED_RANGE, gid)
        end = group.tail.last.index + 1
        rows: list[Write] = [(key, encode_number(key, highest)), (grave, encode_number(grave, end))]
        rows += [(group_key(kind, gid), None) for kind in (REPLICA, HARD_STATE, START, TAIL)]
        self._graves[gid] = DroppedLogRange(group.swept, end)
        return self._sync(group, rows, None, dropped=True)

    def sweep(self, rows_max: int) -> bool:
        """Delete up to `rows_max` entries that nobody needs.

        They are those of dropped replicas, and those below the starts of logs.

        Returns:
            Whether there were any.
        """
        rows: list[Write] = []
        for gid in list(self._graves):
            if len(rows) < rows_max:
                rows += self._swept(gid, rows_max - len(rows))
        for group in self._groups.values():
            if len(rows) < rows_max:
                self._sweep(group, rows, rows_max - len(rows))
        if not rows:
            return False
        self._sync(None, rows, None)
        return True

    def _swept(self, gid: GroupId, rows_max: int | None) -> list[Write]:
        """The next deletes for a grave: some of its entries and, with the last, the grave itself.

        Args:
            rows_max: How many entries at most; None: all that are left.
        """
        lo, end = self._graves[gid]
        hi = end if rows_max is None else min(end, lo + rows_max)
        rows: list[Write] = list(_deletes(gid, lo, hi))
        if hi < end:
            self._graves[gid] = DroppedLogRange(hi, end)
        else:
            del self._graves[gid]
            rows.append((group_key(DROPPED_RANGE, gid), None))
        return rows

    async def rebirth(self, record: ReplicaRecord, membership: Membership) -> None:
        """Make a replica the first one of a new group, with all that it holds.

        This is for a group that has lost its majority for good (`shardkv ctl recover`). The log
        goes on under another uuid, with an entry that makes `membership` the members. All of it is
        one synced batch: after a crash the replica is as it was, or as it should be. Entries that
        were not known to be committed in the old group are committed by the new one, since its only
        voter holds them. The replica must not be running.

        Args:
            record: What the replica is from now on. It has the same gid, and the same incarnation,
                since the state's rows stay this replica's; another uuid; and a replica id above all
                that the old group has given out, so that no old id comes to life again.
            membership: The new members, with `record.replica` as the only voter.
        """
        gid = record.gid
        group = self._groups[gid]
        old = group.record
        # A save still under way would put its vote into the promise under the new id, before that
        # id is on the disk. `shield`: a caller that gives up must not cancel the saves of others.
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
        key, used = group_key(TOMBSTONE, gid), max(old.replica, self.tombstone(gid))
        self._dropped[gid] = ReplicaId(used)
        rows: list[Write] = [
            (group_key(REPLICA, gid), encode_replica(record)),
            (key, encode_number(key, used)),
            (group_key(HARD_STATE, gid), encode_hard_state(gid, group.hard_state)),
        ]
        self._append(group, (entry,), rows)
        await self._sync(group, rows, group.hard_state, (entry,))

    # One replica's log

    def load(self, gid: GroupId) -> SavedLog:
        """What the replica starts from. Each entry, and the chain, is verified as it is iterated.

        Raises:
            DataUnusable: raised here or by the iterator; the message names group and index.
        """
        group = self._groups[gid]
        assert not group.pending, "cannot load a log with pending writes"
        return SavedLog(group.record, group.hard_state, group.start.meta, self._entries(group))

    def save(
        self, gid: GroupId, hard_state: HardState | None, entries: Sequence[Entry]
    ) -> "asyncio.Future[None]":
        """Save what a replica decided; see the module's text for what the future means.

        Args:
            hard_state: The new term and vote; None if they have not changed.
            entries: Contiguous entries. The first follows the log's last entry or replaces an
                earlier one, and with it all that came after that.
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
        self._sweep(group, rows)
        return self._sync(group, rows, hard_state, entries)

    def reset(self, gid: GroupId, start: SnapshotMeta) -> "asyncio.Future[None]":
        """Let a log begin anew behind an installed snapshot, in one batch.

        All entries that it held are dropped: if some were kept and differed from the group's,
        writes would be lost (hashicorp/raft#697). If the replica's term is below the snapshot's, it
        is raised to that in the same batch, so no crash leaves a log ahead of its replica's term.
        The new term has no vote: if the replica had voted in it, it would have saved that.
        """
        group = self._groups[gid]
        # Entries above the new start must go in this batch; those below it are garbage, for later.
        above = max(group.swept, start.last.index + 1)
        rows = _deletes(gid, above, group.tail.last.index + 1)
        group.drop_all(Start(start, first_link(group.record.uuid, start.last)))
        rows.append((group_key(START, gid), encode_start(gid, group.start)))
        rows.append((group_key(TAIL, gid), encode_tail(gid, group.tail)))
        raised = None
        if group.hard_state.term < start.last.term:
            raised = group.hard_state = HardState(start.last.term, NO_REPLICA)
            rows.append((group_key(HARD_STATE, gid), encode_hard_state(gid, raised)))
        self._sweep(group, rows)
        return self._sync(group, rows, raised)

    def cut(self, gid: GroupId, start: SnapshotMeta) -> "asyncio.Future[None]":
        """Drop the entries up to and with `start.last`, which is in the log; the rest stays.

        Their effects must be durable already, in the tables of the data database.
        """
        group = self._groups[gid]
        assert group.start.meta.last.index <= start.last.index <= group.tail.last.index
        term, chain = self._link_at(group, start.last.index)
        assert term == start.last.term, f"{start.last} is not in this log, which has term {term}"
        group.drop_front(Start(start, chain))
        rows: list[Write] = [(group_key(START, gid), encode_start(gid, group.start))]
        self._sweep(group, rows)
        return self._sync(group, rows, None)

    def read(self, gid: GroupId, lo: Index, hi: Index, bytes_max: int) -> tuple[Entry, ...]:
        """The entries in `[lo, hi)`, verified once more.

        They hold at most `bytes_max` bytes of data together, but there is at least one.

        Raises:
            Compacted: `lo` lies below the first entry.
            DataUnusable: an entry is damaged.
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
                    raise damaged(
                        f"log database, group {gid}, entry {index}", "the entry is missing"
                    )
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
        """The last entry of the log; if it is empty, the one that it starts after."""
        return self._groups[gid].tail.last

    def start(self, gid: GroupId) -> SnapshotMeta:
        return self._groups[gid].start.meta

    def term_at(self, gid: GroupId, index: Index) -> Term:
        """The term of an entry in the log, or of the one that the log starts after."""
        return self._link_at(self._groups[gid], index)[0]

    def bytes(self, gid: GroupId) -> int:
        """The size of the log: term, index and data of each entry, and the hard state."""
        group = self._groups[gid]
        held = group.totals[-1] - group.before if group.totals else 0
        return held + HARD_STATE_BYTES

    def floor(self, gid: GroupId, entries_max: int, bytes_max: int) -> Index:
        """The lowest index that at most `entries_max` entries, and `bytes_max` bytes, follow."""
        group = self._groups[gid]
        totals = group.totals
        surplus = (totals[-1] if totals else group.before) - bytes_max
        dropped = 0 if group.before >= surplus else bisect_left(totals, surplus) + 1
        return Index(max(group.first - 1 + dropped, group.tail.last.index - entries_max))

    def bytes_up_to(self, gid: GroupId, index: Index) -> int:
        """How much smaller `bytes` is once the log is cut up to and with `index`."""
        group = self._groups[gid]
        cut = index - (group.first - 1)
        return group.totals[cut - 1] - group.before if cut else 0

    # How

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
            chain = link(chain, entry)
            record = encode_entry(entry, chain)
            rows.append((entry_key(gid, expected), record))
            if len(record) >= LARGE_BYTES and self._sign < SIGN_LARGE:
                rows.append(self._signed(SIGN_LARGE))
            group.pending[expected] = (entry, chain)
            term = entry.term
            expected = Index(expected + 1)
        group.count(entries)
        for index in range(expected, last + 1):
            rows.append((entry_key(gid, index), None))
            group.pending.pop(Index(index), None)
        group.tail = Tail(entries[-1].id, chain)
        rows.append((group_key(TAIL, gid), encode_tail(gid, group.tail)))

    def _link_at(self, group: GroupLog, index: Index) -> tuple[Term, Raw]:
        """The term and chain value at an index from the log's start to its end."""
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
        return entry_link(gid, index, self._disk.get(entry_key(gid, index)))

    def _entries(self, group: GroupLog) -> Iterator[Entry]:
        gid, chain, expected = group.record.gid, group.start.chain, group.first
        term = group.start.meta.last.term
        group.totals, group.before, group.loaded = array("Q"), 0, False
        last = group.tail.last.index
        for key, raw in self._disk.range(
            entry_key(gid, expected), group_key(ENTRY, GroupId(gid + 1))
        ):
            index = index_of(key)
            if index != expected:
                what = f"log database, group {gid}, entry {expected}"
                raise damaged(
                    what,
                    f"the entry is missing (the next one is {index}, and the log ends at {last})",
                )
            entry, chain = decode_entry(gid, index, raw, chain)
            if entry.term < term:
                raise damaged(f"log database, group {gid}, entry {index}", "the term decreases")
            term, expected = entry.term, Index(expected + 1)
            group.count((entry,))
            yield entry
        if Tail(EntryId(Index(expected - 1), term), chain) != group.tail:
            raise damaged(
                f"log database, group {gid}, entry {expected}",
                f"the log ends before this entry, but it was written up to index {last}",
            )
        if term > group.hard_state.term:
            raise damaged(
                f"log database, group {gid}, term and vote",
                f"the stored term is {group.hard_state.term}, but entry {last} has term {term}",
            )
        group.loaded = True

    def _sweep(self, group: GroupLog, rows: list[Write], rows_max: int = SWEEP_ROWS_MAX) -> None:
        """Add the deletes of some entries below the log's start to `rows`."""
        lo, hi = group.swept, min(group.unswept, group.swept + rows_max)
        if lo < hi:
            rows += _deletes(group.record.gid, lo, hi)
            group.swept = Index(hi)
        if hi >= group.unswept:
            group.swept = group.unswept = group.first

    def _sync(
        self,
        group: GroupLog | None,
        rows: list[Write],
        hard_state: HardState | None,
        entries: Sequence[Entry] = (),
        *,
        dropped: bool = False,
    ) -> "asyncio.Future[None]":
        self._number += 1
        rows.append((WRITE_NUMBER_KEY, encode_number(WRITE_NUMBER_KEY, self._number)))
        done: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        synced = self._outstanding[done] = self._disk.sync(rows)
        save = _Save(self._number, group, hard_state, entries, dropped, done)
        synced.add_done_callback(partial(self._synced, save))
        return done

    def _synced(self, save: "_Save", synced: "asyncio.Future[None]") -> None:
        done, group = save.done, save.group
        error = synced.exception()
        if error is not None:
            del self._outstanding[done]
            if not done.done():
                done.set_exception(error)
            return
        if group is None:  # a sweep: it concerns no replica's term and vote
            self._keeper.synced(save.number)
            del self._outstanding[done]
            self._keeper.when(0, done)
            return
        for entry in save.entries:
            pending = group.pending.get(entry.index)
            if pending is not None and pending[0] is entry:
                del group.pending[entry.index]
        self._keeper.synced(save.number)
        if save.hard_state is not None:
            group.ticket = self._keeper.record_vote(
                group.record.gid, group.record.replica, save.hard_state
            )
        elif save.dropped:
            group.ticket = self._keeper.forget(group.record.gid)
        if group.ticket <= self._keeper.written:
            del self._outstanding[done]
        else:
            done.add_done_callback(self._settled)
        self._keeper.when(group.ticket, done)

    def _settled(self, done: "asyncio.Future[None]") -> None:
        self._outstanding.pop(done, None)


class _Save(NamedTuple):
    """A save on its way to the disk."""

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
        raise damaged(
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


def _check_vows(disk: Disk, groups: dict[GroupId, GroupLog], promise: Promise) -> None:
    """Check that the log holds the term and vote that each replica told its group."""
    for gid, replica, vowed in promise.vows:
        group = groups.get(gid)
        if group is None or group.record.replica != replica:
            if tombstone(disk, gid) >= replica:
                continue  # dropped after that promise was written
            raise damaged(
                f"log database, group {gid}",
                f"replica {replica} is missing, but the promise file records it at term "
                f"{vowed.term}",
            )
        held = group.hard_state
        if held.term < vowed.term or (
            held.term == vowed.term and vowed.vote not in (NO_REPLICA, held.vote)
        ):
            raise damaged(
                f"log database, group {gid}, term and vote",
                f"the record has term {held.term}, vote {held.vote}, but the promise file has "
                f"term {vowed.term}, vote {vowed.vote}",
            )


def _keeper(
    slots: Slots,
    found: PromiseSlots,
    identity: NodeIdentity,
    groups: dict[GroupId, GroupLog],
    write_number: int,
) -> PromiseWriter:
    keeper = PromiseWriter(slots, identity, found, write_number)
    keeper.restore(
        ReplicaPromise(gid, groups[gid].record.replica, groups[gid].hard_state)
        for gid in sorted(groups)
    )
    return keeper
