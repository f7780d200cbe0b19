"""Tests that compare pages merged from many shards with a single sorted list."""

import asyncio
from collections.abc import Sequence
from itertools import accumulate
from pathlib import Path
from random import Random

import pytest

from labrpc.sim.disk import SimDrive
from labrpc.sim.loop import run
from raft.disk.leveldb import LevelDB
from raft.disk.range_heads import RangeHead, heads
from raft.ports import Disk
from shardkv.client.scan import rows_wanted
from shardkv.common.limits import PAGE_BYTES_MAX, PAGE_ROWS_MAX, VALUE_BYTES_MAX
from shardkv.common.types import KeyVersion
from shardkv.group.server import page_merges
from shardkv.group.server.page_merges import SmallestKeys
from shardkv.group.statemachine.rows import RowDamaged, encode_row
from shardkv.protocol.list_pages import LIST_ROWS_MAX, ROW_OVERHEAD_BYTES, ShardPage, entries_of
from shardkv.protocol.lists import ListEntry
from tests.support.listing_replies import list_reply
from tests.support.stores import A, Group, configures, put

SHARDS = 8
MANY = 10**9


class Store:
    """Rows of several shards on a simulated disk, each prefixed with its shard's number."""

    def __init__(self, keys: Sequence[bytes], rng: Random, value_bytes: int = 10) -> None:
        self.disk = SimDrive(Random(1)).disk("data")
        self.all: list[ListEntry] = []
        self.shards: dict[bytes, int] = {}
        for number, key in enumerate(sorted(keys), 1):
            value = rng.randbytes(rng.randrange(1, value_bytes))
            self.all.append(ListEntry(key, KeyVersion(number), value))
            row = encode_row(number, value)
            shard = self.shards[key] = rng.randrange(SHARDS)
            self.disk.write([(b"%c" % shard + key, row)])

    def least(self, rows_max: int, shards: Sequence[int] = range(SHARDS)) -> SmallestKeys:
        spans = [(b"%c" % shard, b"%c" % (shard + 1)) for shard in shards]
        return SmallestKeys(self.disk, spans, rows_max, skip=1)


def keys(rng: Random, count: int) -> list[bytes]:
    return [b"key/%06d" % number for number in rng.sample(range(10**6), count)]


@pytest.mark.parametrize("seed", range(20))
def test_merge_returns_the_smallest_keys_of_all_shards_in_order(seed: int) -> None:
    rng = Random(seed)
    store = Store(keys(rng, rng.choice([0, 1, 5, 100, 400])), rng)
    wanted = rng.choice([1, 7, 50, 1000])
    least = store.least(wanted)

    taken = entries_of(least.take_page(wanted, MANY, values=True))

    assert list(taken) == store.all[:wanted]
    if len(store.all) <= wanted:
        assert not any(least.has_more(shard) for shard in range(SHARDS)), (
            "every row must have been returned"
        )


@pytest.mark.parametrize("seed", range(10))
def test_every_shard_with_remaining_rows_reports_more(seed: int) -> None:
    """Otherwise the client would skip the rest of that shard's rows."""
    rng = Random(seed)
    store = Store(keys(rng, 60), rng)
    least = store.least(20)
    last = entries_of(least.take_page(20, MANY, values=False))[-1].key

    for shard in range(SHARDS):
        rest = store.disk.range(b"%c" % shard + last + b"\0", b"%c" % (shard + 1))
        assert least.has_more(shard) or not list(rest)


@pytest.mark.parametrize("values", [True, False])
@pytest.mark.parametrize("seed", range(10))
def test_page_of_large_values_is_complete_and_reads_little_more(seed: int, values: bool) -> None:
    rng = Random(seed)
    store = Store(keys(rng, 600), rng, value_bytes=8000)
    least = store.least(1000)

    taken = entries_of(least.take_page(1000, 400_000, values))

    assert [row.key for row in taken] == [row.key for row in store.all[: len(taken)]]
    if values:
        assert len(taken) > 80
        assert page_merges.SCAN_BYTES_MAX - least._bytes_left < 2.5 * 400_000
    else:
        assert len(taken) == 600


def test_one_shard_can_fill_a_whole_page() -> None:
    """The shard has far more than its share of rows, so it is read again until the page is full."""
    store = Store([], Random(1))
    for number in range(300):
        store.disk.write([(b"\3key/%06d" % number, encode_row(1, b"v"))])

    taken = entries_of(store.least(200).take_page(200, MANY, values=False))

    assert [row.key for row in taken] == [b"key/%06d" % number for number in range(200)]


def test_page_respects_the_byte_limit_but_has_at_least_one_row() -> None:
    rng = Random(2)
    store = Store(keys(rng, 50), rng, value_bytes=100)

    some = entries_of(store.least(50).take_page(50, 500, values=True))
    size = sum(len(row.key) + ROW_OVERHEAD_BYTES + len(row.value or b"") for row in some)

    assert list(some) == store.all[: len(some)]
    assert 1 < len(some) < 50
    assert size <= 500
    assert list(entries_of(store.least(50).take_page(50, 1, values=True))) == store.all[:1]


def test_scan_budget_leaves_shards_with_large_rows_unread(monkeypatch: pytest.MonkeyPatch) -> None:
    """An unread shard is reported as such, because its next row may be the smallest of all."""
    monkeypatch.setattr(page_merges, "SCAN_BYTES_MAX", 1000)
    store = Store([], Random(3))
    for shard in range(SHARDS):
        rows = [(b"%ckey/%d" % (shard, n), encode_row(1, bytes(400))) for n in range(3)]
        store.disk.write(rows)
    least = store.least(100)

    taken = entries_of(least.take_page(100, MANY, values=False))
    looked_at = [shard for shard in range(SHARDS) if least.has_more(shard) is not None]

    assert 0 < len(looked_at) < SHARDS
    assert 0 < len(taken) <= 5
    assert all(least.has_more(shard) for shard in looked_at)


@pytest.mark.parametrize("seed", range(20))
def test_small_scan_budget_skips_no_rows(monkeypatch: pytest.MonkeyPatch, seed: int) -> None:
    """The client resumes each shard that was read after the page's last key, so a skipped row would
    never be listed. The page makes no claim about unread shards."""
    rng = Random(seed)
    monkeypatch.setattr(page_merges, "SCAN_BYTES_MAX", rng.randrange(1, 3000))
    store = Store(keys(rng, 200), rng, value_bytes=100)

    least = store.least(30)

    taken = entries_of(least.take_page(30, MANY, values=True))

    seen = [row for row in store.all if least.has_more(store.shards[row.key]) is not None]
    assert list(taken) == seen[: len(taken)] != []


def test_server_caps_page_rows_and_bytes() -> None:
    group = Group(A)
    for configure in configures([A] * 4):
        group.apply(configure)
    session = group.open()
    for seq in range(1, LIST_ROWS_MAX + 2):
        group.apply(put(session, seq, b"k%05d" % seq, b"v", floor=seq))
    reply = list_reply(group)
    assert len(reply.keys) == LIST_ROWS_MAX and reply.parts == (ShardPage(3, True),)

    size = VALUE_BYTES_MAX
    for seq in range(LIST_ROWS_MAX + 2, LIST_ROWS_MAX + 2 + PAGE_BYTES_MAX // size + 1):
        group.apply(put(session, seq, b"large%05d" % seq, bytes(size), floor=seq))
    reply = list_reply(group, prefix=b"large")
    assert 0 < sum(map(len, reply.values)) <= PAGE_BYTES_MAX
    assert reply.parts == (ShardPage(3, True),)


@pytest.mark.parametrize(
    ("rows_max", "shards", "of", "rows"),
    [
        pytest.param(50, 64, 64, 50, id="the only group gives all"),
        pytest.param(100, 16, 64, 40, id="one of four: its share and a margin"),
        pytest.param(1, 1, 64, 1, id="one at least"),
        pytest.param(10**6, 64, 64, PAGE_ROWS_MAX + 1, id="a page and the row after it"),
        pytest.param(None, 1, 64, PAGE_ROWS_MAX, id="all that there are: whole pages"),
    ],
)
def test_rows_requested_from_a_group_follow_its_shard_share(
    rows_max: int | None, shards: int, of: int, rows: int
) -> None:
    assert rows_wanted(rows_max, shards, of) == rows


# The first rows of many ranges


def by_range(disk: Disk, ranges: Sequence[tuple[bytes, bytes]], rows_max: int) -> list[RangeHead]:
    found = []
    for lo, hi in ranges:
        rows = list(disk.range(lo, hi))
        head = rows[:rows_max]
        size = sum(len(value) for _, value in head)
        found.append(RangeHead(head, len(rows) < rows_max, size))
    return found


def test_leveldb_heads_match_range_scans(tmp_path: Path) -> None:
    """Rows may be in tables, handed to LevelDB, or buffered. The latest write or delete wins."""

    async def scenario() -> None:
        rng = Random(4)
        disk = LevelDB.create(tmp_path / "data")
        ranges = [(b"%c" % n, b"%c" % (n + 1)) for n in range(6)]
        ranges += [(b"\2k5", b"\2k5"), (b"\7", b"\x08"), (b"\1k2", b"\1k7")]
        for turn in range(12):
            batch = [
                (b"%ck%d" % (rng.randrange(6), rng.randrange(10)), rng.choice([b"", b"v", None]))
                for _ in range(25)
            ]
            disk.write([(key, value and value + b"%d" % turn) for key, value in batch])
            if turn in (3, 7):
                await disk.flush()
            for rows_max in (1, 3, 100):
                found = heads(disk, ranges, rows_max, MANY)
                assert found == by_range(disk, ranges, rows_max)
        assert heads(disk, [], 3, MANY) == []
        bounded = heads(disk, ranges, 100, 8)
        whole = heads(disk, ranges, 100, MANY)
        assert len(bounded) < len(whole)
        assert bounded[:-1] == whole[: len(bounded) - 1]
        assert bounded[-1].rows == whole[len(bounded) - 1].rows[: len(bounded[-1].rows)]
        await disk.close()

    asyncio.run(scenario())


def test_simulated_disk_heads_match_range_scans() -> None:
    async def scenario() -> None:
        store = Store(keys(Random(5), 40), Random(5))
        ranges = [(b"%c" % n, b"%c" % (n + 1)) for n in range(SHARDS)]
        assert heads(store.disk, ranges, 3, MANY) == by_range(store.disk, ranges, 3)
        assert len(heads(store.disk, ranges, 3, 1)) == 1, (
            "the first range already exceeds the limit"
        )

    run(scenario())


# Uneven shards and damaged rows


@pytest.mark.parametrize("seed", range(40))
def test_page_is_the_longest_run_of_smallest_rows_that_fits(seed: int) -> None:
    """Shards and values vary widely in size, so a later read changes which rows fit."""
    rng = Random(seed)
    store, weights = Store([], rng), [rng.random() ** 4 for _ in range(SHARDS)]
    for key in sorted(keys(rng, 300)):
        (shard,) = rng.choices(range(SHARDS), weights)
        value = bytes(rng.choice([0, 5, 5, 5, 900]))
        store.all.append(ListEntry(key, KeyVersion(7), value))
        store.shards[key] = shard
        store.disk.write([(b"%c" % shard + key, encode_row(7, value))])
    rows_max, bytes_max = rng.choice([1, 9, 120, 300, 400]), rng.choice([2000, 20_000, MANY])
    sizes = [len(r.key) + ROW_OVERHEAD_BYTES + len(r.value or b"") for r in store.all]
    count = min(rows_max, sum(total <= bytes_max for total in accumulate(sizes)))
    least = store.least(rows_max)

    assert list(entries_of(least.take_page(rows_max, bytes_max, values=True))) == store.all[:count]
    assert all(least.has_more(store.shards[row.key]) for row in store.all[count:])


@pytest.mark.parametrize("row", [b"", encode_row(1, b"")[:-1], b"\2" + encode_row(1, b"v")[1:]])
def test_damaged_row_fails_the_page(row: bytes) -> None:
    store = Store(keys(Random(1), 20), Random(1))
    store.disk.write([(b"\3key/5", row)])

    with pytest.raises(RowDamaged):
        entries_of(store.least(50).take_page(50, MANY, values=False))
