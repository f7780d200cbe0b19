"""The `count` command, and the range options that it shares with `list`."""

from collections.abc import Callable
from typing import Any, TypeVar

import click

from shardkv.cli.options import ReadOptions, escaped_option, key_bytes, read_options
from shardkv.cli.progress_line import progress_line
from shardkv.cli.request import Request, cluster_options, print_result, run_on_store
from shardkv.util.text import quoted

F = TypeVar("F", bound=Callable[..., Any])


def range_options(command: F) -> F:
    """Add `--start` and `--end` to a command."""
    for name, text in (
        ("--end", "Stop before KEY (exclusive upper bound)."),
        ("--start", "Start at KEY (inclusive lower bound)."),
    ):
        command = click.option(name, type=click.UNPROCESSED, metavar="KEY", help=text)(command)
    return command


def optional_key(text: str | None, escaped: bool) -> bytes | None:
    """Return the bytes of an option that names a key, or None if it was not given."""
    return None if text is None else key_bytes(text, escaped=escaped)


def explain_empty(command: str, prefix: str, start: bytes | None, end: bytes | None) -> None:
    """Print the likely mistake, if there is one, after a command has found no keys."""
    if start is not None and end is not None and start >= end:
        why = "the range is empty because --start does not sort before --end"
    elif prefix.endswith("*"):
        why = f"no key starts with {quoted(prefix)}; * is not a wildcard"
    else:
        return
    click.echo(f"shardkv {command}: {why}", err=True)


@click.command(
    epilog="""\b
Examples:
  shardkv count
  shardkv count user/
  shardkv count --start log/2026-01 --end log/2026-02
"""
)
@click.argument("prefix", default="", type=click.UNPROCESSED)
@range_options
@escaped_option
@read_options
@cluster_options
def count(
    request: Request,
    prefix: str,
    start: str | None,
    end: str | None,
    escaped: bool,
    options: ReadOptions,
) -> None:
    """Count the keys that start with PREFIX, or all keys.

    The servers count in steps, without sending the keys; --timeout applies to each step. The count
    is not a snapshot: keys created or deleted in the meantime may or may not be included.
    """
    begin = key_bytes(prefix, escaped=escaped)
    low, high = optional_key(start, escaped), optional_key(end, escaped)
    with progress_line() as show:

        def progress(so_far: int) -> None:
            show(f"counted {so_far:,} keys")

        keys = run_on_store(
            request, lambda kv: kv.count(begin, start=low, end=high, progress=progress, **options)
        )
    print_result(request, {"count": keys}, f"{keys}\n")
    if not keys:
        explain_empty("count", prefix, low, high)
