"""The section on embedded and shared stores, beside sqlite3 and diskcache."""

from collections.abc import Iterator
from typing import Final

from bench.embedded import BULK_KEYS, DISKCACHE, LISTED_KEYS, SQLITE, STORES, VALUE_BYTES
from bench.measuring import median
from bench.opening import SMALL_KEYS
from bench.pages.tables import Found, Section, middle, ratio, spread, table
from bench.stores import OURS

OPERATIONS: Final = {
    "get": "Get",
    "put": "Put",
    "put_many": f"Put {BULK_KEYS:,} keys",
    "list": f"List {LISTED_KEYS} keys",
    "open": "Start a process, open and get",
}
SHARED_OPERATIONS: Final = {
    "get": "get",
    "miss": "get that is not in shared memory",
    "mix": "10% puts",
    "put": "put",
}


def embedded(found: Found) -> Section:
    """Describe the results of `bench.embedded`, with those of `bench.shared` under `shared`."""
    yield "## Embedded store\n"
    versions, options, shared = found["versions"], found["about"]["options"], found["shared"]
    yield (
        "Gets and bulk writes are about as cheap as in sqlite3, or cheaper. Single puts and "
        "listings cost several times more, and starting a process or missing shared memory far "
        "more. The table shows CPU time per call in microseconds, including background threads and "
        "a shared store's node.\n"
    )
    head = ("Operation", *STORES, f"Against {SQLITE}")
    yield table(head, [*_lines(found), *_shared_lines(shared)])
    yield (
        f"shardkv, SQLite {versions[SQLITE]} and diskcache {versions[DISKCACHE]} run in "
        f"alternating rounds, one call at a time in each process. Each holds {options['keys']:,} "
        f"values of {VALUE_BYTES} bytes, or {shared['about']['options']['keys']:,} if it is "
        "shared, and syncs every write: SQLite has a `WITHOUT ROWID` table, `journal_mode=WAL` and "
        "`synchronous=FULL`, and diskcache has `sqlite_synchronous=2` and no eviction. Both put "
        "many keys in one transaction. Listings and shared gets follow a warm-up, which fills "
        "shardkv's key index and shared memory.\n"
    )
    small, large = found["growth"]["small"], found["growth"]["large"]
    yield (
        f"After a clean close, a fresh process takes {median(_elapsed(large)):,.0f} ms with "
        f"{options['large_keys']:,} keys, and {median(_elapsed(small)):,.0f} ms with "
        f"{SMALL_KEYS:,}. The first `open` after a crash takes longer, because it replays the end "
        "of the log.\n"
    )


def _elapsed(rounds: list[Found]) -> list[float]:
    return [one["elapsed_ms"] for one in rounds]


def _lines(found: Found) -> Iterator[tuple[str, ...]]:
    for operation, title in OPERATIONS.items():
        yield _line(title, [row for row in found["rows"] if row["operation"] == operation])


def _shared_lines(found: Found) -> Iterator[tuple[str, ...]]:
    for operation, title in SHARED_OPERATIONS.items():
        for count in found["about"]["options"]["processes"]:
            wanted = operation, count
            rows = [row for row in found["rows"] if (row["operation"], row["processes"]) == wanted]
            if rows:
                yield _line(f"Shared {title}, {count} process{'es' * (count > 1)}", rows)


def _line(title: str, rows: list[Found]) -> tuple[str, ...]:
    by_store = {row["store"]: row for row in rows}
    cells = [_cell(by_store.get(store)) for store in STORES]
    against = ratio(by_store[OURS]["rounds"], by_store[SQLITE]["rounds"], "cpu_us")
    return title, *cells, spread(against)


def _cell(row: Found | None) -> str:
    if row is None:
        return ""
    cpu = middle(row, "cpu_us")
    return f"{cpu:,.0f}" if cpu >= 100 else f"{cpu:.1f}"
