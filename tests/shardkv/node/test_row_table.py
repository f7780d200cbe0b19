"""A generated check of the row table's protocol, in virtual time and without processes.

A trace function interrupts one side between any two of its lines, and runs the other side there.
That covers a paused reader, and a node that is paused or killed in the middle of an update.
"""

import sys
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from random import Random
from zlib import crc32

import pytest

from shardkv.common.types import ABSENT, KeyVersion, Row
from shardkv.datadir.shared_files import LEASE_SECONDS
from shardkv.embedded.shared import row_table
from shardkv.embedded.shared.row_table import (
    RECORD_BYTES_MAX,
    KeyRow,
    TableReader,
    TableWriter,
    table_label,
)

COLLIDING = (b"plumless", b"buckeroo")
KEYS = (*COLLIDING, *(b"key%d" % number for number in range(8)))
TINY_BYTES = 568  # one bucket, and a ring of about ten records


def entries(rows: dict[bytes, Row]) -> list[KeyRow]:
    return [(key, row.value or b"", row.version) for key, row in rows.items()]


@contextmanager
def between_lines(interrupt: Callable[[], None]) -> Iterator[None]:
    def trace(frame, event, argument):
        if frame.f_globals is not vars(row_table):
            return None
        if event == "line":
            interrupt()
        return trace

    previous = sys.gettrace()
    sys.settrace(trace)
    try:
        yield
    finally:
        sys.settrace(previous)


class World:
    """A store's history of states, its node and one reader."""

    def __init__(self, seed: int) -> None:
        self.rng = Random(seed)
        self.now = 100.0
        self.states = [dict.fromkeys(KEYS, ABSENT)]
        self.revealed = 0  # the newest state that a reply or a get has shown
        self.hits = 0
        self.reader = TableReader(lambda: self.now, lambda: None)
        self.start_node()
        self.reader.use(self.memory)

    def start_node(self) -> None:
        self.memory = bytearray(TINY_BYTES)
        self.table = TableWriter(self.memory, self.rng.getrandbits(32))
        self.table.renew(self.now)

    def write(self) -> None:
        version = KeyVersion(len(self.states))
        batch = {
            key: self.rng.choice([ABSENT, *(Row(self.rng.randbytes(n), version) for n in (0, 30))])
            for key in self.rng.sample(KEYS, self.rng.randint(1, 5))
        }
        self.states.append(self.states[-1] | batch)
        if self.rng.random() < 0.1:
            self.table.clear()
        else:
            self.table.replace(batch, entries(batch))
        self.revealed = len(self.states) - 1

    def step_node(self) -> None:
        choice = self.rng.random()
        if choice < 0.6:
            key = self.rng.choice(KEYS)
            self.table.add(entries({key: self.states[-1][key]}))
        elif choice < 0.85:
            self.write()
        elif choice < 0.99:
            self.now += self.rng.uniform(0, LEASE_SECONDS)
            self.table.renew(self.now)
        else:  # The node is killed, or is paused and loses its directory.
            self.now += LEASE_SECONDS
            self.start_node()

    def get(self) -> None:
        """Check that a get returns a row of a state between its start and its end."""
        key, oldest = self.rng.choice(KEYS), self.revealed
        if self.rng.random() < 0.05:
            self.reader.use(self.memory)
        if (row := self.reader.get(key)) is not None:
            matches = [at for at in range(oldest, len(self.states)) if self.states[at][key] == row]
            assert matches, f"{key!r} is {row}, which is stale or was never written"
            self.revealed = max(self.revealed, matches[0])
            self.hits += 1


@pytest.mark.parametrize("seed", range(4))
def test_gets_are_linearizable_wherever_the_node_is_paused(seed: int) -> None:
    world = World(seed)
    with between_lines(world.get):
        for _ in range(250):
            world.step_node()
    assert world.hits > 500


@pytest.mark.parametrize("seed", range(4))
def test_gets_are_linearizable_wherever_the_reader_is_paused(seed: int) -> None:
    world = World(seed)

    def pause() -> None:
        if world.rng.random() < 0.05:
            for _ in range(world.rng.randint(1, 20)):
                world.step_node()

    with between_lines(pause):
        for _ in range(600):
            world.get()
    assert world.hits > 30


def open_table(size: int, clock: Callable[[], float] = lambda: 0.0):
    memory = bytearray(size)
    table, reader = TableWriter(memory, 7), TableReader(clock, lambda: None)
    table.renew(0.0)
    reader.use(memory)
    return memory, table, reader


def test_no_stale_row_is_read_if_the_index_becomes_visible_before_the_records() -> None:
    """On Arm, the stores since the last barrier may become visible in any order."""
    memory, table, _ = open_table(TINY_BYTES)
    ring_at, visible = table._ring_at, bytearray(memory)

    class Barrier:
        def acquire(self) -> None:
            visible[:] = memory

        def release(self) -> None:
            pass

    table._barrier = Barrier()
    reader = TableReader(lambda: 0.0, lambda: None)
    table.add(entries({b"key": Row(b"value", 1)}))
    for version in range(2, 50):  # The ring goes round, so each record overwrites a stale one.
        row = Row(b"value", version)
        table.replace([b"key"], entries({b"key": row}))
        reader.use(memory[:ring_at] + visible[ring_at:])
        assert reader.get(b"key") in (row, None)


def test_a_key_with_the_same_hash_is_a_miss() -> None:
    assert crc32(COLLIDING[0]) == crc32(COLLIDING[1])
    _, table, reader = open_table(TINY_BYTES)
    table.add(entries({COLLIDING[0]: Row(b"value", 1)}))
    assert [reader.get(key) for key in COLLIDING] == [Row(b"value", 1), None]


def test_no_changed_byte_yields_another_row() -> None:
    memory, table, reader = open_table(TINY_BYTES)
    table.add(entries({b"key": (row := Row(b"value", 3))}))
    for at in range(memory.index(b"keyvalue") - 22, len(memory)):
        memory[at] ^= 1
        assert reader.get(b"key") in (row, None)
        memory[at] ^= 1


@pytest.mark.parametrize("jump", [-3600, -0.001, LEASE_SECONDS, 3600])
def test_a_reader_whose_clock_is_outside_the_lease_asks_the_node(jump: float) -> None:
    now = 0.0
    memory, table, reader = open_table(TINY_BYTES, lambda: now)
    table.add(entries({b"key": ABSENT}))
    assert reader.get(b"key") is ABSENT
    now = jump
    assert reader.get(b"key") is None

    late = TableReader(lambda: now, lambda: None)
    late.use(memory)
    now = 0.0  # A clock that lags reaches the lease of a node that died long ago.
    assert late.get(b"key") is None


def test_a_revoked_table_is_not_used() -> None:
    _, table, reader = open_table(TINY_BYTES)
    table.add(entries({b"key": ABSENT}))
    table.revoke()
    assert reader.get(b"key") is None


def test_a_hot_key_rarely_misses_while_cold_data_passes_through() -> None:
    _, table, reader = open_table(64 * 1024)
    row, misses = Row(bytes(100), 1), 0
    for number in range(4000):  # about nine times the table
        table.add(entries({b"cold%d" % number: row}))
        if reader.get(b"hot") is None:
            misses += 1
            table.add(entries({b"hot": row}))

    assert misses <= 15
    assert sum(reader.get(b"cold%d" % number) == row for number in range(3600, 4000)) > 360


@pytest.mark.parametrize(("keys", "rounds"), [(20, 1), (1500, 4)])
def test_the_ring_grows_only_for_new_keys(keys: int, rounds: int, monkeypatch) -> None:
    monkeypatch.setattr(row_table, "RING_BYTES_MIN", 64 * 1024)
    memory, table, reader = open_table(1024 * 1024)
    rows = {b"key%d" % number: Row(b"v" * 100, 1) for number in range(keys)}
    for _ in range(1500 // keys):
        table.replace(rows, entries(rows))

    assert sum(reader.get(key) == row for key, row in rows.items()) > 0.99 * keys
    assert len(memory.rstrip(b"\0")) - table._ring_at <= rounds * 64 * 1024


def test_a_large_value_evicts_nothing() -> None:
    _, table, reader = open_table(2 * RECORD_BYTES_MAX)
    table.add(entries({b"small": ABSENT}))
    for _ in range(3):
        table.add(entries({b"large": Row(bytes(RECORD_BYTES_MAX), 1)}))
    assert (reader.get(b"small"), reader.get(b"large")) == (ABSENT, None)


def test_releases_stores_and_clocks_have_different_labels(monkeypatch) -> None:
    labels = {table_label(b"a", b""), table_label(b"b", b""), table_label(b"a", b"shifted")}
    monkeypatch.setattr(row_table, "__version__", "0.0.1")
    assert len(labels | {table_label(b"a", b"")}) == 4
