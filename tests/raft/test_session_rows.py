"""Tests for how the session table stores, reads and caches its rows."""

from hashlib import blake2b

import pytest

from raft.host.sessions import (
    DIGEST_BYTES,
    RecordedResult,
    SequenceCheck,
    SessionRowDamaged,
    SessionTable,
    digest,
)
from tests.support.memory_rows import MemoryRows
from tests.support.observed_rows import ObservedRows

COMMAND = digest(b"command")
CACHED_SESSIONS = 1024


def stored_sessions(count: int) -> tuple[SessionTable, ObservedRows]:
    """Return a table with an empty cache, and rows that hold this many sessions."""
    table, rows = SessionTable(b"t"), ObservedRows()
    for _ in range(count):
        table.open(rows)
    rows.take_gets()
    return SessionTable(b"t"), rows


def test_digests_keep_the_format_that_released_versions_stored() -> None:
    length_prefixed = (2).to_bytes(8) + b"ab" + (0).to_bytes(8) + (1).to_bytes(8) + b"c"

    assert digest(b"abc") == blake2b(b"abc", digest_size=8).digest()
    assert digest(b"ab", b"", b"c") == blake2b(length_prefixed, digest_size=8).digest()


def test_every_byte_of_a_digest_identifies_the_command() -> None:
    table, rows = stored_sessions(1)
    table.record(rows, 1, 1, 1, bytes(DIGEST_BYTES), b"result")

    for position in range(DIGEST_BYTES):
        other = (256**position).to_bytes(DIGEST_BYTES)
        assert table.check(rows, 1, 1, 1, other) is SequenceCheck.REUSED, position


def test_row_with_two_results_for_one_command_is_reported_as_damaged() -> None:
    table, rows = stored_sessions(1)
    key = max(rows.map)
    header = rows.map[key]
    table.record(rows, 1, 1, 1, COMMAND, b"result")
    damaged = rows.map[key] + rows.map[key].removeprefix(header)
    rows.put(key, damaged)

    with pytest.raises(SessionRowDamaged, match=key.hex()) as raised:
        SessionTable(b"t").check(rows, 1, 1, 1, COMMAND)

    assert (raised.value.key, raised.value.row) == (key, damaged)


def test_cleared_table_continues_from_the_rows_of_a_snapshot() -> None:
    table, rows = stored_sessions(1)
    assert table.open(rows) == 2
    for session in (1, 2):
        table.record(rows, session, 1, 1, COMMAND, b"result")
    leader, snapshot = SessionTable(b"t"), MemoryRows(rows.map)
    assert leader.open(snapshot) == 3
    leader.drop(snapshot, 1)
    leader.acknowledge(snapshot, 2, 2)

    table.clear_cache()

    assert table.open(snapshot) == 4
    assert table.check(snapshot, 1, 1, 1, COMMAND) is SequenceCheck.EXPIRED
    assert table.check(snapshot, 2, 1, 1, COMMAND) is SequenceCheck.STALE


def test_counter_and_session_are_each_read_once() -> None:
    table, rows = stored_sessions(1)

    for seq in (1, 2, 3):
        assert table.count(rows) == 1
        assert table.check(rows, 1, seq, seq, COMMAND) is SequenceCheck.FRESH
        table.record(rows, 1, seq, seq, COMMAND, b"result")
        table.acknowledge(rows, 1, seq + 1)

    assert rows.take_gets() == 2


def test_full_cache_evicts_only_its_oldest_session() -> None:
    table, rows = stored_sessions(CACHED_SESSIONS + 1)
    for session in range(1, CACHED_SESSIONS + 2):
        table.record(rows, session, 1, 1, COMMAND, b"result")
    rows.take_gets()

    for session, gets in ((2, 0), (1, 1)):
        assert isinstance(table.check(rows, session, 1, 1, COMMAND), RecordedResult)
        assert rows.take_gets() == gets


def test_result_is_encoded_once_for_all_versions_of_its_row() -> None:
    class CountingResult:
        encodings = 0

        def encode(self) -> bytes:
            self.encodings += 1
            return b"result"

    table, rows = stored_sessions(1)
    results = [CountingResult() for _ in range(3)]

    for seq, result in enumerate(results, 1):
        table.record(rows, 1, seq, 1, COMMAND, result)

    assert [result.encodings for result in results] == [1, 1, 1]


def test_resumed_activity_scan_stops_at_the_last_session() -> None:
    table, rows = stored_sessions(5)
    table.drop(rows, 2)
    table.drop(rows, 5)
    alive = [1, 3, 4]

    for seen, after in enumerate([0, *alive]):
        assert [session for session, _ in table.scan_activity(rows, after, seen)] == alive[seen:]

    assert rows.exhausted_scans == 0


def test_resumed_activity_scan_ends_if_the_sessions_that_it_has_seen_were_dropped() -> None:
    table, rows = stored_sessions(2)
    table.drop(rows, 1)

    assert list(table.scan_activity(rows, after=2, seen=2)) == []
