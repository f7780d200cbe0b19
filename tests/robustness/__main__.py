"""Runs a campaign of the workload that mixes all features: `make robustness`.

The exit status is 1 if a seed fails, or if a campaign of at least 300 seeds has a pair of features
that never met on one key.
"""

import argparse
import logging
import sys
import time
from multiprocessing import Pool

from tests.robustness.campaign import ALL_PAIRS, run_seed, shrink

PAIRS_FROM_SEEDS = 300
LISTED_MAX = 10


def main() -> int:
    parser = argparse.ArgumentParser(prog="python -m tests.robustness", description=__doc__)
    parser.add_argument("--seeds", default="1..300", help="a seed, or a range such as 1..300")
    parser.add_argument("--jobs", type=int, default=1, help="the number of processes")
    parser.add_argument("--budget", type=float, help="stop after this many seconds")
    parser.add_argument("--failures", type=int, default=1, help="stop after this many failures")
    parser.add_argument("--shrink", type=int, default=150, help="runs spent shrinking a failure")
    options = parser.parse_args()
    first, _, last = options.seeds.partition("..")
    logging.disable(logging.WARNING)

    began, passed, failed, unmet = time.monotonic(), 0, [], set(ALL_PAIRS)
    with Pool(options.jobs) as pool:
        for result in pool.imap_unordered(run_seed, range(int(first), int(last or first) + 1)):
            unmet -= result.pairs
            passed += not result.failure
            failed += [result] * bool(result.failure)
            is_late = options.budget is not None and time.monotonic() - began > options.budget
            if is_late or len(failed) >= options.failures:
                break
    seconds = time.monotonic() - began
    for result in failed:
        print(shrink(result, options.shrink).report(), end="\n\n", flush=True)
    print(f"{passed} seeds passed and {len(failed)} failed in {seconds:.0f} s")
    print(f"{len(ALL_PAIRS) - len(unmet)} of {len(ALL_PAIRS)} pairs of features met on one key")
    if 0 < len(unmet) <= LISTED_MAX or (unmet and passed >= PAIRS_FROM_SEEDS):
        print("these never met:", ", ".join(f"{one} and {other}" for one, other in sorted(unmet)))
    return int(bool(failed or (unmet and passed >= PAIRS_FROM_SEEDS)))


if __name__ == "__main__":
    sys.exit(main())
