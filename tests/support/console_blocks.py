"""Reads the commands in the manual's `console` blocks, and compares their output."""

import re
from collections.abc import Iterator
from typing import NamedTuple


class Command(NamedTuple):
    """One command of a block, and its expected output."""

    line: str
    prints: tuple[str, ...]


def commands_of(block: str) -> Iterator[Command]:
    """Return the commands of a block, each with the output lines that follow it."""
    for exchange in re.split(r"(?m)^\$ ", block)[1:]:
        line, *prints = exchange.replace("\\\n", "").splitlines()
        yield Command(line, tuple(prints))


def matches(prints: tuple[str, ...], said: list[str]) -> bool:
    """Return whether the actual output matches the output on the page."""
    pattern = "".join(
        r"(?:.*\n)*" if line == "..." else re.escape(line).replace(r"\.\.\.", ".*") + r"\s*\n"
        for line in prints
    )
    return re.fullmatch(pattern, "".join(f"{line}\n" for line in said)) is not None
