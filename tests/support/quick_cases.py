"""Implements the `quick_cases` marker, which limits the cases of a test that `make test` runs."""

from collections import defaultdict
from collections.abc import Iterable

import pytest

TIERS = ("slow", "release", "real")


def mark_other_cases_slow(items: Iterable[pytest.Item]) -> None:
    """For each test with `quick_cases(n)`, leave `n` evenly spaced cases and mark the rest `slow`.

    Cases that already have a tier do not count. The first case is always chosen, and so is the last
    one if `n` is above 1. With stacked `parametrize` decorators, they differ in every argument.
    """
    tests: defaultdict[tuple[str, int], list[pytest.Item]] = defaultdict(list)
    for item in items:
        marker = item.get_closest_marker("quick_cases")
        if marker is not None and not any(map(item.get_closest_marker, TIERS)):
            tests[item.nodeid.partition("[")[0], marker.args[0]].append(item)
    for (_, count), cases in tests.items():
        quick = {step * (len(cases) - 1) // max(count - 1, 1) for step in range(count)}
        for index, case in enumerate(cases):
            if index not in quick:
                case.add_marker("slow")
