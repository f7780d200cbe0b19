"""Compare `Log` with plain lists, and check what its cache keeps in memory."""

from itertools import combinations, product

import pytest

from raft.core.codec import decode_membership
from raft.core.entry_cache import EntryCache
from raft.core.log import ENTRY_OVERHEAD_BYTES, Log
from raft.errors import Compacted
from raft.types import Entry, EntryKind
from tests.support.builders import entries, entry, log_of, membership, snapshot
from tests.support.raft_roles import membership_entry

UNLIMITED = 10**6
SIZE = 3 + ENTRY_OVERHEAD_BYTES
"""The size of an entry from `entries` whose index and term have one digit."""


class ModeledLog:
    """Applies each operation to a `Log` and to lists that say what it must contain."""

    def __init__(self) -> None:
        self.start = snapshot(2, 1, membership(1))
        self.entries = [
            entry(3, 1),
            membership_entry(4, 2, membership(1, 2)),
            entry(5, 2),
            membership_entry(6, 3, membership(1, 3)),
        ]
        self.term = 3
        self.disk, self.cached = [*self.entries], [*self.entries]
        self.saves: list[tuple[Entry, ...]] = []
        self.cache = EntryCache(UNLIMITED)
        self.log = Log(self.start, self.read, self.cache)
        self.log.restore(self.entries)

    def read(self, lo: int, hi: int, bytes_max: int) -> list[Entry]:
        stored = {entry.index: entry for entry in self.disk}
        return [stored[index] for index in range(lo, hi)]

    def durable(self) -> list[Entry]:
        return [entry for entry in self.entries if entry in self.disk]

    def unsaved(self) -> tuple[Entry, ...]:
        taken = set(self.disk).union(*self.saves)
        return tuple(entry for entry in self.entries if entry not in taken)

    def memberships(self, index: int) -> list:
        changes = [e for e in self.entries if e.kind is EntryKind.MEMBERSHIP and e.index <= index]
        return [self.start.membership, *(decode_membership(change.data) for change in changes)]

    def append(self) -> None:
        self.term += 1
        new = entries(f"{self.term} {self.term}", self.start.last.index + len(self.entries))
        self.log.append(new)
        self.entries += new
        self.cached += new

    def truncate(self, count: int) -> None:
        if count <= len(self.entries):
            self.log.truncate(self.entries[-count].index)
            del self.entries[-count:]

    def compact(self, count: int) -> None:
        if count <= len(self.durable()):
            last = self.entries[count - 1]
            self.start = snapshot(*last.id, self.memberships(last.index)[-1])
            assert self.log.compact(last.index) == self.start
            del self.entries[:count]

    def begin_save(self) -> None:
        unsaved = self.unsaved()
        assert self.log.take_unsaved() == unsaved
        if unsaved:
            self.saves.append(unsaved)

    def end_save(self) -> None:
        if self.saves:
            save = self.saves.pop(0)
            self.disk = [*(entry for entry in self.disk if entry.index < save[0].index), *save]
            self.log.on_persisted(*save[-1].id)

    def evict(self) -> None:
        self.log.evict(UNLIMITED)
        self.cached = [entry for entry in self.cached if entry not in self.disk]

    def check(self) -> None:
        log, start = self.log, self.start
        ids = [start.last, *(entry.id for entry in self.entries)]
        end = ids[-1].index + 1
        cached = [entry for entry in self.entries if entry in self.cached]
        assert (log.start, log.last) == (start, ids[-1])
        assert log.compact(start.last.index - 1) == start
        assert [log.id_at(index) for index, _ in ids] == ids
        assert log.durable == start.last.index + len(self.durable())
        assert log.has_unsaved == bool(self.unsaved())
        assert [members for _, members in log.memberships] == self.memberships(end)
        size = sum(len(entry.data) + ENTRY_OVERHEAD_BYTES for entry in cached)
        assert log.cached_bytes == self.cache.used == size
        found: list[Entry] = []
        while len(found) < len(self.entries):
            found += log.slice(log.first + len(found), end, UNLIMITED)
        assert found == self.entries
        assert log.disk_reads == (cached != self.entries)
        assert log.reads == log.disk_reads + bool(cached)


OPERATIONS = [
    ("append",),
    ("truncate", 1),
    ("truncate", 3),
    ("compact", 1),
    ("compact", 4),
    ("begin_save",),
    ("end_save",),
    ("evict",),
]


@pytest.mark.parametrize("saves_in_flight", [0, 2])
def test_log_agrees_with_lists_after_any_three_operations(saves_in_flight: int) -> None:
    for operations in product(OPERATIONS, repeat=3):
        print(operations)
        model = ModeledLog()
        for _ in range(saves_in_flight):
            model.append()
            model.begin_save()
        for name, *arguments in operations:
            getattr(model, name)(*arguments)
        model.check()


def test_backtracking_finds_the_last_entry_within_both_bounds_or_reports_compaction() -> None:
    terms = "1 1 3 3 3 4"
    for compacted, index, term in product(range(1, 7), range(8), range(6)):
        log = log_of(terms)
        log.compact(compacted)
        possible = [
            entry.id for entry in entries(terms)[compacted - 1 : index] if entry.term <= term
        ]
        if possible:
            assert log.find_conflict_by_term(index, term) == possible[-1], (compacted, index, term)
        else:
            with pytest.raises(Compacted):
                log.find_conflict_by_term(index, term)


def test_slice_returns_as_many_entries_as_fit_and_at_least_one() -> None:
    log, held = log_of("1 1 1 1"), entries("1 1 1 1")
    limits = [count * SIZE - short for count in range(1, 5) for short in (0, 1)]
    for (lo, hi), limit in product(combinations(range(1, 6), 2), limits):
        expected = held[lo - 1 : hi - 1][: max(1, limit // SIZE)]
        assert log.slice(lo, hi, limit) == expected, (lo, hi, limit)


@pytest.mark.parametrize(("index", "durable"), [(2, 1), (9, 3)])
def test_no_earlier_save_makes_a_reset_log_durable(index: int, durable: int) -> None:
    log = log_of("1 1 1")
    for appended in entries("1 1", after=3):
        log.append([appended])
        log.take_unsaved()
    start = snapshot(index, 2, membership(1))

    log.reset(start)
    log.begin_reset_save()
    log.on_persisted(5, 1)

    assert (log.durable, log.has_unsaved, log.cached_bytes) == (durable, False, 0)
    assert log.compact(index) == start
    log.on_persisted(index, 2)
    assert log.durable == index


def test_entries_appended_after_a_truncation_have_their_own_term() -> None:
    held = entries("1 2 2 3")
    for kept in range(1, 4):
        for term in range(held[kept - 1].term, 5):
            log, new = log_of("1 2 2 3"), entries(f"{term} {term} {term}", after=kept)

            log.truncate(kept + 1)
            log.append(new)

            assert all(log.matches(entry.id) for entry in held[:kept] + new), (kept, term)


def test_taking_no_entries_starts_no_save_that_could_claim_a_later_report() -> None:
    log = log_of("1")
    assert log.take_unsaved() == ()
    log.truncate(1)
    log.append(entries("1"))
    log.take_unsaved()

    log.on_persisted(1, 1)

    assert log.durable == 1


def test_report_of_an_unknown_save_completes_no_other_save() -> None:
    log = log_of("")
    log.append(entries("1 1"))
    log.take_unsaved()

    log.on_persisted(2, 2)
    log.on_persisted(1, 1)

    assert log.durable == 0


@pytest.mark.parametrize(("wanted", "left"), [(0, 3), (1, 2), (SIZE, 2), (SIZE + 1, 1)])
def test_eviction_frees_no_more_entries_than_needed(wanted: int, left: int) -> None:
    log = log_of("1 1 1")

    log.evict(wanted)

    assert log.cached_bytes == left * SIZE


class CacheUser:
    """An `EvictableLog` that can free any number of bytes, and records each request to do so."""

    def __init__(self, cache: EntryCache, size: int) -> None:
        self.cache = cache
        self.cached_bytes = 0
        self.requests: list[int] = []
        self.grow(size)

    def grow(self, size: int) -> None:
        self.cached_bytes += size
        self.cache.charge(self, size)

    def evict(self, bytes_: int) -> None:
        self.requests.append(bytes_)
        freed = min(bytes_, self.cached_bytes)
        self.cached_bytes -= freed
        self.cache.release(freed)


def test_cache_asks_only_the_logs_that_it_needs_and_forgets_emptied_ones() -> None:
    cache = EntryCache(100)
    oldest, middle, newest = (CacheUser(cache, size) for size in (10, 60, 30))
    cache.maybe_evict()
    assert cache.used == 100

    newest.grow(1)
    newest.grow(30)

    assert (oldest.requests, middle.requests, newest.requests) == ([26], [16, 30], [])


def test_unregistered_log_is_not_evicted_until_it_is_charged_again() -> None:
    cache = EntryCache(100)
    stopped = CacheUser(cache, 10)
    cache.unregister(stopped)
    returning = CacheUser(cache, 0)
    cache.unregister(returning)

    returning.grow(101)

    assert (stopped.requests, returning.requests, cache.used) == ([], [26], 75)


def test_new_log_has_counted_no_reads() -> None:
    log = log_of("1")

    assert (log.reads, log.disk_reads) == (0, 0)


def test_save_of_the_first_entry_does_not_make_the_snapshot_that_replaced_it_durable() -> None:
    log = log_of("")
    log.append(entries("1"))
    log.take_unsaved()
    log.reset(snapshot(1, 2, membership(1)))
    log.begin_reset_save()

    log.on_persisted(1, 1)

    assert log.durable == 0
