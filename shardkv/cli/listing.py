"""`shardkv list` and `count`, and the options that select a range.

A sibling of `cart/7` is stored as `{cart/7}/copy/ID`, outside the prefix `cart/`.
"""

import json
import sys
from collections.abc import AsyncIterator, Callable
from typing import TYPE_CHECKING, Any

import click

from shardkv.cli.examples import cli_command
from shardkv.cli.failures import (
    Exit,
    Failure,
)
from shardkv.cli.options import (
    KEY,
    ReadOptions,
    escaped_option,
    read_options,
    row_line,
)
from shardkv.cli.output import note
from shardkv.cli.request import (
    BoundedInt,
    Request,
    cluster_options,
    print_result,
    run_on_store,
)
from shardkv.cli.terminal import progress_line
from shardkv.client.export_listing import unlisted_siblings
from shardkv.client.internals import internals_of
from shardkv.common.limits import (
    INTEGER_MAX,
)
from shardkv.errors import (
    PermissionDenied,
    Unauthenticated,
)
from shardkv.protocol.lists import ListEntry
from shardkv.util.text import counted, quoted, row_fields, text_fields

if TYPE_CHECKING:
    from shardkv.store.async_store import AsyncStore


def range_options[F: Callable[..., Any]](command: F) -> F:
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


@cli_command(
    "shardkv count",
    "shardkv count user/",
    "shardkv count --start log/2026-01 --end log/2026-02",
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


@cli_command(
    "shardkv list",
    "shardkv list user/ --limit 20",
    "shardkv list user/ --after user/0042 --values",
    "shardkv list --start log/2026-01 --end log/2026-02 --reverse",
    "shardkv list photos/ --delimiter /",
    "shardkv list user/ --json | jq -r .key",
    name="list",
)
@click.argument("prefix", default="", type=KEY)
@click.option("--limit", type=BoundedInt(1, INTEGER_MAX), metavar="N", help="Print at most N keys.")
@click.option("--after", type=KEY, metavar="KEY", help="Resume a listing after KEY.")
@range_options
@click.option("--reverse", is_flag=True, help="List in descending order.")
@click.option(
    "--delimiter",
    type=KEY,
    metavar="TEXT",
    help="List one level: print keys that contain TEXT after PREFIX only up to TEXT, once.",
)
@click.option("--values", is_flag=True, help="Also print each value, after a tab.")
@click.option(
    "--copies", is_flag=True, help="List only keys that have siblings; see `shardkv merge`."
)
@click.option("--all", "everything", is_flag=True, help="Also print the siblings of these keys.")
@escaped_option
@read_options
@cluster_options
def list_(
    request: Request,
    prefix: bytes,
    limit: int | None,
    after: bytes | None,
    start: bytes | None,
    end: bytes | None,
    reverse: bool,
    delimiter: bytes | None,
    values: bool,
    copies: bool,
    everything: bool,
    options: ReadOptions,
) -> None:
    """List the keys that start with PREFIX, or all keys, in byte order.

    Prints one key per line and escapes unprintable characters; `get --escaped` accepts keys in that
    form. --json prints one object per line and preserves every byte.

    The listing is not a snapshot. A key that exists for the whole listing appears exactly once, but
    keys created or deleted in the meantime may or may not appear.
    """
    is_range = reverse or (start, end, delimiter) != (None, None, None)
    if is_range and (everything or copies):
        raise click.UsageError(
            "--all and --copies cannot be combined with --start, --end, --reverse or --delimiter"
        )
    if delimiter == b"":
        raise click.UsageError("--delimiter must not be empty; omit it to list every key")
    is_whole = limit is None and after is None and not is_range
    if everything and (copies or not is_whole):
        raise click.UsageError("--all cannot be combined with --copies, --limit or --after")
    if copies:
        if values or options["consistency"] != "linearizable":
            raise click.UsageError("--copies cannot be combined with --values or --consistency")
        keys = run_on_store(request, lambda kv: kv.with_copies(prefix))
        for key in [key for key in keys if after is None or key > after][:limit]:
            print_result(request, text_fields("key", key), row_line(key))
        return

    async def print_all(kv: "AsyncStore") -> bool:
        found = await _print_rows(
            request,
            kv.list(
                prefix, start=start, end=end, reverse=reverse, delimiter=delimiter,
                after=after, limit=limit, values=values, **options,
            ),
        )  # fmt: skip
        if everything:
            found |= await _print_rows(request, _siblings(kv, prefix, values, options))
        elif is_whole:
            await _warn_of_unlisted(kv, prefix, options)
        return found

    if not run_on_store(request, print_all):
        explain_empty(prefix, start, end)


async def _print_rows(request: Request, rows: AsyncIterator[ListEntry]) -> bool:
    """Print rows, and return whether there were any."""
    found = False
    async for row in rows:
        found = True
        if request.as_json:  # Unlike `print_json`, do not flush each row.
            level = {"is_prefix": True} if row.is_prefix else {}
            sys.stdout.write(json.dumps(row_fields(row.key, row.version, row.value) | level) + "\n")
        else:
            sys.stdout.write(row_line(row.key, row.value))
    sys.stdout.flush()
    return found


async def _siblings(
    store: "AsyncStore", prefix: bytes, values: bool, options: ReadOptions
) -> AsyncIterator[ListEntry]:
    """Yield the siblings of the keys with this prefix.

    Raises:
        Failure: The keys may have siblings, which the user may not list.
    """
    has_begun = False
    try:
        async for row in unlisted_siblings(store, prefix, values, **options):
            has_begun = True
            yield row
    except PermissionDenied as refusal:
        if has_begun or isinstance(refusal, Unauthenticated):
            raise  # The user has lost access, so the listing was cut short.
        if await internals_of(store).accepts_hinted_writes(prefix):
            raise Failure(
                Exit.REFUSED,
                "these keys accept hinted writes and may have siblings, and listing those requires "
                f"permission to read {quoted(b'{' + prefix)}",
                PermissionDenied.__name__,
            ) from refusal


async def _warn_of_unlisted(store: "AsyncStore", prefix: bytes, options: ReadOptions) -> None:
    """Warn if a plain listing of the prefix omitted siblings."""
    try:
        count = sum([1 async for _ in unlisted_siblings(store, prefix, False, **options)])
    except PermissionDenied:
        return  # the user asked only for the keys; `--all` explains the missing permission
    if count:
        note(f"{counted(count, 'sibling')} of these keys not listed; add --all")
