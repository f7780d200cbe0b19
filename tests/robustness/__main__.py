"""Runs a campaign of the workload that mixes all features.

The exit status is 1 if a seed fails, or if a campaign of at least 300 seeds never reaches one of
the situations in `probes.py`.
"""

import argparse
import logging
import shlex
import sys
import time
from collections import Counter
from collections.abc import Iterator
from concurrent.futures import ProcessPoolExecutor
from contextlib import closing, nullcontext
from pathlib import Path

from tests.robustness import bugs, probes
from tests.robustness.campaign import Result, run_seed, shrink, simulate
from tests.robustness.steps import BACKUP_OPS, Plan

PROBED_SEEDS_MIN = 300
RAREST_LISTED = 5


def main(arguments: list[str] | None = None) -> int:
    parser = argparse.ArgumentParser(prog="python -m tests.robustness", description=__doc__)
    parser.add_argument("--seeds", default="1..300", help="a seed, or a range such as 1..300")
    parser.add_argument("--jobs", type=int, default=1, help="the number of processes")
    parser.add_argument("--budget", type=float, help="stop after this many seconds")
    parser.add_argument("--failures", type=int, default=1, help="stop after this many failures")
    parser.add_argument("--shrink", type=int, default=150, help="runs spent shrinking a failure")
    parser.add_argument("--probes", action="store_true", help="list how many seeds hit each probe")
    parser.add_argument("--plan", type=Path, help="replay this stored plan instead of seeds")
    parser.add_argument("--save", type=Path, help="write the first failure's shrunk plan here")
    parser.add_argument(
        "--bug",
        choices=bugs.BUGS,
        metavar="NAME",
        help="inject this bug from bugs.py; seeds then enable only its features, in one process",
    )
    options = parser.parse_args(arguments)
    with bugs.injected(options.bug) if options.bug else nullcontext():
        return _replay(options) if options.plan else _campaign(options)


def _replay(options: argparse.Namespace) -> int:
    result = simulate(Plan.load(options.plan))
    if result.failure:
        _report(result, options, options.save)
    else:
        print(f"{options.plan} passes")
    return int(bool(result.failure))


def _report(failed: Result, options: argparse.Namespace, save_to: Path | None) -> None:
    shrunk = shrink(failed, options.shrink)
    if save_to:
        shrunk.plan.save(save_to)
    path = save_to or options.plan
    replay = ["--plan", str(path)] if path else ["--seeds", str(failed.plan.seed)]
    replay += ["--bug", options.bug] if options.bug else []
    print(shrunk.report(shlex.join(replay)), end="\n\n", flush=True)


def _campaign(options: argparse.Namespace) -> int:
    first, _, last = options.seeds.partition("..")
    seeds = range(int(first), int(last or first) + 1)

    began, done, failed, hits = time.monotonic(), 0, [], Counter(dict.fromkeys(probes.REQUIRED, 0))
    calls: Counter[str] = Counter()
    with closing(_results(seeds, options.jobs, options.bug)) as results:
        for result in results:
            done += 1
            hits.update(result.probes & probes.REQUIRED)
            calls.update(dict(result.calls))
            if result.failure:
                failed.append(result)
                print(f"seed {result.plan.seed} fails", flush=True)
            is_late = options.budget is not None and time.monotonic() - began > options.budget
            if is_late or len(failed) >= options.failures:
                break
    seconds = time.monotonic() - began
    for result in failed:
        _report(result, options, options.save if result is failed[0] else None)
    print(
        f"seeds {first}..{seeds[done - 1]}: {done - len(failed)} passed and {len(failed)} failed "
        f"in {seconds:.0f} s"
    )
    recoveries = ", ".join(f"{calls[op]} {op}" for op in BACKUP_OPS)
    print(f"the seeds that passed made {calls.total()} calls, including {recoveries}")
    missed = [name for name, count in hits.items() if not count]
    print(f"{len(hits) - len(missed)} of {len(hits)} probes were hit")
    is_probed = done >= PROBED_SEEDS_MIN
    listed = len(hits) if options.probes else max(len(missed), RAREST_LISTED) * is_probed
    for name in sorted(hits, key=lambda name: (hits[name], name))[:listed]:
        print(f"{hits[name]:6} seeds: {name}")
    return int(bool(failed or (missed and is_probed)))


def _results(seeds: range, jobs: int, bug: str | None) -> Iterator[Result]:
    """Yield the results in the order of the seeds."""
    if bug:
        yield from (simulate(bugs.focused_plan(bug, seed)) for seed in seeds)
        return
    if jobs == 1:
        yield from map(run_seed, seeds)
        return
    # Unlike `multiprocessing.Pool`, this raises an error if a worker dies.
    pool = ProcessPoolExecutor(jobs, initializer=logging.disable, initargs=(logging.WARNING,))
    try:
        yield from pool.map(run_seed, seeds)
    finally:
        pool.shutdown(cancel_futures=True)


if __name__ == "__main__":
    logging.disable(logging.WARNING)
    sys.exit(main())
