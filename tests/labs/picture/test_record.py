"""Tests for the run recorder, which stores timestamped changes and retains the most recent."""

from simulator.page import record
from simulator.page.record import (
    Blame,
    Finding,
    Kind,
    MessageResult,
    ProcessState,
    Recorder,
    Role,
    Slot,
    Span,
)

ABOUT = {"title": "a run", "seed": "1", "again": "again"}


def slots(*terms: int) -> list[Slot]:
    return [Slot(term, f"c{term}") for term in terms]


def test_repeated_state_is_not_recorded() -> None:
    recorder = Recorder()
    group = recorder.group("g")

    for at in (0.1, 0.2, 0.3):
        group.record_role(at, "a", Role.LEADER, 1)
        group.record_applied(at, "a", 7)
        recorder.record_process(at, "a", ProcessState.RUNNING)
        recorder.record_link(at, "a", "b", False)

    found = recorder.document(ABOUT, [])
    assert found["groups"][0]["roles"] == [[1000, 0, Role.LEADER, 1]]
    assert found["groups"][0]["applied"] == [[1000, 0, 7]]
    assert found["ups"] == [[1000, 0, ProcessState.RUNNING]]
    assert found["cuts"] == [[1000, [0, 1]]]


def test_link_changes_at_one_instant_are_coalesced() -> None:
    recorder = Recorder()
    for pair in (("a", "b"), ("b", "a"), ("a", "c"), ("c", "a")):
        recorder.record_link(1.0, *pair, False)
    recorder.record_link(2.0, "a", "b", True)
    recorder.record_link(2.0, "a", "b", False)

    cuts = recorder.document(ABOUT, [])["cuts"]

    assert cuts == [[10_000, [0, 1, 0, 2, 1, 0, 2, 0]]]


def test_two_leaders_in_one_term_are_detected() -> None:
    group = Recorder().group("g")
    group.record_role(1.0, "a", Role.LEADER, 3)
    group.record_role(2.0, "b", Role.LEADER, 4)
    assert group.double_leaders == []

    group.record_role(2.5, "b", Role.LEADER, 3)

    assert group.double_leaders == [(2.5, 3, "a", "b")]


def test_recorded_log_follows_truncation_and_compaction() -> None:
    group = Recorder().group("g")
    group.record_log(1.0, "a", 0, 1, slots(1, 1, 1, 1))
    group.record_log(2.0, "a", 0, 3, slots(2))
    assert group.log_of("a") == (0, slots(1, 1, 2))

    group.record_log(3.0, "a", 2, 4, [])  # a snapshot up to 2
    assert group.log_of("a") == (2, slots(2))

    group.record_log(4.0, "a", 9, 10, slots(5))  # a snapshot from the leader
    assert group.log_of("a") == (9, slots(5))


def test_oldest_changes_are_folded_into_the_initial_state() -> None:
    recorder = Recorder()
    group = recorder.group("g")
    count = record.CHANGES_MAX + 50
    for index in range(1, count + 1):
        group.record_log(index / 100, "a", 0, index, slots(index))

    document = recorder.document(ABOUT, [])["groups"][0]

    assert len(document["logs"]) == record.CHANGES_MAX + 1
    assert document["logs"][0][:4] == [0, 0, 0, 1]
    assert document["logs"][0][4][::2] == list(range(1, 51)), "the first 50 must be merged"
    assert document["logsFrom"] == 51 * 100


def test_responsive_follower_that_never_catches_up_is_identified() -> None:
    recorder = Recorder()
    group = recorder.group("g")
    for name in ("a", "b", "c"):
        recorder.record_process(0.0, name, ProcessState.RUNNING)
    group.record_role(0.1, "a", Role.LEADER, 2)
    group.record_log(0.2, "a", 0, 1, slots(*[2] * 50))
    group.record_log(0.2, "b", 0, 1, slots(*[2] * 50))
    group.record_log(0.2, "c", 0, 1, slots(*[1] * 30))
    assert group.find_lagging() is None, "no follower has replied yet"

    for name in ("b", "c"):
        for beat in range(10):
            group.record_message(1.0 + beat, Kind.APPEND, "a", name, 2).end = MessageResult.ANSWERED

    assert group.find_lagging() == ("c", "a", 10, 50)


def test_events_after_the_run_are_not_recorded() -> None:
    recorder = Recorder()
    recorder.record_process(0.0, "a", ProcessState.RUNNING)
    recorder.finished = True

    recorder.record_process(1.0, "a", ProcessState.DOWN)
    recorder.record_link(1.0, "a", "b", False)

    found = recorder.document(ABOUT, [])
    assert (found["ups"], found["cuts"]) == ([[0, 0, ProcessState.RUNNING]], [])


def test_long_history_is_trimmed_to_end_at_the_violation() -> None:
    recorder = Recorder()
    many = [
        Span(client="c", text=str(at), began=at, ended=at + 0.5, blame=Blame(2 * (at == 3000)))
        for at in range(4000)
    ]
    recorder.operations = lambda: many

    found = recorder.document(ABOUT, [Finding(text="x")])

    assert found["spans"][-1] == ["c", "3000", 30_000_000, 30_005_000, Blame.UNPLACEABLE]
    assert len(found["spans"]) == record.OPERATIONS_MAX
    assert found["spansLeftOut"] == 4000 - record.OPERATIONS_MAX
