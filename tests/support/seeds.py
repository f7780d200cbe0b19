"""Selects the subset of seeds or similar cases that `make verify` runs."""

from collections.abc import Iterable
from typing import Any

import pytest


def some(every: Iterable[Any], quick: int = 1) -> list[Any]:
    """Return all cases for `parametrize`, with those after the first few marked `release`.

    A tuple is one case with several arguments.
    """
    return [
        value if number < quick else pytest.param(*_row(value), marks=pytest.mark.release)
        for number, value in enumerate(every)
    ]


def release_except(every: Iterable[Any], *quick: Any) -> list[Any]:
    """Return all cases for `parametrize`, marked `release` unless they are among `quick`."""
    return [
        value if value in quick else pytest.param(*_row(value), marks=pytest.mark.release)
        for value in every
    ]


def _row(value: Any) -> tuple[Any, ...]:
    return value if isinstance(value, tuple) else (value,)
