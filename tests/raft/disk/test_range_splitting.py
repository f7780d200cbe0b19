"""Tests for splitting key ranges into smaller ranges."""

from bisect import bisect_left
from itertools import pairwise

from raft.disk.range_splitting import split_range


def test_subranges_are_bounded_ordered_and_cover_all_rows() -> None:
    keys = [b"group/%02d/%04d" % (n % 7, n) for n in range(0, 5000, 3)]
    keys.sort()

    def size(lo: bytes, hi: bytes) -> int:
        return bisect_left(keys, hi) - bisect_left(keys, lo)

    parts = list(split_range(b"", b"\xff" * 8, size, 100))

    assert sum(size(lo, hi) for lo, hi in parts) == len(keys)
    assert all(0 < size(lo, hi) <= 100 for lo, hi in parts)
    assert all(before[1] <= after[0] for before, after in pairwise(parts))
    assert len(parts) < len(keys) / 20


def test_unsplittable_keys_stay_in_one_range() -> None:
    size = {False: 1000, True: 0}
    parts = list(split_range(b"", b"b", lambda lo, hi: size[not lo <= b"a" * 60 < hi], 10))
    assert len(parts) == 1
