"""The pytest plugin for `--slowest-files`, which shows where a run spends its time."""

from collections import Counter, defaultdict

import pytest


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption(
        "--slowest-files",
        type=int,
        default=0,
        metavar="N",
        help="show the total duration of each of the N slowest test files",
    )


def pytest_terminal_summary(
    terminalreporter: pytest.TerminalReporter, config: pytest.Config
) -> None:
    """Print each file's elapsed time, including fixtures, and its slowest test with all cases."""
    count = config.getoption("slowest_files")
    if count <= 0:
        return
    files: defaultdict[str, Counter[str]] = defaultdict(Counter)
    for reports in terminalreporter.stats.values():
        for report in reports:
            if isinstance(report, pytest.TestReport):
                file, _, test = report.nodeid.partition("[")[0].partition("::")
                files[file][test] += report.duration
    totals = Counter({file: tests.total() for file, tests in files.items()})
    terminalreporter.section(f"slowest files, of {totals.total():.0f} s on all workers")
    for file, seconds in totals.most_common(count):
        [(test, test_seconds)] = files[file].most_common(1)
        terminalreporter.line(f"{seconds:6.1f} s  {file} ({test_seconds:.1f} s in {test})")
