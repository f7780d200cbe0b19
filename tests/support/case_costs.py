"""The list of the `slow` cases that cost too much for the gate, and the plugin that writes it.

A case that is not listed counts as cheap, so a new test joins the gate by itself. The cheapest case
of each test in `tests/guarantees.md` is never listed, so that those tests stay in the gate.
"""

import os
import re
import time
from collections import Counter
from collections.abc import Generator, Mapping
from pathlib import Path
from typing import Final

import pytest

FILE: Final = Path(__file__).parents[1] / "costly_cases.txt"
GUARANTEES: Final = FILE.with_name("guarantees.md")
CPU_SECONDS_MAX: Final = 0.25
HEADING: Final = (
    f"# The `slow` cases that took over {CPU_SECONDS_MAX} CPU seconds. The gate omits them "
    "unless they are marked `gate`.\n# `make case-costs` writes this file.\n"
)


def read_costs(file: Path = FILE) -> dict[str, float]:
    """Return the CPU seconds of each listed case, by its ID."""
    lines = (line for line in file.read_text().splitlines() if not line.startswith("#"))
    return {case: float(seconds) for seconds, case in (line.split(None, 1) for line in lines)}


def write_costs(costs: Mapping[str, float], file: Path = FILE) -> None:
    costly = sorted(case for case, seconds in costs.items() if seconds > CPU_SECONDS_MAX)
    for test in set(re.findall(r"`(tests/[^`\[]+::[^`\[]+)", GUARANTEES.read_text())):
        cases = [case for case in costs if case.partition("[")[0] == test]
        if cases and (cheapest := min(cases, key=costs.__getitem__)) in costly:
            costly.remove(cheapest)
    file.write_text(HEADING + "".join(f"{costs[case]:5.2f} {case}\n" for case in costly))


def cpu_seconds() -> float:
    """Return the CPU time of this process, and of the children that it has waited for."""
    times = os.times()
    return time.process_time() + times.children_user + times.children_system


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption(
        "--write-case-costs",
        type=Path,
        metavar="FILE",
        help="after a successful run, list its costly cases in FILE",
    )


def pytest_configure(config: pytest.Config) -> None:
    if file := config.getoption("write_case_costs"):
        config.pluginmanager.register(CostRecorder(file))


class CostRecorder:
    """Measures each case with its fixtures. Workers send the times in their reports."""

    def __init__(self, file: Path) -> None:
        self._file = file
        self._costs: Counter[str] = Counter()
        self._since = 0.0

    def pytest_runtest_logstart(self) -> None:
        self._since = cpu_seconds()

    @pytest.hookimpl(wrapper=True)
    def pytest_runtest_makereport(self) -> Generator[None, pytest.TestReport, pytest.TestReport]:
        report = yield
        now = cpu_seconds()
        report.cpu_seconds, self._since = now - self._since, now
        return report

    def pytest_runtest_logreport(self, report: pytest.TestReport) -> None:
        self._costs[report.nodeid] += getattr(report, "cpu_seconds", 0.0)  # A crash has none.

    def pytest_sessionfinish(self, session: pytest.Session, exitstatus: int) -> None:
        if exitstatus == pytest.ExitCode.OK and not hasattr(session.config, "workerinput"):
            write_costs(self._costs, self._file)
