"""The command line that the allocation, signal and drill simulators share."""

import argparse
import gc
import time
from collections import Counter
from collections.abc import Callable, Generator
from concurrent.futures import ProcessPoolExecutor
from contextlib import closing
from pathlib import Path
from typing import Any, NamedTuple

PROBED_SEEDS_MIN = 1000


class Campaign(NamedTuple):
    """A simulator. One that has stored plans also provides `load` and `shrink`."""

    module: str
    description: str
    generate: Callable[[int], Any]
    simulate: Callable[[Any], Any]
    probes: frozenset[str]
    load: Callable[[Path], Any] | None = None
    shrink: Callable[[Any], Any] | None = None


def main(campaign: Campaign) -> int:
    gc.freeze()  # Otherwise every full collection scans the imported modules.
    parser = argparse.ArgumentParser(
        prog=f"python -m {campaign.module}", description=campaign.description
    )
    parser.add_argument("--seeds", default="1..300", help="a seed, or a range such as 1..300")
    parser.add_argument("--jobs", type=int, default=1, help="the number of processes")
    parser.add_argument("--failures", type=int, default=1, help="stop after this many failures")
    parser.add_argument("--trace", action="store_true", help="print all events, without shrinking")
    parser.add_argument("--probes", action="store_true", help="list how many seeds hit each probe")
    parser.set_defaults(plan=None, save=None)
    if campaign.load:
        parser.add_argument(
            "--plan", type=Path, help="replay this stored scenario instead of seeds"
        )
        parser.add_argument(
            "--save", type=Path, help="write the first failure's shrunk scenario here"
        )
    options = parser.parse_args()
    if options.plan:
        result = campaign.simulate(campaign.load(options.plan))
        print(result.report(len(result.trace), options.plan))
        return int(bool(result.violation))
    first, _, last = options.seeds.partition("..")
    seeds = range(int(first), int(last or first) + 1)

    began, done, failed, hits = time.monotonic(), 0, [], Counter(dict.fromkeys(campaign.probes, 0))
    with closing(_results(campaign, seeds, options.jobs)) as results:
        for result in results:
            done += 1
            hits.update(result.probes & campaign.probes)
            if options.trace:
                print(result.report(lines=len(result.trace)))
            elif result.violation:
                print(f"seed {result.scenario.seed} fails: {result.violation}", flush=True)
            failed += [result] * bool(result.violation)
            if len(failed) >= options.failures:
                break
    seconds = time.monotonic() - began
    if failed and campaign.shrink and (options.save or not options.trace):
        shrunk = campaign.shrink(failed[0])
        if options.save:
            shrunk.scenario.save(options.save)
        print(f"\n{shrunk.report(plan=options.save)}\n")
    elif failed and not options.trace:
        print(f"\n{failed[0].report()}\n")
    print(
        f"seeds {first}..{seeds[done - 1]}: {done - len(failed)} passed and {len(failed)} failed "
        f"in {seconds:.0f} s"
    )
    missed = [name for name, count in hits.items() if not count]
    print(f"{len(hits) - len(missed)} of {len(hits)} probes were hit")
    is_probed = done >= PROBED_SEEDS_MIN
    listed = len(hits) if options.probes else len(missed) * is_probed
    for name in sorted(hits, key=lambda name: (hits[name], name))[:listed]:
        print(f"{hits[name]:6} seeds: {name}")
    return int(bool(failed or (missed and is_probed)))


def _results(campaign: Campaign, seeds: range, jobs: int) -> Generator[Any]:
    """Yield the results in the order of the seeds."""
    if jobs == 1:
        yield from map(campaign.simulate, map(campaign.generate, seeds))
        return
    pool = ProcessPoolExecutor(jobs)
    try:
        yield from pool.map(campaign.simulate, map(campaign.generate, seeds))
    finally:
        pool.shutdown(cancel_futures=True)
