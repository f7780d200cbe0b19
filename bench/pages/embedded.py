"""The section on the embedded store."""

from typing import Final

from bench.embedded import BULK_KEYS, DISKCACHE, LISTED_KEYS, SQLITE, STORES, VALUE_BYTES
from bench.pages.tables import Found, Section, middle, ratio, spread, table
from bench.stores import OURS

PEERS: Final = (SQLITE, DISKCACHE)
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
        "transaction. A cell shows the process's CPU time per call, with the p50 and p99 latency "
        "of all rounds' calls, in microseconds. Listings follow a warm-up, in which shardkv builds "
        "its key index.\n"
    )
    rows = {(row["operation"], row["store"]): row for row in found["rows"]}
    lines = []
    for operation, title in OPERATIONS.items():
        cells = [_cell(rows.get((operation, store))) for store in STORES]
        ours = rows[operation, OURS]["rounds"]
        for theirs in (rows.get((operation, peer)) for peer in PEERS):
            cells.append(spread(ratio(ours, theirs["rounds"], "cpu_us")) if theirs else "")
        lines.append((title, *cells))
    yield table(("Operation", *STORES, *(f"CPU time against {peer}" for peer in PEERS)), lines)


def _cell(row: Found | None) -> str:
    if row is None:
        return ""
    cpu, p50, p99 = middle(row, "cpu_us"), row["p50_us"], row["p99_us"]
    return f"{cpu:,.0f} ({p50:,.0f}, {p99:,.0f})"
