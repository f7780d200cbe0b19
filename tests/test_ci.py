"""Tests for what `.ci/run` runs and reports, using stubs for the commands that it calls."""

import os
import re
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

from tests.support.makefiles import makefile_text

ROOT = Path(__file__).parents[1]
RUN = ROOT / ".ci" / "run"
TOOL = """#!/bin/sh
case " $FAILS " in *" $(basename "$0") "*) exit 1 ;; esac
for word; do case " $FAILS " in *" $word "*) exit 1 ;; esac; done
"""


def play(directory: Path, *shift: str, fails: str = "") -> tuple[int, dict[str, str]]:
    """Return the exit status, and the result of each part from the summary table."""
    tools = (
        "make",
        "apt-get",
        ".venv/bin/ruff",
        ".venv/bin/mypy",
        ".venv/bin/python",
        ".ci/pythons",
        ".ci/oldest-grpcio",
    )
    for tool in tools:
        (directory / tool).parent.mkdir(parents=True, exist_ok=True)
        (directory / tool).write_text(TOOL)
        (directory / tool).chmod(0o755)
    shutil.copy(RUN, directory / ".ci" / "run")
    ended = subprocess.run(
        [directory / ".ci" / "run", *shift],
        env=os.environ | {"PATH": f"{directory}:{os.environ['PATH']}", "FAILS": fails},
        capture_output=True,
        text=True,
        timeout=30,
    )
    table = ended.stdout.rpartition("seconds\n")[2]
    rows = re.findall(r"^(\S+) +(\S.*?) +(?:\d+|-)$", table, re.MULTILINE)
    return ended.returncode, dict(rows)


@pytest.mark.slow
def test_every_ci_job_runs_in_at_least_one_shift(tmp_path: Path) -> None:
    status, everything = play(tmp_path, "all")
    shifts = [play(tmp_path, shift)[1] for shift in "12345"]

    assert status == 0
    assert len(everything) > 12
    assert everything.keys() == {part for shift in shifts for part in shift}
    always = {"test", "slow-tests", "mypy", "scorecard", "chart", "docs"}
    assert all(always <= shift.keys() for shift in shifts)


@pytest.mark.slow
def test_the_commit_chooses_the_shift(tmp_path: Path) -> None:
    status, parts = play(tmp_path)

    assert status == 0
    assert parts in [play(tmp_path, shift)[1] for shift in "12345"]


@pytest.mark.slow
@pytest.mark.parametrize("fails", ["mypy", "test test-again", "ci-real ci-real-again", "ci-chart"])
def test_ci_continues_after_a_failure_and_exits_1(tmp_path: Path, fails: str) -> None:
    whole = play(tmp_path, "all")[1]

    status, parts = play(tmp_path, "all", fails=fails)

    assert status == 1
    assert parts.keys() == whole.keys()
    assert [name for name, result in parts.items() if result == "FAILED"] == [
        fails.split()[0].removeprefix("ci-")
    ]


def test_job_that_passes_on_retry_succeeds_and_is_reported(tmp_path: Path) -> None:
    """Tests of real processes can time out on a busy machine."""
    status, parts = play(tmp_path, "all", fails="test")

    assert (status, parts["test"]) == (0, "ok after a retry")


FAILS_ONCE = """
from pathlib import Path

import pytest


def fail_once(name):
    first = not Path(name).exists()
    Path(name).touch()
    assert not first


@pytest.mark.retryable
def test_socket():
    fail_once("socket")


def test_logic():
    fail_once("logic")
"""


@pytest.mark.slow
@pytest.mark.parametrize(
    ("failing", "status", "output"),
    [
        ("socket", 0, "1 passed"),
        ("logic", 1, "are not:\ntest_once.py::test_logic"),
        ("socket or logic", 1, "no tests ran"),
    ],
)
def test_only_tests_of_real_processes_or_sockets_are_retried(
    tmp_path: Path, failing: str, status: int, output: str
) -> None:
    (tmp_path / "pytest.ini").write_text("[pytest]\nmarkers = retryable\n")
    (tmp_path / "test_once.py").write_text(FAILS_ONCE)

    def run(*options: str) -> subprocess.CompletedProcess[str]:
        return subprocess.run(
            [sys.executable, "-m", "pytest", "-q", *options],
            cwd=tmp_path,
            env=os.environ | {"PYTHONPATH": str(ROOT), "PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1"},
            capture_output=True,
            text=True,
            timeout=60,
        )

    assert run("-k", failing).returncode == 1

    again = run(*retry_options().split())

    assert again.returncode == status
    assert output in again.stdout


def retry_options() -> str:
    """Return the pytest options that the Makefile uses for a second attempt."""
    (options,) = re.findall(r"(?m)^RETRY := (.+)$", makefile_text())
    return str(options)


def test_every_retry_target_refuses_other_failures() -> None:
    recipes = re.findall(r"(?m)^([\w-]+-again):.*\n((?:\t.*\n)+)", makefile_text())

    assert {target for target, _ in recipes} >= set(re.findall(r"[\w-]+-again", RUN.read_text()))
    assert [target for target, recipe in recipes if "$(RETRY)" not in recipe] == []


FIRST_ON_NODE_24 = {
    "actions/checkout": 5,
    "actions/setup-node": 5,
    "actions/setup-python": 6,
    "actions/upload-artifact": 6,
}
"""The first major version of each action that does not run on the retired Node 20."""


def test_workflows_use_no_action_that_runs_on_node_20() -> None:
    text = "".join(file.read_text() for file in (ROOT / ".github/workflows").iterdir())
    used = re.findall(r"uses: (\S+)@v(\d+)", text)

    assert len(used) == text.count("uses:") > 0
    assert [(name, major) for name, major in used if int(major) < FIRST_ON_NODE_24[name]] == []
