"""Runs the production healer on scripted and generated clusters."""

from pathlib import Path

import pytest

from tests.allocation.checks import CRASH, Tolerance, tolerance
from tests.allocation.commands import advice_in
from tests.allocation.model import Disk, Node
from tests.allocation.mutations import MUTATIONS, Mutation
from tests.allocation.runner import simulate
from tests.allocation.scenario import Event, NodeSpec, Scenario, generate
from tests.support.stored_plans import file_name

PLANS = Path(__file__).with_name("plans")
NODE = NodeSpec()


def scenario(nodes: int, *events: Event) -> Scenario:
    """Return a cluster of identical nodes that comes to rest before the events happen."""
    return Scenario(0, (NODE,) * nodes, ((), events))


def join(spec: NodeSpec = NODE) -> Event:
    return Event(0, "join", spec=spec)


SCRIPTS = {
    "small disks join": scenario(3, *[join(NodeSpec(capacity=0.5))] * 3),
    "a nearly full disk joins": scenario(3, join(NodeSpec(capacity=3, used=0.85))),
    "a wrong peer address": scenario(3, join(NodeSpec(fault="wrong address"))),
    "the newcomer dies": scenario(3, join(), Event("before admin.create_replica", "die", "n4")),
    "0.5.0 left a half-created group": scenario(3, Event(0, "unreachable founder")),
    "five replicas": scenario(5, join())._replace(replicas=(5,)),
    "a node returns": scenario(6, Event(0, "return while replaced", "n6", 5))._replace(groups=2),
    "all disks are full": scenario(3, Event(0, "fill all", amount=0.96))._replace(preference=-1),
    "all disks are full, in three zones": Scenario(
        0,
        tuple(NodeSpec(zone=zone) for zone in "bca"),
        ((Event(0, "fill all", amount=0.96),),),
        preference=-1,
    ),
    "one replica": scenario(1, join())._replace(factor=1),
}


@pytest.mark.long_except("the newcomer dies")
@pytest.mark.parametrize("name", SCRIPTS)
def test_a_scripted_cluster_recovers_without_harm(name: str) -> None:
    result = simulate(SCRIPTS[name])

    assert result.violation is None, result.report()


@pytest.mark.long
@pytest.mark.parametrize("seed", [1, 7])
def test_a_generated_cluster_recovers_without_harm(seed: int) -> None:
    result = simulate(generate(seed))

    assert result.violation is None, result.report()


@pytest.mark.parametrize("path", sorted(PLANS.iterdir()), ids=lambda path: path.stem)
def test_a_stored_cluster_recovers_without_harm(path: Path) -> None:
    result = simulate(Scenario.from_file(path))

    assert result.violation is None, result.report(plan=path)


@pytest.mark.long
@pytest.mark.parametrize("mutation", MUTATIONS, ids=lambda mutation: mutation.id)
def test_a_stored_cluster_still_detects_its_mutation(
    mutation: Mutation, monkeypatch: pytest.MonkeyPatch
) -> None:
    mutation.breaks(monkeypatch)

    result = simulate(Scenario.from_file(PLANS / file_name(mutation.what)))

    assert result.violation, "the scenario is stale; tests/allocation/README.md says what to do"
    assert result.violation.rule != CRASH, result.violation


def test_a_seed_always_gives_the_same_trace() -> None:
    assert simulate(generate(5)).trace == simulate(generate(5)).trace


@pytest.mark.parametrize(
    ("zones", "down", "expected"),
    [
        ("a", 0, Tolerance(nodes=0, zones=0, disks=0)),
        ("ab", 0, Tolerance(nodes=0, zones=0, disks=1)),
        ("abc", 0, Tolerance(nodes=1, zones=1, disks=1)),
        ("aab", 0, Tolerance(nodes=1, zones=0, disks=1)),
        ("abc", 1, Tolerance(nodes=0, zones=0, disks=1)),
        ("aabc", 0, Tolerance(nodes=1, zones=0, disks=1)),
        ("aabbc", 0, Tolerance(nodes=2, zones=1, disks=1)),
        ("abcde", 0, Tolerance(nodes=2, zones=2, disks=1)),
    ],
)
def test_tolerance_counts_the_failures_that_a_group_survives(
    zones: str, down: int, expected: Tolerance
) -> None:
    voters = [Node("", Disk("", 1, 0), zone, 1.0) for zone in zones]

    assert tolerance(voters, voters[:down]) == expected


@pytest.mark.parametrize(
    ("line", "expected"),
    [
        ("if that is permanent, run `shardkv ctl forget n4`", ["ctl forget n4"]),
        ("group 1 has 3 of 5 replicas: add 2 nodes", ["add 2 nodes"]),
        ("free some space, delete keys or add a node", ["free some space", "add a node"]),
        ("not enough free disk space on the leader", []),
        ("n1 gets no response from n4; check its peer address", ["peer address"]),
        ("`shardkv ctl plan` shows the planned repair", []),
    ],
)
def test_advice_is_found_in_a_report(line: str, expected: list[str]) -> None:
    assert advice_in(line) == expected
