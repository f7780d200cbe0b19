"""The pytest plugin for the marker `long_except`, and for the slices of the long tests."""

import hashlib
import re
from collections.abc import Generator, Mapping

import pytest

from tests.support.slices import SLICES

LONG_MODULE = re.compile(r"(?m)^pytestmark = \[?\s*pytest\.mark\.long\b")


def step_of(case: str, steps: Mapping[str, int]) -> int:
    """Return the step of the longest prefix of a case's ID. `steps` is one of `SLICES`."""
    return steps[max(filter(case.startswith, steps), key=len)]


def is_in_slice(case: str, steps: Mapping[str, int], seed: int) -> bool:
    step = step_of(case, steps)
    digest = hashlib.sha256(f"{seed} {case}".encode()).digest()
    return step > 0 and int.from_bytes(digest) % step == 0


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption("--slice", choices=SLICES, help="run only this slice of the selected tests")
    parser.addoption("--slice-seed", type=int, default=0, help="the seed that chooses the slice")


@pytest.hookimpl(wrapper=True)
def pytest_pycollect_makeitem() -> Generator[None, object, object]:
    """Apply `long_except` here, where all cases of a function are known."""
    made = yield
    if isinstance(made, list) and made and (marker := made[0].get_closest_marker("long_except")):
        if missing := set(marker.args) - {case.callspec.id for case in made}:
            raise pytest.Collector.CollectError(f"{made[0].originalname} has no case {missing}")
        for case in made:
            if case.callspec.id not in marker.args:
                case.add_marker("long")
    return made


def pytest_collection_modifyitems(config: pytest.Config, items: list[pytest.Item]) -> None:
    if name := config.getoption("slice"):
        seed = config.getoption("slice_seed")
        items[:] = [item for item in items if is_in_slice(item.nodeid, SLICES[name], seed)]
