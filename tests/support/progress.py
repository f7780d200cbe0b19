"""Periodically reports the progress of a test run and which tests are slow."""

import threading
import time
from collections.abc import Callable, Iterable
from typing import TYPE_CHECKING, Final

import pytest

if TYPE_CHECKING:
    from xdist.workermanage import WorkerController

EACH_SECONDS: Final = 20.0
LONG_SECONDS: Final = 10.0
"""A test that has been running for this long is reported by name."""
FAILURES_NAMED: Final = 3


class Progress:
    """A pytest plugin that periodically prints one line of progress.

    Args:
        say: Prints a line.
        is_shared: Whether workers run the tests. If so, a timer thread prints, because all workers
            may be in long tests. If not, lines are printed between tests, which may fork this
            process.
    """

    def __init__(
        self,
        say: Callable[[str], None],
        *,
        is_shared: bool,
        clock: Callable[[], float] = time.monotonic,
    ) -> None:
        self._say, self._clock = say, clock
        self._began = self._said = clock()
        self._running: dict[str, float] = {}
        self._total = self._done = 0
        self._failed: list[str] = []
        self._over = threading.Event()
        self._thread = threading.Thread(target=self._watch, daemon=True) if is_shared else None

    def pytest_sessionstart(self) -> None:
        if self._thread is not None:
            self._thread.start()

    def pytest_sessionfinish(self) -> None:
        self._over.set()
        if self._thread is not None:
            self._thread.join()

    def pytest_collection_finish(self, session: pytest.Session) -> None:
        self._total = max(self._total, len(session.items))

    @pytest.hookimpl(optionalhook=True)
    def pytest_xdist_node_collection_finished(
        self, node: "WorkerController", ids: Iterable[str]
    ) -> None:
        self._total = len(list(ids))  # each worker collects all tests

    def pytest_runtest_logstart(self, nodeid: str) -> None:
        if self._thread is None and self._clock() - self._said >= EACH_SECONDS:
            self.report()
        self._running[nodeid] = self._clock()

    def pytest_runtest_logreport(self, report: pytest.TestReport) -> None:
        if report.failed:
            self._failed.append(report.nodeid)

    def pytest_runtest_logfinish(self, nodeid: str) -> None:
        self._running.pop(nodeid, None)
        self._done += 1

    def report(self) -> None:
        """Print the current progress. It names failures, because a killed run has no summary."""
        now = self._said = self._clock()
        line = f"{now - self._began:.0f} s: "
        line += f"{self._done} of {self._total} tests" if self._total else "looking for the tests"
        if self._failed:
            line += f", {len(self._failed)} failed ({', '.join(self._failed[-FAILURES_NAMED:])})"
        long = sorted((began, test) for test, began in list(self._running.items()))
        named = [
            f"{test} ({now - began:.0f} s)" for began, test in long if now - began >= LONG_SECONDS
        ]
        self._say(line + ("; running: " + ", ".join(named) if named else ""))

    def _watch(self) -> None:
        while not self._over.wait(EACH_SECONDS):
            self.report()


class NoDots:
    """A pytest plugin that prints nothing for a test that passed."""

    @pytest.hookimpl(tryfirst=True)
    def pytest_report_teststatus(self, report: pytest.TestReport) -> tuple[str, str, str] | None:
        if report.when == "call" and report.passed and not hasattr(report, "wasxfail"):
            return "passed", "", "PASSED"
        return None


def install_progress(config: pytest.Config) -> None:
    """Report progress in the pytest process that owns the terminal or log, and not in workers."""
    if hasattr(config, "workerinput") or not config.pluginmanager.has_plugin("terminalreporter"):
        return
    writer = config.get_terminal_writer()

    def say(line: str) -> None:
        writer.write(("\n" if writer.width_of_current_line else "") + line + "\n", flush=True)

    is_shared = bool(getattr(config.option, "numprocesses", None))
    config.pluginmanager.register(Progress(say, is_shared=is_shared))
    if is_shared and config.get_verbosity() < 0:
        config.pluginmanager.register(NoDots())
