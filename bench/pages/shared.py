"""The section on a shared store's node and writers. `embedded.py` has its CPU times."""

from typing import Final

from bench.measuring import median
from bench.pages.tables import Found, Section, middle, table

STARTUP_FIGURES: Final = {
    "first_ms": "Start the node and get a key (ms)",
    "later_ms": "Open another client and get a key (ms)",
    "rss_mb": "RSS of the idle node (MB)",
}


def shared(found: Found) -> Section:
    yield "### Shared store\n"
    most = max(found["about"]["options"]["processes"])
    writers = [
        f"{middle(row, 'rate'):,.0f} puts/s on {row['store']}, where the longest took "
        f"{max(one['max_ms'] for one in row['rounds']):,.0f} ms"
        for row in found["rows"]
        if (row["operation"], row["processes"]) == ("put", most)
    ]
    yield (
        f"The node syncs concurrent writes together. With the [settings above](#embedded-store), "
        f"{most} processes made {'; '.join(writers)}.\n"
    )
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
