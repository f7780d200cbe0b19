"""How many examples a check tries. They are the same in every run."""

import pytest
from hypothesis import given, seed, settings

RELEASE_FACTOR = 15

efforts = pytest.mark.parametrize(
    "effort", [1, pytest.param(RELEASE_FACTOR, marks=pytest.mark.long)], ids=["quick", "long"]
)


def for_all(strategy, check, examples, name):
    """Call `check` with generated examples. If it fails, Hypothesis prints the example.

    Args:
        name: The seed. With `derandomize`, all cases of a test would make the same choices.
    """

    @seed(name)
    @settings(max_examples=examples)
    @given(strategy)
    def check_example(example):
        check(example)

    check_example()
