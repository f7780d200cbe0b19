"""The command line of `.ci/run`, which describes the modes."""

import argparse
import sys
from collections.abc import Sequence
from pathlib import Path

from tools.checks import record, runner
from tools.checks.suites import GATE, RELEASE, Suite


def main(
    arguments: Sequence[str], root: Path, gate: Sequence[Suite], release: Sequence[Suite]
) -> int:
    """Return 0 if every suite that was asked for has passed, and 1 if not."""
    parser = argparse.ArgumentParser(prog=".ci/run")
    modes = ["gate", "release", "status", "all"]
    parser.add_argument("mode", nargs="?", default="gate", choices=modes)
    parser.add_argument("suites", nargs="*", help="with `release`: run only these suites")
    options = parser.parse_args(arguments)
    every = [*gate, *release]
    names = [suite.name for suite in every]
    if options.suites and (options.mode != "release" or set(options.suites) - set(names)):
        parser.error(f"only `release` accepts suite names, which are: {', '.join(names)}")

    if options.mode == "gate":
        return int(not all(result.passed for result in runner.run_suites(root, gate)))
    if options.suites:
        named = [suite for suite in every if suite.name in options.suites]
        return int(not all(result.is_releasable for result in runner.run_suites(root, named)))

    chosen = every if options.mode == "all" else runner.print_status(root, every)
    if options.mode == "status" or not chosen:
        return int(bool(chosen))
    if record.tested_commit(root) is None:
        parser.error("a release is a commit, so commit or remove the changes first")
    runner.run_suites(root, chosen)
    return int(bool(runner.print_status(root, every)))


if __name__ == "__main__":
    try:
        sys.exit(main(sys.argv[1:], Path(__file__).parents[2], GATE, RELEASE))
    except KeyboardInterrupt:
        print("\nInterrupted. The suites that passed stay recorded.", file=sys.stderr)
        sys.exit(130)
