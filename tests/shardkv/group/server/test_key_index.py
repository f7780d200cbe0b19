"""Tests for the key index: its results, when it is built, and what it may cost."""

import asyncio
import sys
from collections.abc import Callable, Coroutine, Iterable
from concurrent.futures import ThreadPoolExecutor
from functools import wraps
from random import Random
from threading import Event
from types import FrameType, SimpleNamespace
from typing import Any, cast

import pytest

from labrpc.sim.loop import run
from raft.disk.memory import MemoryDisk
from raft.ports import Write
from shardctrler.types import ShardId
from shardkv.common.limits import KEY_BYTES_MAX
from shardkv.common.routing import SlotRouting
from shardkv.common.types import Generation
from shardkv.group.server.key_index.budget import KeyIndexBudget, KeyIndexLimits
from shardkv.group.server.key_index.demand import Query
from shardkv.group.server.key_index.index import (
    CREDIT_MAX,
    LOOKUP_CREDIT,
    QUEUE_LOOKUP_CREDIT,
    UPDATE_COST,
    KeyIndex,
)
from shardkv.group.server.key_index.pages import KEYS_END, KeyPages
from shardkv.group.statemachine.rows import DATA, generation_prefix, record_key

EAGER = KeyIndexLimits(
    page_keys=2, scan_keys=16, repeated_misses=2, scattered_misses=4, step_reads=1
)
REVIEW_SECONDS = KeyIndexLimits().review_seconds


class IndexedRows:
    """An index over rows in memory, and the set of keys that is its model."""

    def __init__(self, count: int, budget: KeyIndexBudget | None = None, nshards: int = 4) -> None:
        self.budget = budget or KeyIndexBudget()
        self.disk, self.routing = MemoryDisk(), SlotRouting(nshards)
        self.model: set[bytes] = set()
        self.served = set(range(nshards))
        self.shards = [
            SimpleNamespace(id=n, data_prefix=generation_prefix(ShardId(n), Generation(1)) + DATA)
            for n in range(nshards)
        ]
        self.rsm: Any = SimpleNamespace(on_writes=None, stop_reason=None)
        machine = SimpleNamespace(shards=self.shards, serves=self.served.__contains__)
        replica = SimpleNamespace(
            store=SimpleNamespace(reader=self.disk), spawn=asyncio.create_task
        )
        self.index = KeyIndex(cast(Any, replica), self.rsm, cast(Any, machine), self.budget)
        self.write(map(numbered, range(count)))

    def write(self, keys: Iterable[bytes], value: bytes | None = b"") -> None:
        rows = []
        for key in keys:
            (self.model.discard if value is None else self.model.add)(key)
            rows.append((self.shards[self.routing(key)].data_prefix + key, value))
        self._apply(rows)

    def toggle_shard(self, shard: int) -> None:
        self.served ^= {shard}
        self._apply([(record_key(ShardId(shard)), b"")])

    def _apply(self, rows: list[Write]) -> None:
        if self.rsm.on_writes is not None:
            self.rsm.on_writes(rows)
        self.disk.write(rows)

    def expected(self, query: Query) -> list[bytes]:
        keys = [key for key in self.model if query.start <= key < query.end]
        served = [key for key in keys if self.routing(key) in self.served]
        return sorted(served, reverse=query.reverse)[: query.count_max]

    async def misses(self, queries: Iterable[Query]) -> int:
        """Look up one query per millisecond, and return the number of misses."""
        before = self.index.misses
        for query in queries:
            self.index.keys(*query)
            await asyncio.sleep(0.001)
        return self.index.misses - before


def numbered(number: int) -> bytes:
    return b"key%07d" % number


def ten_keys(first: int, reverse: bool = False) -> Query:
    return Query(numbered(first), numbered(first + 10), reverse, 100)


def scattered(keys: int, count: int, reverse: bool = False) -> list[Query]:
    rng = Random(count)
    return [ten_keys(rng.randrange(0, keys, 10), reverse) for _ in range(count)]


def in_virtual_time(test: Callable[..., Coroutine[Any, Any, None]]) -> Callable[..., None]:
    return wraps(test)(lambda **arguments: run(test(**arguments)))


def random_key(rng: Random) -> bytes:
    if rng.random() < 0.005:
        return b"\xff" * KEY_BYTES_MAX
    return bytes(rng.choices(b"\0ab\xff", k=rng.randint(1, 4)))


def random_query(rng: Random) -> Query:
    start, end = sorted([random_key(rng)[:-1], rng.choice([random_key(rng), KEYS_END + b"a"])])
    return Query(start, end, rng.random() < 0.5, rng.choice([1, 3, 10, 1000]))


@pytest.mark.slow
@pytest.mark.smoke("2")
@pytest.mark.parametrize("seed", range(18))
@in_virtual_time
async def test_results_equal_the_model_within_one_memory_limit(seed: int) -> None:
    rng = Random(seed)
    limits = EAGER._replace(
        bytes_max=(6000, 20_000, 10**6)[seed % 3], scattered_misses=(4, 10**6)[seed % 2]
    )
    budget = KeyIndexBudget(limits=limits)
    groups = [IndexedRows(0, budget, nshards) for nshards in (1, 4)]
    queries = [random_query(rng) for _ in range(30)]
    for step in range(800):
        rows = rng.choice(groups)
        is_put = rng.random() < (0.8 if step < 400 else 0.1)
        rows.write([random_key(rng) for _ in range(4)], b"" if is_put else None)
        if rng.random() < 0.01:
            rows.toggle_shard(rng.randrange(len(rows.shards)))
        query = rng.choice(queries)
        assert rows.index.keys(*query) in (None, rows.expected(query)), query
        assert budget.size == sum(each.index.pages.size for each in groups) <= limits.bytes_max
        await asyncio.sleep(0)
    assert sum(each.index.hits for each in groups) > 30


@pytest.mark.slow
def test_threads_get_complete_results_while_the_index_is_built_and_evicted() -> None:
    done = Event()

    def look_up(index: KeyIndex, expected: dict[Query, list[bytes]]) -> None:
        while not done.is_set():
            for query, keys in expected.items():
                assert index.keys(*query) in (None, keys)

    async def main() -> None:
        rng, rows = Random(1), IndexedRows(300, KeyIndexBudget(limits=EAGER._replace(step_reads=9)))
        queries = scattered(300, 20) + scattered(300, 21, reverse=True)
        expected = {query: rows.expected(query) for query in queries}
        with ThreadPoolExecutor() as pool:
            readers = [pool.submit(look_up, rows.index, expected) for _ in range(2)]
            try:
                while rows.index.hits < 5000 and not any(each.done() for each in readers):
                    await asyncio.sleep(0)
                    if rng.random() < 0.2:
                        rows.index.pages.evict_near(numbered(rng.randrange(300)))
                    elif rng.random() < 0.01:
                        rows.index.release()
            finally:
                done.set()
        for reader in readers:
            reader.result()

    interval = sys.getswitchinterval()
    sys.setswitchinterval(1e-6)
    try:
        asyncio.run(main())
    finally:
        sys.setswitchinterval(interval)


def interrupt(work: Callable[[], None], other: Callable[[], None], line: int) -> bool:
    """Run `other` before the nth line that `work` executes. Return False if it has fewer lines."""

    def trace(frame: FrameType, event: str, _: object) -> Any:
        nonlocal line
        line -= event == "line"
        if event == "line" and line == 0:
            other()
        return trace

    previous = sys.gettrace()
    sys.settrace(trace)
    try:
        work()
    finally:
        sys.settrace(previous)
    return line <= 0


@pytest.mark.parametrize("reverse", [False, True])
@pytest.mark.parametrize("evicts", [False, True])
@pytest.mark.parametrize("interrupts_reader", [False, True])
def test_a_thread_switch_at_any_line_is_detected(
    reverse: bool, evicts: bool, interrupts_reader: bool
) -> None:
    def switch_at(line: int) -> bool:
        pages = KeyPages(1)
        pages.cover(b"e", b"f", [b"e"])
        pages.cover(b"m", KEYS_END, [b"m", b"n", b"o"])

        def read() -> None:
            expected = sorted([b"m", b"n", b"o"], reverse=reverse)
            assert pages.keys(b"m", b"z", reverse, 9) in (None, expected)

        def change() -> None:
            if evicts:
                pages.evict_near(b"e")
            else:
                pages.cover(b"f", b"m", [b"f", b"g", b"h"])

        return interrupt(read, change, line) if interrupts_reader else interrupt(change, read, line)

    line = 1
    while switch_at(line):
        line += 1
    assert line > 10


@pytest.mark.parametrize("reverse", [False, True])
@in_virtual_time
async def test_one_paging_scan_builds_nothing(reverse: bool) -> None:
    rows = IndexedRows(1000)
    for at in range(0, 1000, 5):
        bounds = (b"", numbered(1000 - at)) if reverse else (numbered(at), KEYS_END)
        await rows.misses([Query(*bounds, reverse, 5)] * 2)  # on the caller's thread and the loop
    assert (rows.budget.size, rows.rsm.on_writes) == (0, None)


@in_virtual_time
async def test_a_repeated_range_is_indexed_alone_until_it_is_unused() -> None:
    rows, query = IndexedRows(1000), ten_keys(500)
    assert await rows.misses([query] * 20) == rows.budget.limits.repeated_misses
    assert rows.index.pages.covered() == [query[:2]]
    for _ in range(5):
        await asyncio.sleep(REVIEW_SECONDS - 1)
        assert await rows.misses([query]) == 0
    await asyncio.sleep(2 * REVIEW_SECONDS)
    assert (rows.budget.size, rows.rsm.on_writes, rows.index._review_timer) == (0, None, None)


@pytest.mark.parametrize("reverse", [False, True])
@in_virtual_time
async def test_either_end_of_a_range_that_exceeds_the_memory_is_indexed(reverse: bool) -> None:
    rows = IndexedRows(3000, KeyIndexBudget(limits=KeyIndexLimits(bytes_max=9000, scan_keys=100)))
    query = Query(b"", KEYS_END, reverse, 10)
    await rows.misses([query] * 8)
    assert rows.index.keys(b"", None, reverse, 10) == rows.expected(query)


@pytest.mark.slow
@pytest.mark.parametrize("reverse", [False, True])
@in_virtual_time
async def test_scattered_listings_soon_index_everything_compactly(reverse: bool) -> None:
    rows = IndexedRows(100_000, nshards=64)
    assert await rows.misses(scattered(100_000, 3000, reverse)) < 300
    assert await rows.misses(scattered(100_000, 1000, reverse)) < 10
    assert rows.budget.size < 100_000 * (len(numbered(0)) + 8)


@pytest.mark.slow
@in_virtual_time
async def test_a_bulk_load_discards_the_index_until_it_ends() -> None:
    rows, query = IndexedRows(0), Query(b"", KEYS_END, False, 10)
    await rows.misses([query] * 200)
    sizes = []
    for first in range(0, 30_000, 1000):
        rows.write(map(numbered, range(first, first + 1000)))
        await rows.misses([query] * 10)
        sizes.append(rows.budget.size)
    assert all(sizes[:3])
    assert not any(sizes[6:])
    assert await rows.misses([query] * 300) < 150


@pytest.mark.slow
@in_virtual_time
async def test_full_memory_is_kept_while_useful_and_otherwise_goes_to_another_group() -> None:
    budget = KeyIndexBudget(limits=KeyIndexLimits(bytes_max=20_000, scan_keys=100))
    first, second = IndexedRows(3000, budget), IndexedRows(500, budget)
    await first.misses(scattered(3000, 500))
    assert await second.misses([ten_keys(0)] * 20) == 8, "a hot range still fits"
    pages = first.index.pages
    for _ in range(3):
        await asyncio.sleep(REVIEW_SECONDS)
        assert first.index.pages is pages
        assert 0 < await first.misses(scattered(3000, 500)) < 450
    for _ in range(3):
        await asyncio.sleep(REVIEW_SECONDS)
        await first.misses([ten_keys(0)])
        await second.misses(scattered(500, 1000))
    assert first.index.pages.size == 0
    assert await second.misses(scattered(500, 100)) == 0


@in_virtual_time
async def test_only_a_busy_lock_queue_is_indexed() -> None:
    rows, busy = IndexedRows(1000), ten_keys(500)
    for query in scattered(1000, 500) + [busy] * rows.budget.limits.queue_misses:
        rows.index.keys(*query, is_queue=True)
        await asyncio.sleep(0.001)
    assert rows.index.pages.covered() == [busy[:2]]


@in_virtual_time
async def test_a_consumed_queue_leaves_no_empty_pages() -> None:
    rows = IndexedRows(100)
    for number in range(500):
        await rows.misses([Query(b"", KEYS_END, False, 1)])
        rows.write([numbered(number + 100)])
        rows.write([numbered(number)], None)
    assert 0 < rows.budget.size < 2000


@pytest.mark.parametrize("reverse", [False, True])
@in_virtual_time
async def test_a_scan_yields_after_each_slow_read(reverse: bool) -> None:
    reads: list[bytes] = []
    rows = IndexedRows(100, KeyIndexBudget(lambda: len(reads) * 0.01), nshards=16)

    def slow_rows(lo: bytes, hi: bytes, *, reverse: bool) -> object:
        reads.append(lo)
        return rows.disk.range(lo, hi, reverse=reverse)

    cast(Any, rows.disk).stored_rows = slow_rows
    while rows.index.keys(*ten_keys(0, reverse)) is None:
        before = len(reads)
        await asyncio.sleep(0)
        assert len(reads) <= before + 1
    assert len(reads) == (32 if reverse else 16)


@in_virtual_time
async def test_read_ahead_starts_after_enough_different_ranges_have_missed() -> None:
    rows = IndexedRows(100, KeyIndexBudget(limits=KeyIndexLimits(scattered_misses=3)))
    await rows.misses([Query(numbered(first), KEYS_END, False, 5) for first in (50, 10)] * 5)
    assert rows.index.pages.covered() == []

    await rows.misses([ten_keys(80)])
    assert rows.index.pages.covered() == [(b"", KEYS_END)]


@pytest.mark.parametrize("reverse", [False, True])
@in_virtual_time
async def test_read_ahead_covers_the_start_of_the_gap_and_the_next_keys(reverse: bool) -> None:
    limits = KeyIndexLimits(scan_keys=200, scattered_misses=1)
    rows = IndexedRows(1000, KeyIndexBudget(limits=limits))
    await rows.misses([ten_keys(600, reverse)])

    for query in map(ten_keys, (0, 600, 590 if reverse else 610)):
        assert rows.index.keys(*query) == rows.expected(query)
    assert rows.index.keys(*ten_keys(610 if reverse else 590)) is None


@in_virtual_time
async def test_misses_on_another_thread_build_the_index() -> None:
    rows, query = IndexedRows(100), ten_keys(50)
    with ThreadPoolExecutor(1) as pool:
        for _ in range(rows.budget.limits.repeated_misses):
            assert pool.submit(rows.index.keys, *query).result() is None
            await asyncio.sleep(0.001)
    assert rows.index.keys(*query) == rows.expected(query)


@in_virtual_time
async def test_all_keys_returns_a_whole_range_or_nothing() -> None:
    rows, everything = IndexedRows(10), Query(b"", KEYS_END, False, 100)
    index, keys = rows.index, rows.expected(everything)
    assert index.all_keys(b"", None, False, 10) is None
    assert (index.hits, index.misses) == (0, 0)
    await rows.misses([everything] * rows.budget.limits.repeated_misses)

    assert index.all_keys(b"", None, False, 9) is None
    assert index.hits == 0
    assert index.all_keys(b"", None, False, 10) == keys
    assert index.all_keys(b"", keys[3], True, 10) == keys[2::-1]
    assert index.hits == 2


@in_virtual_time
async def test_an_empty_lookup_needs_no_index() -> None:
    index = IndexedRows(10).index
    assert index.keys(b"", None, False, 0) == index.keys(b"a", b"a", False, 1) == []
    assert index.all_keys(b"a", b"a", False, 1) == []
    assert (index.hits, index.misses) == (0, 0)


@in_virtual_time
async def test_a_group_without_shards_has_an_empty_index() -> None:
    rows = IndexedRows(10, nshards=1)
    rows.toggle_shard(0)
    await rows.misses([ten_keys(0)] * rows.budget.limits.repeated_misses)
    assert rows.index.keys(*ten_keys(0)) == []


@pytest.mark.parametrize("is_queue", [False, True])
@in_virtual_time
async def test_writes_discard_the_index_until_lookups_have_paid_for_them(is_queue: bool) -> None:
    limits = KeyIndexLimits(repeated_misses=1, queue_misses=1)
    rows, query = IndexedRows(10, KeyIndexBudget(limits=limits)), ten_keys(0)
    credit = QUEUE_LOOKUP_CREDIT if is_queue else LOOKUP_CREDIT

    async def look_up(count: int) -> None:
        for _ in range(count):
            rows.index.keys(*query, is_queue=is_queue)
        await asyncio.sleep(0.001)

    await look_up(1)
    rows.write([numbered(0)] * (credit // (UPDATE_COST + 1)))
    assert rows.budget.size > 0
    rows.write([numbered(0)])
    assert rows.budget.size == 0

    await look_up(CREDIT_MAX // credit - 1)
    assert rows.budget.size == 0
    await look_up(2)
    assert rows.index.keys(*query) == rows.expected(query)


@in_virtual_time
async def test_a_miss_without_free_memory_starts_no_scan() -> None:
    budget = KeyIndexBudget(limits=KeyIndexLimits(bytes_max=0, repeated_misses=1))
    rows = IndexedRows(10, budget)
    await rows.misses([ten_keys(0)] * 3)
    assert (budget.refusals, rows.rsm.on_writes) == (3, None)


@in_virtual_time
async def test_a_release_cancels_all_scans() -> None:
    rows = IndexedRows(100, KeyIndexBudget(limits=EAGER))
    for query in [ten_keys(0), ten_keys(50)] * EAGER.repeated_misses:
        rows.index.keys(*query)
    rows.index.release()
    await asyncio.sleep(1)
    assert (rows.budget.size, rows.rsm.on_writes) == (0, None)


@in_virtual_time
async def test_a_review_from_before_a_release_does_not_end_the_next_index() -> None:
    rows, query = IndexedRows(100, KeyIndexBudget(limits=EAGER)), ten_keys(0)
    await rows.misses([query])
    rows.index.release()
    await asyncio.sleep(REVIEW_SECONDS / 2)
    await rows.misses([query] * EAGER.repeated_misses)

    await asyncio.sleep(1.9 * REVIEW_SECONDS)
    assert await rows.misses([query]) == 0


def letter_pages(letters: bytes) -> KeyPages:
    """Return a page for each letter, which holds that letter and ends at the next one."""
    pages = KeyPages(1)
    for letter in letters:
        pages.cover(bytes([letter]), bytes([letter + 1]), [bytes([letter])])
    return pages


@pytest.mark.parametrize(
    ("key", "left"),
    [("a", "cdf"), ("b", "cdf"), ("c", "bdf"), ("d", "bcf"), ("e", "bcd"), ("z", "bcd")],
)
def test_an_eviction_frees_exactly_one_page(key: str, left: str) -> None:
    pages, expected = letter_pages(b"bcdf"), letter_pages(left.encode())
    pages.evict_near(key.encode())
    assert (pages.covered(), pages.size) == (expected.covered(), expected.size)


@pytest.mark.parametrize(("key", "left"), [(b"b", b"c"), (b"c", b"b")])
def test_an_emptied_page_is_merged_with_its_neighbor(key: bytes, left: bytes) -> None:
    pages = letter_pages(b"bc")
    assert pages.update(key, exists=False)
    assert pages.keys(b"b", b"d", False, 9) == [left]
    assert pages.size == letter_pages(left).size


def test_pages_answer_after_every_update_and_up_to_a_gap() -> None:
    pages = KeyPages(4)
    pages.cover(b"", b"m", [b"a"])
    assert pages.update(b"b", exists=True)
    assert pages.keys(b"", KEYS_END, False, 2) == [b"a", b"b"]
    assert pages.keys(b"", KEYS_END, False, 3) is None
