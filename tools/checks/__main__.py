"""The command line of `.ci/run`, which describes the modes."""

import argparse
import sys
from collections.abc import Sequence
from pathlib import Path

from tools.checks import record, runner
from tools.checks.suites import GATE, NIGHTLY, RELEASE, Suite


def main(
    arguments: Sequence[str],
    root: Path,
    gate: Sequence[Suite],
    release: Sequence[Suite],
    nightly: Sequence[Suite],
) -> int:
    """Return 0 if every suite that was asked for has passed, and 1 if not."""
    parser = argparse.ArgumentParser(prog=".ci/run")
    modes = ["gate", "release", "status", "nightly", "all"]
    parser.add_argument("mode", nargs="?", default="gate", choices=modes)
    parser.add_argument("suites", nargs="*", help="with `release`: run only these suites")
    options = parser.parse_args(arguments)
    required = [*gate, *release]
    every = [*required, *nightly]
    names = [suite.name for suite in every]
    if options.suites and (options.mode != "release" or set(options.suites) - set(names)):
        parser.error(f"only `release` accepts suite names, which are: {', '.join(names)}")

    fixed = {"gate": gate, "nightly": nightly, "all": every}
    if options.mode in fixed:
        results = runner.run_suites(root, fixed[options.mode])
        return int(not all(result.passed for result in results))
    if options.suites:
        named = [suite for suite in every if suite.name in options.suites]
        return int(not all(result.is_releasable for result in runner.run_suites(root, named)))

    left = runner.print_status(root, required)
    if options.mode == "status" or not left:
        return int(bool(left))
    if record.tested_commit(root) is None:
        parser.error("a release is a commit, so commit or remove the changes first")
    runner.run_suites(root, left)
    return int(bool(runner.print_status(root, required)))


if __name__ == "__main__":
    try:
        sys.exit(main(sys.argv[1:], Path(__file__).parents[2], GATE, RELEASE, NIGHTLY))
    except KeyboardInterrupt:
        print("\nInterrupted. The suites that passed stay recorded.", file=sys.stderr)
        sys.exit(130)
