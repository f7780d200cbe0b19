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


@pytest.mark.parametrize(
    ("parameter", "quick", "gate"),
    [
        ("seed", 0, "0a 1a 0b 1b"),
        ("seed", 1, "1a 1b"),
        ("first_seed", 2, "2a 2b"),
        ("size", 1, "1a 2a 3a 1b 2b 3b"),
        ("exhaustive", 0, "0a 1a"),
    ],
)
def test_the_gate_runs_every_release_case_except_additional_seeds(
    request: pytest.FixtureRequest, parameter: str, quick: int, gate: str
) -> None:
    cases = {}
    for variant in "ab":
        for number in range(4):
            name = f"{number}{variant}"
            case = cases[name] = pytest.Function.from_parent(
                request.node.parent, name=f"test[{name}]", callobj=lambda: None
            )
            case.callspec = SimpleNamespace(params={parameter: number, "variant": variant})
            if parameter == "exhaustive":
                case.add_marker("exhaustive")
            if number >= quick:
                case.add_marker("release")

    mark_gate_cases(cases.values())

    assert [name for name, case in cases.items() if case.get_closest_marker("gate")] == gate.split()
