"""Tests for the summary of a failed lab run: the failure, its time and a matching hint."""

import asyncio
from pathlib import Path
from random import Random

import pytest

from labrpc.sim.labnet import LabNetwork, LabServer
from labs.harness import failure_report
from labs.harness.edition import LabFailure, run_lab
from labs.harness.source_lint import lint_source
from labs.harness.storm_guard import CALLS_MAX, StormGuard
from labs.harness.value_diff import format_difference
from simulator.page.record import Kind, Recorder, Role

ROOT = Path(__file__).resolve().parents[2]


def test_report_shows_time_and_failure_before_the_hint() -> None:
    recorder = Recorder()
    recorder.seconds = 3.6081
    error = LabFailure("index 2 is 'x' at server 2 and 'y' at server 0")

    first, hint = failure_report.lines(failure_report.findings_of(error, recorder))

    assert first == "3.608 s: index 2 is 'x' at server 2 and 'y' at server 0"
    assert hint.startswith("hint: ") and "figure 8" in hint


def test_report_includes_the_earlier_root_cause() -> None:
    recorder = Recorder()
    group = recorder.group("g")
    group.record_role(1.25, "server 2", Role.LEADER, 3)
    group.record_role(2.5, "server 0", Role.LEADER, 3)
    recorder.seconds = 4.0

    lines = failure_report.lines(
        failure_report.findings_of(LabFailure("index 2 is 1 at server 2 ..."), recorder)
    )

    assert lines[1] == "earlier, at 2.500 s: servers 0 and 2 both lead term 3"
    assert "at most once per term" in lines[2], "the hint must address the root cause"


@pytest.mark.parametrize(
    ("one", "other"),
    [
        (3, 4),
        ("x" * 5000 + "a" + "x" * 50, "x" * 5000 + "b" + "x" * 50),
        ("x" * 5000, "x" * 5001),
        ("short", "short" * 100),
    ],
)
def test_long_values_are_shown_where_they_differ(one: object, other: object) -> None:
    left, right = format_difference(one, other)

    assert left != right
    assert max(len(left), len(right)) < 80


def test_exception_in_student_code_is_reported_with_its_line() -> None:
    async def main() -> None:
        async def handler() -> None:
            raise KeyError("votes")

        task = asyncio.ensure_future(handler())
        task.add_done_callback(lambda done: done.result())
        await asyncio.sleep(1)

    with pytest.raises(Exception) as failure:
        run_lab(main(), seed="1", test="t")

    description = failure_report.describe_error(failure.value)
    assert description.startswith(
        "KeyError in test_failure_report.py, line "
    ) and description.endswith(": 'votes'")
    assert "handler()" in description


def test_message_storm_aborts_the_run_and_names_its_source() -> None:
    """Two tasks immediately retry each rejected call.

    The calls double every millisecond, so the clock hardly advances.
    """
    made: list[LabNetwork] = []

    async def main() -> None:
        network = LabNetwork(Random(1))
        made.append(network)
        StormGuard(network)
        network.add_server(0, LabServer({"append": lambda body: b"no"}))
        end = network.make_end("1.2->0")
        network.connect(end.name, 0)
        network.enable(end.name, True)

        tasks: list[asyncio.Task[None]] = []

        async def again() -> None:
            await end.call("append", b"")
            tasks.extend(asyncio.ensure_future(again()) for _ in range(2))

        await again()
        await asyncio.sleep(100)

    with pytest.raises(LabFailure) as failure:
        run_lab(main(), seed="1", test="t")

    text = str(failure.value)
    assert text.startswith("RPC storm: server 1 called 'append' on server 0 1,000")
    assert made[0].total_count < 3 * CALLS_MAX
    hint = failure_report.hint_for(text)
    assert hint is not None and "one RPC in flight" in hint.text


@pytest.mark.parametrize(("caller", "advice"), [("1.2", "matchIndex"), ("clerk", "the client")])
def test_a_storm_of_retries_points_at_their_cause(caller: str, advice: str) -> None:
    """Each of 50 heartbeats has started a loop that resends its entries as soon as it can."""

    async def main() -> None:
        network = LabNetwork(Random(1))
        StormGuard(network)
        network.add_server(0, LabServer({"append": lambda body: b"no"}))
        end = network.make_end(f"{caller}->0")
        network.connect(end.name, 0)
        network.enable(end.name, True)

        async def resend() -> None:
            while True:
                await end.call("append", b"")

        await asyncio.gather(*[resend() for _ in range(50)])

    with pytest.raises(LabFailure) as failure:
        run_lab(main(), seed="1", test="t")

    hint = failure_report.hint_for(str(failure.value))
    assert hint is not None and advice in hint.text and "one RPC in flight" not in hint.text


def test_every_check_of_the_raft_labs_tester_has_a_hint() -> None:
    """The messages are those of the harness and the tests, with sample values filled in."""
    for text in (
        "servers 1 and 2 both lead term 3",
        "expected one leader, got none",
        "expected no leader among connected servers, but 1 claims to be leader",
        "servers disagree on the term: {0: 1, 1: 2}",
        "the term changed though nothing failed",
        "index 3 is 5 at server 1 and 6 at server 0",
        "only 1 decided for index 3; wanted 2",
        "one('x') failed to reach agreement",
        "server 1 applied index 3 after index 3: each command must be applied only once",
        "server 1 applied index 5 after index 3; expected index 4",
        "server 1 applied index 5 without applying index 4",
        "committed without a majority",
        "a command that was committed is gone",
        "the log is too large",
        "too many RPCs for a second of idleness",
        "too many or too few RPCs for the first election",
    ):
        assert failure_report.hint_for(text) is not None, text


@pytest.mark.parametrize(
    ("source", "expected"),
    [
        (
            "import time\n\nx = time.time()",
            "x.py, line 3 calls time.time(): the tests",
        ),
        ("from time import monotonic as now\nnow()", "x.py, line 2 calls time.monotonic(): "),
        ("import time\ntime.sleep(1)", "x.py, line 2 calls time.sleep(): this blocks every server"),
        ("import random\nrandom.uniform(1, 2)", "x.py, line 2 calls random.uniform(): the seed"),
        (
            "from random import randint\nrandint(1, 2)",
            "x.py, line 2 calls random.randint(): the seed",
        ),
        (
            "import threading\nthreading.Timer(1, f)",
            "x.py, line 2 calls threading.Timer(): the seed",
        ),
    ],
)
def test_lint_reports_calls_incompatible_with_virtual_time(source: str, expected: str) -> None:
    (habit,) = lint_source(source)

    assert habit.describe("x.py").startswith(expected)


def test_lint_accepts_the_injected_clock_and_rng() -> None:
    """The linter also accepts a local name that merely looks like a forbidden call."""
    source = "import random\nr = random.Random(1)\nr.random()\nself.rng.uniform(1, 2)\nloop.time()"
    assert lint_source(source) == []
    assert lint_source("def time(): ...\ntime()") == []
    assert lint_source((ROOT / "docs/examples/compact_raft.py").read_text()) == []


@pytest.mark.parametrize(
    ("asking", "expected"),
    [
        ({}, "no server has requested votes for 3 s"),
        ({4: "ab", 5: "ab", 6: "a"}, "most of the last 3 terms ended in a split vote"),
        ({4: "a", 5: "b", 6: "a"}, "servers requested votes in each of the last 3 terms"),
    ],
)
def test_no_leader_hint_is_derived_from_vote_requests(
    asking: dict[int, str], expected: str
) -> None:
    recorder = Recorder()
    group = recorder.group("g")
    group.record_message(0.5, Kind.VOTE, "a", "c", 1)  # long ago
    for term, servers in asking.items():
        for server in servers:
            group.record_message(6.0 + term / 10, Kind.VOTE, server, "c", term)
    recorder.seconds = 7.0

    (found,) = failure_report.findings_of(LabFailure("expected one leader, got none"), recorder)

    assert found.hint.startswith(expected)


def test_unhandled_exception_is_reported_as_the_likely_cause() -> None:
    error = LabFailure("expected one leader, got none")
    error.add_note("seed: 1")
    error.add_note("besides: KeyError('x') in my_raft.py, line 3: a task failed, and nobody asked")

    first, hint = failure_report.lines(failure_report.findings_of(error, Recorder()))

    assert first.endswith("expected one leader, got none")
    assert hint.endswith(
        "cause: KeyError('x') in my_raft.py, line 3: a task failed, and nobody asked"
    )
