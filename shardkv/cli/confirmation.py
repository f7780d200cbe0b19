"""The prompt of commands that ask before they make a change."""

import sys
from typing import Final

import click

from shardkv.cli.failures import refused, usage_error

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
