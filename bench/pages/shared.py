"""The section on several processes that share one directory."""

from typing import Final

from bench.pages.tables import Found, Section, middle, table

TITLES: Final = {"put": "Puts", "get": "Gets", "mix": "10% puts"}


def shared(found: Found) -> Section:
    yield "## Processes that share a store\n"
    yield (
        "Each process makes one call at a time, and every store syncs every write. shardkv's node "
        "syncs concurrent writes together. A cell shows calls per second and, in parentheses, the "
        "longest call in milliseconds.\n"
    )
    lines: dict[str, dict[str, str]] = {}
    for row in found["rows"]:
        longest = max(one["max_ms"] for one in row["rounds"])
        cells = lines.setdefault(f"{TITLES[row['operation']]}, {row['processes']} processes", {})
        cells[row["store"]] = f"{middle(row, 'rate'):,.0f} ({longest:,.0f})"
    stores = dict.fromkeys(row["store"] for row in found["rows"])
    yield table(("Load", *stores), [(load, *cells.values()) for load, cells in lines.items()])
