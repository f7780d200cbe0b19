"""Tests for the row that keeps the versions of a session's batches for their retries."""

import struct
from collections.abc import Iterable
from itertools import permutations, product

import pytest

from raft.disk.overlay import LazyOverlay
from raft.disk.write_buffer import materialize
from shardkv.group.statemachine.batches import BatchResults
from tests.support.memory_rows import MemoryRows
from tests.support.observed_rows import ObservedRows

PREFIX = b"p"
CACHED_SESSIONS = 64
CACHED_VERSIONS_MAX = 62


def versions(seq: int) -> tuple[int, ...]:
    """Return the zero, one or two versions that batch `seq` produces."""
    return (10 * seq, 2**64 - seq)[: seq % 3]


def key_of(session: int) -> bytes:
    return PREFIX + b"b" + session.to_bytes(8)


def row_of(seqs: Iterable[int]) -> bytes:
    row = b"\x01"
    for seq in seqs:
        row += struct.pack(">QH", seq, len(versions(seq)))
        row += b"".join(version.to_bytes(8) for version in versions(seq))
    return row


@pytest.mark.parametrize("restart_at", [None, 1, 2])
def test_row_holds_exactly_the_batches_at_or_above_the_highest_floor(
    restart_at: int | None,
) -> None:
    """Replicas must store identical rows, whether or not they have restarted in between."""
    for seqs in permutations(range(1, 6), 3):
        # A batch below an earlier floor is stale, so the session table never lets it get here.
        for floors in product(*(range(1, min(seqs[step:]) + 1) for step in range(3))):
            results, rows = BatchResults(PREFIX), MemoryRows()
            for step, (seq, floor) in enumerate(zip(seqs, floors, strict=True)):
                if step == restart_at:
                    results = BatchResults(PREFIX)
                results.record(rows, 1, seq, floor, versions(seq))

            retained = [seq for seq in seqs if seq >= max(floors)]
            assert rows.map == {key_of(1): row_of(retained)}, (seqs, floors)
            for seq in retained:
                assert results.lookup(rows, 1, seq) == versions(seq), (seqs, floors)


def test_lazily_encoded_row_is_unaffected_by_later_batches() -> None:
    results, rows = BatchResults(PREFIX), LazyOverlay(MemoryRows())
    results.record(rows, 1, 1, 1, versions(1))
    ((_, first_row),) = rows.writes()

    results.record(rows, 1, 2, 2, versions(2))

    assert materialize(first_row) == row_of([1])


def test_cleared_cache_does_not_overwrite_the_results_in_a_snapshot() -> None:
    results = BatchResults(PREFIX)
    results.record(MemoryRows(), 1, 1, 1, versions(1))
    snapshot = MemoryRows({key_of(1): row_of([1, 2])})

    results.clear_cache()
    results.record(snapshot, 1, 3, 1, versions(3))

    assert snapshot.map == {key_of(1): row_of([1, 2, 3])}


@pytest.mark.parametrize("is_cached", [True, False])
def test_dropped_session_leaves_nothing_in_the_rows_or_the_cache(is_cached: bool) -> None:
    results, rows = BatchResults(PREFIX), MemoryRows()
    for session in (1, 2):
        results.record(rows, session, 1, 1, versions(1))
    if not is_cached:
        results.clear_cache()

    results.drop_session(rows, 1)

    assert rows.map == {key_of(2): row_of([1])}
    results.record(rows, 1, 2, 1, versions(2))
    assert rows.map[key_of(1)] == row_of([2])


def test_full_cache_evicts_only_its_oldest_session() -> None:
    results, rows = BatchResults(PREFIX), ObservedRows()
    for session in range(1, CACHED_SESSIONS + 2):
        results.record(rows, session, 1, 1, versions(1))
    rows.take_gets()

    for session, gets in [(2, 0), (1, 1)]:
        results.record(rows, session, 2, 1, versions(2))
        assert (rows.map[key_of(session)], rows.take_gets()) == (row_of([1, 2]), gets)


@pytest.mark.parametrize(
    ("count", "gets"), [(CACHED_VERSIONS_MAX, 0), (CACHED_VERSIONS_MAX + 1, 1)]
)
def test_large_result_is_stored_but_not_cached(count: int, gets: int) -> None:
    results, rows = BatchResults(PREFIX), ObservedRows()
    results.record(rows, 1, 1, 1, tuple(range(count)))
    rows.take_gets()

    results.record(rows, 1, 2, 1, versions(2))

    assert rows.take_gets() == gets
    assert results.lookup(rows, 1, 1) == tuple(range(count))
