"""Tests for the selection of cases for `make test` and the gate."""

import os
import subprocess
import sys
from pathlib import Path
from types import SimpleNamespace

import pytest

from tests.conftest import ROOT, lacks_quick_tests
from tests.support.case_costs import read_costs, write_costs
from tests.support.tiers import mark_cases, sample


@pytest.mark.slow
def test_the_files_that_make_test_does_not_import_have_no_quick_tests() -> None:
    """No target would run such a test. Pytest never ignores a file that is named as an argument."""
    ignored = list(filter(lacks_quick_tests, ROOT.glob("tests/**/*.py")))
    command = [sys.executable, "-m", "pytest", "--collect-only", "-q", "-m", "quick", *ignored]

    result = subprocess.run(command, cwd=ROOT, capture_output=True, text=True, check=False)

    assert result.returncode == pytest.ExitCode.NO_TESTS_COLLECTED, result.stdout
    assert "deselected" in result.stdout


@pytest.mark.parametrize(
    ("markers", "is_costly", "expected"),
    [
        ("", False, "quick"),
        ("", True, "quick"),
        ("slow", False, "gate"),
        ("slow", True, ""),
        ("slow gate", True, "gate"),
        ("slow smoke", True, "quick"),
        ("slow release", False, ""),
        ("release gate", False, "gate"),
        ("slow real", False, ""),
    ],
)
def test_markers_and_cost_decide_where_a_case_runs(request, markers, is_costly, expected) -> None:
    case = pytest.Function.from_parent(request.node.parent, name="test", callobj=lambda: None)
    for marker in markers.split():
        case.add_marker(marker)

    mark_cases([case], [case.nodeid] if is_costly else [])

    assert [name for name in ("quick", "gate") if case.get_closest_marker(name)] == expected.split()


def test_a_sample_has_the_first_case_of_every_file() -> None:
    cases = [SimpleNamespace(path=file, number=number) for number, file in enumerate("aaaabccc")]

    assert [case.number for case in sample(cases, 3)] == [0, 3, 4, 5]
    assert sample(cases, 1) == cases


def test_every_costly_case_belongs_to_a_test_that_exists() -> None:
    tests = {tuple(case.partition("[")[0].split("::")) for case in read_costs()}

    gone = [test for test in tests if f"def {test[-1]}(" not in (ROOT / test[0]).read_text()]

    assert tests and not gone, "remove these lines from tests/costly_cases.txt"


def test_cheapest_case_of_a_guarantee_stays_in_the_gate(tmp_path: Path) -> None:
    test = "tests/simulation/test_ttl.py::test_keys_expire_eventually_and_never_early"
    costs = {f"{test}[0]": 9.0, f"{test}[1]": 8.0, "a.py::costly[a b]": 0.6, "a.py::cheap": 0.2}

    write_costs(costs, tmp_path / "costs.txt")

    assert read_costs(tmp_path / "costs.txt") == {f"{test}[0]": 9.0, "a.py::costly[a b]": 0.6}


COSTLY_AND_CHEAP = """
import subprocess, sys, time

def test_child_that_computes():
    program = "import time\\nwhile time.process_time() < 0.6: pass"
    subprocess.run([sys.executable, "-c", program], check=True)

def test_that_only_waits():
    time.sleep(0.6)
"""


@pytest.mark.slow
def test_only_cases_that_use_much_cpu_time_are_listed(tmp_path: Path) -> None:
    (tmp_path / "test_example.py").write_text(COSTLY_AND_CHEAP)
    options = ["-p", "tests.support.case_costs", "-n", "1", "--write-case-costs=costs.txt"]
    environment = os.environ | {"PYTHONPATH": str(ROOT)}

    subprocess.run(
        [sys.executable, "-m", "pytest", *options], cwd=tmp_path, env=environment, check=True
    )

    assert list(read_costs(tmp_path / "costs.txt")) == ["test_example.py::test_child_that_computes"]
