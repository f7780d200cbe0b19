"""Direct tests of a shard's idempotency records: retention, capacity, expiry scans and damage."""

from itertools import product

import pytest

from shardkv.group.statemachine.idempotency import (
    EXPIRED_PER_AGE_STEP,
    RETENTION_MS,
    STATS_KEY,
    ExpiryCursor,
    IdempotencyTable,
    ReusedKey,
    idempotency_stats,
)
from shardkv.group.statemachine.rows import RowDamaged
from shardkv.protocol.commands import AGE_STEP_MS_MAX, TOKEN_BYTES, IdempotencyKey
from tests.support.memory_rows import MemoryRows
from tests.support.observed_rows import ObservedRows

PREFIX = b"p"
REQUEST, OTHER_REQUEST = b"request1", b"request2"
BACKLOG = 5
LAST = EXPIRED_PER_AGE_STEP + BACKLOG - 1


def key(number: int) -> IdempotencyKey:
    return IdempotencyKey(number.to_bytes(TOKEN_BYTES))


def assert_holds(rows: MemoryRows, records: int, context: object = None) -> None:
    """Check the stored count, and that each record has one index row."""
    kinds = [row_key.removeprefix(PREFIX)[:1] for row_key in rows.map]
    counts = idempotency_stats(rows, PREFIX).records, kinds.count(b"i"), kinds.count(b"j")
    assert counts == (records, records, records), context


def expired_backlog() -> tuple[ObservedRows, ExpiryCursor]:
    """Let more records expire than one step deletes, which leaves the last `BACKLOG` of them."""
    rows, cursor = ObservedRows(), ExpiryCursor()
    table = IdempotencyTable(rows, PREFIX, cursor=cursor)
    for number in range(LAST + 1):
        table.record(key(number), REQUEST, b"old")
    table.advance_age(RETENTION_MS)
    assert_holds(rows, BACKLOG)
    return rows, cursor


@pytest.mark.parametrize("restarts", [False, True])
def test_record_is_kept_for_exactly_the_retention_period_in_every_history(restarts: bool) -> None:
    choices = [key(1), key(2), 1, RETENTION_MS - 1]
    for steps in product(choices, repeat=4):
        rows, cursor = MemoryRows(), None if restarts else ExpiryCursor()
        age = 0
        created: dict[IdempotencyKey, int] = {}
        for step in (key(0), *steps, 1):
            table = IdempotencyTable(rows, PREFIX, 2, cursor)
            if isinstance(step, int):
                table.advance_age(step)
                age += step
                created = {each: at for each, at in created.items() if age - at < RETENTION_MS}
            elif step not in created:
                assert table.ensure_capacity() == (len(created) < 2), steps
                if len(created) < 2:
                    table.record(step, REQUEST, b"%d" % age)
                    created[step] = age

            assert_holds(rows, len(created), steps)
            for each in map(key, range(3)):
                found = table.lookup(each, REQUEST), table.lookup(each, OTHER_REQUEST)
                expected = (b"%d" % created[each], ReusedKey()) if each in created else (None, None)
                assert found == expected, steps


def test_record_written_just_before_the_longest_age_step_lasts_a_whole_day() -> None:
    table = IdempotencyTable(MemoryRows(), PREFIX)
    table.record(key(0), REQUEST, b"result")

    table.advance_age(AGE_STEP_MS_MAX)
    table.advance_age(24 * 3600 * 1000 - 1)

    assert table.lookup(key(0), REQUEST) == b"result"


def test_capacity_check_stores_the_count_even_if_the_table_stays_full() -> None:
    rows, cursor = expired_backlog()

    for remaining in (3, 1, 0):
        assert IdempotencyTable(rows, PREFIX, 1, cursor).ensure_capacity() == (remaining == 0)
        assert_holds(rows, remaining)


def test_scan_of_a_backlog_resumes_after_the_deleted_records() -> None:
    rows, cursor = expired_backlog()
    before = set(rows.map)
    IdempotencyTable(rows, PREFIX, cursor=cursor).ensure_capacity()
    deleted = before - set(rows.map)
    rows.scans.clear()

    IdempotencyTable(rows, PREFIX, cursor=cursor).advance_age(1)

    ((lower_bound, _),) = rows.scans
    assert lower_bound > max(deleted)
    assert_holds(rows, 0)


def test_reused_key_is_not_deleted_with_its_expired_record() -> None:
    rows, cursor = expired_backlog()
    table = IdempotencyTable(rows, PREFIX, cursor=cursor)
    assert table.lookup(key(LAST), OTHER_REQUEST) is None

    table.record(key(LAST), OTHER_REQUEST, b"new")
    table.advance_age(RETENTION_MS - 1)

    assert table.lookup(key(LAST), OTHER_REQUEST) == b"new"
    assert_holds(rows, 1)


def test_statistics_of_another_length_or_format_are_reported_as_damaged() -> None:
    rows = MemoryRows()
    IdempotencyTable(rows, PREFIX).advance_age(1)
    intact = rows.map[PREFIX + STATS_KEY]

    for damaged in (b"", intact[:-1], intact + b"\0", b"\2" + intact[1:]):
        rows.put(PREFIX + STATS_KEY, damaged)
        with pytest.raises(RowDamaged):
            idempotency_stats(rows, PREFIX)


def test_record_with_a_truncated_header_or_another_format_is_reported_as_damaged() -> None:
    rows = MemoryRows()
    table = IdempotencyTable(rows, PREFIX)
    table.record(key(0), REQUEST, b"")
    assert table.lookup(key(0), REQUEST) == b""
    row_key = PREFIX + b"i" + key(0).token
    header = rows.map[row_key]

    for damaged in (b"", header[:-1], b"\2" + header[1:]):
        rows.put(row_key, damaged)
        with pytest.raises(RowDamaged):
            table.lookup(key(0), REQUEST)
