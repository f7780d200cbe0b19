"""The section on the store that several processes share."""

from typing import Final

from bench.embedded import DISKCACHE, SQLITE, VALUE_BYTES
from bench.measuring import median
from bench.pages.tables import Found, Section, middle, table

STARTUP_FIGURES: Final = {
    "first_ms": "Start the node and get a key (ms)",
    "later_ms": "Open another client and get a key (ms)",
    "rss_mb": "RSS of the idle node (MB)",
}


def shared(found: Found) -> Section:
    yield "## Shared store\n"
    yield (
        "The first `shardkv.open(path, shared=True)` starts a node, and later ones connect to it. "
        "These medians are for an existing store with one key, and exclude the client's imports.\n"
    )
    ways = found["startup"]["shared"], found["startup"]["node"]
    lines = [
        (title, *(f"{median(one[name] for one in rounds):,.1f}" for rounds in ways))
        for name, title in STARTUP_FIGURES.items()
    ]
    yield table(("Measurement", "`shared=True`", "`shardkv node` and `connect`"), lines)
    versions, options = found["versions"], found["about"]["options"]
    yield (
        f"Processes call shardkv, SQLite {versions[SQLITE]} and diskcache {versions[DISKCACHE]} "
        f"in alternating rounds of {options['seconds']:g} s, one call at a time. Each store holds "
        f"{options['keys']:,} values of {VALUE_BYTES} bytes and syncs every write, with the "
        "[settings above](#embedded-store). The maximum is that of all rounds, and the other "
        "figures are medians. A process that waits long makes few calls, so its wait may show "
        "only in the maximum, which the length of a round limits. With eight writers, "
        "diskcache's p99 varies widely between runs, and is sometimes below shardkv's.\n"
    )
    head = ("Operation", "Processes", "Store", "Calls/s", "p50 (ms)", "p99 (ms)", "Max (ms)")
    yield table(head, [_line(row) for row in found["rows"]], left=3)


def _line(row: Found) -> tuple[object, ...]:
    return (
        row["operation"].capitalize(),
        row["processes"],
        row["store"],
        f"{middle(row, 'rate'):,.0f}",
        f"{middle(row, 'p50_ms'):,.3f}",
        f"{middle(row, 'p99_ms'):,.3f}",
        f"{max(one['max_ms'] for one in row['rounds']):,.1f}",
    )
