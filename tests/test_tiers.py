"""Tests for the selection of cases for `make test` and the gate."""

import subprocess
import sys
from types import SimpleNamespace

import pytest

from tests.conftest import ROOT, lacks_quick_tests
from tests.support.tiers import mark_gate_cases, mark_other_cases_slow


@pytest.mark.slow
def test_the_files_that_make_test_does_not_import_have_no_quick_tests() -> None:
    """No target would run such a test. Pytest never ignores a file that is named as an argument."""
    ignored = list(filter(lacks_quick_tests, ROOT.glob("tests/**/*.py")))
    command = [sys.executable, "-m", "pytest", "--collect-only", "-q", "-m", "quick", *ignored]

    result = subprocess.run(command, cwd=ROOT, capture_output=True, text=True, check=False)

    assert result.returncode == pytest.ExitCode.NO_TESTS_COLLECTED, result.stdout
    assert "deselected" in result.stdout


@pytest.mark.parametrize(
    ("count", "quick"), [(1, [1]), (2, [1, 7]), (3, [1, 4, 7]), (9, [1, 2, 3, 4, 5, 6, 7])]
)
def test_evenly_spaced_cases_stay_quick_and_the_others_become_slow(
    request: pytest.FixtureRequest, count: int, quick: list[int]
) -> None:
    cases = [
        pytest.Function.from_parent(request.node.parent, name=f"test[{n}]", callobj=lambda: None)
        for n in range(8)
    ]
    for case in cases:
        case.add_marker(pytest.mark.quick_cases(count))
    cases[0].add_marker("release")

    mark_other_cases_slow(cases)

    slow = [n for n, case in enumerate(cases) if case.get_closest_marker("slow")]
    assert slow == [n for n in range(1, 8) if n not in quick]


class Case:
    """The part of a pytest item that `mark_gate_cases` uses."""

    def __init__(self, nodeid: str, *markers: str, **parameters: object) -> None:
        self.nodeid = nodeid
        self.markers = set(markers)
        self.callspec = SimpleNamespace(params=parameters)

    def add_marker(self, name: str) -> None:
        self.markers.add(name)

    def get_closest_marker(self, name: str) -> bool:
        return name in self.markers


@pytest.mark.parametrize(
    ("directory", "parameter", "quick", "gate"),
    [
        ("raft", "seed", "", "0a 0b"),
        ("raft", "seed", "1a", "1b"),
        ("raft", "first_seed", "0a 0b", ""),
        ("raft", "size", "0a 0b", "1a 2a 1b 2b"),
        ("raft", "exhaustive", "", "0a"),
        ("raft", "exhaustive", "2b", ""),
        ("simulation", "seed", "", "0a"),
        ("simulation", "seed", "1a", ""),
        ("simulation", "size", "", ""),
        ("simulation", "exhaustive", "", "0a"),
    ],
)
def test_the_gate_adds_release_cases_of_at_most_one_seed(
    directory: str, parameter: str, quick: str, gate: str
) -> None:
    file = f"tests/{directory}/test_a.py"
    cases = {}
    for variant in "ab":
        for number in range(3):
            name = f"{number}{variant}"
            tier = "quick" if name in quick.split() else "release"
            cases[name] = Case(f"{file}::test[{name}]", tier, **{parameter: number})
            if parameter == "exhaustive":
                cases[name].add_marker("exhaustive")

    mark_gate_cases([Case(f"{file}::test_other", "slow"), *cases.values()])

    assert [name for name, case in cases.items() if "gate" in case.markers] == gate.split()


@pytest.mark.parametrize(
    ("last", "gate"), [("release", [1]), ("release gate", [2]), ("release quick", []), ("slow", [])]
)
def test_every_file_keeps_a_case_in_the_gate(last: str, gate: list[int]) -> None:
    cases = [
        Case(f"tests/labs/test_a.py::test_{number}", *markers.split())
        for number, markers in enumerate(["real", "release", last])
    ]

    mark_gate_cases(cases)

    assert [number for number, case in enumerate(cases) if "gate" in case.markers] == gate
