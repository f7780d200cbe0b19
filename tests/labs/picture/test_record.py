"""Tests for the run recorder, which stores timestamped changes and retains the most recent."""

from simulator.page import record
from simulator.page.record import Blame, End, Finding, Kind, Recorder, Role, Slot, Span, Up

ABOUT = {"title": "a run", "seed": "1", "again": "again"}


def slots(*terms: int) -> list[Slot]:
    return [Slot(term, f"c{term}") for term in terms]


def test_what_is_told_again_takes_no_place() -> None:
    recorder = Recorder()
    group = recorder.group("g")

    for at in (0.1, 0.2, 0.3):
        group.role(at, "a", Role.LEADER, 1)
        group.applied(at, "a", 7)
        recorder.up(at, "a", Up.RUNS)
        recorder.link(at, "a", "b", False)

    found = recorder.document(ABOUT, [])
    assert found["groups"][0]["roles"] == [[1000, 0, Role.LEADER, 1]]
    assert found["groups"][0]["applied"] == [[1000, 0, 7]]
    assert found["ups"] == [[1000, 0, Up.RUNS]]
    assert found["cuts"] == [[1000, [0, 1]]]


def test_a_partition_is_one_change_and_a_detour_is_none() -> None:
    recorder = Recorder()
    for pair in (("a", "b"), ("b", "a"), ("a", "c"), ("c", "a")):
        recorder.link(1.0, *pair, False)
    recorder.link(2.0, "a", "b", True)
    recorder.link(2.0, "a", "b", False)

    cuts = recorder.document(ABOUT, [])["cuts"]

    assert cuts == [[10_000, [0, 1, 0, 2, 1, 0, 2, 0]]]


def test_two_leaders_of_a_term_are_seen_whoever_was_first() -> None:
    group = Recorder().group("g")
    group.role(1.0, "a", Role.LEADER, 3)
    group.role(2.0, "b", Role.LEADER, 4)
    assert group.rivals == []

    group.role(2.5, "b", Role.LEADER, 3)

    assert group.rivals == [(2.5, 3, "a", "b")]


def test_a_log_that_is_cut_and_compacted_is_held_as_it_is() -> None:
    group = Recorder().group("g")
    group.log(1.0, "a", 0, 1, slots(1, 1, 1, 1))
    group.log(2.0, "a", 0, 3, slots(2))
    assert group.held("a") == (0, slots(1, 1, 2))

    group.log(3.0, "a", 2, 4, [])  # a snapshot up to 2
    assert group.held("a") == (2, slots(2))

    group.log(4.0, "a", 9, 10, slots(5))  # one that was received
    assert group.held("a") == (9, slots(5))


def test_the_last_changes_are_kept_and_what_was_before_them() -> None:
    recorder = Recorder()
    group = recorder.group("g")
    count = record.CHANGES_MAX + 50
    for index in range(1, count + 1):
        group.log(index / 100, "a", 0, index, slots(index))

    document = recorder.document(ABOUT, [])["groups"][0]

    assert len(document["logs"]) == record.CHANGES_MAX + 1
    assert document["logs"][0][:4] == [0, 0, 0, 1]
    assert document["logs"][0][4][::2] == list(range(1, 51)), "the first fifty at once"
    assert document["logsFrom"] == 51 * 100


def test_a_server_that_answers_and_does_not_catch_up_is_named() -> None:
    recorder = Recorder()
    group = recorder.group("g")
    for name in ("a", "b", "c"):
        recorder.up(0.0, name, Up.RUNS)
    group.role(0.1, "a", Role.LEADER, 2)
    group.log(0.2, "a", 0, 1, slots(*[2] * 50))
    group.log(0.2, "b", 0, 1, slots(*[2] * 50))
    group.log(0.2, "c", 0, 1, slots(*[1] * 30))
    assert group.behind() is None, "nobody has answered yet"

    for name in ("b", "c"):
        for beat in range(10):
            group.sent(1.0 + beat, Kind.APPEND, "a", name, 2).end = End.ANSWERED

    assert group.behind() == ("c", "a", 10, 50)


def test_what_follows_a_run_is_not_in_its_picture() -> None:
    recorder = Recorder()
    recorder.up(0.0, "a", Up.RUNS)
    recorder.over = True

    recorder.up(1.0, "a", Up.DOWN)
    recorder.link(1.0, "a", "b", False)

    found = recorder.document(ABOUT, [])
    assert (found["ups"], found["cuts"]) == ([[0, 0, Up.RUNS]], [])


def test_of_many_operations_the_last_up_to_the_wrong_one_are_shown() -> None:
    recorder = Recorder()
    many = [
        Span(client="c", text=str(at), began=at, ended=at + 0.5, blame=Blame(2 * (at == 3000)))
        for at in range(4000)
    ]
    recorder.operations = lambda: many

    found = recorder.document(ABOUT, [Finding(text="x")])

    assert found["spans"][-1] == ["c", "3000", 30_000_000, 30_005_000, Blame.WITHOUT_PLACE]
    assert len(found["spans"]) == record.OPERATIONS_MAX
    assert found["spansLeftOut"] == 4000 - record.OPERATIONS_MAX
