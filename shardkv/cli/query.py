"""`shardkv query`: find records by their fields, and print them as a table, JSON or CSV."""

import codecs
import csv
import sys
from collections.abc import AsyncIterator, Callable, Sequence
from typing import TYPE_CHECKING, Final

import click

from shardkv.cli.examples import cli_command
from shardkv.cli.failures import refused
from shardkv.cli.listing import explain_empty
from shardkv.cli.options import KEY, escaped_option
from shardkv.cli.output import note
from shardkv.cli.request import BoundedInt, Request, cluster_options, print_result, run_on_store
from shardkv.common.limits import INTEGER_MAX, PAGE_ROWS_MAX, VALUE_BYTES_MAX
from shardkv.errors import InvalidArgument
from shardkv.records.lookups import Lookup
from shardkv.records.tables import COLUMNS_MAX, Table, TableRow, to_json
from shardkv.transfer.formats.csv_escapes import escape_row, listed_name
from shardkv.util.text import quoted, shown

if TYPE_CHECKING:
    from shardkv.store.async_store import AsyncStore

PADDING_MAX: Final = 48
"""A longer cell is printed whole, but does not widen its column."""

type Pages = Callable[[], AsyncIterator[list[TableRow]]]


@cli_command(
    "shardkv query user/ --where email=ada@example.org --columns name,tier",
    "shardkv query user/ --where tier__in=gold,silver --count",
    "shardkv query order/ --where due__lt=2030-05-01T00:00Z --order=-due --limit 10",
    "shardkv query ticket/ --where worker:=null --csv > unassigned.csv",
)
@click.argument("prefix", type=KEY)
@click.option(
    "--where",
    multiple=True,
    metavar="FIELD=VALUE",
    help="A condition; repeat the option for several. FIELD may end in __gt, __gte, __lt, __lte, "
    "__startswith, __contains (an item of a list) or __in. VALUE is read as the index's type for "
    "the field. FIELD:=JSON gives an exact value.",
)
@click.option("--order", "--order-by", metavar="[-]FIELD", help="Sort by FIELD; - reverses.")
@click.option("--limit", type=BoundedInt(1, INTEGER_MAX), metavar="N", help="Stop after N records.")
@click.option("--columns", metavar="FIELD,...", help="Print only these fields.")
@click.option("--count", is_flag=True, help="Print only the number of matching records.")
@click.option("--csv", "as_csv", is_flag=True, help="Print CSV for a spreadsheet.")
@escaped_option
@cluster_options
def query(
    request: Request,
    prefix: bytes,
    where: tuple[str, ...],
    order: str | None,
    limit: int | None,
    columns: str | None,
    count: bool,
    as_csv: bool,
) -> None:
    """Find the JSON records under PREFIX by their fields, or list all of them.

    Conditions and --order need an index; `shardkv indexes` lists them. --json prints one object
    per line. The result is not a snapshot, and --timeout applies to each page. As for `list`, the
    exit status is 0 even if nothing matches.
    """
    if as_csv and request.as_json:
        raise click.UsageError("--csv cannot be combined with --json")
    if count and (as_csv or (limit, columns) != (None, None)):
        raise click.UsageError("--count cannot be combined with --csv, --limit or --columns")
    try:
        lookup, table = Lookup(prefix, where, order), Table(columns)
    except InvalidArgument as error:
        raise click.UsageError(str(error)) from None
    if count:
        total = run_on_store(request, lookup.count)
        print_result(request, {"count": total}, f"{total}\n")
        return

    async def print_all(kv: "AsyncStore") -> None:
        async def pages() -> AsyncIterator[list[TableRow]]:
            left, token = limit or INTEGER_MAX, None
            while left:
                rows, token = await lookup.page(kv, min(left, PAGE_ROWS_MAX), token)
                yield [table.row(key, value) for key, value in rows]
                left = 0 if token is None else left - len(rows)

        print_pages = _print_csv if as_csv else _print_json if request.as_json else _print_table
        await print_pages(table, pages)
        sys.stdout.flush()

    run_on_store(request, print_all)
    if not table.has_rows:
        note("no records match")
        explain_empty(prefix, None, None)
    for name in table.missing:
        note(f"none of these records has the field {quoted(name)}; omit --columns to see theirs")


async def _print_json(_: Table, pages: Pages) -> None:
    async for rows in pages():
        sys.stdout.write("".join([f"{to_json(row.document)}\n" for row in rows]))


async def _print_csv(table: Table, pages: Pages) -> None:
    """Print RFC 4180 in UTF-8 with a byte order mark, as an export does, whatever the locale."""
    if not table.chosen:
        async for _ in pages():  # The header must include a field that only a late record has.
            pass
    columns, has_header = _columns(table), False
    header = [cell for cell, _ in _escaped(table.heading("key").encode(), columns)]
    writer = csv.writer(codecs.getwriter("utf-8-sig")(sys.stdout.buffer))
    async for rows in pages():
        if len(table.columns) > len(columns):
            raise refused("a record has just gained a field; run this again, or pass --columns")
        if not has_header:  # A query that fails at once prints nothing.
            writer.writerow([*header, table.heading("escaped")])
            has_header = True
        for row in rows:
            cells = _escaped(row.key, row.cells(columns, null=None))
            escaped = [name for name, cell in zip(header, cells, strict=True) if cell[1]]
            writer.writerow([*[text for text, _ in cells], " ".join(map(listed_name, escaped))])


def _escaped(key: bytes, cells: Sequence[str | None]) -> list[tuple[str, bool]]:
    """Return each cell, and whether it is escaped. Empty text counts, which tells it from null."""
    encoded = [(cell or "").encode(errors="surrogatepass") for cell in cells]
    return [escape_row(key, b",".join(encoded))["key"]] + [
        escape_row(b"", data)["value"] if data else ("", cell is not None)
        for cell, data in zip(cells, encoded, strict=True)
    ]


async def _print_table(table: Table, pages: Pages) -> None:
    """Print aligned columns. If a later page has further fields, it gets a new heading."""
    widths: list[int] = []
    async for rows in pages():
        columns = _columns(table)
        lines: list[list[str | bytes | None]] = [[row.key, *row.cells(columns)] for row in rows]
        if rows and len(widths) <= len(columns):
            lines.insert(0, [table.heading("key"), *columns])
            widths = [0] * len(lines[0])
        texts = [[shown(cell or "", VALUE_BYTES_MAX) for cell in line] for line in lines]
        widths = [
            min(PADDING_MAX, max([width, *map(len, column)]))
            for width, *column in zip(widths, *texts, strict=True)
        ]
        for line in texts:
            sys.stdout.write("  ".join(map(str.ljust, line, widths, strict=True)).rstrip() + "\n")


def _columns(table: Table) -> Sequence[str]:
    if len(table.columns) > COLUMNS_MAX:
        raise refused(f"the records have over {COLUMNS_MAX} fields; pass --columns or --json")
    return table.columns
