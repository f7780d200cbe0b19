"""The section on the embedded store."""

from typing import Final

from bench.embedded import BULK_KEYS, DISKCACHE, LISTED_KEYS, SQLITE, STORES, VALUE_BYTES
from bench.pages.tables import Found, Section, middle, ratio, spread, table
from bench.stores import OURS

OPERATIONS: Final = {
    "get": "Get",
    "put": "Put",
    "put_many": f"Put {BULK_KEYS:,} keys",
    "list": f"List {LISTED_KEYS} keys",
}


def embedded(found: Found) -> Section:
    yield "## Embedded store\n"
    versions = found["versions"]
    yield (
        f"One thread calls `shardkv.open`, SQLite {versions[SQLITE]} and diskcache "
        f"{versions[DISKCACHE]} in alternating rounds. Each holds "
        f"{found['about']['options']['keys']:,} values of {VALUE_BYTES} bytes and syncs every "
        "write: SQLite has a `WITHOUT ROWID` table, `journal_mode=WAL` and `synchronous=FULL`, and "
        "diskcache has `sqlite_synchronous=2` and no eviction. Both put many keys in one "
        "transaction. A cell shows the process's CPU time per call, with the p50 and p99 latency, "
        "in microseconds.\n"
    )
    rows = {(row["operation"], row["store"]): row for row in found["rows"]}
    lines = []
    for operation, title in OPERATIONS.items():
        cells = [_cell(rows.get((operation, store))) for store in STORES]
        ours, theirs = rows[operation, OURS], rows.get((operation, DISKCACHE))
        factor = spread(ratio(ours["rounds"], theirs["rounds"], "cpu_us")) if theirs else ""
        lines.append((title, *cells, factor))
    yield table(("Operation", *STORES, "CPU time against diskcache"), lines)


def _cell(row: Found | None) -> str:
    if row is None:
        return ""
    cpu, p50, p99 = (middle(row, name) for name in ("cpu_us", "p50_us", "p99_us"))
    return f"{cpu:,.0f} ({p50:,.0f}, {p99:,.0f})"
