"""The sections for sizing and operating a cluster."""

from collections.abc import Mapping, Sequence
from statistics import fmean
from typing import Final

from bench.growth import relative_rate
from bench.measuring import median
from bench.pages.tables import Found, Section, spread, table

LEVELDB_ACTIVITIES: Final = {"quiet": "idle", "flush": "memtable flush", "merge": "compaction"}
HANDOVER_COLUMNS: Final = {
    "MiB": "Shard MiB",
    "budget": "Move budget, %",
    "seconds a move": "Seconds per move",
    "the worst, ms": "Slowest put at cutover, ms",
    "p99 moving, ms": "p99 during move, ms",
    "p99 at rest, ms": "p99 before, ms",
    "relative rates at full load": "Relative rate at full load",
    "failed": "Failed puts",
}
TRANSFER_COLUMNS: Final = {
    "MiB": "Shard MiB",
    "value bytes": "Value bytes",
    "MiB/s": "Median MiB/s",
    "slowest, MiB/s": "Slowest MiB/s",
}


def transfer(found: Found) -> Section:
    yield "## Shard transfer rate\n"
    yield (
        "One shard moves between two groups, without client load. The rate counts keys and values, "
        "from the request until the old group has dropped the shard.\n"
    )
    yield _columns(found["rows"], TRANSFER_COLUMNS)


def handover(found: Found) -> Section:
    yield "## Shard migration under load\n"
    yield (
        f"A client makes {found['about']['options']['rate']:,.0f} puts per second to a shard that "
        "moves between two groups. The transfer yields to client requests. The cutover is the last "
        "second of a move. The relative rate is measured separately, with as many puts to all "
        "shards as the cluster completes, and compares each move with the seconds before it.\n"
    )
    yield _columns(found["rows"], HANDOVER_COLUMNS)


def join(found: Found) -> Section:
    options = found["about"]["options"]
    idle = " and ".join(f"{run['seconds']:.1f}" for run in found["idle"])
    yield "## Adding a node under load\n"
    yield (
        f"The nodes hold {options['keys'] * options['size'] / 1e6:,.0f} MB, and three blocking "
        f"clients together start {options['rate']} calls per second, half of them puts. A fourth "
        "node joins, and three quarters of the shards migrate. Each row is one run, with the 15 "
        "seconds before the move and the 20 after it. The last column is the longest delay with "
        "which a client started a call during the move. The p99 varies too much between runs to "
        "give a reliable ratio."
        + (f" Without clients, the move takes {idle} seconds.\n" if idle else "\n")
    )

    def periods(run: Found, name: str) -> str:
        return " / ".join(f"{run[when][name]:.1f}" for when in ("before", "during", "after"))

    yield table(
        ("Seconds", "Get p99 ms: before / during / after", "Put p99 ms: before / during / after",
         "Behind schedule, max ms"),
        [
            (f"{run['seconds']:.0f}", periods(run, "get_p99_ms"), periods(run, "put_p99_ms"),
             f"{run['during']['behind_ms']:.0f}")
            for run in found["runs"]
        ],
        left=0,
    )  # fmt: skip


def _columns(rows: Sequence[Found], titles: Mapping[str, str]) -> str:
    def cell(value: object) -> str:
        if isinstance(value, list):
            return spread(value)
        return f"{value:,.2f}" if isinstance(value, float) else str(value)

    titles = {name: title for name, title in titles.items() if any(name in row for row in rows)}
    lines = [[cell(row.get(name, "")) for name in titles] for row in rows]
    return table(list(titles.values()), lines)


def events(found: Found) -> Section:
    yield "## Restarts and compaction\n"
    sentences = [f"The cluster has {found['about']['options']['keys']:,} keys."]
    for how, times in found.get("restart", {"seconds": {}})["seconds"].items():
        ready = spread([one["ready"] for one in times])
        sentences.append(f"After {how}, a node is ready {ready} s after it starts.")
    if "newcomer" in found:
        sentences.append(f"A new replica becomes a voter in {found['newcomer']['seconds']:.1f} s.")
    yield " ".join(sentences) + "\n"
    if "compaction" in found:
        run = found["compaction"]
        yield (
            f"A client puts {run['value_bytes']:,}-byte values at a fixed {run['rate']:,.0f} per "
            "second. The puts are grouped by what LevelDB was doing on any node at the time.\n"
        )
        yield table(
            ("LevelDB", "p50 ms", "p99 ms", "Maximum ms"),
            [
                (LEVELDB_ACTIVITIES[name],
                 *(f"{row[of]:.1f}" for of in ("p50_ms", "p99_ms", "max_ms")))
                for name, row in run["rows"].items()
            ],
        )  # fmt: skip


def growth(found: Found) -> Section:
    yield "### Throughput as the data grows\n"
    yield (
        f"Two clusters alternately serve {found['about']['options']['clients']} operations in "
        "flight; the idle one is paused. One stays at 10,000 keys and the other grows. "
        "Parentheses show its rate divided by the small cluster's, including compaction. Memory is "
        "that of the largest node; the kernel can reclaim the mapped part.\n"
    )
    rows = [
        (
            f"{row['keys']:,}", *map(_growth_cell, row["loads"]),
            f"{max(row['memory_mb']['anonymous']):,.0f}", f"{max(row['memory_mb']['mapped']):,.0f}",
            f"{row['disk_mb']['data']:,.0f}",
        )
        for row in found["rows"]
    ]  # fmt: skip
    yield table(
        ("Keys", "Puts/s", "Gets/s", "Anonymous memory, MB", "Mapped memory, MB",
         "Data on disk, MB"),
        rows,
    )  # fmt: skip


def _growth_cell(load: Found) -> str:
    rate = median(one["grown"]["per_second"] for one in load["rounds"])
    return "{:,.0f} ({:.2f} [{:.2f}, {:.2f}])".format(rate, *relative_rate(load))


def scaleout(found: Found) -> Section:
    yield "## Scale-out\n"
    yield (
        f"Each node is limited to {found['about']['options']['share']:.0%} of a core, so that one "
        "machine can stand in for several. Every three nodes add one group and the given number of "
        "pipelined operations. A cell shows operations per second and the speedup.\n"
    )
    loads = sorted({(row["kind"], row["in_flight"]) for row in found["rows"]}, reverse=True)
    rows = []
    for kind, in_flight in loads:
        same = [r for r in found["rows"] if (r["kind"], r["in_flight"]) == (kind, in_flight)]
        cells = [f"{row['rate']:,.0f} ({row['gain']:.2f})" for row in same]
        rows.append([f"{kind}, {in_flight} in flight", *cells])
    counts = sorted({row["nodes"] for row in found["rows"]})
    yield table(("Load per three nodes", *(f"{count} nodes" for count in counts)), rows)


def groups(found: Found) -> Section:
    yield "## Idle groups\n"
    yield "The figures are means per node, without client load.\n"
    forms = {"cpu_share": ".1%", "frames_per_second": ".0f", "anonymous_mb": ".0f"}
    rows = [
        [
            row["groups"],
            *(format(fmean(n[name] for n in row["nodes"]), form) for name, form in forms.items()),
        ]
        for row in found["rows"]
    ]
    yield table(("Groups", "Share of a core", "Frames sent/s", "Anonymous memory, MB"), rows)
