"""The command line of `.ci/run`, which describes the modes."""

import argparse
import sys
from collections.abc import Mapping, Sequence
from pathlib import Path

from tools.checks import record, runner
from tools.checks.seed import seed_of_code
from tools.checks.suites import Suite, suites_by_mode


def main(arguments: Sequence[str], root: Path, modes: Mapping[str, Sequence[Suite]]) -> int:
    """Return 0 if every suite that was asked for has passed, and 1 if not."""
    parser = argparse.ArgumentParser(prog=".ci/run")
    parser.add_argument("mode", nargs="?", default="gate", choices=modes)
    parser.add_argument("suites", nargs="*", help="run only these suites")
    options = parser.parse_args(arguments)
    suites = modes[options.mode]
    names = [suite.name for suite in suites]
    if set(options.suites) - set(names):
        parser.error(f"the suites of `{options.mode}` are: {', '.join(names)}")
    chosen = [suite for suite in suites if suite.name in (options.suites or names)]

    if options.mode != "release":
        results = runner.run_suites(root, chosen)
        return int(not all(result.passed for result in results))

    commit = record.tested_commit(root)
    if commit is None:
        parser.error("a release is a commit, so commit or remove the changes first")
    if not options.suites:
        chosen = [suite for suite in suites if not record.has_passed(root, commit, suite.name)]
    runner.run_suites(root, chosen, commit)
    left = [name for name in names if not record.has_passed(root, commit, name)]
    if left:
        print(f"These suites have not passed on {commit[:8]}: {', '.join(left)}")
    else:
        print(f"Every suite has passed on {commit[:8]}, so this commit can be released.")
    return int(any(suite.name in left for suite in chosen))


if __name__ == "__main__":
    checkout = Path(__file__).parents[2]
    try:
        sys.exit(main(sys.argv[1:], checkout, suites_by_mode(checkout, seed_of_code(checkout))))
    except KeyboardInterrupt:
        print("\nInterrupted.", file=sys.stderr)
        sys.exit(130)
