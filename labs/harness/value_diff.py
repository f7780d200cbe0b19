"""Formatting of two unequal values that shows where they differ."""

from typing import Final

SHOWN_MAX: Final = 40
BEFORE_MAX: Final = 12
"""The number of characters shown before the first difference in a long value."""


def format_difference(one: object, other: object) -> tuple[str, str]:
    """Return short, distinct reprs of two values, excerpted around their first difference."""
    left, right = repr(one), repr(other)
    if max(len(left), len(right)) <= SHOWN_MAX:
        return left, right
    same = next(
        (at for at, pair in enumerate(zip(left, right, strict=False)) if pair[0] != pair[1]),
        min(len(left), len(right)),
    )
    begin = max(same - BEFORE_MAX, 0) if same + BEFORE_MAX > SHOWN_MAX else 0
    return _window(left, begin), _window(right, begin)


def _window(text: str, begin: int) -> str:
    shown = text[begin : begin + SHOWN_MAX]
    before = f"({begin} characters) …" if begin else ""
    return f"{before}{shown}{'…' if begin + SHOWN_MAX < len(text) else ''}"
