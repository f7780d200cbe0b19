"""The cost of range reads on a replica, and their behavior around locked keys."""

from collections.abc import Iterator
from types import SimpleNamespace
from typing import Any

import pytest

from shardkv.common.types import LOCKED
from shardkv.group.server import listing, page_merges
from shardkv.group.server.listing import count_keys, scan_page
from shardkv.group.server.page_merges import EntryMerge
from shardkv.group.statemachine.rows import encode_row
from shardkv.protocol.list_pages import ListRequest, ShardPage, entries_of
from shardkv.protocol.ranges import Bounds
from tests.support.listing_replies import list_request
from tests.support.stores import S0, A, Group, configures, put


class CountingReader:
    """A map that counts the rows that are read from it."""

    def __init__(self, keys: list[bytes]) -> None:
        self.keys, self.rows_read = sorted(keys), 0

    def get(self, key: bytes) -> bytes | None:
        raise AssertionError("a listing reads only ranges")

    def range(
        self, lo: bytes, hi: bytes, *, reverse: bool = False
    ) -> Iterator[tuple[bytes, bytes]]:
        for key in reversed(self.keys) if reverse else self.keys:
            if lo <= key < hi:
                self.rows_read += 1
                yield key, encode_row(1, b"")


@pytest.mark.parametrize("reverse", [False, True])
def test_a_large_subtree_is_skipped_by_a_seek(reverse: bool) -> None:
    reader = CountingReader([b"0a", b"0c", *[b"0b/%05d" % n for n in range(5000)]])
    merge = EntryMerge(reader, [(b"0", b"1")], Bounds(reverse=reverse, delimiter=b"/"), skip=1)
    names = [row.key for row in entries_of(merge.take_page(10, 10**6, values=False))]
    assert names == sorted([b"a", b"b/", b"c"], reverse=reverse)
    assert merge.has_more(0) is False
    assert reader.rows_read <= 3 + page_merges.SEEK_ROWS


def test_a_page_ends_when_its_scan_budget_is_used() -> None:
    reader = CountingReader([b"0%04d/%d" % (n, m) for n in range(1000) for m in range(7)])
    merge = EntryMerge(reader, [(b"0", b"1")], Bounds(delimiter=b"/"), skip=1)
    assert 0 < len(entries_of(merge.take_page(1000, 10**6, values=False))) < 1000
    assert merge.has_more(0) is True
    assert reader.rows_read <= page_merges.SCAN_ROWS_MAX + page_merges.SEEK_ROWS


def replica_with(*keys: bytes) -> Any:
    """Return a server whose replica has keys in one shard."""
    group = Group(A)
    for configure in configures([A] * 4):
        group.apply(configure)
    session = group.open()
    for seq, key in enumerate(keys, 1):
        group.apply(put(session, seq, key, b"v", floor=seq))
    return SimpleNamespace(
        machine=group.machine,
        replica=SimpleNamespace(
            age=0.0, applied=group.index, store=SimpleNamespace(reader=group.rows)
        ),
    )


def frame(bounds: Bounds, after: bytes | None = None, prefix: bytes = b"") -> ListRequest:
    return list_request(A, prefix, after=after, bounds=bounds)


def test_reverse_pages_and_counts_stop_before_a_locked_key() -> None:
    server = replica_with(b"a", b"b", b"d", b"f", b"g")
    server.machine.shards[S0].txns.write_locks = {b"c": None, b"e": None}
    backward = Bounds(reverse=True)
    page = scan_page(server, frame(backward))
    assert list(page.keys) == [b"g", b"f"] and page.parts == (ShardPage(3, True),)
    assert scan_page(server, frame(backward, b"f")).parts == (LOCKED,)

    step = count_keys(server, frame(Bounds()))
    assert (step.counted, step.cursor, step.parts) == (2, b"b", (ShardPage(3, True),))
    step = count_keys(server, frame(Bounds(), b"b"))
    assert (step.counted, step.parts) == (0, (LOCKED,))
    assert count_keys(server, frame(Bounds(start=b"f"))).counted == 2


def test_one_step_of_a_count_is_bounded(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(listing, "COUNT_KEYS_MAX", 2)
    step = count_keys(replica_with(b"a", b"b", b"c"), frame(Bounds()))
    assert (step.counted, step.parts) == (2, (ShardPage(3, True),))


@pytest.mark.parametrize("reverse", [False, True])
def test_bounds_and_cursors_never_reach_outside_the_prefix(reverse: bool) -> None:
    server = replica_with(b"a", b"web/1", b"z")
    wide = Bounds(b"", b"\xff", reverse)
    page = scan_page(server, frame(wide, b"zz" if reverse else b"", b"web/"))
    assert list(page.keys) == [b"web/1"]
    assert count_keys(server, frame(Bounds(b"", b"\xff"), b"", b"web/")).counted == 1
