"""The applications of docs/app-testing.md, and a campaign that runs them with many seeds.

python -m tests.support.app_examples fixed 1 2500 [cluster]
"""

import logging
import re
import sys
import time
from contextlib import closing
from functools import partial
from pathlib import Path

from simulator.applications.patches import patched
from simulator.applications.simulation import Simulation

PAGE = (Path(__file__).parents[2] / "docs/app-testing.md").read_text()
UNDER_FAULTS = PAGE.split("\n## Tests under faults\n")[1]


def blocks(language: str) -> list[str]:
    return re.findall(rf"(?ms)^```{language}\n(.*?)^```$", UNDER_FAULTS)


def source(*, fixed: bool) -> str:
    """Return the page's test file, with or without the page's fixes."""
    text = "\n\n".join(blocks("python"))
    for diff in blocks("diff") if fixed else ():
        lines = diff.splitlines(keepends=True)
        old, new = ("".join(line[1:] for line in lines if line[0] != skip) for skip in "+-")
        assert text.count(old) == 1, old
        text = text.replace(old, new)
    return text


def page_tests(*, fixed: bool) -> dict:
    names = {"__name__": "test_shop"}
    exec(compile(source(fixed=fixed), "test_shop.py", "exec"), names)
    return {name: test for name, test in names.items() if name.startswith("test_")}


def failing_seeds(test, seeds, **options):
    """Yield the seeds with which a test fails, and their outcomes."""
    simulation = Simulation(**options)
    with patched():
        for seed in seeds:
            outcome = simulation.play(partial(test, simulation), seed, None)
            if outcome.failure is not None:
                yield seed, outcome


def first_failure(test, seeds=range(1, 101), **options):
    with closing(failing_seeds(test, seeds, **options)) as outcomes:
        return next(outcomes)[1]


if __name__ == "__main__":
    logging.disable()
    version, first, last, *cluster = sys.argv[1:]
    seeds = range(int(first), int(last) + 1)
    for name, test in page_tests(fixed=version == "fixed").items():
        began = time.process_time()
        failed = [seed for seed, _ in failing_seeds(test, seeds, cluster=bool(cluster))]
        rate = len(seeds) / (time.process_time() - began)
        print(f"{name}: {len(failed)} failed {failed[:5]}, {rate:.1f} seeds per CPU s", flush=True)
