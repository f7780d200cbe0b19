"""Selects the seeds or similar cases that `make test` runs."""

from collections.abc import Iterable
from typing import Any

import pytest


def some(every: Iterable[Any], ordinary: int = 1) -> list[Any]:
    """Return all cases for `parametrize`, with those after the first few marked `long`.

    A tuple is one case with several arguments.
    """
    return [
        value if number < ordinary else pytest.param(*_row(value), marks=pytest.mark.long)
        for number, value in enumerate(every)
    ]


def _row(value: Any) -> tuple[Any, ...]:
    return value if isinstance(value, tuple) else (value,)
