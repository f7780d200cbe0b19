"""The command line of `.ci/run`, which describes the modes."""

import argparse
import sys
from collections.abc import Sequence
from pathlib import Path

from tools.checks import runner
from tools.checks.suites import GATE, RELEASE, Suite


def main(
    arguments: Sequence[str], root: Path, gate: Sequence[Suite], release: Sequence[Suite]
) -> int:
    """Return 0 if every suite that was asked for has passed for this version, and 1 if not."""
    parser = argparse.ArgumentParser(prog=".ci/run")
    modes = ["gate", "release", "status", "all"]
    parser.add_argument("mode", nargs="?", default="gate", choices=modes)
    parser.add_argument("suites", nargs="*", help="with `release`: run only these suites")
    options = parser.parse_args(arguments)
    names = [suite.name for suite in release]
    if options.suites and (options.mode != "release" or set(options.suites) - set(names)):
        parser.error(f"only `release` accepts suite names, which are: {', '.join(names)}")

    if options.mode == "gate":
        results = [runner.run_suite(root, suite) for suite in gate]
        runner.print_results(results)
        return int(not all(result.passed for result in results))

    try:
        left = runner.print_status(root, release)
    except ValueError as error:
        parser.error(str(error))
    named = [suite for suite in release if suite.name in options.suites]
    chosen = release if options.mode == "all" else named or left
    if options.mode == "status" or not chosen:
        return int(bool(left))
    results = [runner.run_suite(root, suite) for suite in gate if options.mode == "all"]
    results += [runner.run_and_record(root, suite) for suite in chosen]
    runner.print_results(results)
    missing = set(runner.print_status(root, release)).intersection(named or release)
    return int(bool(missing) or not all(result.passed for result in results))


if __name__ == "__main__":
    try:
        sys.exit(main(sys.argv[1:], Path(__file__).parents[2], GATE, RELEASE))
    except KeyboardInterrupt:
        print("\nInterrupted. The release suites that passed stay recorded.", file=sys.stderr)
        sys.exit(130)
