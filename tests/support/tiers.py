"""Sets the markers that decide which cases run in `make test` and in the CI gate.

- `make test` runs the cases without a tier, and those that `smoke` names.
- The gate adds the `slow` cases unless they are listed as costly (`case_costs.py`), and every test
  that is marked `gate`.
- The release check runs a sample of some of the other cases, and the nightly run has all of them.
"""

import re
from collections import Counter
from collections.abc import Container, Iterable
from pathlib import Path

import pytest

REAL = ("tests/processes/", "tests/shardkv/http/test_real_node.py")
"""The tests of real processes, all of which are `slow`."""
TIERS = ("slow", "release", "real")
MODULE_TIER = re.compile(rf"(?m)^pytestmark = \[?\s*pytest\.mark\.({'|'.join(TIERS)})\b")


def may_have_quick_tests(source: str, *, is_slow: bool) -> bool:
    """Return False if a test file has a tier as a whole, and makes no exception with `smoke`.

    Args:
        is_slow: Whether the file's location makes all of its tests `slow`.
    """
    return "smoke" in source or not (is_slow or MODULE_TIER.search(source))


def mark_cases(items: Iterable[pytest.Item], costly: Container[str]) -> None:
    """Add the markers `quick` and `gate`. `costly` has the IDs of the costly `slow` cases."""
    for item in items:
        tiers = [tier for tier in TIERS if item.get_closest_marker(tier)]
        smoke = item.get_closest_marker("smoke")
        if not tiers or (smoke and (not smoke.args or item.callspec.id in smoke.args)):
            item.add_marker("quick")
        elif tiers == ["slow"] and item.nodeid not in costly:
            item.add_marker("gate")


def sample(items: Iterable[pytest.Item], step: int) -> list[pytest.Item]:
    """Return the first case of each file, and every `step`-th case after it."""
    seen: Counter[Path] = Counter()
    chosen = []
    for item in items:
        if seen[item.path] % step == 0:
            chosen.append(item)
        seen[item.path] += 1
    return chosen


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption(
        "--sample",
        type=int,
        default=1,
        metavar="N",
        help="run only every Nth of the selected cases of each file",
    )


@pytest.hookimpl(trylast=True)  # `-m` and `-k` select first.
def pytest_collection_modifyitems(config: pytest.Config, items: list[pytest.Item]) -> None:
    step = config.getoption("sample")
    if step < 1:
        raise pytest.UsageError("--sample must be at least 1")
    items[:] = sample(items, step)
