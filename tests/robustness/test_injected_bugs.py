"""Tests that the workload finds bugs between features without being told what to look for.

Each bug is injected in turn, and needs certain features. The seeds enable only those, which keeps
the search short, but the plans are as random as any other. To see how many seeds an ordinary
campaign needs for each bug, run `python -m tests.robustness.test_injected_bugs [WORD]`.
"""

import logging
import sys

import pytest

from tests.robustness.bugs import BUGS, REDIS, focused_plan, injected
from tests.robustness.campaign import LENGTH, simulate
from tests.robustness.generator import generate

pytestmark = pytest.mark.long

SEEDS = range(1, 151)
CAMPAIGN_SEEDS = range(1, 301)
TOO_RARE = {"a prefix restore fails on a collection that a gateway creates meanwhile"}
"""A search for these takes minutes, so only their stored plans are tested."""


@pytest.mark.parametrize("name", [name for name in BUGS if name not in TOO_RARE])
def test_the_workload_finds_the_bug(name: str) -> None:
    plans = (focused_plan(name, seed) for seed in SEEDS)

    with injected(name):
        failed = next((result for result in map(simulate, plans) if result.failure), None)

    assert failed is not None
    print(f"seed {failed.plan.seed}: {failed.failure}")
    assert not simulate(failed.plan).failure, "the plan must pass without the bug"


def seeds_needed(name: str) -> int | None:
    """Return a seed by which an ordinary campaign has found a bug.

    To save time, this skips the seeds that lack one of the bug's features.
    """
    _, features = BUGS[name]
    needed = {*features} - {*REDIS, "http", "grpc"}
    for seed in CAMPAIGN_SEEDS:
        if needed <= (plan := generate(seed, LENGTH)).features:
            with injected(name):
                result = simulate(plan)
            if result.failure and not simulate(result.plan).failure:
                return seed
    return None


if __name__ == "__main__":
    logging.disable(logging.CRITICAL)
    for each in BUGS:
        if all(word in each for word in sys.argv[1:]):
            print(f"{seeds_needed(each) or 'none':>5}  {each}", flush=True)
