"""Tests that compare the stored TTL rows with a dictionary of expected expiry times."""

from collections.abc import Callable
from random import Random

import pytest

from shardkv.group.statemachine import ttl as lifetimes
from shardkv.group.statemachine.rows import encode_row
from shardkv.group.statemachine.ttl import CLOCK_KEY, LOCKED_RETRY_MS, NEVER, TtlEntry, TtlTable
from tests.support.memory_rows import MemoryRows
from tests.support.seeds import some

PREFIX, DATA = b"s", b"sd"


class Store:
    """A shard's rows, and their expected state."""

    def __init__(self, seed: int, make: Callable[[bytes, bytes], TtlTable] = TtlTable) -> None:
        self.rng = Random(seed)
        self.make = make
        self.rows = MemoryRows()
        self.ttls = make(PREFIX, DATA)
        self.now = self.highest = 0
        self.ends: dict[bytes, int | None] = {}  # the expiry time of each existing key
        self.locked: set[bytes] = set()

    def put(self, key: bytes, ttl: int | None = None) -> int:
        self.highest += 1
        self.rows.put(DATA + key, encode_row(self.highest, b"value"))
        self.ends[key] = None
        if ttl is not None:
            self.ttls.advance_clock(self.rows, self.now)
            self.ttls.set_ttl(self.rows, key, self.highest, ttl)
            self.ends[key] = self.now + ttl
        return self.highest

    def delete(self, key: bytes) -> None:
        self.rows.delete(DATA + key)
        self.ends.pop(key, None)

    def renew(self, key: bytes, ttl: int) -> None:
        row = self.rows.get(DATA + key)
        version = int.from_bytes(row[1:9]) if row is not None else 1
        self.ttls.advance_clock(self.rows, self.now)
        if self.ttls.renew(self.rows, key, version):
            ttl_record = self.ttls.lookup(self.rows, key, version)
            assert ttl_record is not None and self.ends[key] is not None
            self.ends[key] = self.now + ttl_record.ttl
        else:
            assert self.ends.get(key) is None

    def expire(self, most: int = 256, named: tuple[bytes, ...] = ()) -> int:
        def delete(key: bytes, version: int) -> None:
            end = self.ends.pop(key)
            assert end is not None and end <= self.now, f"{key!r} expired too early"
            self.rows.delete(DATA + key)

        self.ttls.advance_clock(self.rows, self.now)
        return self.ttls.expire(self.rows, most, named, lambda key, _: key in self.locked, delete)

    def check(self) -> None:
        """K3: each key with a TTL has exactly one row in the expiry index, and no other key has
        any."""
        places = [key[10:] for key in self.rows.map if key.startswith(PREFIX + b"x")]
        ttls = [key[2:] for key in self.rows.map if key.startswith(PREFIX + b"l")]
        assert sorted(places) == sorted(ttls)
        filed = [int.from_bytes(key[2:10]) for key in self.rows.map if key[1:2] == b"x"]
        assert self.ttls.next_check <= min(filed, default=NEVER)


def run_seed(seed: int, make: Callable[[bytes, bytes], TtlTable] = TtlTable) -> int:
    """Run many random operations on five keys, and return the number of expiries."""
    store, ended = Store(seed, make), 0
    for _ in range(3_000):
        store.now += store.rng.choice((1, 5, 50)) if store.rng.random() < 0.99 else 5_000
        key, what = b"%d" % store.rng.randrange(5), store.rng.random()
        if what < 0.15:
            store.put(key)
        elif what < 0.2:
            store.delete(key)
        elif what < 0.7:
            store.put(key, store.rng.choice((10, 100, 1_000, 20_000)))
        elif what < 0.8:
            store.renew(key, 500)
        elif what < 0.82:
            store.ttls = make(PREFIX, DATA)  # the replica restarts
            store.ttls.load(store.rows)
        else:
            most = store.rng.choice((1, 2, 256))
            ended += store.expire(most, (key,) if store.rng.random() < 0.3 else ())
            if most == 256:
                while store.ttls.next_check <= store.now:  # each call has a read budget
                    ended += store.expire()
                late = [end for end in store.ends.values() if end is not None and end <= store.now]
                assert not late, "every due key must expire"
        store.check()
    return ended


@pytest.mark.parametrize("seed", some(range(20)))
def test_keys_expire_exactly_when_due(seed: int) -> None:
    assert run_seed(seed) > 100


@pytest.mark.parametrize("size", [1, 30])
def test_keys_expire_when_due_with_a_small_read_budget(
    size: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(lifetimes, "GARBAGE_BYTES_MAX", size)
    assert run_seed(size) > 100

    store = Store(0)
    for number in range(100):
        store.put(b"%d" % number, 10)
    store.now = 10
    assert store.expire() < 5


def test_lock_claim_cache_evicts_the_least_recently_renewed(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(lifetimes, "CLAIMS_MAX", 3)
    store = Store(0)
    for name in (b"1", b"2", b"3"):
        store.put(b"{a}/lock/" + name, 10_000)
    store.renew(b"{a}/lock/1", 10_000)
    store.put(b"{a}/lock/4", 10_000)
    store.put(b"no claim", 10_000)

    assert [*store.ttls.claims] == [b"{a}/lock/3", b"{a}/lock/1", b"{a}/lock/4"]


def test_released_lock_claims_are_evicted_at_their_expiry_time() -> None:
    """A busy lock would soon have thousands of claims, and listing locks would stall the leader."""
    store = Store(1)
    for number in range(100):
        store.put(b"{a}/lock/%d" % number, 15_000)
        store.delete(b"{a}/lock/%d" % number)
    store.put(b"{a}/lock/held", 60_000)
    store.now += 15_000
    store.expire()

    assert [*store.ttls.claims] == [b"{a}/lock/held"]


def test_a_ttl_that_starts_at_the_recorded_time_is_paired_with_todays_wall_clock() -> None:
    rows, ttls = MemoryRows(), TtlTable(b"p", b"pd")

    for time, wall in ((5, 1000), (5, 86_401_000), (4, 86_402_000)):
        ttls.advance_clock(rows, time, wall)

    ttls.load(rows)
    assert (ttls.time, ttls.wall) == (5, 86_401_000)


class BlindToVersions(TtlTable):
    def _expire_key(self, rows, key, ttl_record, is_locked, delete):  # type: ignore[no-untyped-def]
        row = rows.get(DATA + key)
        if row is not None:
            ttl_record = ttl_record._replace(version=int.from_bytes(row[1:9]))
        return super()._expire_key(rows, key, ttl_record, is_locked, delete)


class KeepsItsPlace(TtlTable):
    def set_ttl(self, rows, key, version, ttl, due=None):  # type: ignore[no-untyped-def]
        known = self._read_entry(rows, key)
        if known is None:
            super().set_ttl(rows, key, version, ttl, due)
        else:
            self._write_entry(rows, key, TtlEntry(version, ttl, self.time + ttl, known.check_at))


class LeavesItsPlace(TtlTable):
    def set_ttl(self, rows, key, version, ttl, due=None):  # type: ignore[no-untyped-def]
        due = self.time + ttl
        self._add_to_index(rows, due, key)
        self._write_entry(rows, key, TtlEntry(version, ttl, due, due))


@pytest.mark.parametrize(
    "mistake",
    [
        pytest.param(BlindToVersions, id="the row's version is not compared"),
        pytest.param(KeepsItsPlace, id="a shorter ttl keeps the later place"),
        pytest.param(LeavesItsPlace, id="the old place is not deleted"),
    ],
)
def test_model_detects_injected_bugs(mistake: Callable[[bytes, bytes], TtlTable]) -> None:
    with pytest.raises((AssertionError, KeyError)):
        for seed in range(5):
            run_seed(seed, mistake)


def test_expiry_of_a_locked_key_is_retried_later() -> None:
    store = Store(0)
    store.put(b"k", 10)
    store.locked.add(b"k")
    store.now = 20
    assert store.expire() == 0
    assert store.ttls.next_check == 20 + LOCKED_RETRY_MS

    store.locked.clear()
    store.now = 20 + LOCKED_RETRY_MS
    assert store.expire() == 1
    assert set(store.rows.map) == {PREFIX + CLOCK_KEY}, "only the clock may remain"


def test_listed_due_key_expires_ahead_of_the_index_order() -> None:
    store = Store(0)
    store.put(b"a", 10)
    store.put(b"b", 20)
    store.put(b"c", 30)
    store.now = 25

    assert store.expire(0, (b"b", b"c", b"no such key")) == 1
    assert set(store.ends) == {b"a", b"c"}
    assert store.expire() == 1
    assert set(store.ends) == {b"c"}


def test_shard_clock_never_goes_back() -> None:
    ttls, rows = TtlTable(PREFIX, DATA), MemoryRows()
    ttls.load(rows)
    assert not ttls.has_clock

    ttls.advance_clock(rows, 0, 17)
    assert ttls.has_clock
    ttls.advance_clock(rows, 100, 18)
    ttls.advance_clock(rows, 50, 19)

    again = TtlTable(PREFIX, DATA)
    again.load(rows)
    assert (again.time, again.wall, again.has_clock) == (100, 18, True)


def test_keep_ttl_write_does_not_restore_a_removed_ttl() -> None:
    store = Store(1)
    store.put(b"k", ttl=10)
    stays = store.put(b"k")

    store.ttls.keep_ttl(store.rows, b"k", stays, store.put(b"k"))

    store.now = 1_000
    assert store.expire() == 0
