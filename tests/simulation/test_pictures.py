"""Tests for the report of a simulated run: partitions, injected bugs and an unchanged trace."""

import re

import pytest

from labrpc.transport import Address
from raft.core.reads import LeaderReads
from simulator import bugs
from simulator.bugs import BUGS, Bug
from simulator.cli import find_failing_seed
from simulator.links import Links, describe_partition
from simulator.page.record import Role, recording
from simulator.picture import findings
from simulator.scenario import RunFailed, ScenarioConfig, play

SHORT = ScenarioConfig(seconds=3, topology="T0", faults=("partition", "crash"))
A, B, C = (Address(name) for name in ("n1", "n2", "n3"))


@pytest.mark.long
def test_recording_a_report_does_not_change_the_run() -> None:
    plain, _ = play(7, SHORT)
    with recording() as recorder:
        drawn, history = play(7, SHORT)

    assert drawn.trace_hash == plain.trace_hash
    assert drawn.events == plain.events
    assert len(recorder.operations()) == len(history.operations) > 0
    groups = recorder.document({"title": "", "seed": "", "again": ""}, [])["groups"]
    assert [group["name"] for group in groups] == ["group 0", "group 1"]
    for group in groups:
        assert any(role == Role.LEADER for _, _, role, _ in group["roles"])
        assert group["logs"]


@pytest.mark.parametrize(
    ("cut", "text"),
    [
        ([], "fully connected"),
        ([(A, B), (B, A), (A, C), (C, A)], "cut n1 | n2 n3"),
        ([(A, B)], "cut n1->n2"),
        ([(A, B), (B, A)], "cut n1->n2 n2->n1"),
    ],
)
def test_partition_is_described_by_sides_or_links(
    cut: list[tuple[Address, Address]], text: str
) -> None:
    assert describe_partition([A, B, C], set(cut)) == text


def test_partition_is_reported_once_after_all_links_change() -> None:
    links = Links(None)
    links.nodes = [A, B, C]

    for one in (B, C):
        links.on_change(1.0, A, one, False)
        links.on_change(1.0, one, A, False)
        assert links.pop_change(1.0) is None
    links.on_change(1.0, A, Address("client1"), False)

    assert links.pop_change(1.5) == (1.0, "cut n1 | n2 n3")
    assert links.pop_change(2.0) is None


@pytest.mark.long
def test_trace_uses_node_names() -> None:
    lines: list[str] = []

    play(7, SHORT, sink=lines.append)

    sent = [line for line in lines if "AppendEntries" in line]
    assert sent and all(re.match(r"\d+\.\d+ g\d n\d->n\d AppendEntries ", line) for line in sent)
    assert any(re.search(r"^\d+\.\d+ cut n\d", line) for line in lines)
    assert any(line.endswith(" fully connected") for line in lines)


@pytest.mark.long
@pytest.mark.parametrize(
    "bug",
    BUGS,
    ids=[bug.name for bug in BUGS],
)
def test_named_planted_bug_is_detected_and_explained(bug: Bug) -> None:
    config = ScenarioConfig(
        seconds=bugs.SECONDS, topology=bugs.TOPOLOGY, faults=bug.faults, bug=bug.name
    )

    with recording() as recorder, pytest.raises(RunFailed) as failure:
        play(find_failing_seed(config, bug), config)

    (finding,) = findings(recorder, failure.value.text, failure.value.invariant)
    assert finding.at is not None and finding.hint, (
        "the finding must have a time and an explanation"
    )
    assert f"--bug {bug.name}" in "".join(failure.value.__notes__)


def test_a_planted_bug_is_gone_after_its_run() -> None:
    before = vars(LeaderReads)["add"]

    with bugs.injected_bug("stale-reads"):
        assert vars(LeaderReads)["add"] is not before

    assert vars(LeaderReads)["add"] is before


@pytest.mark.long
def test_the_lectures_seed_has_five_nodes_a_partition_and_two_leaders() -> None:
    """If the simulator's random draws have changed, choose another seed.

    Update docs/labs.md, which gives the seed and the sides of the partition.
    """
    config = ScenarioConfig(seconds=1, topology="T0", faults=("partition",))
    lines: list[str] = []

    play(6, config, sink=lines.append)

    messages = [line.partition(" ")[2] for line in lines]
    body = [line for line in messages if re.match(r"g1 n\d leads|cut |fully connected", line)]
    assert body[1] == "cut n1 n3 | n2 n4 n5"
    assert [line[:11] for line in (body[0], body[2])] == ["g1 n1 leads", "g1 n2 leads"]
