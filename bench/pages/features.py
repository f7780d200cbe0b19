"""The sections on transactions, locks, watches, files and the Redis gateway."""

from typing import Final

from bench import locks as lock_bench
from bench import transactions as transaction_bench
from bench.measuring import median
from bench.pages.tables import Found, Section, middle, ratio, spread, table
from bench.stores import ETCD, OURS

WITH_ETCD: Final = (
    "shardkv is driven by its asyncio client, and etcd by its Go client at the leader, in "
    "alternating rounds."
)
GATEWAY_PEERS: Final = ("asyncio", "blocking", "redis")
LABELS: Final = {
    transaction_bench.PUT: "shardkv, plain put",
    transaction_bench.ONE_GROUP: "shardkv, within one group",
    transaction_bench.TWO_GROUPS: "shardkv, across two groups",
    transaction_bench.ETCD: "etcd",
}


def transactions(found: Found) -> Section:
    yield "## Transactions\n"
    yield (
        "Each transaction checks that two keys exist and writes both, with "
        f"{found['about']['options']['size']}-byte values. The shardkv cluster has two groups. "
        f"{WITH_ETCD} One process keeps the given number in flight, so this is a pipelined load. "
        "CPU is the CPU time per operation of servers and client together.\n"
    )
    rows = found["rows"]
    lines = []
    for row in (row for row in rows if row["load"] in LABELS):
        others = {one["load"]: one["rounds"] for one in rows if one["clients"] == row["clients"]}
        to_etcd = ""
        if ETCD in others and row["load"] not in (transaction_bench.PUT, ETCD):
            to_etcd = spread(ratio(row["rounds"], others[ETCD], "per_second"))
        cpu = median(sum(one["cpu_us"].values()) for one in row["rounds"])
        lines.append((row["clients"], LABELS[row["load"]], *_figures(row), f"{cpu:,.0f}", to_etcd))
    head = ("In flight", "Operation", "ops/s", "p50 ms", "p99 ms", "CPU µs", "Ratio to etcd")
    yield table(head, lines, left=2)
    if hot := [row for row in rows if row["load"] not in LABELS]:
        yield (
            f"Under contention, {hot[0]['clients']} callers transfer money between ten accounts, "
            "with `txn` or with `transact`, which reads first. The last column shows fairness: the "
            "fewest and the most transfers that one caller completed.\n"
        )
        yield table(
            ("Load", "ops/s", "p50 ms", "p99 ms", "Transfers per caller"),
            [
                (row["load"], *_figures(row),
                 f"{middle(row, 'least_of_one'):.0f} to {middle(row, 'most_of_one'):.0f}")
                for row in hot
            ],
        )  # fmt: skip


def _figures(row: Found) -> tuple[str, ...]:
    latencies = (f"{middle(row, name):.2f}" for name in ("p50_ms", "p99_ms"))
    return f"{middle(row, 'per_second'):,.0f}", *latencies


def locks(found: Found) -> Section:
    yield "## Locks\n"
    yield (
        "First, one client acquires and releases an uncontended lock. Then several clients compete "
        "for one lock, and the latency runs from a release until the next holder has the lock. An "
        "etcd lock needs a session, which is either reused or created for each lock; a shardkv "
        f"lock needs none. {WITH_ETCD}\n"
    )
    rows = [row for row in found["rows"] if row["what"] != lock_bench.PUT]
    lines = []
    for row in rows:
        ours = next(r for r in rows if (r["what"], r["store"]) == (row["what"], OURS))
        to = "" if row is ours else spread(ratio(ours["rounds"], row["rounds"], "p50_ms"))
        p50, p99 = (f"{middle(row, name):.1f}" for name in ("p50_ms", "p99_ms"))
        store = "etcd, new session" if row["store"] == lock_bench.SESSION_EACH else row["store"]
        operation = row["what"].replace("holder to holder", "lock handoff")
        lines.append((operation, store, p50, p99, to))
    yield table(("Operation", "Store", "p50 ms", "p99 ms", "shardkv's p50 / etcd's"), lines, left=2)


def watches(found: Found) -> Section:
    options = found["about"]["options"]
    yield "## Watches\n"
    yield (
        f"{options['watchers']} watchers follow one prefix while a client makes "
        f"{options['rate']:,.0f} puts per second. The latency runs from the start of a put until a "
        "watcher receives its event. The watchers share one client or have one each. CPU is the "
        f"busiest node's share of a core. {WITH_ETCD}\n"
    )
    lines = [
        (
            "all" if row["share"] == 1 else f"1 in {row['share']}",
            options["watchers"] if row["apart"] else 1, row["store"],
            f"{middle(row, 'p50_ms'):.1f}", f"{middle(row, 'p99_ms'):.1f}",
            f"{middle(row, 'busiest_node'):.0%}",
        )
        for row in found["rows"]
    ]  # fmt: skip
    yield table(("Puts watched", "Clients", "Store", "p50 ms", "p99 ms", "CPU"), lines, left=3)
    many = found["many"]
    yield (
        f"{many['watches']:,} idle watches cost a node {many['memory_mb']:.1f} MB of memory and "
        f"{many['core_share_at_rest']:.1%} of a core. With a watch on other keys, puts run at "
        f"{spread(found['puts_beside'])} times their usual rate.\n"
    )


def files(found: Found) -> Section:
    yield "## Files\n"
    yield (
        f"One client writes a {found['about']['options']['mib']:,} MiB file and reads it back, "
        "while another puts small values. The three nodes share one disk, to which a single "
        f"process writes {found['disk_mib_per_second']:.0f} MiB/s with one fsync at the end.\n"
    )
    rows = []
    for name, row in found["rows"].items():
        *nodes, client = row.get("grown_mib", [""])
        rows.append(
            (
                "none" if name == "alone" else name,
                f"{row['mib_per_second']:.0f}" if "mib_per_second" in row else "",
                f"{row['put_p50_ms']:.0f}", f"{row['put_p99_ms']:.0f}", max(nodes, default=""),
                client,
            )
        )  # fmt: skip
    yield table(
        ("File transfer", "MiB/s", "Put p50 ms", "Put p99 ms", "Node memory growth, MiB",
         "Client memory growth, MiB"),
        rows,
    )  # fmt: skip


def gateway(found: Found) -> Section:
    yield "## Through the Redis gateway\n"
    yield (
        "The tables show the CPU time of one call, with 32 connections to "
        "[`shardkv redis`](redis.md) and 256-byte values. A total includes the three nodes and, in "
        "parentheses, the gateway or our own client. It excludes redis-benchmark, which drives the "
        "gateway and Redis, so your Redis client's CPU time comes on top. *Asyncio* is one client "
        "with as many calls in flight as the gateway has. It is the cheapest way to call shardkv, "
        "because it needs no system call per operation. *Blocking* is 32 processes with one client "
        "each, which cannot pipeline. *Redis* is one redis-server with `appendfsync always` and no "
        "replicas.\n"
    )
    costs, ratios = [], []
    for row in found["rows"]:
        label, rounds = (row["kind"].upper(), row["depth"]), row["rounds"]
        totals = {way: [sum(one[way].values()) for one in rounds] for way in rounds[0]}
        cells = {
            way: f"{median(each):.0f} ({median(one[way]['own'] for one in rounds):.0f})"
            for way, each in totals.items()
        }
        cells["redis"] = f"{median(totals['redis']):.1f}"
        shares = {
            way: spread([a / b for a, b in zip(totals["gateway"], each, strict=True)])
            for way, each in totals.items()
        }
        costs.append((*label, *[cells.get(way, "") for way in ("gateway", *GATEWAY_PEERS)]))
        ratios.append((*label, *[shares.get(way, "") for way in GATEWAY_PEERS]))
    head = ("Command", "Pipeline depth")
    yield table((*head, "Gateway µs", "Asyncio µs", "Blocking µs", "Redis µs"), costs)
    yield (
        "Each ratio divides the gateway's total by another total of the same round, so lower is "
        "better. The table gives the median, with the minimum and maximum in brackets.\n"
    )
    yield table((*head, "Ratio to asyncio", "Ratio to blocking", "Ratio to Redis"), ratios)


def redis_collections(found: Found) -> Section:
    yield "## Large Redis collections\n"
    yield (
        f"The table divides the CPU time of a command on {found['about']['options']['members']:,} "
        "members by that on 100. It includes the gateways, their script workers and the three "
        "nodes. One client sends one command at a time: directly, in a script, or through two "
        "gateways in turn. Reads are of random members (`HGET`, `SISMEMBER`, `ZRANK`, `LINDEX`, "
        "`XRANGE`), so most of them miss the gateway's cache. Writes add a member and remove the "
        "oldest in turn. Members have 32 bytes and are loaded 5,000 at a time. The last "
        "column is the memory of one gateway after it has served that row and all earlier ones.\n"
    )
    columns = [name for name in next(iter(found["types"].values())) if "," in name]
    rows = [
        (
            name,
            *[f"{row[each]['cpu_ms'][1] / row[each]['cpu_ms'][0]:.1f}" for each in columns],
            f"{row['fill_seconds']:.0f}",
            f"{row['gateway_mb']:.0f}",
        )
        for name, row in found["types"].items()
    ]
    yield table(("Type", *map(str.capitalize, columns), "Load time, s", "Gateway MB"), rows)


def range_delete(found: Found) -> Section:
    yield "## Prefix deletes\n"
    yield (
        f"`delete_prefix` removed {found['about']['options']['keys']:,} keys of 100 bytes from "
        f"three nodes in {found['seconds']:.0f} s. Meanwhile, another client alternated puts and "
        f"gets. Its p99 latency was {found['during_p99_ms']:.1f} ms, compared with "
        f"{found['usual_p99_ms']:.1f} ms before and after the delete.\n"
    )


def backup(found: Found) -> Section:
    yield "## Continuous backup\n"
    yield (
        "Three nodes with three groups take pipelined puts of 256 bytes as fast as they can. The "
        "backup's cost is the CPU time in which the nodes supply one period's entries from their "
        "logs, plus their additional idle CPU time, divided by their CPU time for that period's "
        "writes. The backup process has its own cost, so run it on another machine.\n"
    )
    yield (
        f"That cost was {found['cpu_share']:.1%}. While a group left under load, the newest point "
        f"was at most {found['point_age_max_seconds']:.0f} s old. The same history was replayed "
        "at two lengths:\n"
    )
    figures = ("commands", "replay_per_cpu_second", "replay_mb", "follow_mb")
    yield table(
        ("Commands", "Replayed per CPU second", "Peak MB of the replay", "Peak MB of `--follow`"),
        [[f"{replay[name]:,.0f}" for name in figures] for replay in found["replays"]],
        left=0,
    )
