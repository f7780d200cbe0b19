"""Tests the estimate of dead space, and the choice of the batch files to rewrite."""

from collections import Counter

import pytest

from raft.disk.large_values.batch_format import Catalog
from raft.disk.large_values.batch_index import (
    SAMPLE_BYTES,
    SAMPLES_MIN,
    SMALL_FILE_BYTES,
    SMALL_FILES_MAX,
    URGENT_DEAD_BYTES,
    BatchFile,
    BatchIndex,
    draw_samples,
)
from raft.disk.large_values.references import Reference


def add(index: BatchIndex, *live: int, dead=0) -> BatchFile:
    """Add a file with live samples of these sizes, whose keys are `FILE/POSITION`."""
    number = max(index.files, default=0) + 1
    samples = {b"%d/%d" % (number, position): size for position, size in enumerate(live)}
    index.add(Reference(number, 0, 0, 0), Counter(samples | {b"dead": dead}), samples)
    return index.files[number]


def test_each_sample_counts_as_dead_once_until_its_file_is_removed():
    index = BatchIndex()
    first, second = add(index, 10, 20, dead=5), add(index, 100, dead=1)
    for key in (b"1/0", b"1/0", b"dead", b"unknown"):
        index.discard(key)
    assert (first.dead_bytes, index.dead_bytes, index.size) == (15, 16, 136)
    assert not index.has_urgent_work(merge=True)

    index.discard(b"1/1")
    assert index.has_urgent_work(merge=False)
    assert index.urgent(merge=False) == [first]

    index.remove(first)
    assert (index.files, index.dead_bytes, index.size) == ({2: second}, 1, 101)
    assert not index.has_urgent_work(merge=True)


@pytest.mark.parametrize(
    ("live", "dead", "is_urgent"),
    [
        (1, URGENT_DEAD_BYTES, False),
        (1, URGENT_DEAD_BYTES + 1, True),
        (2 * URGENT_DEAD_BYTES, 2 * URGENT_DEAD_BYTES, False),
        (2 * URGENT_DEAD_BYTES, 2 * URGENT_DEAD_BYTES + 1, True),
    ],
)
def test_dead_space_is_urgent_above_both_limits(live, dead, is_urgent):
    index = BatchIndex()
    file = add(index, live, dead=dead)

    assert index.has_urgent_work(merge=False) == is_urgent
    assert index.urgent(merge=False) == ([file] if is_urgent else [])


def test_small_files_are_merged_only_if_there_are_too_many():
    index = BatchIndex()
    index.remove(add(index, dead=1))
    add(index, SMALL_FILE_BYTES)
    small = [add(index, SMALL_FILE_BYTES - 1) for _ in range(SMALL_FILES_MAX)]
    assert (index.has_urgent_work(merge=True), index.urgent(merge=True)) == (False, [])

    small.append(add(index, 1))
    assert (index.has_urgent_work(merge=True), index.urgent(merge=True)) == (True, small)
    assert (index.has_urgent_work(merge=False), index.urgent(merge=False)) == (False, [])


def test_cheapest_urgent_work_comes_first_and_damaged_files_are_skipped():
    index = BatchIndex()
    small = [add(index, 1) for _ in range(SMALL_FILES_MAX + 1)]
    mostly_dead, empty = add(index, 1, dead=URGENT_DEAD_BYTES), add(index, dead=1)

    for expected in ([empty], [mostly_dead], small):
        assert index.urgent(merge=True) == expected
        expected[0].is_damaged = True
    assert index.urgent(merge=True) == []


def test_file_settles_once_a_third_is_dead_and_it_loses_no_more():
    index = BatchIndex()
    third, half = add(index, 20, dead=10), add(index, 4, 1, dead=5)
    add(index, 21, dead=10)
    assert index.settled() == []

    index.discard(b"2/1")
    assert index.settled() == [third]
    assert index.settled() == [half, third]


@pytest.mark.parametrize(
    ("value_bytes", "expected"),
    [(1, [101] * (SAMPLES_MIN - 1) + [94]), (SAMPLE_BYTES // 50 + 1, [SAMPLE_BYTES] * 16 + [5339])],
)
def test_samples_cover_the_file_and_are_the_same_after_a_restart(value_bytes, expected):
    keys = [b"%03d" % number for number in range(801)]
    catalog = Catalog(keys, [16 + number * value_bytes for number in range(802)], [])

    samples = draw_samples(1, catalog)

    assert list(samples.values()) == expected
    assert list(samples) == sorted(samples)
    assert samples == draw_samples(1, catalog) != draw_samples(2, catalog)


def test_value_that_spans_several_parts_stands_for_all_of_them():
    catalog = Catalog([b"a", b"b"], [16, 316, 816], [])

    assert draw_samples(1, catalog) == {b"a": 300, b"b": 500}


def test_only_a_file_without_live_samples_is_revived():
    index = BatchIndex()
    empty, other = add(index, dead=10), add(index, 5, dead=5)

    index.revive(empty, b"key", 3)
    index.revive(other, b"other", 3)
    assert (empty.dead_bytes, other.dead_bytes, index.empty()) == (7, 5, [])

    index.discard(b"key")
    assert index.empty() == [empty]
