"""An in-process pytest session that reports to a listener instead of pytest's terminal.

pytest handles collection, fixtures, time limits and, through pytest-xdist, parallel jobs. The tests
and their IDs are the same as with `pytest tests/labs`.
"""

import contextlib
import io
import sys
from collections.abc import Sequence
from dataclasses import dataclass, field
from typing import Any, Final, Protocol

import pytest

from labs.cli import catalog, plugin, replay_command
from labs.cli.catalog import LabTest
from labs.cli.checkout import find_checkout
from labs.harness.edition import configure, plain_id, seed_marked
from labs.harness.run_stats import RunStats
from shardkv.cli import output


@dataclass(frozen=True, slots=True, kw_only=True)
class RunOptions:
    """The test selection and the options of a session."""

    part: str = "all"
    test: str | None = None
    edition: str | None = None
    seed: str | None = None
    repeat: int = 1
    jobs: int = 1
    implementation: str | None = None
    place: str | None = None
    """The directory of the tests that apply to the implementation, or None for the whole part."""
    real_time: bool = False
    timeout: int | None = None
    """The limit on each run's real time in seconds, or None for the default in `pyproject.toml`."""
    page: str | None = None
    """Where to write the visualization even if the run passes. If None, only failures write one."""


@dataclass(slots=True)
class RunResult:
    """The result of one run of one test."""

    test: LabTest
    passed: bool = True
    skipped: bool = False
    seconds: float = 0.0
    """The wall-clock duration."""
    figures: RunStats | None = None
    """The run's statistics, or None if the test does not use the lab network."""
    found: Sequence[str] = ()
    """The lines that explain a failure: what happened, when, and a hint."""
    page: str = ""
    """The path of the run's visualization."""
    message: str = ""
    """The first lines of the failure message, without the replay notes."""
    traceback: str = ""
    output: str = ""
    """The captured output of a failed run."""
    replay: str = ""
    """The command that replays the run from the same directory."""


class Listener(Protocol):
    def expect(self, count: int) -> None:
        """Receive the number of runs to expect."""
        ...

    def ran(self, ran: RunResult) -> None:
        """Receive the result of a finished run."""
        ...


@dataclass(slots=True, eq=False)
class _ReportCollector:
    """Combines pytest's setup, call and teardown reports into one result per run."""

    choice: RunOptions
    listener: Listener
    under_way: dict[str, RunResult] = field(default_factory=dict)

    def pytest_collection_finish(self, session: pytest.Session) -> None:
        if session.items:  # the pytest-xdist controller collects nothing itself
            self.listener.expect(len(session.items))

    @pytest.hookimpl(optionalhook=True)
    def pytest_xdist_node_collection_finished(self, node: Any, ids: Sequence[str]) -> None:
        self.listener.expect(len(ids))

    def pytest_runtest_logreport(self, report: pytest.TestReport) -> None:
        properties: dict[str, Any] = dict(report.user_properties)
        ran = self.under_way.get(report.nodeid)
        if ran is None:
            test = _test_of(report.nodeid, properties)
            ran = self.under_way[report.nodeid] = RunResult(test=test)
        ran.seconds += report.duration
        if plugin.FIGURES in properties:
            ran.figures = RunStats(*properties[plugin.FIGURES])
        ran.page = properties.get(plugin.PAGE, ran.page)
        ran.found = properties.get(plugin.FOUND, ran.found)
        if report.skipped:
            ran.skipped = True
        if report.failed and ran.passed:
            ran.passed = False
            ran.traceback = report.longreprtext
            ran.message = _message_of(report)
            ran.output = report.capstdout + report.capstderr
            ran.replay = replay(ran, self.choice, seed_marked(report.nodeid))
        if report.when == "teardown" or (report.when not in ("setup", "call")):
            del self.under_way[report.nodeid]
            self.listener.ran(ran)


def _test_of(nodeid: str, properties: dict[str, Any]) -> LabTest:
    """Identify a test from the plugin's properties, or from its ID if its process crashed."""
    found, edition = properties.get(plugin.TEST, (plain_id(nodeid), None))
    test = catalog.recognise(found, edition)
    assert test is not None, f"{nodeid} was selected but is not in the catalog"
    return test


def replay(ran: RunResult, choice: RunOptions, seed: str | None) -> str:
    """Return the command that replays a run.

    Args:
        seed: The seed that the run was given, or None for its default. The seed in the run's
            statistics takes precedence.
    """
    seed = seed if ran.figures is None else ran.figures.seed
    command = replay_command.command(ran.test, seed, choice.implementation, choice.real_time)
    return command if choice.timeout is None else f"{command} --timeout {choice.timeout}"


def _message_of(report: pytest.TestReport) -> str:
    crash = getattr(report.longrepr, "reprcrash", None)
    text = crash.message if crash is not None else report.longreprtext
    lines = [line for line in text.splitlines() if not line.startswith(("seed: ", "replay: "))]
    return "\n".join(lines[:8])


def run(choice: RunOptions, listener: Listener) -> None:
    """Run the selected tests and report each result to the listener.

    Raises:
        SystemExit: pytest itself failed or was interrupted. Its output has been written to standard
            error.
    """
    configure(implementation=choice.implementation, real_time=choice.real_time)
    options = [f"--lab-repeat={choice.repeat}"]
    if choice.page is not None:
        options.append(f"--lab-page={choice.page}")
    if choice.seed is not None:
        options.append(f"--lab-seed={choice.seed}")
    if choice.timeout is not None:
        options.append(f"--timeout={choice.timeout}")
    if choice.jobs > 1:
        options += ["-n", str(choice.jobs), "--dist", "loadgroup"]
    _pytest(choice, options, _ReportCollector(choice, listener))


def collect(choice: RunOptions) -> list[LabTest]:
    """Return the selected tests in order, without repetitions."""

    class Collected:
        tests: Final[list[LabTest]] = []

        def pytest_collection_finish(self, session: pytest.Session) -> None:
            self.tests.extend(item.stash[plugin.RECOGNISED] for item in session.items)

    collected = Collected()
    _pytest(choice, ["--collect-only"], collected)
    return collected.tests


def _selection(choice: RunOptions) -> list[str]:
    options = [f"--lab-part={choice.part}"]
    if choice.test is not None:
        options.append(f"--lab-test={choice.test}")
    if choice.edition is not None:
        options.append(f"--lab-edition={choice.edition}")
    return options


def _pytest(choice: RunOptions, arguments: Sequence[str], ear: object) -> None:
    root = find_checkout()
    meant = catalog.places_of(choice.part) if choice.place is None else [choice.place]
    places = [root / place for place in meant]
    paths = [str(place) for place in places if place.is_file() or any(place.glob("test_*.py"))]
    if not paths:
        return
    fixed = [
        *("-c", str(root / "pyproject.toml"), "--rootdir", str(root), "-o", "addopts="),
        *("--import-mode=importlib", "-p", "no:cacheprovider", "-p", plugin.__name__),
        # pytest rewrites every package of a distribution whose plugin it discovers. For an
        # installed shardkv that fails, because `labs` has already been imported.
        *("--disable-plugin-autoload", "-p", "pytest_timeout", "-p", "xdist.plugin"),
        "--capture=sys",  # leave the terminal's file descriptors alone
    ]
    said = io.StringIO()
    with contextlib.redirect_stdout(said):
        status = pytest.main([*fixed, *_selection(choice), *arguments, *paths], plugins=[ear])
    ended_well = (
        pytest.ExitCode.OK,
        pytest.ExitCode.TESTS_FAILED,
        pytest.ExitCode.NO_TESTS_COLLECTED,
    )
    if status not in ended_well:
        if lost := output.finish():  # pytest has taken the listener's failure for a crash.
            raise output.OutputLost(lost.reason)
        sys.stderr.write(said.getvalue())
        raise SystemExit(130 if status == pytest.ExitCode.INTERRUPTED else 3)
