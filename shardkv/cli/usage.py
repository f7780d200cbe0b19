"""`shardkv du` and `shardkv hot`: the largest and the busiest prefixes, keys and shards."""

import os
import sys
from collections.abc import Callable, Sequence
from typing import TYPE_CHECKING, Final

import click

from shardkv.cli.failures import Exit, Failure
from shardkv.cli.options import escaped_option, key_bytes
from shardkv.cli.progress_line import progress_line
from shardkv.cli.request import BoundedInt, Request, cluster_options, print_json, run_on_store
from shardkv.client.usage_reports import HotReport, UsageReport, hot_document, usage_document
from shardkv.common.limits import KEY_BYTES_MAX
from shardkv.protocol.usage import DEPTH_MAX, LIMIT_DEFAULT, LIMIT_MAX
from shardkv.util.text import byte_size, shown, table_text, text_fields

if TYPE_CHECKING:
    from shardkv.store.async_store import AsyncStore

_prefix_argument: Final = click.argument("prefix", default="", type=click.UNPROCESSED)
_limit_option: Final = click.option(
    "--limit",
    type=BoundedInt(1, LIMIT_MAX),
    default=LIMIT_DEFAULT,
    show_default=True,
    help="Number of rows in each table.",
)


@click.command(
    epilog="""\b
Examples:
  shardkv du
  shardkv du user/ --depth 2 --limit 30
  shardkv du --delimiter :
"""
)
@_prefix_argument
@click.option(
    "--delimiter",
    default="/",
    show_default=True,
    type=click.UNPROCESSED,
    help="The text that separates the levels of a key.",
)
@click.option(
    "--depth",
    type=BoundedInt(0, DEPTH_MAX),
    default=1,
    show_default=True,
    help="Number of levels below PREFIX by which keys are grouped.",
)
@_limit_option
@escaped_option
@cluster_options
def du(
    request: Request, prefix: str, delimiter: str, depth: int, limit: int, escaped: bool
) -> None:
    """Show the largest prefixes, keys and shards among the keys that start with PREFIX.

    A key's size is its length plus the length of its value or file, for one replica. The nodes scan
    the keys in small steps without sending any values. --timeout applies to each step. The
    indexes of prefixes that start with PREFIX are reported as a separate total.
    """
    start = key_bytes(prefix, escaped=escaped)

    async def measure(kv: "AsyncStore") -> tuple[UsageReport, int]:
        report = await kv.usage(
            start,
            delimiter=os.fsencode(delimiter),
            depth=depth,
            limit=limit,
            progress=lambda so_far: show(f"scanned {so_far:,} keys"),
        )
        return report, await _index_size(kv, start, show)

    with progress_line() as show:
        report, index_size = run_on_store(request, measure)
    if request.as_json:
        indexes = {"index_size": index_size} if index_size else {}
        print_json(usage_document(report, text_fields) | indexes)
        return
    sys.stdout.write(usage_text(report, limit))
    if index_size:
        sys.stdout.write(
            f"\nIndexes take another {byte_size(index_size)}; see `shardkv indexes`.\n"
        )


async def _index_size(kv: "AsyncStore", start: bytes, show: Callable[[str], None]) -> int:
    """Return the size of the indexes whose prefixes begin with `start`."""
    from shardkv.client.internals import internals_of
    from shardkv.records.indexes.reports import measure_indexes

    found = await measure_indexes(
        internals_of(kv), [start], lambda so_far: show(f"scanned {so_far:,} rows of indexes")
    )
    return sum(index.size for index in found)


@click.command(
    epilog="""\b
Examples:
  shardkv hot
  shardkv hot session/ --limit 30
  shardkv hot --shards
"""
)
@_prefix_argument
@click.option(
    "--shards", "only_shards", is_flag=True, help="Show only shards; needs no key permissions."
)
@_limit_option
@escaped_option
@cluster_options
def hot(request: Request, prefix: str, only_shards: bool, limit: int, escaped: bool) -> None:
    """Show the busiest shards, and the busiest keys that start with PREFIX.

    Rates are estimated from a sample of the operations of about the last 10 seconds. If a node does
    not report its traffic, the command prints the rest and exits with status 3.
    """
    if only_shards and prefix:
        raise click.UsageError("--shards shows the traffic of all keys, so omit PREFIX")
    start = key_bytes(prefix, escaped=escaped)
    report = run_on_store(request, lambda kv: kv.hot(start, limit=0 if only_shards else limit))
    if request.as_json:
        print_json(hot_document(report, text_fields))
    else:
        sys.stdout.write(hot_text(report, limit))
    if missing := "; ".join(f"{node} {reason}" for node, reason in report.missing.items()):
        raise Failure(Exit.UNKNOWN, f"partial result: {missing}", "Unavailable")


def usage_text(report: UsageReport, limit: int) -> str:
    def row(keys: int, size: int, name: str) -> tuple[str, ...]:
        return byte_size(size), f"{size / report.size:.0%}", f"{keys:,}", name

    total = f"{report.keys:,} {'key' if report.keys == 1 else 'keys'}, {byte_size(report.size)}\n"
    if not report.keys:
        return total
    prefixes = [
        row(keys, size, _name(name) or "(top level)") for name, keys, size in report.prefixes
    ]
    if rest := report.keys - sum(prefix.keys for prefix in report.prefixes):
        size = report.size - sum(prefix.size for prefix in report.prefixes)
        prefixes.append(row(rest, size, "(other prefixes)"))
    by_size = sorted([shard for shard in report.shards if shard.keys], key=lambda s: -s.size)
    shards = [row(keys, size, str(shard)) for shard, keys, size in by_size[:limit]]
    parts = [total, _table(("size", "share", "keys", "prefix"), prefixes)]
    if report.prefix_error:
        parts[-1] += (
            "There are too many prefixes to count exactly; each size may be up to "
            f"{byte_size(report.prefix_error)} too low.\n"
        )
    largest = [(byte_size(size), _name(key)) for key, size in report.largest]
    parts += [_table(("size", "key"), largest), _table(("size", "share", "keys", "shard"), shards)]
    if report.chunk_size:
        parts[-1] += f"Another {byte_size(report.chunk_size)} of files is spread over all shards.\n"
    return "\n".join(parts)


def hot_text(report: HotReport, limit: int) -> str:
    reads = sum(shard.reads for shard in report.shards)
    writes = sum(shard.writes for shard in report.shards)
    shards = [
        (_rate(one.reads), _rate(one.writes), f"{(one.reads + one.writes) / (reads + writes):.0%}",
         str(one.shard))
        for one in report.shards[:limit]
    ]  # fmt: skip
    parts = [
        f"{_rate(reads)} reads/s, {_rate(writes)} writes/s\n",
        _table(("reads/s", "writes/s", "share", "shard"), shards),
        _table(("reads/s", "key"), [(_rate(rate), _name(k)) for k, rate in report.read_keys]),
        _table(("writes/s", "key"), [(_rate(rate), _name(k)) for k, rate in report.written_keys]),
    ]
    return "\n".join(filter(None, parts))


def _name(key: bytes) -> str:
    return shown(key, KEY_BYTES_MAX)


def _rate(rate: float) -> str:
    return f"{rate:.1f}" if 0 < rate < 10 else f"{rate:,.0f}"


def _table(heading: Sequence[str], rows: Sequence[Sequence[str]]) -> str:
    """Format right-aligned figures followed by a name, or return "" if there are no rows."""
    return table_text(heading, rows, ">" * (len(heading) - 1)) if rows else ""
