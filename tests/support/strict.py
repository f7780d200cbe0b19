"""The pytest plugin with CI's rules for skips and retries, which `STRICT_TESTS=1` turns on.

- A skipped test fails the run, unless its reason is `NO_SUCH_FILE`.
- A busy machine can make a test of real processes time out. If a run was complete, and its only
  failures were timeouts of tests marked `retryable`, a new process runs those tests once more. Its
  status becomes that of the run. The tests' IDs are appended to the file that `RETRY_LOG` names.

`--retry-timeouts` makes that second attempt.
"""

import asyncio
import os
import subprocess
import sys
from collections.abc import Generator
from typing import Final

import pytest

from tests.support.timeouts import WaitTimeout

NO_SUCH_FILE: Final = "the store has no such file in this state"
"""A generated case of `tests/file_operations` does not apply."""
CACHE_KEY: Final = "shardkv/timeouts"


def is_timeout(error: BaseException) -> bool:
    """Return whether an error is only a timeout, and does not hide an earlier failure."""
    earlier = error.__context__
    while isinstance(earlier, asyncio.CancelledError):  # `asyncio.timeout` cancels its task.
        earlier = earlier.__context__
    if earlier is not None and not is_timeout(earlier):
        return False
    if isinstance(error, BaseExceptionGroup):
        return all(map(is_timeout, error.exceptions))
    if isinstance(error, pytest.fail.Exception):
        return str(error).endswith("from pytest-timeout.")
    return isinstance(error, WaitTimeout | TimeoutError | subprocess.TimeoutExpired)


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption(
        "--retry-timeouts",
        action="store_true",
        help="rerun the process tests that timed out in the last run, if nothing else failed",
    )


@pytest.hookimpl(wrapper=True)
def pytest_runtest_makereport(
    item: pytest.Item, call: pytest.CallInfo[None]
) -> Generator[None, pytest.TestReport, pytest.TestReport]:
    """Classify a failure where it occurs, because a worker sends only the report."""
    report = yield
    if call.excinfo is not None and item.get_closest_marker("retryable"):
        report.may_retry = is_timeout(call.excinfo.value)
    return report


@pytest.hookimpl(wrapper=True)
def pytest_cmdline_main(config: pytest.Config) -> Generator[None, int, int]:
    if hasattr(config, "workerinput") or not config.pluginmanager.has_plugin("cacheprovider"):
        return (yield)
    environment = dict(os.environ)
    # A test that starts pytest itself must not inherit the rules.
    run = Run(config, is_strict=os.environ.pop("STRICT_TESTS", "") == "1")
    config.pluginmanager.register(run)
    status = yield
    if not (run.is_strict and run.to_retry):
        return status
    print("Retrying the tests that timed out:", *run.to_retry, sep="\n  ", flush=True)
    with open(environment.get("RETRY_LOG", os.devnull), "a") as log:
        print(*run.to_retry, sep="\n", file=log)
    command = [sys.executable, "-m", "pytest", *config.invocation_params.args, "--retry-timeouts"]
    if config.pluginmanager.has_plugin("xdist"):
        command += ["-n", "0"]
    return subprocess.call(command, cwd=config.invocation_params.dir, env=environment)


class Run:
    """Collects the outcomes of one run, in the process that receives all reports."""

    def __init__(self, config: pytest.Config, *, is_strict: bool) -> None:
        self.is_strict = is_strict
        self.to_retry: list[str] = []
        self._config = config
        self._is_retry = config.getoption("retry_timeouts")
        self._earlier_timeouts: set[str] = set()
        self._failures: list[pytest.TestReport | pytest.CollectReport] = []
        self._skips: dict[str, str] = {}
        self._finished = 0

    def pytest_sessionstart(self) -> None:
        self._earlier_timeouts = set(self._config.cache.get(CACHE_KEY, []))
        if self._earlier_timeouts:
            self._config.cache.set(CACHE_KEY, [])
        elif self._is_retry:
            pytest.exit(
                "nothing to retry: that needs a complete run whose only failures were timeouts of "
                "tests marked `retryable`",
                returncode=pytest.ExitCode.TESTS_FAILED,
            )

    @pytest.hookimpl(trylast=True)
    def pytest_collection_modifyitems(self, items: list[pytest.Item]) -> None:
        if self._is_retry:
            items[:] = [item for item in items if item.nodeid in self._earlier_timeouts]
            if missing := self._earlier_timeouts - {item.nodeid for item in items}:
                raise pytest.UsageError(f"these tests timed out, but are not selected: {missing}")

    def pytest_runtest_logreport(self, report: pytest.TestReport | pytest.CollectReport) -> None:
        if report.failed:
            self._failures.append(report)
        elif report.skipped and self.is_strict:
            reason = "xfail" if hasattr(report, "wasxfail") else report.longrepr[2]
            if not reason.endswith(NO_SUCH_FILE):
                self._skips[report.nodeid] = reason

    pytest_collectreport = pytest_runtest_logreport

    def pytest_runtest_logfinish(self) -> None:
        self._finished += 1

    def pytest_sessionfinish(self, session: pytest.Session) -> None:
        if self._skips:
            session.exitstatus = session.exitstatus or pytest.ExitCode.TESTS_FAILED
        elif (
            session.exitstatus == pytest.ExitCode.TESTS_FAILED
            and not self._is_retry
            and self._finished == session.testscollected
            and all(getattr(report, "may_retry", False) for report in self._failures)
        ):
            self.to_retry = sorted({report.nodeid for report in self._failures})
            self._config.cache.set(CACHE_KEY, self.to_retry)

    def pytest_terminal_summary(self, terminalreporter) -> None:
        if self._skips:
            terminalreporter.section("the run FAILED because of unexpected skips", red=True)
        for test, reason in self._skips.items():
            terminalreporter.line(f"{test}: {reason}")
