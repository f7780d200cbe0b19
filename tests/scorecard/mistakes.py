"""Apply small mutations to the product, one at a time, and report those that no test detects.

    python -m tests.scorecard.mistakes shardkv/group/server/change_feed.py
    python -m tests.scorecard.mistakes core --some 200 --seed 7
    python -m tests.scorecard.mistakes --changed-since main --some 100
    python -m tests.scorecard.mistakes log-store tests/raft/disk/test_log_store.py --survivors

The target is a file, a directory, `core`, or one area of the core (`safety_core.py`). With
`--changed-since`, only its files that differ from that commit are mutated. The exit status is 1 if
a mutant survives. Write a test for it, or, if it changes no behavior, list it in `equivalent/` with
the reason.

Each mutation (`mutations.py`) is tested only by the tests of `make test` that run its block. To
find those, the tool runs all of them once, and later reruns those that have changed
(`block_coverage.py`).
"""

import argparse
import subprocess
import sys
from collections.abc import Sequence
from itertools import groupby
from pathlib import Path
from random import Random

import pytest

from tests.scorecard.block_coverage import IN_PROCESS, NOT_LONG, load_coverage, record_coverage
from tests.scorecard.detection import Detector, Results
from tests.scorecard.forked import with_collected_tests
from tests.scorecard.mutations import Mutant, mutants
from tests.scorecard.safety_core import AREAS, core_modules, equivalent_mutants


def sources(target: str) -> list[Path]:
    """Return the files of a target, relative to the current directory."""
    if target == "core":
        return core_modules()
    if target in AREAS:
        return AREAS[target]
    path = Path(target).resolve().relative_to(Path.cwd())
    if not path.exists():
        raise argparse.ArgumentTypeError(f"expected a path, core, or one of {', '.join(AREAS)}")
    return sorted(path.rglob("*.py")) if path.is_dir() else [path]


def changed_since(revision: str) -> set[Path]:
    """Return the tracked files that differ between a commit and the working tree."""
    command = ["git", "diff", "--name-only", "--relative", "--no-renames", revision, "--"]
    done = subprocess.run(command, capture_output=True, text=True, check=False)
    if done.returncode:
        sys.exit(f"cannot compare the working tree with {revision}: {done.stderr.strip()}")
    return {Path(line) for line in done.stdout.splitlines()}


def select_mutants(args: argparse.Namespace) -> list[Mutant]:
    first, _, last = args.lines.partition("-")
    equivalent = equivalent_mutants()
    selected = []
    for path in args.target:
        detected_by = Results(path).detected_by if args.survivors else {}
        selected += [
            mutant
            for mutant in mutants(path)
            if int(first) <= mutant.change.line <= int(last or first)
            and (path, mutant.name) not in equivalent
            and detected_by.get(mutant.name) is None
        ]
    if args.some:
        selected = Random(args.seed).sample(selected, min(args.some, len(selected)))
    return sorted(selected, key=lambda mutant: (mutant.path, mutant.change.line))


def run_mutants(items: Sequence[pytest.Item], selected: list[Mutant], seconds_max: float) -> int:
    """Try each mutant, print those that survive, and return their number."""
    record_coverage(items)
    coverage = load_coverage(items, {mutant.path for mutant in selected})
    survivors = 0
    for path, mutants_of_file in groupby(selected, lambda mutant: mutant.path):
        detector = Detector(path, items, coverage)
        for mutant in mutants_of_file:
            if detector.detect(mutant, seconds_max) is None:
                survivors += 1
                note = "" if detector.covering_tests(mutant) else "  (no test runs it)"
                print(f'{path}:{mutant.change.line}: "{mutant.name}"{note}', flush=True)
    print(f"{len(selected) - survivors} of {len(selected)} mutants were detected")
    return survivors


def main() -> int:
    parser = argparse.ArgumentParser(description=(__doc__ or "").splitlines()[0])
    parser.add_argument(
        "target", nargs="?", default="core", type=sources, help="what to mutate (default: core)"
    )
    parser.add_argument("tests", nargs="*", help="tests to run (default: those of `make test`)")
    parser.add_argument(
        "--changed-since", metavar="REV", help="mutate only the files that differ from this commit"
    )
    parser.add_argument("--lines", default="1-99999", help="line range to mutate, such as 10-50")
    parser.add_argument("--some", type=int, help="test a random sample of this many mutants")
    parser.add_argument("--seed", type=int, default=0, help="seed for the random sample")
    parser.add_argument("--seconds", type=float, default=30, help="CPU time limit per mutant")
    parser.add_argument(
        "--survivors", action="store_true", help="leave out the mutants that a run has detected"
    )
    args = parser.parse_args()
    if args.changed_since:
        changed = changed_since(args.changed_since)
        args.target = [path for path in args.target if path in changed]
        if not args.target:
            print(f"None of the files to mutate has changed since {args.changed_since}.")
            return 0
        print(f"Changed since {args.changed_since}:", *args.target, flush=True)
    selected = select_mutants(args)

    def run(session: pytest.Session) -> None:
        session.testsfailed += run_mutants(session.items, selected, args.seconds)

    return with_collected_tests(args.tests or [*IN_PROCESS], run, *NOT_LONG)


if __name__ == "__main__":
    sys.exit(main())
