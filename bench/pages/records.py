"""The section on indexes."""

from typing import Final

from bench.measuring import median
from bench.pages.tables import Found, Section, ratio, table
from bench.records import MATCHING

CALLS: Final = {
    "put indexed": ("Put with two indexes", "put plain"),
    "put unique": ("Put of a new unique value", "put plain"),
    "put_many indexed": ("`put_many` with two indexes, per record", "put_many plain"),
    "put_many unique": ("`put_many` of new unique values, per record", "put_many plain"),
    "query": (f"Query for {MATCHING} records", "list and get"),
}
"""The title of each call, and the call that it is compared with."""


def records(found: Found) -> Section:
    yield "## Indexes\n"
    yield (
        "A cell shows the CPU time of a call in microseconds, for one blocking client and its "
        "embedded store or three nodes. In parentheses is the ratio to the same write without an "
        "index or, for the query, to a listing plus `get_many`. sqlite3 has expression indexes on "
        "the same JSON, and also syncs every commit.\n"
    )
    columns = {_title(row["groups"]): row["calls"] for row in found["costs"]}
    columns["sqlite3"] = found["sqlite"]
    lines = [
        (title, *[_cell(calls, name, base) for calls in columns.values()])
        for name, (title, base) in CALLS.items()
    ]
    yield table(("Call", *columns), lines)
    checks = ", ".join([f"{each:.2f} for {library}" for library, each in found["checks"].items()])
    yield (
        "A view reads back each record before it writes it. The cost of an embedded `put_many` of "
        f"records with four fields, as a ratio to a codec that only encodes, is {checks}.\n"
    )
    builds = found["builds"]
    yield (
        f"Each build below indexes {builds[0]['records']:,} records while another thread makes "
        f"100 calls per second. sqlite3 takes {found['sqlite_build_seconds']:.1f} s, and blocks "
        "writes meanwhile.\n"
    )
    yield table(
        ("Store", "Ordinary index", "Unique index", "Longest other call", "Query afterwards"),
        [
            (
                _title(row["groups"]),
                f"{row['ordinary_seconds']:.0f} s",
                f"{row['unique_seconds']:.0f} s",
                f"{row['light_max_ms'] / 1000:.2f} s",
                f"{row['query_us']:,.0f} µs ({row['query_us'] / row['list_and_get_us']:.1f})",
            )
            for row in builds
        ],
    )


def _title(groups: int) -> str:
    return f"{groups} group{'s' * (groups > 1)}" if groups else "Embedded"


def _cell(calls: Found, name: str, base: str) -> str:
    cost = f"{median(one['cpu_us'] for one in calls[name]):,.0f}"
    if base not in calls:
        return cost
    return f"{cost} ({median(ratio(calls[name], calls[base], 'cpu_us')):.1f})"
