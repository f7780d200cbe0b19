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

from tools.checks import checkout
from tools.checks.record import Record
from tools.checks.suites import Suite

_OVERRIDES: Final = re.compile(
    r"MAKEFLAGS|PYTEST_(ARGS|ADDOPTS)|(FAST|PYTHONS)_TESTS|(CI_)?SIM_\w+|TEST_(SEED|NODES)"
    r"|(CHAOS|LAB|PROGRAMS|REDIS|UPDATE)_\w+|PYTHONOPTIMIZE|PYTHONS|MUTANTS"
)
"""Variables with which a suite could pass without running all of its checks."""


@dataclass(frozen=True)
class Result:
    """The outcome of one run of a suite. `retried` has the tests that timed out at first."""

    name: str
    passed: bool
    seconds: float
    retried: list[str]

    def __str__(self) -> str:
        row = f"{self.name:<14} {'ok' if self.passed else 'FAILED':<7} {self.seconds:5.0f} s"
        return "\n".join([row, *(f"    retried after a timeout: {test}" for test in self.retried)])


def run_suite(root: Path, suite: Suite) -> Result:
    """Run a suite under the rules of `tests/support/strict.py`."""
    print(f"\n==== {suite.name}: {suite.command}", flush=True)
    environment = {key: value for key, value in os.environ.items() if not _OVERRIDES.fullmatch(key)}
    start = time.monotonic()
    with tempfile.NamedTemporaryFile("r") as log:
        environment |= {"CI": "true", "STRICT_TESTS": "1", "RETRY_LOG": log.name}
        status = subprocess.call(shlex.split(suite.command), cwd=root, env=environment)
        result = Result(suite.name, status == 0, time.monotonic() - start, log.read().splitlines())
    print(f"---- {result}", flush=True)
    return result


def run_and_record(root: Path, suite: Suite) -> Result:
    """Run a release suite, and record a pass if the suite tested exactly one commit."""
    commit, changes = checkout.head(root), checkout.uncommitted_changes(root)
    if changes:
        print("\nWarning: there are uncommitted changes, so a pass will not be recorded.")
    result = run_suite(root, suite)
    changes = changes or checkout.uncommitted_changes(root)
    if not result.passed:
        Record(root).remove(suite.name)
    elif changes:
        print(f"The pass of {suite.name} is not recorded, because of uncommitted changes:")
        print(changes, end="")
    elif not checkout.matches_head(root, commit):
        print(f"The pass of {suite.name} is not recorded, because HEAD changed while it ran.")
    else:
        Record(root).add(suite.name, commit)
    return result


def print_results(results: Sequence[Result]) -> None:
    """Print a line for each suite that ran, and the total."""
    failed = ", ".join(result.name for result in results if not result.passed)
    minutes = sum(result.seconds for result in results) / 60
    print("", *results, sep="\n")
    print(f"{f'FAILED: {failed}' if failed else 'These suites passed'} ({minutes:.1f} minutes)")


def print_status(root: Path, suites: Sequence[Suite]) -> list[Suite]:
    """Print the state of each release suite, and return those that are left."""
    record, left = Record(root), []
    print()
    for suite in suites:
        commit = record.commit(suite.name)
        if commit is None:
            left.append(suite)
            state = f"LEFT: no pass is recorded for {record.version}"
        elif checkout.matches_head(root, commit):
            state = f"passed on {commit}"
        else:
            state = f"passed on {commit} (older than HEAD)"
        print(f"{suite.name:<14} {state}")
    if left:
        minutes = sum(suite.minutes for suite in left)
        print(f"Release suites left: {len(left)} of {len(suites)}, about {minutes} minutes.")
    else:
        print(f"Every release suite has passed for {record.version}.")
    return left
