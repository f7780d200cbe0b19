"""Runs suites and prints their summary. A failure does not stop the remaining suites."""

import os
import re
import shlex
import subprocess
import tempfile
import time
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Final

from tools.checks import record
from tools.checks.suites import Suite

_OVERRIDES: Final = re.compile(
    r"MAKEFLAGS|PYTEST_(ARGS|ADDOPTS)|(FAST|PYTHONS)_TESTS|(CI_)?SIM_\w+|TEST_(SEED|NODES)"
    r"|(CHAOS|LAB|PROGRAMS|REDIS|UPDATE)_\w+|PYTHONOPTIMIZE|PYTHONS|MUTANTS|DEPTH_\w+"
)
"""Variables with which a suite could pass without running all of its checks."""
EXPLAINED_RETRIES: Final = ".ci/explained-retries.txt"


@dataclass(frozen=True)
class Result:
    """The outcome of one run of a suite.

    Attributes:
        retried: The tests that timed out at first.
        unexplained: Those of them that are not in `EXPLAINED_RETRIES`.
    """

    name: str
    passed: bool
    seconds: float
    retried: list[str]
    unexplained: list[str]

    @property
    def is_releasable(self) -> bool:
        """Whether the run counts for a release. A timeout may be a bug that a retry has hidden."""
        return self.passed and not self.unexplained

    def __str__(self) -> str:
        lines = [f"{self.name:<14} {'ok' if self.passed else 'FAILED':<7} {self.seconds:5.0f} s"]
        lines += [f"    retried after a timeout: {test}" for test in self.retried]
        if self.unexplained:
            lines.append(f"    this blocks a release; see {EXPLAINED_RETRIES}")
        return "\n".join(lines)


def run_suites(root: Path, suites: Sequence[Suite]) -> list[Result]:
    """Run the suites, and record the outcome of each that has tested exactly one commit."""
    results = []
    for suite in suites:
        commit = record.tested_commit(root)
        result = run_suite(root, suite)
        if commit is not None:
            passed = result.is_releasable and record.tested_commit(root) == commit
            record.save(root, commit, suite.name, passed=passed)
        results.append(result)
    print_results(results)
    return results


def run_suite(root: Path, suite: Suite) -> Result:
    """Run a suite under the rules of `tests/support/strict.py`."""
    print(f"\n==== {suite.name}: {suite.command}", flush=True)
    environment = {key: value for key, value in os.environ.items() if not _OVERRIDES.fullmatch(key)}
    start = time.monotonic()
    with tempfile.NamedTemporaryFile("r") as log:
        environment |= {"CI": "true", "STRICT_TESTS": "1", "RETRY_LOG": log.name}
        status = subprocess.call(shlex.split(suite.command), cwd=root, env=environment)
        retried = log.read().splitlines()
    explained = (root / EXPLAINED_RETRIES).read_text().splitlines()
    unexplained = [test for test in retried if test not in explained]
    result = Result(suite.name, status == 0, time.monotonic() - start, retried, unexplained)
    print(f"---- {result}", flush=True)
    return result


def print_results(results: Sequence[Result]) -> None:
    """Print a line for each suite that ran, and the total."""
    failed = ", ".join(result.name for result in results if not result.passed)
    minutes = sum(result.seconds for result in results) / 60
    print("", *results, sep="\n")
    print(f"{f'FAILED: {failed}' if failed else 'These suites passed'} ({minutes:.1f} minutes)")


def print_status(root: Path, suites: Sequence[Suite]) -> list[Suite]:
    """Print the suites that have not passed on the current commit, and return them."""
    commit = record.tested_commit(root)
    left = [suite for suite in suites if not record.has_passed(root, commit, suite.name)]
    if commit is None:
        print("\nThe checkout has uncommitted changes, so no pass counts for it.")
    elif left:
        names, minutes = ", ".join(one.name for one in left), sum(one.minutes for one in left)
        print(f"\nLeft on {commit[:8]}, about {minutes} minutes: {names}")
    else:
        print(f"\nEvery suite has passed on {commit[:8]}, so this commit can be released.")
    return left
