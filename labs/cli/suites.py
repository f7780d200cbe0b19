"""The commands `labs list`, `labs run` and `labs table`."""

import argparse
import sys
import time
from collections.abc import Sequence

from labs.cli import catalog, impl, session
from labs.cli.catalog import LabDurations
from labs.cli.progress import ProgressPrinter
from labs.cli.session import RunOptions, RunResult


def list_tests(arguments: argparse.Namespace) -> int:
    rows = catalog.counterparts(session.collect(_choice(arguments)))
    for tests in rows:
        test, official = tests[0], tests[0].official
        many = f"  ({len(tests)} runs)" if len(tests) > 1 else ""
        sys.stdout.write(
            f"{test.edition:4}  {test.part:6} {official.lab:13} {official.name:44} "
            f"{catalog.place_of(tests)}{many}\n"
        )
    return 0 if rows else _nothing(arguments)


def run_tests(arguments: argparse.Namespace) -> int:
    """Run the tests. Return 0 if all passed, 1 if any failed, and 2 if none could be run."""
    if arguments.implementation is not None:
        try:
            fit = impl.applicable_tests(arguments.implementation, arguments.part, arguments.edition)
        except LookupError as why:
            sys.stderr.write(f"{why}\n")
            return 2
        arguments.place, arguments.edition = fit
    began = time.perf_counter()
    with ProgressPrinter(sys.stdout, tracebacks=arguments.traceback) as lines:
        session.run(_choice(arguments), lines)
    if not lines.runs:
        return _nothing(arguments)
    for text in summary(lines.runs):
        sys.stdout.write(f"{text}\n")
    passed, failed = len(lines.runs) - len(lines.failed), len(lines.failed)
    took = time.perf_counter() - began
    sys.stdout.write(f"{passed} passed, {failed} failed in {took:.1f} s\n")
    return 1 if failed else 0


def summary(runs: Sequence[RunResult]) -> list[str]:
    """Return one line per lab with its run count and total times, if there are several labs."""
    labs = durations_by_lab(runs)
    if len(labs) < 2:
        return []
    return [
        f"{lab:14} {count:4} runs {simulated:9.1f} s simulated {real:8.1f} s real"
        for lab, (count, real, simulated) in labs.items()
    ]


def durations_by_lab(runs: Sequence[RunResult]) -> dict[str, LabDurations]:
    """Return the durations by lab, in the order of each lab's first run."""
    labs: dict[str, list[RunResult]] = {}
    for ran in runs:
        labs.setdefault(ran.test.official.lab, []).append(ran)
    return {
        lab: LabDurations(
            len(own),
            sum(ran.seconds for ran in own),
            sum(ran.figures.seconds for ran in own if ran.figures is not None),
        )
        for lab, own in labs.items()
    }


def write_table(arguments: argparse.Namespace) -> int:
    """Run all tests, with progress on standard error and the result table on standard output."""
    with ProgressPrinter(sys.stderr) as lines:
        session.run(_choice(arguments), lines)
    failed = [ran.test.nodeid for ran in lines.runs if not ran.passed or ran.skipped]
    tests = (ran.test for ran in lines.runs)
    sys.stdout.write(catalog.table(tests, failed, durations_by_lab(lines.runs)))
    return 1 if failed else 0


def _choice(arguments: argparse.Namespace) -> RunOptions:
    """Build the options from the arguments that this command defines."""
    given = vars(arguments)
    fields = RunOptions.__dataclass_fields__
    return RunOptions(**{name: given[name] for name in fields if name in given})


def _nothing(arguments: argparse.Namespace) -> int:
    edition = f" in edition {arguments.edition}" if arguments.edition else ""
    named = f"{arguments.part} {arguments.test or ''}".strip()
    sys.stderr.write(f"no such test{edition}: {named}; see `labs list`\n")
    return 2
