"""Interaction with the person at the terminal: a line of progress, and a confirmation prompt."""

import sys
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from time import monotonic
from typing import Final

import click

from shardkv.cli.failures import refused, usage_error
from shardkv.util.text import duration_text

INTERVAL_SECONDS: Final = 0.5
"""The minimum time before each update. A command that finishes sooner shows no progress."""


@contextmanager
def progress_line() -> Iterator[Callable[[str | Callable[[], str]], None]]:
    """Yield a function that replaces the text of the line, and erase the line at the end.

    The line is written to stderr, and only if that is a terminal. A caller in a hot loop passes
    a function for the text, which is called only when an update is due.
    """
    is_terminal, shown_at = sys.stderr.isatty(), monotonic()
    width = 0

    def show(text: str | Callable[[], str]) -> None:
        nonlocal shown_at, width
        if is_terminal and (now := monotonic()) - shown_at >= INTERVAL_SECONDS:
            text = text if isinstance(text, str) else text()
            shown_at, width = now, max(width, len(text))
            click.echo(f"\r{text:{width}}", err=True, nl=False)

    try:
        yield show
    finally:
        if width:
            click.echo(f"\r{'':{width}}\r", err=True, nl=False)


@contextmanager
def progress_toward(total: int, amount: Callable[[int], str]) -> Iterator[Callable[[int], None]]:
    """Yield a function that adds finished work to a progress line with a rate and an estimate.

    Args:
        total: The amount of work, or 0 if it is unknown.
        amount: Formats an amount of work with its unit.
    """
    started, done = monotonic(), 0

    def describe() -> str:
        rate = done / (monotonic() - started)
        if not 0 < done <= total:
            return f"{amount(done)}, {amount(round(rate))}/s"
        left = duration_text(round((total - done) / rate))
        return f"{done / total:.0%} of {amount(total)}, {amount(round(rate))}/s, about {left} left"

    def advance(more: int) -> None:
        nonlocal done
        done += more
        show(describe)

    with progress_line() as show:
        yield advance


yes_option: Final = click.option(
    "--yes", "-y", is_flag=True, help="Do not prompt for confirmation."
)


def confirm(question: str) -> None:
    """Return only if the user answers yes on standard input."""
    click.echo(f"{question} [y/N] ", err=True, nl=False)
    line = sys.stdin.readline() if sys.stdin is not None else ""
    if not line or not sys.stdin.isatty():
        click.echo(line.strip(), err=True)
    if not line:
        raise usage_error(
            "nothing was changed: no confirmation on standard input; in a script, pass --yes"
        )
    if line.strip().lower() not in ("y", "yes"):
        raise refused("nothing was changed")
