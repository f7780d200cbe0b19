"""The sections for sizing and operating a cluster."""

from collections.abc import Mapping, Sequence
from typing import Final

from bench.growth import relative_rate
from bench.measuring import median
from bench.pages.tables import Found, Section, spread, table

LEVELDB_ACTIVITIES: Final = {"quiet": "idle", "flush": "memtable flush", "merge": "compaction"}
HANDOVER_COLUMNS: Final = {
    "MiB": "Shard MiB",
    "moves": "Moves",
    "seconds a move": "Seconds per move",
    "longest put of a hand-over, ms": "Slowest put at cutover, median ms",
    "the worst, ms": "Slowest put at cutover, max ms",
    "p99 moving, ms": "p99 during move, ms",
    "p99 at rest, ms": "p99 before, ms",
    "answers, of those at rest": "Relative put rate",
    "answers at full load": "Relative rate at full load",
    "failed": "Failed puts",
}
TRANSFER_COLUMNS: Final = {
    "MiB": "Shard MiB",
    "value bytes": "Value bytes",
    "MiB/s": "Median MiB/s",
    "slowest, MiB/s": "Slowest MiB/s",
    "CPU ms per MiB": "CPU ms per MiB, all nodes",
}


def transfer(found: Found) -> Section:
    yield "## Shard transfer rate\n"
    yield (
        "One shard moves back and forth between two groups on the same three nodes, without client "
        "load. The rate counts keys and values, from the request to move the shard until the old "
        "group has dropped it.\n"
    )
    yield _columns(found["rows"], TRANSFER_COLUMNS)


def handover(found: Found) -> Section:
    yield "## Shard migration under load\n"
    yield (
        f"A client makes {found['about']['options']['rate']:,.0f} puts per second to a shard that "
        "moves between two groups on the same three nodes. The transfer yields to client requests, "
        "so it is slower than on an idle cluster. The cutover is the last second of a move. The "
        "relative put rate compares the move with the time before it, at that fixed rate and at "
        "full load.\n"
    )
    yield _columns(found["rows"], HANDOVER_COLUMNS)


def join(found: Found) -> Section:
    options = found["about"]["options"]
    idle = " and ".join(f"{run['seconds']:.1f}" for run in found["idle"])
    yield "## Adding a node under load\n"
    yield (
        f"Three nodes hold {options['keys'] * options['size'] / 1e6:,.0f} MB, and three blocking "
        f"clients together start {options['rate']} calls per second on a fixed schedule, half of "
        "them puts. A fourth node joins, and three quarters of the shards migrate to new groups. "
        "All nodes and clients share one disk and the machine's cores. Each row is one run. "
        "Latencies are for the 15 seconds before the move, the move itself, and the 20 seconds "
        "after it, in which the old replicas free their space. The p99 before the move varies "
        "several times over between runs, so a single run gives no reliable ratio. The last column "
        "is the longest delay with which a client started a call during the move."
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
        return f"{value:,.2f}" if isinstance(value, float) else str(value)

    lines = [[cell(row.get(name, "")) for name in titles] for row in rows]
    return table(list(titles.values()), lines)


def events(found: Found) -> Section:
    yield "## Restarts and compaction\n"
    rows: list[tuple[str, str]] = []
    for how, times in found.get("restart", {"seconds": {}})["seconds"].items():
        ready = spread([one["ready"] for one in times])
        rows.append((f"From process start to `/readyz`, after {how}", ready))
    if "newcomer" in found:
        rows.append(
            (
                "From `ctl add-replica` until the replica is a voter",
                f"{found['newcomer']['seconds']:.2f}",
            )
        )
    yield f"The cluster has three nodes and {found['about']['options']['keys']:,} keys.\n"
    yield table(("Event", "Seconds"), rows)
    if "compaction" in found:
        run = found["compaction"]
        yield (
            f"A client puts {run['value_bytes']:,}-byte values at a fixed {run['rate']:,.0f} per "
            "second. The puts are grouped by what LevelDB was doing on any node at the time, "
            "according to its log.\n"
        )
        yield table(
            ("LevelDB", "Puts", "p50 ms", "p99 ms", "p99.9 ms", "Maximum ms"),
            [
                (LEVELDB_ACTIVITIES[name], f"{row['puts']:,}",
                 *(f"{row[of]:.1f}" for of in ("p50_ms", "p99_ms", "p999_ms", "max_ms")))
                for name, row in run["rows"].items()
            ],
        )  # fmt: skip


def growth(found: Found) -> Section:
    yield "## Large data sets\n"
    yield (
        f"Two clusters alternately run a pipelined load of {found['about']['options']['clients']} "
        "operations in flight; the idle one is paused. One stays at 10,000 keys and the other "
        "grows. Parentheses show the growing cluster's rate divided by the small one's. Compaction "
        "caused by the puts counts toward their time. Memory is that of the largest node; the "
        "kernel can reclaim the mapped part.\n"
    )
    rows = [
        (
            f"{row['keys']:,}", *map(_growth_cell, row["loads"]),
            f"{max(row['memory_mb']['anonymous']):,.0f}", f"{max(row['memory_mb']['mapped']):,.0f}",
            f"{row['disk_mb']['data']:,.0f}", f"{row['disk_mb']['log']:,.0f}",
        )
        for row in found["rows"]
    ]  # fmt: skip
    yield table(
        ("Keys", "Puts/s", "Gets/s", "Anonymous memory, MB", "Mapped memory, MB",
         "Data on disk, MB", "Raft log on disk, MB"),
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
        "pipelined operations. A cell shows operations per second, the speedup over the smallest "
        "cluster, and the CPU time per operation of all nodes.\n"
    )
    loads = sorted({(row["kind"], row["in_flight"]) for row in found["rows"]}, reverse=True)
    rows = []
    for kind, in_flight in loads:
        same = [r for r in found["rows"] if (r["kind"], r["in_flight"]) == (kind, in_flight)]
        cells = [
            f"{row['rate']:,.0f} ({row['gain']:.2f}), {row['microseconds']:.0f} µs" for row in same
        ]
        rows.append([f"{kind}, {in_flight} in flight", *cells])
    counts = sorted({row["nodes"] for row in found["rows"]})
    yield table(("Load per three nodes", *(f"{count} nodes" for count in counts)), rows)


def groups(found: Found) -> Section:
    yield "## Idle groups\n"
    yield (
        "Three nodes host the groups, without client load. A cell shows the mean per node, and the "
        "maximum in parentheses.\n"
    )
    rows = []
    for row in found["rows"]:
        cells = [str(row["groups"])]
        for name, form in (
            ("cpu_share", "{:.2%}"), ("frames_per_second", "{:.0f}"),
            ("messages_per_second", "{:,.0f}"), ("anonymous_mb", "{:.0f}"),
        ):  # fmt: skip
            values = [node[name] for node in row["nodes"]]
            mean = sum(values) / len(values)
            cells.append(f"{form.format(mean)} ({form.format(max(values))})")
        rows.append([*cells, f"{row['started_seconds']:.1f}"])
    yield table(
        ("Groups", "CPU, share of a core", "Frames sent/s", "Raft messages sent/s",
         "Anonymous memory, MB", "Cluster startup, s"),
        rows,
    )  # fmt: skip
