"""Sets the markers that decide which cases of a test run in `make test` and in the CI gate."""

import re
from collections import defaultdict
from collections.abc import Iterable

import pytest

TIERS = ("slow", "release", "real")
SEED_PARAMETERS = ("seed", "seeds", "first_seed")
GATE_SEEDS = 2
MODULE_TIER = re.compile(rf"(?m)^pytestmark = \[?\s*pytest\.mark\.({'|'.join(TIERS)})\b")


def may_have_quick_tests(source: str, *, is_slow: bool) -> bool:
    """Return False if a test file has a tier as a whole, and makes no exception with `smoke`.

    Args:
        is_slow: Whether the file's location makes all of its tests `slow`.
    """
    return "smoke" in source or not (is_slow or MODULE_TIER.search(source))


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


def mark_quick_cases(items: Iterable[pytest.Item]) -> None:
    """Mark the cases that `make test` runs: those without a tier, and those that `smoke` names."""
    for item in items:
        smoke = item.get_closest_marker("smoke")
        is_smoke = smoke is not None and (not smoke.args or item.callspec.id in smoke.args)
        if is_smoke or not any(map(item.get_closest_marker, TIERS)):
            item.add_marker("quick")


def mark_gate_cases(items: Iterable[pytest.Item]) -> None:
    """Mark the `release` cases that the gate runs: all but those of a test's additional seeds.

    The seeds of quicker tiers count toward `GATE_SEEDS`, but every test keeps one `release` seed.
    Each case of an `exhaustive` test counts as a seed.
    """
    seeds: defaultdict[str, list[object]] = defaultdict(list)
    first_release_seed: dict[str, object] = {}
    for item in items:
        test = item.nodeid.partition("[")[0]
        parameters = item.callspec.params if hasattr(item, "callspec") else {}
        seed = [parameters.get(name) for name in SEED_PARAMETERS]
        if item.get_closest_marker("exhaustive"):
            seed = [item.name]
        if seed not in seeds[test] and len(seeds[test]) < GATE_SEEDS:
            seeds[test].append(seed)
        if item.get_closest_marker("release") and not item.get_closest_marker("real"):
            first_release_seed.setdefault(test, seed)
            if seed in seeds[test] or seed == first_release_seed[test]:
                item.add_marker("gate")
