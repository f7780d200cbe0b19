"""The sections on transactions, locks, watches and the Redis gateway under concurrent load."""

from typing import Final

from bench import transactions as transaction_bench
from bench.measuring import median
from bench.pages.tables import Found, Section, middle, rate_and_latency, spread, table
from bench.stores import ETCD, OURS

SAME_CLIENTS: Final = "The clients are those of [Transactions](#transactions)."
GATEWAY_PEERS: Final = ("asyncio", "blocking", "redis")
TRANSACTION_LOADS: Final = {
    transaction_bench.ONE_GROUP: "Within one group",
    transaction_bench.TWO_GROUPS: "Across two groups",
    transaction_bench.ETCD: "etcd",
}


def transactions(found: Found) -> Section:
    yield "## Transactions\n"
    yield (
        "Each transaction checks that two keys exist and writes "
        f"{found['about']['options']['size']} bytes to both. One process keeps the given number "
        "in flight, with shardkv's asyncio client or with etcd's Go client at the leader, in "
        "alternating rounds. A cell shows transactions per second, with the p50 and p99 latency "
        "in milliseconds.\n"
    )
    rows = [row for row in found["rows"] if row["load"] in TRANSACTION_LOADS]
    lines: dict[int, dict[str, str]] = {}
    for row in rows:
        lines.setdefault(row["clients"], {})[row["load"]] = rate_and_latency(row)
    loads = [load for load in TRANSACTION_LOADS if any(row["load"] == load for row in rows)]
    yield table(
        ("In flight", *(TRANSACTION_LOADS[load] for load in loads)),
        [(clients, *(cells[load] for load in loads)) for clients, cells in lines.items()],
    )
    uncontended = (transaction_bench.PUT, *TRANSACTION_LOADS)
    if hot := [row for row in found["rows"] if row["load"] not in uncontended]:
        yield (
            f"Under contention, {hot[0]['clients']} callers transfer money between ten accounts, "
            "with `txn` or with `transact`, which reads first.\n"
        )
        yield table(
            ("Load", "Transactions/s (p50, p99)", "Transfers per caller"),
            [
                (row["load"], rate_and_latency(row),
                 f"{middle(row, 'least_of_one'):.0f} to {middle(row, 'most_of_one'):.0f}")
                for row in hot
            ],
        )  # fmt: skip


def _latencies(row: Found) -> str:
    return f"{middle(row, 'p50_ms'):.1f}, {middle(row, 'p99_ms'):.1f}"


def locks(found: Found) -> Section:
    yield "## Locks\n"
    yield (
        "Clients compete for one lock; for a free lock, see [above](#all-jobs). A "
        f"handoff lasts from a release until the next client has the lock. {SAME_CLIENTS} A cell "
        "shows the p50 and p99 latency in milliseconds.\n"
    )
    lines: dict[str, dict[str, str]] = {}
    for row in found["rows"]:
        operation = row["what"].replace("holder to holder", "handoff")
        lines.setdefault(operation, {})[row["store"]] = _latencies(row)
    yield table(
        ("Operation", OURS, ETCD),
        [(name, cells[OURS], cells.get(ETCD, "")) for name, cells in lines.items()],
    )


def watches(found: Found) -> Section:
    options = found["about"]["options"]
    yield "## Watches\n"
    yield (
        f"{options['watchers']} watchers follow one prefix while a client makes "
        f"{options['rate']:,.0f} puts per second. The latency runs from the start of a put until a "
        f"watcher receives its event. {SAME_CLIENTS} The watchers share one client or have one "
        "each.\n"
    )
    lines: dict[tuple[str, int], dict[str, str]] = {}
    for row in found["rows"]:
        watched = "all" if row["share"] == 1 else f"1 in {row['share']}"
        clients = options["watchers"] if row["apart"] else 1
        lines.setdefault((watched, clients), {})[row["store"]] = _latencies(row)
    yield table(
        ("Puts watched", "Clients", f"{OURS} p50, p99 ms", f"{ETCD} p50, p99 ms"),
        [(*load, cells[OURS], cells.get(ETCD, "")) for load, cells in lines.items()],
    )
    many = found["many"]
    yield (
        f"{many['watches']:,} idle watches cost a node {many['memory_mb']:.1f} MB of memory and "
        f"{many['core_share_at_rest']:.1%} of a core. With a watch on other keys, puts run at "
        f"{spread(found['puts_beside'])} times their usual rate.\n"
    )


def gateway(found: Found) -> Section:
    yield "## Through the Redis gateway\n"
    yield (
        "The table shows the CPU time per call, with 32 connections to "
        "[`shardkv redis`](redis.md) and 256-byte values. It includes the nodes and, in "
        "parentheses, the gateway or shardkv's client, but not the Redis client. *Asyncio* is one "
        "client with as many calls in flight as the gateway, and *blocking* is 32 processes. "
        "*Redis* is one server with `appendfsync always` and no replicas. The ratio is the median "
        "over rounds.\n"
    )
    costs = []
    for row in found["rows"]:
        label, rounds = (row["kind"].upper(), row["depth"]), row["rounds"]
        totals = {way: [sum(one[way].values()) for one in rounds] for way in rounds[0]}
        cells = {
            way: f"{median(each):.0f} ({median(one[way]['own'] for one in rounds):.0f})"
            for way, each in totals.items()
        }
        cells["redis"] = f"{median(totals['redis']):.1f}"
        to_redis = median(a / b for a, b in zip(totals["gateway"], totals["redis"], strict=True))
        ways = [cells.get(way, "") for way in ("gateway", *GATEWAY_PEERS)]
        costs.append((*label, *ways, f"{to_redis:.1f}"))
    yield table(
        ("Command", "Pipeline depth", "Gateway µs", "Asyncio µs", "Blocking µs", "Redis µs",
         "Ratio of gateway to Redis"),
        costs,
    )  # fmt: skip


def backup(found: Found) -> Section:
    yield "## Continuous backup\n"
    yield (
        "Three groups take pipelined puts of 256 bytes as fast as they can. The nodes' CPU time to "
        "supply one period's log entries, plus their additional idle CPU time, is "
        f"{found['cpu_share']:.1%} of their CPU time for that period's writes. While a group left "
        f"under load, the newest point was at most {found['point_age_max_seconds']:.0f} s old. The "
        "backup process has its own cost, so run it on another machine. The table shows one "
        "history, replayed at two lengths.\n"
    )
    figures = ("commands", "replay_per_cpu_second", "replay_mb", "follow_mb")
    yield table(
        ("Commands", "Replayed per CPU second", "Peak MB of the replay", "Peak MB of `--follow`"),
        [[f"{replay[name]:,.0f}" for name in figures] for replay in found["replays"]],
        left=0,
    )
