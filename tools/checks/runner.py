"""Runs suites and prints their summary. A failure does not stop the remaining suites."""

import os
import re
import shlex
import subprocess
import tempfile
import time
from collections.abc import Sequence
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from pathlib import Path
from typing import IO, Final

from tools.checks import record
from tools.checks.suites import Suite

_OVERRIDES: Final = re.compile(
    r"MAKEFLAGS|PYTEST_(ARGS|ADDOPTS)|(FAST|PYTHONS)_TESTS|(CI_)?SIM_\w+|TEST_(SEED|NODES)"
    r"|(CHAOS|LAB|PROGRAMS|REDIS|UPDATE)_\w+|PYTHONOPTIMIZE|PYTHONS|MUTANTS|DEPTH_\w+"
)
"""Variables with which a suite could pass without running all of its checks."""
EXPLAINED_RETRIES: Final = ".ci/explained-retries.txt"
_LOW_PRIORITY: Final = ("nice", "-n", "15")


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
    """Start the suites in order. The background suites run one at a time in their own thread."""
    start = time.monotonic()
    results = []
    futures = []
    background = ThreadPoolExecutor(max_workers=1)
    try:
        for suite in suites:
            if suite.background:
                futures.append(background.submit(run_and_record, root, suite))
            else:
                results.append(run_and_record(root, suite))
        results += [future.result() for future in futures]
    finally:
        background.shutdown(cancel_futures=True)  # Ctrl-C also interrupts the suite that it runs.
    print_results(results, time.monotonic() - start)
    return results


def run_and_record(root: Path, suite: Suite) -> Result:
    """Run a suite, and record its outcome if it has tested exactly one commit."""
    commit = record.tested_commit(root)
    heading = f"\n==== {suite.name}: {suite.command}"
    if suite.background:
        with tempfile.TemporaryFile("w+", errors="replace") as output:
            result = run_suite(root, suite, output)
            output.seek(0)
            print(f"{heading}\n{output.read()}---- {result}", flush=True)
    else:
        print(heading, flush=True)
        result = run_suite(root, suite)
        print(f"---- {result}", flush=True)
    if commit is not None:
        passed = result.is_releasable and record.tested_commit(root) == commit
        record.save(root, commit, suite.name, passed=passed)
    return result


def run_suite(root: Path, suite: Suite, output: IO[str] | None = None) -> Result:
    """Run a suite under the rules of `tests/support/strict.py`."""
    command = [*(_LOW_PRIORITY if suite.background else ()), *shlex.split(suite.command)]
    environment = {key: value for key, value in os.environ.items() if not _OVERRIDES.fullmatch(key)}
    start = time.monotonic()
    with tempfile.NamedTemporaryFile("r") as log:
        environment |= {"CI": "true", "STRICT_TESTS": "1", "RETRY_LOG": log.name}
        status = subprocess.call(command, cwd=root, env=environment, stdout=output, stderr=output)
        retried = log.read().splitlines()
    explained = (root / EXPLAINED_RETRIES).read_text().splitlines()
    unexplained = [test for test in retried if test not in explained]
    return Result(suite.name, status == 0, time.monotonic() - start, retried, unexplained)


def print_results(results: Sequence[Result], seconds: float) -> None:
    """Print a line for each suite that ran, and the total."""
    failed = ", ".join(result.name for result in results if not result.passed)
    print("", *results, sep="\n")
    print(
        f"{f'FAILED: {failed}' if failed else 'These suites passed'} ({seconds / 60:.1f} minutes)"
    )


def print_status(root: Path, suites: Sequence[Suite]) -> list[Suite]:
    """Print the suites that have not passed on the current commit, and return them."""
    commit = record.tested_commit(root)
    left = [suite for suite in suites if not record.has_passed(root, commit, suite.name)]
    if commit is None:
        print("\nThe checkout has uncommitted changes, so no pass counts for it.")
    elif left:
        names = ", ".join(suite.name for suite in left)
        minutes = max(
            sum(suite.minutes for suite in left if suite.background),
            sum(suite.minutes for suite in left if not suite.background),
        )
        print(f"\nLeft on {commit[:8]}, about {minutes} minutes: {names}")
    else:
        print(f"\nEvery suite has passed on {commit[:8]}, so this commit can be released.")
    return left
