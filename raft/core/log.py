"""The in-memory view of a replica's Raft log since its last snapshot.

The log knows the term at every index, stored as runs of equal terms, and tracks which entries are
durable. It caches entries up to a limit and reads older ones from the log store. Accessing an index
covered by the snapshot raises `Compacted`. Returning term 0 instead would be unsafe, because it
could match another 0 (etcd-io/raft 76f1249).
"""

from bisect import bisect_right
from collections import deque
from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass
from typing import Final

from raft.core.codec import decode_membership
from raft.core.entry_cache import EntryCache
from raft.errors import Compacted
from raft.types import Entry, EntryId, EntryKind, Index, Membership, SnapshotMeta, Term

ENTRY_OVERHEAD_BYTES: Final = 64
"""Added to the size of each entry's data, so that empty entries also count toward limits."""

ReadEntries = Callable[[Index, Index, int], Sequence[Entry]]
"""Reads entries `[lo, hi)` from the log store, up to a byte limit but always at least one."""


def entry_bytes(entry: Entry) -> int:
    """Return the size of an entry as counted toward byte limits."""
    return len(entry.data) + ENTRY_OVERHEAD_BYTES


@dataclass(slots=True)
class _PendingSave:
    """An in-flight write of entries up to `last`.

    Its entries up to `valid` are still in the log. `valid` decreases if the log is truncated before
    the write completes.
    """

    last: EntryId
    valid: Index


class Log:
    """The entries in `(start, last]` and the memberships among them.

    Args:
        start: The snapshot that precedes the log: its last entry ID and its membership.
        read: Reads durable entries that are no longer cached.
        cache: The shared entry cache, or the size in bytes of a private one.

    Attributes:
        start: The snapshot that precedes the log. Invariant R7: start <= applied <= commit.
        last: The ID of the last entry, or `start.last` if the log is empty.
        durable: Entries up to this index survive a crash. Invariant: durable <= last.index.
        memberships: (index, membership) pairs in ascending order, beginning with the membership in
            effect at `start`.
    """

    def __init__(self, start: SnapshotMeta, read: ReadEntries, cache: EntryCache | int) -> None:
        self._read = read
        self._shared_cache = EntryCache(cache) if isinstance(cache, int) else cache
        self._cache_bytes = 0
        self._saves: deque[_PendingSave] = deque()
        self._start_at(start)
        self.durable = start.last.index

    def _start_at(self, start: SnapshotMeta) -> None:
        self.start = start
        self.last = start.last
        self.reads = 0
        """Number of calls of `slice`."""
        self.disk_reads = 0
        """Number of calls of `slice` that had to read from disk."""
        self._cache: list[Entry] = []
        self._cache_first = Index(start.last.index + 1)
        self._shared_cache.release(self._cache_bytes)
        self._cache_bytes = 0
        self._run_firsts: list[int] = [start.last.index]  # run k: [firsts[k], firsts[k + 1])
        self._run_terms: list[Term] = [start.last.term]
        self.memberships: list[tuple[Index, Membership]] = [(start.last.index, start.membership)]
        self._first_unsaved = Index(start.last.index + 1)

    def restore(self, entries: Iterable[Entry]) -> None:
        """Load contiguous, durable entries from the log store at startup."""
        for entry in entries:
            self.append((entry,))
            self.durable = entry.index
            self._first_unsaved = Index(entry.index + 1)

    # Queries

    @property
    def first(self) -> Index:
        """The index of the first entry, or of the next one if the log is empty."""
        return Index(self.start.last.index + 1)

    @property
    def membership(self) -> Membership:
        """The latest membership in the log, committed or not (Raft (extended), section 6)."""
        return self.memberships[-1][1]

    @property
    def membership_index(self) -> Index:
        """The index of the latest membership."""
        return self.memberships[-1][0]

    def term(self, index: Index) -> Term:
        """Return the term of the entry at `index`, which must not be past the end of the log.

        Raises:
            Compacted: The entry is before `start`.
        """
        last_index, last_term = self.last
        if index == last_index:
            return last_term
        if index < self.start.last.index:
            raise Compacted(index, self.first)
        assert index <= last_index, f"index {index} is past the last index {last_index}"
        return self._run_terms[bisect_right(self._run_firsts, index) - 1]

    def id_at(self, index: Index) -> EntryId:
        """Return the ID of the entry at `index`. Raises the same errors as `term`."""
        return EntryId(index, self.term(index))

    def matches(self, entry: EntryId) -> bool:
        """Return whether the log has an entry with this index and term.

        If it does, all preceding entries match too (Log Matching).

        Raises:
            Compacted: The entry is before `start`.
        """
        return entry.index <= self.last.index and self.term(entry.index) == entry.term

    def find_conflict_by_term(self, index: Index, term: Term) -> EntryId:
        """Return the last entry at or before `index` whose term is at most `term`.

        This implements fast backtracking by term (Raft (extended), end of section 5.3). If the
        other log has `term` at `index`, it cannot have a higher term at an earlier index, so all
        entries with a higher term can be skipped in one step.

        Raises:
            Compacted: The entry would be before `start`.
        """
        hi: int = min(index, self.last.index)
        for k in range(bisect_right(self._run_firsts, hi) - 1, -1, -1):
            if self._run_terms[k] <= term:
                return EntryId(Index(hi), self._run_terms[k])
            hi = self._run_firsts[k] - 1
        raise Compacted(Index(hi), self.first)

    def slice(self, lo: Index, hi: Index, bytes_max: int) -> tuple[Entry, ...]:
        """Return entries `[lo, hi)`, up to `bytes_max` bytes but always at least one.

        Raises:
            Compacted: `lo` is at or before `start`.
        """
        if lo < self.first:
            raise Compacted(lo, self.first)
        assert lo < hi <= self.last.index + 1, f"[{lo}, {hi}) is not in the log"
        self.reads += 1
        if lo < self._cache_first:
            self.disk_reads += 1
            found = tuple(self._read(lo, min(hi, self._cache_first), bytes_max))
            assert found, f"the log store lost entry {lo}"
            assert found[0].id == self.id_at(lo), (
                f"entry {lo} in the log store has an unexpected index or term"
            )
            return found
        begin = lo - self._cache_first
        end = hi - self._cache_first
        if end - begin == 1 or self._cache_bytes <= bytes_max:
            return tuple(self._cache[begin:end])
        size = 0
        for position in range(begin, end):
            size += len(self._cache[position].data) + ENTRY_OVERHEAD_BYTES
            if size > bytes_max and position > begin:
                end = position
                break
        return tuple(self._cache[begin:end])

    def membership_at(self, index: Index) -> Membership:
        """Return the membership in effect at `index`."""
        position = bisect_right(self.memberships, index, key=lambda item: item[0])
        return self.memberships[position - 1][1]

    # Updates

    def append(self, entries: Sequence[Entry]) -> None:
        """Append entries directly after `last`. A membership entry takes effect immediately."""
        index, term = self.last
        size = 0
        for entry in entries:
            at, entry_term, kind, data = entry
            index = Index(index + 1)
            assert at == index, f"entry {at} does not follow {index - 1}"
            if entry_term != term:
                assert entry_term > term, "terms in a log must not decrease"
                term = entry_term
                self._run_firsts.append(index)
                self._run_terms.append(term)
            if kind is EntryKind.MEMBERSHIP:
                self.memberships.append((index, decode_membership(data)))
            size += len(data) + ENTRY_OVERHEAD_BYTES
        self._cache.extend(entries)
        self._cache_bytes += size
        self.last = EntryId(index, term)
        self._shared_cache.charge(self, size)

    def truncate(self, lo: Index) -> None:
        """Delete the entries from `lo` onward, and revert any membership changes among them."""
        assert self.start.last.index < lo <= self.last.index
        before = self.id_at(Index(lo - 1))
        kept = max(0, lo - self._cache_first)
        dropped = sum(entry_bytes(entry) for entry in self._cache[kept:])
        self._cache_bytes -= dropped
        self._shared_cache.release(dropped)
        del self._cache[kept:]
        self._cache_first = min(self._cache_first, lo)
        while self._run_firsts[-1] >= lo:
            self._run_firsts.pop()
            self._run_terms.pop()
        while self.memberships[-1][0] >= lo:
            self.memberships.pop()
        self.last = before
        self.durable = min(self.durable, before.index)
        self._first_unsaved = min(self._first_unsaved, lo)
        for save in self._saves:
            # A later save overwrites the entries from `lo` onward, so this one must not count for
            # them.
            save.valid = min(save.valid, before.index)

    def compact(self, index: Index) -> SnapshotMeta:
        """Discard the entries up to `index`, which must be applied, and return the new start."""
        if index <= self.start.last.index:
            return self.start
        assert index <= self.durable, "cannot compact entries that are not durable"
        start = SnapshotMeta(self.id_at(index), self.membership_at(index))
        run = bisect_right(self._run_firsts, index) - 1
        del self._run_firsts[:run], self._run_terms[:run]
        self._run_firsts[0] = index
        position = bisect_right(self.memberships, index, key=lambda item: item[0])
        del self.memberships[: position - 1]
        self._drop_cached(max(0, index + 1 - self._cache_first))
        self.start = start
        return start

    def reset(self, start: SnapshotMeta) -> None:
        """Discard the entire log and restart it after an installed snapshot.

        No suffix is kept, because a log that lacks the snapshot's last entry may conflict with the
        snapshot (hashicorp/raft#697). The new start is not durable until `on_persisted` reports it.
        """
        durable = min(self.durable, Index(start.last.index - 1))
        self._start_at(start)
        self.durable = durable
        for save in self._saves:
            save.valid = Index(0)

    # Durability

    @property
    def has_unsaved(self) -> bool:
        return self._first_unsaved <= self.last.index

    def take_unsaved(self) -> tuple[Entry, ...]:
        """Return the entries that are not part of a save yet, and record their save as in flight.

        On disk, they replace everything from the first entry's index onward.
        """
        if self._first_unsaved > self.last.index:
            return ()
        taken = tuple(self._cache[self._first_unsaved - self._cache_first :])
        self._first_unsaved = Index(self.last.index + 1)
        self._saves.append(_PendingSave(self.last, self.last.index))
        return taken

    def begin_reset_save(self) -> None:
        """Record that the save which restarts the log at `start` is in flight."""
        self._saves.append(_PendingSave(self.start.last, self.start.last.index))

    def on_persisted(self, index: Index, term: Term) -> None:
        """Record that the save ending at (index, term), and every earlier save, is durable.

        A save counts only for those of its entries that have not been replaced since. For example,
        one save may write (5, term 2), the next replace it with (5, term 3), and a third restore
        (5, term 2). Completing the first save must not mark the third one's entry as durable. Saves
        are therefore identified by their order as well as by index and term (safeguard H09).
        """
        end = (index, term)
        if not any(save.last == end for save in self._saves):
            return
        while self._saves:
            save = self._saves.popleft()
            self.durable = max(self.durable, save.valid)
            if save.last == end:
                break
        assert self.durable <= self.last.index
        self._shared_cache.maybe_evict()

    # Entry cache

    @property
    def cached_bytes(self) -> int:
        """The size of the cached entries."""
        return self._cache_bytes

    def evict(self, bytes_: int) -> None:
        """Evict the oldest durable entries. See `raft/core/entry_cache.py`."""
        size = count = 0
        for entry in self._cache:
            if size >= bytes_ or entry.index > self.durable:
                break
            size += entry_bytes(entry)
            count += 1
        self._drop_cached(count)

    def release_cache(self) -> None:
        """Leave the shared cache and evict all durable entries, once the replica has stopped."""
        self._shared_cache.unregister(self)
        self._shared_cache = EntryCache(0)
        self._shared_cache.charge(self, self._cache_bytes)

    def _drop_cached(self, count: int) -> None:
        count = min(count, len(self._cache))
        dropped = sum(entry_bytes(entry) for entry in self._cache[:count])
        self._cache_bytes -= dropped
        self._shared_cache.release(dropped)
        del self._cache[:count]
        self._cache_first = Index(self._cache_first + count)
