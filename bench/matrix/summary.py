"""Conclusions from the matrix's results.

A *run* is the result of one store at one size. It has the fields `store`, `keys`, `value_bytes`,
`peers` (the peer's version), `about` and `rows`, which maps each job's name to the fields of a
`Cell`.
"""

from collections.abc import Iterator, Sequence
from itertools import pairwise
from statistics import geometric_mean
from typing import Final, NamedTuple

from bench.pages.tables import Found

GROWTH_FACTOR: Final = 2.0
"""A cost per unit grows with the store if it rises by more than this between two sizes."""
NOISE_MEGABYTES: Final = 1.0
"""Less memory growth than this cannot be measured."""
NOTABLE_MEGABYTES: Final = 32.0
"""Less memory growth than this is not reported, because write buffers and allocators explain it."""


class Growth(NamedTuple):
    store: str
    job: str
    cost: str
    """Either "time" or "memory"."""
    small_keys: int
    large_keys: int
    factor: float


def ranked(run: Found) -> list[tuple[str, float]]:
    """Return the jobs that the peer also did, with their ratios, from the best to the worst."""
    ratios = [(job, row["ratio"]) for job, row in run["rows"].items() if row["ratio"] is not None]
    return sorted(ratios, key=lambda pair: pair[1])


def mean_ratio(run: Found) -> float:
    return geometric_mean(ratio for _, ratio in ranked(run))


def merged(published: Sequence[Found], new: Sequence[Found]) -> list[Found]:
    """Return all runs, where a new one replaces the one of the same store and size."""
    runs = {(run["store"], run["value_bytes"], run["keys"]): run for run in (*published, *new)}
    return [runs[key] for key in sorted(runs)]


def growth(runs: Sequence[Found]) -> Iterator[Growth]:
    """Compare each run with the next larger one of the same store and value size.

    Time counts only if both the elapsed time and the CPU time grew, because a slow fsync can
    double the first, and background work the second.
    """
    for small, large in pairwise(merged((), runs)):
        if (small["store"], small["value_bytes"]) != (large["store"], large["value_bytes"]):
            continue
        for job, after in large["rows"].items():
            if (before := small["rows"].get(job)) is None:
                continue
            factors = {"time": min(after[name] / before[name] for name in ("us", "cpu_us"))}
            if after["megabytes"] > NOTABLE_MEGABYTES:
                factors["memory"] = _memory_per_unit(after) / _memory_per_unit(before)
            for cost, factor in factors.items():
                if factor > GROWTH_FACTOR:
                    yield Growth(large["store"], job, cost, small["keys"], large["keys"], factor)


def _memory_per_unit(row: Found) -> float:
    return float(max(row["megabytes"], NOISE_MEGABYTES) / row["units"])
