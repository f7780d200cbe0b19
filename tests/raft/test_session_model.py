"""Compares the session table with a model, for every step from every small state."""

from collections.abc import Iterator, Sequence
from itertools import permutations, product

import pytest

from raft.host.sessions import Outcome, RecordedResult, SequenceCheck, SessionTable
from tests.support.memory_rows import MemoryRows

WINDOW = 3
FIRST_FLOOR = 2
FLOORS = range(1, FIRST_FLOOR + WINDOW + 2)
SEQS = range(1, FLOORS[-1] + WINDOW + 1)
OTHER_COMMAND = b"anything"

with_both_caches = pytest.mark.parametrize("is_cold", [False, True], ids=["warm", "cold"])


def command(seq: int) -> bytes:
    return b"%8d" % seq


def result(seq: int) -> bytes:
    """Return a result whose length depends on `seq`. The one at the first floor is empty."""
    return b"r" * (seq - FIRST_FLOOR)


def histories() -> Iterator[tuple[int, ...]]:
    """Yield every order in which some of the commands in the first window can be applied."""
    for length in range(WINDOW + 1):
        yield from permutations(range(FIRST_FLOOR, FIRST_FLOOR + WINDOW), length)


class ModeledSession:
    """Session 1 of a real table, and a model that remembers every applied command."""

    def __init__(self, history: Sequence[int], is_cold: bool) -> None:
        self.rows = MemoryRows()
        self.table = SessionTable(b"t", window=WINDOW)
        self.floor = 1
        self.applied: list[int] = []
        self.steps: list[str] = []
        assert self.table.open(self.rows) == 1
        self.acknowledge(FIRST_FLOOR)
        for seq in history:
            self.send(seq, FIRST_FLOOR)
        if is_cold:
            self.table.clear_cache()

    def expected(self, seq: int, floor: int) -> Outcome:
        floor = max(floor, self.floor)
        if seq < floor:
            return SequenceCheck.STALE
        if seq in self.applied:
            return RecordedResult(result(seq))
        return SequenceCheck.FRESH if seq < floor + WINDOW else SequenceCheck.OVER_WINDOW

    def send(self, seq: int, floor: int) -> None:
        """Handle a command as a state machine does."""
        self.steps.append(f"send {seq} with floor {floor}")
        outcome = self.table.check(self.rows, 1, seq, floor, command(seq))
        assert outcome == self.expected(seq, floor), self.steps
        if outcome is SequenceCheck.FRESH:
            self.table.record(self.rows, 1, seq, floor, command(seq), result(seq))
            self.applied.append(seq)
            self.floor = max(self.floor, floor)
        elif isinstance(outcome, RecordedResult):
            self.acknowledge(floor)

    def acknowledge(self, floor: int) -> None:
        self.steps.append(f"acknowledge {floor}")
        self.table.acknowledge(self.rows, 1, floor)
        self.floor = max(self.floor, floor)

    def assert_matches_model(self) -> None:
        """Check both the running table and one that has only the rows, as after a restart."""
        retained = [seq for seq in self.applied if seq >= self.floor]
        expected = [self.expected(seq, 1) for seq in SEQS]
        for table in (self.table, SessionTable(b"t", window=WINDOW)):
            outcomes = [table.check(self.rows, 1, seq, 1, command(seq)) for seq in SEQS]
            assert outcomes == expected, self.steps
            assert [*table._load(self.rows, 1).results] == retained, self.steps
            for seq in retained:
                outcome = table.check(self.rows, 1, seq, 1, OTHER_COMMAND)
                assert outcome is SequenceCheck.REUSED, self.steps


@with_both_caches
def test_no_command_makes_a_session_forget_a_result_at_or_above_its_floor(is_cold: bool) -> None:
    for history, seq, floor in product(histories(), SEQS, FLOORS):
        session = ModeledSession(history, is_cold)
        session.send(seq, floor)
        session.assert_matches_model()


@with_both_caches
def test_acknowledgment_discards_exactly_the_results_below_the_floor(is_cold: bool) -> None:
    for history, floor in product(histories(), FLOORS):
        session = ModeledSession(history, is_cold)
        session.acknowledge(floor)
        session.assert_matches_model()


@with_both_caches
def test_session_is_dropped_as_idle_only_at_its_highest_sequence_number(is_cold: bool) -> None:
    for history, idle_since in product(histories(), range(FIRST_FLOOR + WINDOW + 1)):
        session = ModeledSession(history, is_cold)
        table, rows = session.table, session.rows
        highest = max(history, default=FIRST_FLOOR - 1)
        assert list(table.scan_activity(rows)) == [(1, highest)], history

        dropped = table.drop(rows, 1, idle_since=idle_since)

        assert dropped == (idle_since == highest), (history, idle_since)
        if not dropped:
            session.assert_matches_model()


def test_no_sequence_of_opens_drops_and_skips_reuses_a_session_number() -> None:
    for steps in product(["open", "drop oldest", "drop newest", "skip", "restart"], repeat=4):
        rows, table = MemoryRows(), SessionTable(b"t", sessions_max=2)
        assert table.open(rows) == 1
        highest, alive = 1, [1]
        for step in (*steps, "open"):
            if step == "open" and len(alive) == 2:
                assert table.open(rows) is None, steps
            elif step == "open":
                highest += 1
                alive.append(highest)
                assert table.open(rows) == highest, steps
            elif step == "skip":
                table.skip(rows, 2)
                highest += 2
            elif step == "restart":
                table = SessionTable(b"t", sessions_max=2)
            elif alive:
                assert table.drop(rows, alive.pop(0 if step == "drop oldest" else -1)), steps
            else:
                assert not table.drop(rows, highest), steps

        assert (table.count(rows), table.opened_since(rows, 1)) == (len(alive), highest - 1), steps
        assert [number for number, _ in table.scan_activity(rows)] == alive, steps
        for number in range(highest + 2):
            expected = SequenceCheck.FRESH if number in alive else SequenceCheck.EXPIRED
            assert table.check(rows, number, 1, 1, command(1)) is expected, (steps, number)


def test_acknowledgment_does_not_revive_a_dropped_session() -> None:
    session = ModeledSession([FIRST_FLOOR], is_cold=False)
    assert session.table.drop(session.rows, 1)
    before = dict(session.rows.map)

    session.acknowledge(FIRST_FLOOR + 1)

    assert session.rows.map == before
    assert session.table._load(session.rows, 1) is None
