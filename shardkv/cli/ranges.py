"""The `count` command, and the range options that it shares with `list`."""

from collections.abc import Callable
from typing import Any, TypeVar

import click

from shardkv.cli.options import KEY, ReadOptions, escaped_option, read_options
from shardkv.cli.output import note
from shardkv.cli.request import Request, cluster_options, print_result, run_on_store
from shardkv.cli.terminal import progress_line
from shardkv.util.text import quoted

F = TypeVar("F", bound=Callable[..., Any])


def range_options(command: F) -> F:
    """Add `--start` and `--end` to a command."""
    for name, text in (
        ("--end", "Stop before KEY (exclusive upper bound)."),
        ("--start", "Start at KEY (inclusive lower bound)."),
    ):
        command = click.option(name, type=KEY, metavar="KEY", help=text)(command)
    return command


def explain_empty(prefix: bytes, start: bytes | None, end: bytes | None) -> None:
    """Print the likely mistake, if there is one, after a command has found no keys."""
    if start is not None and end is not None and start >= end:
        note("the range is empty because --start does not sort before --end")
    elif prefix.endswith(b"*"):
        note(f"no key starts with {quoted(prefix)}; * is not a wildcard")


@click.command(
    epilog="""\b
Examples:
  shardkv count
  shardkv count user/
  shardkv count --start log/2026-01 --end log/2026-02
"""
)
@click.argument("prefix", default="", type=KEY)
@range_options
@escaped_option
@read_options
@cluster_options
def count(
    request: Request,
    prefix: bytes,
    start: bytes | None,
    end: bytes | None,
    options: ReadOptions,
) -> None:
    """Count the keys that start with PREFIX, or all keys.

    The servers count in steps, without sending the keys; --timeout applies to each step. The count
    is not a snapshot: keys created or deleted in the meantime may or may not be included.
    """
    with progress_line() as show:

        def progress(so_far: int) -> None:
            show(f"counted {so_far:,} keys")

        keys = run_on_store(
            request, lambda kv: kv.count(prefix, start=start, end=end, progress=progress, **options)
        )
    print_result(request, {"count": keys}, f"{keys}\n")
    if not keys:
        explain_empty(prefix, start, end)
