"""A line of progress for commands that do not know their total amount of work in advance."""

import sys
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from time import monotonic
from typing import Final

import click

INTERVAL_SECONDS: Final = 0.5
"""The minimum time before each update. A command that finishes sooner shows no progress."""


@contextmanager
def progress_line() -> Iterator[Callable[[str], None]]:
    """Yield a function that replaces the text of the line, and erase the line at the end.

    The line is written to stderr, and only if that is a terminal.
    """
    is_terminal, shown_at = sys.stderr.isatty(), monotonic()
    width = 0

    def show(text: str) -> None:
        nonlocal shown_at, width
        if is_terminal and (now := monotonic()) - shown_at >= INTERVAL_SECONDS:
            shown_at, width = now, max(width, len(text))
            click.echo(f"\r{text:{width}}", err=True, nl=False)

    try:
        yield show
    finally:
        if width:
            click.echo(f"\r{'':{width}}\r", err=True, nl=False)
