"""Runs suites and prints their summary. A failure does not stop the remaining suites."""

import os
import re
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
    r"MAKEFLAGS|PYTEST_(ARGS|ADDOPTS)|TEST_(SEED|NODES)|PYTHONOPTIMIZE"
    r"|(CHAOS|DEPTH|LAB|PROGRAMS|REDIS|SIM|UPDATE)_\w+"
)
"""Variables with which a suite could pass without running all of its checks."""
_LOW_PRIORITY: Final = ("nice", "-n", "15")


@dataclass(frozen=True)
class Result:
    """The outcome of one run of a suite.

    Attributes:
        retried: The tests that timed out at first.
    """

    name: str
    passed: bool
    seconds: float
    retried: list[str]

    def __str__(self) -> str:
        lines = [f"{self.name:<14} {'ok' if self.passed else 'FAILED':<7} {self.seconds:5.0f} s"]
        lines += [f"    retried after a timeout: {test}" for test in self.retried]
        return "\n".join(lines)


def run_suites(root: Path, suites: Sequence[Suite], commit: str | None = None) -> list[Result]:
    """Start the suites in order. The background suites run one at a time in their own thread.

    Args:
        commit: The commit for whose release the outcomes are recorded, if any.
    """
    start = time.monotonic()
    results = []
    futures = []
    background = ThreadPoolExecutor(max_workers=1)
    try:
        for suite in suites:
            if suite.background:
                futures.append(background.submit(run_and_record, root, suite, commit))
            else:
                results.append(run_and_record(root, suite, commit))
        results += [future.result() for future in futures]
    finally:
        background.shutdown(cancel_futures=True)  # Ctrl-C also interrupts the suite that it runs.
    print_results(results, time.monotonic() - start)
    return results


def run_and_record(root: Path, suite: Suite, commit: str | None) -> Result:
    heading = f"\n==== {suite.name}: " + "\n     ".join(suite.commands)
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
        # A timeout may be a bug that a retry has hidden, so such a pass does not count.
        counts = result.passed and not result.retried and record.tested_commit(root) == commit
        record.save(root, commit, suite.name, passed=counts)
    return result


def run_suite(root: Path, suite: Suite, output: IO[str] | None = None) -> Result:
    """Run all commands of a suite under the rules of `tests/support/strict.py`."""
    shell = [*(_LOW_PRIORITY if suite.background else ()), "sh", "-c"]
    environment = {key: value for key, value in os.environ.items() if not _OVERRIDES.fullmatch(key)}
    start = time.monotonic()
    with tempfile.NamedTemporaryFile("r") as log:
        environment |= {"CI": "true", "STRICT_TESTS": "1", "RETRY_LOG": log.name}
        statuses = [
            subprocess.call([*shell, each], cwd=root, env=environment, stdout=output, stderr=output)
            for each in suite.commands
        ]
        retried = log.read().splitlines()
    return Result(suite.name, not any(statuses), time.monotonic() - start, retried)


def print_results(results: Sequence[Result], seconds: float) -> None:
    """Print a line for each suite that ran, and the total."""
    failed = ", ".join(result.name for result in results if not result.passed)
    verdict = f"FAILED: {failed}" if failed else "These suites passed"
    print("", *results, sep="\n")
    print(f"{verdict} ({seconds / 60:.1f} minutes)")
