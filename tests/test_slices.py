"""Tests for the selection of long tests."""

import os
import subprocess
import sys

import pytest

from tests.support import long_tests
from tests.support.long_tests import is_in_slice
from tests.support.makefiles import ROOT
from tests.support.slices import SLICES

CASES = [f"tests/raft/test_log.py::test_append[{number}]" for number in range(1000)]


def chosen(steps, seed):
    return {case for case in CASES if is_in_slice(case, steps, seed)}


def test_each_seed_chooses_another_share_and_every_case_gets_a_turn():
    slices = [chosen({"tests/": 4}, seed) for seed in range(40)]

    assert all(200 < len(each) < 300 for each in slices)
    assert len(slices[0] & slices[1]) < 100
    assert set().union(*slices) == set(CASES)


def test_the_longest_match_decides():
    assert chosen({"tests/": 1, "tests/raft/": 0}, 1) == set()
    assert chosen({"tests/raft/": 0, CASES[7]: 1}, 1) == {CASES[7]}


def test_a_release_runs_every_case_of_the_gate():
    for prefix in {*SLICES["gate"], *SLICES["release"]}:
        gate, release = (long_tests.step_of(prefix, SLICES[name]) for name in ("gate", "release"))

        assert gate == 0 or (release > 0 and gate % release == 0), prefix


def collect(*arguments, cwd=ROOT):
    command = [sys.executable, "-m", "pytest", "--collect-only", "-q", *arguments]
    environment = os.environ | {"PYTHONPATH": str(ROOT)}
    done = subprocess.run(command, cwd=cwd, env=environment, capture_output=True, text=True)
    return done.stdout.splitlines()


def test_the_slices_name_only_paths_that_exist():
    paths = {prefix.partition("::")[0] for steps in SLICES.values() for prefix in steps}

    assert [path for path in paths if not (ROOT / path).exists()] == []


@pytest.mark.long
def test_the_slices_name_only_long_cases_that_exist():
    """A scenario that was renamed would silently leave the gate."""
    named = {prefix for steps in SLICES.values() for prefix in steps if "::" in prefix}

    cases = collect("-m", "long", *{prefix.partition("::")[0] for prefix in named})

    assert [each for each in named if not any(case.startswith(each) for case in cases)] == []


@pytest.mark.long
@pytest.mark.parametrize(
    ("ordinary", "expected"),
    [("2", "test_cases.py::test_number[2]"), ("4", "test_number has no case {'4'}")],
)
def test_long_except_leaves_only_the_named_cases_ordinary(tmp_path, ordinary, expected):
    (tmp_path / "test_cases.py").write_text(
        f"import pytest\n@pytest.mark.long_except({ordinary!r})\n"
        "@pytest.mark.parametrize('number', [1, 2, 3])\ndef test_number(number): pass"
    )

    lines = collect("-p", long_tests.__name__, "-m", "not long", cwd=tmp_path)

    assert expected in lines
    assert "test_cases.py::test_number[1]" not in lines
