"""Sets the markers that decide which cases of a test run in `make test` and in the CI gate."""

import re
from collections import defaultdict
from collections.abc import Iterable

import pytest

TIERS = ("slow", "release", "real")
SEED_PARAMETERS = ("seed", "seeds", "first_seed")
SAMPLED = ("tests/simulation/", "tests/labs/", "tests/bench/")
"""The directories whose `release` tests cost so much that the gate runs only a sample."""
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
    """Mark the `release` cases that the gate runs, in addition to those with a `gate` marker.

    A file of which the gate would run nothing keeps its first case.
    """
    files: defaultdict[str, list[pytest.Item]] = defaultdict(list)
    tests: defaultdict[str, list[pytest.Item]] = defaultdict(list)
    for item in items:
        if not item.get_closest_marker("real"):
            files[item.nodeid.partition("::")[0]].append(item)
            tests[item.nodeid.partition("[")[0]].append(item)
    for cases in tests.values():
        for case in _choose_cases(cases):
            if not _is_in_gate(case):
                case.add_marker("gate")
    for cases in files.values():
        if not any(map(_is_in_gate, cases)):
            cases[0].add_marker("gate")


def _choose_cases(cases: list[pytest.Item]) -> list[pytest.Item]:
    """Return the cases that represent one test, preferring a seed that the gate already runs."""
    first = next(filter(_is_in_gate, cases), cases[0])
    seed = _seed(first)
    if first.get_closest_marker("exhaustive"):
        return [first]
    if first.nodeid.startswith(SAMPLED):
        return [first] if seed else []
    return [case for case in cases if _seed(case) == seed]


def _seed(case: pytest.Item) -> list[object]:
    parameters = case.callspec.params if hasattr(case, "callspec") else {}
    return [parameters[name] for name in SEED_PARAMETERS if name in parameters]


def _is_in_gate(case: pytest.Item) -> bool:
    if not case.get_closest_marker("release"):
        return True
    return any(map(case.get_closest_marker, ("gate", "quick")))
