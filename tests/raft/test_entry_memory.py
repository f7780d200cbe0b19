"""Tests for the entry cache that a node's logs share (`raft/core/entry_cache.py`)."""

from collections.abc import Sequence
from random import Random

import pytest

from raft.core.entry_cache import EVICTION_TARGET, EntryCache
from raft.core.log import ENTRY_OVERHEAD_BYTES, Log
from raft.types import ZERO, Entry, EntryKind, Index, SnapshotMeta, Term
from tests.support.builders import membership

DATA = 36
SIZE = DATA + ENTRY_OVERHEAD_BYTES


class Kept:
    """A log whose disk is a list."""

    def __init__(self, memory: EntryCache) -> None:
        self.disk: list[Entry] = []
        self.log = Log(SnapshotMeta(ZERO, membership(1, 2, 3)), self._read, memory)

    def _read(self, lo: Index, hi: Index, bytes_max: int) -> Sequence[Entry]:
        return self.disk[lo - 1 : hi - 1]

    def grow(self, count: int, *, durable: bool = True) -> None:
        for _ in range(count):
            at = Index(self.log.last.index + 1)
            entry = Entry(at, Term(1), EntryKind.COMMAND, bytes(DATA))
            self.log.append((entry,))
            self.disk.append(entry)
            if durable:
                self.save()

    def save(self) -> None:
        self.log.take_unsaved()
        self.log.on_persisted(*self.log.last)

    @property
    def entries(self) -> int:
        """The number of entries in memory."""
        return self.log.cached_bytes // SIZE


def test_logs_share_one_cache_limit() -> None:
    memory = EntryCache(50 * SIZE)
    logs = [Kept(memory) for _ in range(100)]

    for turn in range(3000):
        logs[Random(turn).randrange(100)].grow(1)
        assert memory.used == sum(kept.log.cached_bytes for kept in logs)
        assert memory.used <= 50 * SIZE


def test_least_recently_appended_log_is_evicted_first() -> None:
    memory = EntryCache(30 * SIZE)
    idle, busy = Kept(memory), Kept(memory)
    idle.grow(10)
    busy.grow(20)
    assert (idle.entries, busy.entries) == (10, 20)

    busy.grow(1)

    assert idle.entries + busy.entries == int(30 * EVICTION_TARGET)
    assert busy.entries == 21, "evicting from the idle log must be enough"
    busy.grow(30)
    assert idle.entries == 0


def test_append_refreshes_eviction_order() -> None:
    memory = EntryCache(30 * SIZE)
    one, other = Kept(memory), Kept(memory)
    one.grow(10)
    other.grow(10)
    one.grow(10)

    one.grow(1)

    assert (one.entries, other.entries) == (21, int(30 * EVICTION_TARGET) - 21)


def test_oldest_entries_are_evicted_first_and_read_from_disk() -> None:
    kept = Kept(EntryCache(10 * SIZE))
    kept.grow(11)
    log = kept.log
    reads = log.disk_reads

    assert log.slice(Index(10), Index(12), 10**6) == tuple(kept.disk[9:11])
    assert log.disk_reads == reads, "the newest entries must stay in memory"
    assert log.slice(Index(1), Index(3), 10**6) == tuple(kept.disk[:2])
    assert log.disk_reads == reads + 1


def test_entries_are_not_evicted_until_durable() -> None:
    memory = EntryCache(10 * SIZE)
    other, kept = Kept(memory), Kept(memory)
    other.grow(5)
    kept.grow(20, durable=False)
    assert (other.entries, kept.entries) == (0, 20)

    kept.save()

    assert memory.used <= 10 * SIZE
    assert kept.entries == int(10 * EVICTION_TARGET)


@pytest.mark.parametrize(
    "shrink",
    [
        pytest.param(lambda log: log.truncate(Index(4)), id="cut"),
        pytest.param(lambda log: log.compact(Index(5)), id="compacted"),
        pytest.param(
            lambda log: log.reset(SnapshotMeta(log.id_at(Index(6)), log.membership)), id="reset"
        ),
        pytest.param(lambda log: log.release_cache(), id="let go"),
    ],
)
def test_dropped_entries_free_cache_capacity(shrink: object) -> None:
    memory = EntryCache(100 * SIZE)
    kept, other = Kept(memory), Kept(memory)
    kept.grow(8)
    other.grow(2)

    shrink(kept.log)  # type: ignore[operator]

    assert memory.used == kept.log.cached_bytes + 2 * SIZE < 10 * SIZE


def test_released_log_uses_no_cache_and_stays_readable() -> None:
    memory = EntryCache(100 * SIZE)
    kept = Kept(memory)
    kept.grow(8)

    kept.log.release_cache()

    assert (memory.used, kept.entries) == (0, 0)
    assert kept.log.slice(Index(1), Index(9), 10**6) == tuple(kept.disk)
    kept.grow(1)
    assert memory.used == 0


def test_entries_larger_than_cache_are_always_evicted() -> None:
    """No entry fits in the cache, so each is evicted as soon as it is durable."""
    kept = Kept(EntryCache(SIZE // 2))

    for _ in range(3):
        kept.grow(1)
        assert kept.entries == 0
