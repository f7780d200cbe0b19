"""`shardkv du` and `shardkv hot`: the largest and the busiest prefixes, keys and shards."""

from collections.abc import Sequence
from typing import TYPE_CHECKING, Final

import click

from shardkv.cli.examples import cli_command
from shardkv.cli.failures import incomplete
from shardkv.cli.options import BYTES, KEY, escaped_option
from shardkv.cli.request import BoundedInt, Request, cluster_options, print_result, run_on_store
from shardkv.cli.terminal import progress_line
from shardkv.client.internals import internals_of
from shardkv.client.usage_reports import HotReport, UsageReport, hot_document, usage_document
from shardkv.common.limits import KEY_BYTES_MAX
from shardkv.protocol.usage import DEPTH_MAX, LIMIT_DEFAULT, LIMIT_MAX
from shardkv.records.indexes.reports import measure_indexes
from shardkv.util.text import byte_size, counted, shown, table_text, text_fields

if TYPE_CHECKING:
    from shardkv.store.async_store import AsyncStore

_prefix_argument: Final = click.argument("prefix", default="", type=KEY)
_limit_option: Final = click.option(
    "--limit",
    type=BoundedInt(1, LIMIT_MAX),
    default=LIMIT_DEFAULT,
    show_default=True,
    help="Number of rows in each table.",
)


@cli_command(
    "shardkv du",
    "shardkv du user/ --depth 2 --limit 30",
    "shardkv du --delimiter :",
)
@_prefix_argument
@click.option(
    "--delimiter",
    default="/",
    show_default=True,
    type=BYTES,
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
def du(request: Request, prefix: bytes, delimiter: bytes, depth: int, limit: int) -> None:
    """Show the largest prefixes, keys and shards among the keys that start with PREFIX.

    A key's size is its length plus the length of its value or file, for one replica. The nodes scan
    the keys in small steps without sending any values. --timeout applies to each step. The
    indexes of prefixes that start with PREFIX are reported as a separate total.
    """

    async def measure(kv: "AsyncStore") -> tuple[UsageReport, int]:
        report = await kv.usage(
            prefix,
            delimiter=delimiter,
            depth=depth,
            limit=limit,
            progress=lambda so_far: show(f"scanned {so_far:,} keys"),
        )
        indexes = await measure_indexes(
            internals_of(kv), [prefix], lambda so_far: show(f"scanned {so_far:,} rows of indexes")
        )
        return report, sum(index.size for index in indexes)

    with progress_line() as show:
        report, index_size = run_on_store(request, measure)
    details, text = usage_document(report, text_fields), usage_text(report, limit)
    if index_size:
        details["index_size"] = index_size
        text += f"\nIndexes take another {byte_size(index_size)}; see `shardkv indexes`.\n"
    print_result(request, details, text)


@cli_command(
    "shardkv hot",
    "shardkv hot session/ --limit 30",
    "shardkv hot --shards",
)
@_prefix_argument
@click.option(
    "--shards", "only_shards", is_flag=True, help="Show only shards; needs no key permissions."
)
@_limit_option
@escaped_option
@cluster_options
def hot(request: Request, prefix: bytes, only_shards: bool, limit: int) -> None:
    """Show the busiest shards, and the busiest keys that start with PREFIX.

    Rates are estimated from a sample of the operations of about the last 10 seconds. If a node does
    not report its traffic, the command prints the rest and exits with status 3.
    """
    if only_shards and prefix:
        raise click.UsageError("--shards shows the traffic of all keys, so omit PREFIX")
    report = run_on_store(request, lambda kv: kv.hot(prefix, limit=0 if only_shards else limit))
    print_result(request, hot_document(report, text_fields), hot_text(report, limit))
    if missing := "; ".join(f"{node} {reason}" for node, reason in report.missing.items()):
        raise incomplete(f"partial result: {missing}")


def usage_text(report: UsageReport, limit: int) -> str:
    def row(keys: int, size: int, name: str) -> tuple[str, ...]:
        return byte_size(size), f"{size / report.size:.0%}", f"{keys:,}", name

    total = f"{counted(report.keys, 'key')}, {byte_size(report.size)}\n"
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
