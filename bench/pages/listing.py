"""The sections on listings and prefix deletes."""

from typing import Final

from bench import listing as listing_bench
from bench.measuring import median
from bench.pages.tables import Found, Section, table
from bench.scans import BASELINE

DELETE_FIGURES: Final = {
    "seconds": "Seconds",
    "node_cpu_seconds": "CPU seconds of the nodes",
    "usual_p99_ms": "p99 ms before",
    "during_p99_ms": "p99 ms during",
    "during_max_ms": "Longest ms during",
}


def listing(found: Found) -> Section:
    keys, rows = found["about"]["options"]["keys"], found["rows"]
    titles = {
        listing_bench.LARGE: f"{keys:,} keys",
        listing_bench.AFTER_DELETES: f"{listing_bench.FEW} keys, after {keys:,} were deleted",
    }
    stores = [store for store in rows[listing_bench.LARGE] if store != BASELINE]

    def figure(row: str, store: str, name: str) -> str:
        value = median(one[name] for one in rows[row][store])
        return f"{value:,.0f}" if value >= 100 else f"{value:.1f}"

    yield "## Listings\n"
    yield (
        "A blocking client lists a prefix with its 100-byte values. A cell shows the median "
        "latency and, in parentheses, the CPU time of the client and all nodes, in milliseconds. "
        "shardkv returns a large listing in pages, whereas etcd answers with one response. For "
        "ordinary small listings, see [above](#one-blocking-client).\n"
    )
    lines = [
        [title, *(f"{figure(row, s, 'p50_ms')} ({figure(row, s, 'cpu_ms')})" for s in stores)]
        for row, title in titles.items()
    ]
    disturbed = [figure(listing_bench.DISTURBED, store, "p99_ms") for store in stores]
    lines.append(["Another client's p99 during the large listing", *disturbed])
    yield table(("Listing", *stores), lines)


def range_delete(found: Found) -> Section:
    yield "## Prefix deletes\n"
    yield (
        f"One call deletes {found['about']['options']['keys']:,} keys of 100 bytes. The latencies "
        "are those of another client's puts and gets. shardkv deletes in paced steps, and etcd in "
        "one atomic command.\n"
    )
    yield table(
        ("Store", *DELETE_FIGURES.values()),
        [
            [store, *(f"{row[name]:,.1f}" for name in DELETE_FIGURES)]
            for store, row in found["stores"].items()
            if store != BASELINE
        ],
    )
