"""Tests for session tables: each rule individually, and random histories against a model."""

import pytest
from hypothesis import settings
from hypothesis import strategies as st
from hypothesis.stateful import (
    Bundle,
    RuleBasedStateMachine,
    initialize,
    invariant,
    multiple,
    rule,
)

from raft.disk.overlay import LazyOverlay
from raft.disk.write_buffer import materialize
from raft.host import sessions
from raft.host.sessions import (
    RESULT_BYTES_MAX,
    Outcome,
    RecordedResult,
    SequenceCheck,
    SessionRowDamaged,
    SessionTable,
    digest,
)
from tests.support.memory_rows import MemoryRows

PREFIX = b"shard 7/"
PUT = digest(b"put", b"k", b"v")
OTHER = digest(b"put", b"k", b"w")


@pytest.fixture
def rows() -> MemoryRows:
    return MemoryRows()


@pytest.fixture
def table() -> SessionTable:
    return SessionTable(PREFIX, window=4, sessions_max=3)


def test_session_ids_start_at_one_and_are_never_reused(
    rows: MemoryRows, table: SessionTable
) -> None:
    assert [table.open(rows), table.open(rows)] == [1, 2]

    assert table.drop(rows, 2)

    assert table.open(rows) == 3


def test_full_table_rejects_open_without_consuming_an_id(
    rows: MemoryRows, table: SessionTable
) -> None:
    for _ in range(3):
        table.open(rows)
    before = dict(rows.map)

    assert table.open(rows) is None
    assert rows.map == before

    table.drop(rows, 1)
    assert table.open(rows) == 4
    assert table.count(rows) == 3


def test_retry_returns_the_recorded_result(rows: MemoryRows, table: SessionTable) -> None:
    """RIFL, section 3: a retry returns the result of the first execution."""
    session = table.open(rows)
    assert session is not None
    assert table.check(rows, session, 1, 1, PUT) is SequenceCheck.FRESH

    table.record(rows, session, 1, 1, PUT, b"version 1")

    assert table.check(rows, session, 1, 1, PUT) == RecordedResult(b"version 1")
    assert table.check(rows, session, 1, 1, OTHER) is SequenceCheck.REUSED


def opened(rows: MemoryRows, table: SessionTable, *seqs: int, floor: int = 1) -> int:
    session = table.open(rows)
    assert session is not None
    for seq in seqs:
        table.record(rows, session, seq, floor, PUT, b"%d" % seq)
    return session


@pytest.mark.parametrize(
    ("seq", "floor", "outcome"),
    [
        pytest.param(0, 1, SequenceCheck.STALE, id="sequences count from one"),
        pytest.param(
            2, 1, SequenceCheck.STALE, id="below the recorded floor, whatever the request says"
        ),
        pytest.param(3, 1, RecordedResult(b"3"), id="at the floor the answer is still there"),
        pytest.param(4, 1, SequenceCheck.FRESH, id="a gap: another was answered before it"),
        pytest.param(5, 5, RecordedResult(b"5"), id="the request's own floor does not pass itself"),
        pytest.param(
            5, 6, SequenceCheck.STALE, id="the client says that it no longer waits for this"
        ),
        pytest.param(6, 1, SequenceCheck.FRESH, id="the last one within the window"),
        pytest.param(7, 1, SequenceCheck.OVER_WINDOW, id="floor + window is the first one refused"),
        pytest.param(7, 4, SequenceCheck.FRESH, id="the request's floor moves the window with it"),
        pytest.param(2**64 - 1, 1, SequenceCheck.OVER_WINDOW, id="far beyond the window"),
    ],
)
def test_verdict_depends_on_floor_and_window(
    rows: MemoryRows, table: SessionTable, seq: int, floor: int, outcome: Outcome
) -> None:
    session = opened(rows, table, 3, 5, floor=3)
    before = dict(rows.map)

    assert table.check(rows, session, seq, floor, PUT) == outcome
    assert rows.map == before, "a check changes nothing"


def test_floor_never_decreases(rows: MemoryRows, table: SessionTable) -> None:
    """Scorecard H06: a late request with an old floor must not reopen closed sequence numbers."""
    session = opened(rows, table, 5, floor=5)

    table.record(rows, session, 6, 2, PUT, b"")
    table.acknowledge(rows, session, 1)

    assert table.check(rows, session, 4, 1, PUT) is SequenceCheck.STALE


def test_a_repeated_command_may_raise_the_floor(rows: MemoryRows, table: SessionTable) -> None:
    session = opened(rows, table, 1, 2, 3)

    table.acknowledge(rows, session, 3)

    assert table.check(rows, session, 2, 1, PUT) is SequenceCheck.STALE
    assert table.check(rows, session, 3, 1, PUT) == RecordedResult(b"3")


def test_huge_floor_jump_costs_no_more_than_the_window(
    rows: MemoryRows, table: SessionTable
) -> None:
    """A client may claim any floor up to 2**64 - 1; one command must not loop over the gap."""
    session = opened(rows, table, 1, 2, 3)

    table.record(rows, session, 2**63, 2**63, PUT, b"far")

    assert table.check(rows, session, 2**63, 1, PUT) == RecordedResult(b"far")
    assert table.check(rows, session, 3, 1, PUT) is SequenceCheck.STALE


@pytest.mark.parametrize(
    "session",
    [
        pytest.param(0, id="number 0 is the counter's row, no session"),
        pytest.param(1, id="dropped"),
        pytest.param(3, id="never opened"),
        pytest.param(2**64 - 1, id="never opened, the greatest number"),
    ],
)
def test_unknown_session_is_expired(rows: MemoryRows, table: SessionTable, session: int) -> None:
    opened(rows, table, 1)
    opened(rows, table, 1)
    table.drop(rows, 1)

    assert table.check(rows, session, 2, 1, PUT) is SequenceCheck.EXPIRED
    assert not table.drop(rows, session)


def test_only_a_session_that_stayed_idle_is_dropped(rows: MemoryRows, table: SessionTable) -> None:
    idle, busy = opened(rows, table, 1, 2), opened(rows, table, 1)
    seen = dict(table.scan_activity(rows))
    assert seen == {idle: 2, busy: 1}

    table.record(rows, busy, 2, 1, PUT, b"")

    assert not table.drop(rows, busy, idle_since=seen[busy])
    assert table.drop(rows, idle, idle_since=seen[idle])
    assert dict(table.scan_activity(rows)) == {busy: 2}


def test_acknowledging_everything_still_counts_as_use(
    rows: MemoryRows, table: SessionTable
) -> None:
    session = opened(rows, table, 1, 2)

    table.acknowledge(rows, session, 3)

    assert dict(table.scan_activity(rows)) == {session: 2}


def test_table_state_is_fully_stored_in_rows(rows: MemoryRows, table: SessionTable) -> None:
    """A table that is migrated or installed from a snapshot keeps its state (invariant S4). If its
    rows are replaced, a table reads the new ones after its cache is cleared."""
    session = opened(rows, table, 3, floor=2)
    moved = MemoryRows(rows.map)
    there = SessionTable(PREFIX, window=4, sessions_max=3)

    there.record(moved, session, 5, 4, PUT, b"there")
    for key, row in moved.map.items():
        rows.put(key, row)
    table.clear_cache()

    assert table.check(rows, session, 5, 4, PUT) == RecordedResult(b"there")
    assert table.check(rows, session, 3, 1, PUT) is SequenceCheck.STALE
    assert table.open(rows) == there.open(moved) == session + 1


def test_session_cache_is_bounded_and_matches_rows(rows: MemoryRows) -> None:
    """Use more sessions than the cache holds, in any order, and compare with an uncached table."""
    table = SessionTable(PREFIX, sessions_max=3 * sessions._CACHED_MAX)
    numbers = [opened(rows, table) for _ in range(2 * sessions._CACHED_MAX)]
    for seq, session in enumerate([*numbers, *reversed(numbers)]):
        if table.check(rows, session, 1 + seq // len(numbers), 1, PUT) is SequenceCheck.FRESH:
            table.record(rows, session, 1 + seq // len(numbers), 1, PUT, b"%d" % seq)

    reloaded = SessionTable(PREFIX)
    for session in numbers:
        for seq in (1, 2, 3):
            found = table.check(rows, session, seq, 1, PUT)
            assert found == reloaded.check(rows, session, seq, 1, PUT)
    assert len(table._cached) <= sessions._CACHED_MAX


def test_tables_with_different_prefixes_are_isolated(rows: MemoryRows) -> None:
    ours, theirs = SessionTable(b"a"), SessionTable(b"b")
    session = opened(rows, ours, 1)

    assert theirs.check(rows, session, 1, 1, PUT) is SequenceCheck.EXPIRED
    assert theirs.count(rows) == 0
    assert list(theirs.scan_activity(rows)) == []


def test_recorded_result_size_is_limited(rows: MemoryRows, table: SessionTable) -> None:
    session = opened(rows, table)
    table.record(rows, session, 1, 1, PUT, b"x" * RESULT_BYTES_MAX)
    assert table.check(rows, session, 1, 1, PUT) == RecordedResult(b"x" * RESULT_BYTES_MAX)

    with pytest.raises(AssertionError):
        table.record(rows, session, 2, 1, PUT, b"x" * (RESULT_BYTES_MAX + 1))


@pytest.mark.parametrize(
    ("at", "row"),
    [
        pytest.param(1, b"", id="empty"),
        pytest.param(1, b"\x02" + bytes(8), id="of a newer format"),
        pytest.param(1, b"\x01" + bytes(8) + bytes(3), id="cut inside an answer's head"),
        pytest.param(1, b"\x01" + bytes(8) + bytes(8) + b"\x05" + bytes(8), id="cut in an answer"),
        pytest.param(
            1, b"\x01" + bytes(7) + b"\x02" + bytes(7) + b"\x01\x00" + bytes(8), id="below floor"
        ),
        pytest.param(0, b"\x01", id="a short counter"),
        pytest.param(0, b"\x02" + bytes(12), id="a counter of a newer format"),
    ],
)
def test_damaged_session_row_raises(
    rows: MemoryRows, table: SessionTable, at: int, row: bytes
) -> None:
    rows.put(PREFIX + at.to_bytes(8, "big"), row)

    with pytest.raises(SessionRowDamaged):
        if at:
            table.check(rows, at, 1, 1, PUT)
        else:
            table.open(rows)


def test_digest_distinguishes_part_boundaries() -> None:
    assert digest(b"ab", b"c") != digest(b"a", b"bc")
    assert digest(b"ab", b"c") == digest(b"ab", b"c")


def test_lazily_encoded_row_reflects_state_at_write_time(rows: MemoryRows) -> None:
    """A session's row is encoded long after the command, and written with rows from the time of
    that command. It must not reflect later changes to the session."""
    ours, theirs = SessionTable(PREFIX, window=4), SessionTable(PREFIX, window=4)
    late = LazyOverlay(MemoryRows())
    assert ours.open(rows) == theirs.open(late) == 1
    said: list[tuple[bytes | None, bytes | None]] = []
    for seq in range(1, 12):
        for table, those in ((ours, rows), (theirs, late)):
            table.record(those, 1, seq, max(1, seq - seq % 4), PUT, b"%d" % seq)
        key = theirs._key(1)
        said.append((dict(late.writes())[key], rows.get(key)))

    assert [materialize(row) for row, _ in said] == [row for _, row in said]
    assert len({row for _, row in said}) == len(said)
    assert list(late.range(b"", b"\xff")) == list(rows.range(b"", b"\xff"))


class Histories(RuleBasedStateMachine):
    """Compares two replicas, one of which drops its cache at random, with a model that keeps every
    result. No command is applied twice, and its first result never changes."""

    sessions = Bundle("sessions")

    @initialize(window=st.integers(1, 5))
    def start(self, window: int) -> None:
        self.window = window
        self.rows, self.twin_rows = MemoryRows(), MemoryRows()
        self.table = SessionTable(PREFIX, window=window, sessions_max=4)
        self.twin = SessionTable(PREFIX, window=window, sessions_max=4)
        self.opened = 0
        self.floors: dict[int, int] = {}
        self.applied: dict[tuple[int, int], tuple[bytes, bytes]] = {}  # never pruned

    @rule(target=sessions)
    def open(self) -> object:
        number = self.table.open(self.rows)
        assert number == self.twin.open(self.twin_rows)
        if len(self.floors) >= 4:
            assert number is None
            return multiple()
        self.opened += 1
        assert number == self.opened
        self.floors[number] = 1
        return number

    @rule(
        session=sessions,
        seq=st.integers(0, 12),
        floor=st.integers(0, 12),
        command=st.sampled_from([PUT, OTHER]),
        final=st.booleans(),
    )
    def ask(self, session: int, seq: int, floor: int, command: bytes, final: bool) -> None:
        outcome = self.table.check(self.rows, session, seq, floor, command)
        assert outcome == self.twin.check(self.twin_rows, session, seq, floor, command)
        assert outcome == self.expected(session, seq, floor, command)
        if outcome is SequenceCheck.FRESH and final:
            assert (session, seq) not in self.applied, "applied twice"
            answer = b"answer %d" % len(self.applied)
            self.applied[session, seq] = (command, answer)
            self.floors[session] = max(self.floors[session], floor)
            self.table.record(self.rows, session, seq, floor, command, answer)
            self.twin.record(self.twin_rows, session, seq, floor, command, answer)

    def expected(self, session: int, seq: int, floor: int, command: bytes) -> Outcome:
        if session not in self.floors:
            return SequenceCheck.EXPIRED
        floor = max(floor, self.floors[session])
        if seq < floor:
            return SequenceCheck.STALE
        if (session, seq) in self.applied:
            first, answer = self.applied[session, seq]
            return RecordedResult(answer) if first == command else SequenceCheck.REUSED
        return SequenceCheck.OVER_WINDOW if seq >= floor + self.window else SequenceCheck.FRESH

    @rule(session=sessions, floor=st.integers(0, 12))
    def acknowledge(self, session: int, floor: int) -> None:
        self.table.acknowledge(self.rows, session, floor)
        self.twin.acknowledge(self.twin_rows, session, floor)
        if session in self.floors:
            self.floors[session] = max(self.floors[session], floor)

    @rule(session=sessions)
    def drop(self, session: int) -> None:
        known = self.floors.pop(session, None) is not None
        assert self.table.drop(self.rows, session) == known
        assert self.twin.drop(self.twin_rows, session) == known

    @rule()
    def restart_the_twin(self) -> None:
        self.twin = SessionTable(PREFIX, window=self.window, sessions_max=4)

    @invariant()
    def replicas_are_equal_and_rows_bounded(self) -> None:
        assert self.rows.map == self.twin_rows.map
        assert self.table.count(self.rows) == len(self.floors)
        for key, row in self.rows.map.items():
            assert len(row) <= 13 + self.window * (17 + RESULT_BYTES_MAX), key


Histories.TestCase.settings = settings(max_examples=60, stateful_step_count=40, deadline=None)
TestHistories = Histories.TestCase
