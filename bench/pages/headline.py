"""The sections and the README table that show the results of `make bench`."""

from collections.abc import Iterator, Mapping, Sequence
from typing import Any, Final

from bench.clients import (
    ARRIVALS_PER_SECOND,
    HEADLINE_ROWS,
    LOADED_PROCESSES,
    OPEN_LOOP_STRETCH,
    OPERATIONS,
    PACED_PROCESSES,
    PEER_DELAY_MS,
    ROWS,
)
from bench.cpu_quota import PERIOD_US
from bench.failover import ETCD_TIMEOUT_SECONDS
from bench.measuring import median
from bench.pages.tables import Found, Section, build, ratio, span, spread, table
from bench.stores import ETCD, KEYS, OURS, VALUE_BYTES

TITLES: Final = {"put": "Puts", "get": "Linearizable gets"}
BUSY_CORES: Final = 0.8
"""A single-threaded load generator that uses more of a core than this may limit the rate."""
SINGLE_THREADED: Final = ("http32", "http32-tls", "grpc32", "pipelined")
PERCENTILES: Final = {"p50_ms": "p50", "p99_ms": "p99"}
_MORE_CORES: Final = (
    "Expect etcd to gain on machines with more cores: an etcd node can use them all, while a "
    "shardkv node uses little more than one."
)

Rounds = Sequence[Mapping[str, Any]]


def clients(found: Found) -> Section:
    options = found["about"]["options"]
    yield "## Puts and gets\n"
    yield (
        f"Each store has three nodes in one Raft group and {KEYS:,} keys with {VALUE_BYTES}-byte "
        f"values. Nodes and clients share one machine with {found['about']['cores']} cores. Both "
        "stores call fsync before they acknowledge a write, and both serve linearizable reads. "
        "Every client picks keys at random and, unless an arrival rate is given, sends its next "
        "request when the last one returns.\n"
    )
    yield (
        "Each row starts new clusters and warms them up, so that opening connections and sessions "
        "is not measured. It then measures "
        f"the stores alternately, in {options['rounds']} rounds of {options['seconds']} s each. "
        f"The rows that the README shows are measured in {options['runs']} separate runs, minutes "
        "apart and on new clusters. Figures are medians over all rounds. The ratio is shardkv's "
        "rate divided by etcd's in the same round, with the lowest and highest in brackets. CPU is "
        "the CPU time per operation of all three servers, followed in parentheses by that of the "
        "clients.\n"
    )
    yield from tables(found)
    for problem in problems(found):
        yield f"**Warning:** {problem}.\n"
    for name, reason in found.get("skipped", {}).items():
        yield f"**Not measured:** {ROWS[name].title}: {reason}.\n"
    yield "### Where etcd wins\n"
    yield etcd_wins(found)
    yield "### Workloads\n"
    yield table(
        ("Load", "shardkv", "etcd, addressed at its leader"),
        [
            ("**Processes:** one blocking call in flight each, as under gunicorn or Celery",
             "`shardkv.connect`", f"{_etcd_client(found)}, on the same interpreter"),
            ("**Threads:** one process with one shared client", "as above", "as above"),
            ("**HTTP:** wrk, with JSON on keep-alive connections", "`/kv/{key}` at the leader",
             "its JSON gateway"),
            ("**gRPC:** one unary call in flight per connection, from a generator that writes "
             "HTTP/2 frames directly", "`shardkv.v1.Kv` at the leader", "`etcdserverpb.KV`"),
            ("**TLS and login:** TLS on all ports, and a user limited to one key prefix",
             "a token", "a token from a password login"),
            ("**asyncio:** a pipelined load, which independent clients do not generate",
             "`shardkv bench`, whose client batches concurrent operations into one request",
             "the gRPC generator, with 100 concurrent calls on one connection"),
        ],
        left=3,
    )  # fmt: skip
    yield from _method(found)
    yield (
        "The rows with Python clients compare client libraries as well as servers. The HTTP and "
        "gRPC rows use the same generator for both stores. wrk corrects its percentiles for "
        "coordinated omission, so a stall raises its p99 more than that of the other rows. It also "
        "reconnects in every round, and with TLS the handshakes raise its p99.\n"
    )
    yield _generator_load(found)
    yield "### Cost of TLS and authentication\n"
    yield (
        "Throughput with TLS and authentication, divided by throughput without them in the "
        "same round:\n"
    )
    yield _protection_table(found)


def tables(found: Found) -> Section:
    """Yield a table for each measured operation, and one for memory."""
    stores = (OURS, ETCD) if ETCD in found else (OURS,)
    head = ["Load"]
    for store in stores:
        head += [f"{store} ops/s", "p50 ms", "p99 ms", "CPU µs"]
    head += ["Ratio to etcd"] if ETCD in found else []
    rows = _by_name(found)
    for operation in OPERATIONS:
        lines = [
            (ROWS[name].title, *_cells(row))
            for (name, op), row in rows.items()
            if op == operation and not ROWS[name].is_open_loop
        ]
        if lines:
            yield f"### {TITLES[operation]}\n"
            yield table(head, lines)
    if latencies := _latency_table(found):
        yield "### Latency at a fixed arrival rate\n"
        yield latencies
    yield "### Memory\n"
    yield "The largest node's anonymous resident memory after any round, excluding mapped files:\n"
    memory: dict[str, dict[str, float]] = {}
    for (name, _), row in rows.items():
        most = memory.setdefault(ROWS[name].title, dict.fromkeys(stores, 0.0))
        for store in stores:
            most[store] = max(most[store], *(one["memory_mb"] for one in row[store]))
    yield table(
        ("Load", *(f"{store} MB" for store in stores)),
        [(title, *(f"{mb:.0f}" for mb in most.values())) for title, most in memory.items()],
    )


def failover(found: Found) -> Section:
    yield "## Failover\n"
    yield (
        "One blocking client writes continuously while the leader gets `kill -9`. The outage is "
        "the longest gap between two acknowledged writes. Both stores use their default election "
        "timeouts. shardkv's client has default settings and retries by itself. etcd's client "
        f"({_etcd_client(found)}) does not, "
        "so the benchmark connects it to a surviving node and retries each call that fails or "
        f"takes {ETCD_TIMEOUT_SECONDS * 1000:.0f} ms. This measures a crashed process; a frozen or "
        "disconnected leader is detected only by the election timeout.\n"
    )
    yield outage_table(found)


def outage_table(found: Found) -> str:
    lines = []
    for store, kills in found["stores"].items():
        seconds = [kill["seconds"] for kill in kills]
        times = (f"{value:.2f}" for value in (median(seconds), min(seconds), max(seconds)))
        lines.append((store, len(kills), *times, sum(kill["errors"] for kill in kills)))
    head = ("Store", "Kills", "Median outage, s", "Minimum, s", "Maximum, s", "Failed calls")
    return table(head, lines)


def readme(loads: Found, outages: Found) -> Section:
    """Yield the generated part of the README's section on speed."""
    runs = _runs(loads)
    yield (
        f"Three nodes and their clients share {loads['about']['cores']} cores, and every write is "
        f"synced to disk. These figures are for {build(loads['about'])}, beside etcd "
        f"{loads[ETCD]}. Each range spans {loads['about']['options']['runs']} separate runs:\n"
    )
    lines = []
    for name in (name for name in HEADLINE_ROWS if not ROWS[name].is_open_loop):
        cells = [ROWS[name].title]
        for operation in OPERATIONS:
            rates = [_median(run[OURS], "per_second") for run in runs[name, operation]]
            ratios = [median(_ratios(run[OURS], run[ETCD])) for run in runs[name, operation]]
            cells += [span([round(rate, -1) for rate in rates], ",.0f"), span(ratios, ".1f")]
        lines.append(cells)
    yield table(("Load", "Puts/s", "Ratio to etcd", "Gets/s", "Ratio to etcd"), lines)
    p50, p99 = (
        span([_median(run[OURS], q) / _median(run[ETCD], q) for run in runs["delay", "put"]], ".1f")
        for q in PERCENTILES
    )
    yield (
        f"At {ROWS['delay'].title}, a put takes {p50} times as long as on etcd at the median, and "
        f"{p99} times at p99. {_MORE_CORES}\n"
    )
    if loads["about"]["load_before"] > loads["about"]["cores"]:
        yield "**Warning:** the machine was busy with other work, so the figures are unreliable.\n"
    if problems(loads):
        yield "**Warning:** this run had problems, which the performance page lists.\n"
    ours, theirs = (median(k["seconds"] for k in outages["stores"][s]) for s in (OURS, ETCD))
    yield f"After `kill -9` of the leader, writes resume in {ours:.2f} s (etcd: {theirs:.2f} s).\n"


def etcd_wins(found: Found) -> str:
    """Name the loads with a throughput ratio below 1, and the latencies that are lower on etcd."""
    wins: dict[str, list[str]] = {}
    for (name, operation), stores in _by_name(found).items():
        if ROWS[name].is_open_loop:
            lost = [
                f"{label} of {operation}s"
                for figure, label in PERCENTILES.items()
                if _median(stores[ETCD], figure) < _median(stores[OURS], figure)
            ]
        else:
            share = round(median(_ratios(stores[OURS], stores[ETCD])), 2)
            lost = [f"{operation}s {share:.2f}"] if share < 1 else []
        if lost:
            wins.setdefault(ROWS[name].title, []).extend(lost)
    listed = "; ".join(f"{title} ({', '.join(lost)})" for title, lost in wins.items())
    measured = f"**etcd is faster** with {listed}." if wins else "etcd won no row of this run."
    return f"{measured} {_MORE_CORES}\n"


def progress(row: Mapping[str, Any]) -> str:
    """Summarize a finished row in one line."""
    stores = row["stores"]
    if ROWS[row["row"]].is_open_loop:
        times = "".join(
            f"  {store} {label} {_median(rounds, figure):.2f} ms"
            for store, rounds in stores.items()
            for figure, label in PERCENTILES.items()
        )
        return f"{row['operation']} {row['row']:12}{times}"
    rates = "".join(f"  {store} {_rate(rounds):>7}/s" for store, rounds in stores.items())
    to_etcd = f"  ratio {spread(_ratios(stores[OURS], stores[ETCD]))}" if ETCD in stores else ""
    return f"{row['operation']} {row['row']:12}{rates}{to_etcd}"


def problems(found: Found) -> list[str]:
    """List what makes a row unreliable: failed operations, idle rounds and leader changes."""
    listed = []
    for row in found["rows"]:
        for store, rounds in row["stores"].items():
            where = f"{store}, {row['operation']}s, {ROWS[row['row']].title}"
            if errors := sum(one["errors"] for one in rounds):
                listed.append(f"{where}: {errors:,} operations failed and are not in the rate")
            if not all(one["operations"] for one in rounds):
                listed.append(f"{where}: a round completed no operation")
            if any(one["leader_changed"] for one in rounds):
                listed.append(f"{where}: the leader changed, so clients may have used a follower")
    return listed


def _etcd_client(found: Found) -> str:
    """Name etcd's Python client. Result files that do not record it used python-etcd3."""
    if "etcd_client" in found:
        return f"the gRPC stubs of {found['etcd_client']}"
    return "python-etcd3 0.12 on pure-Python protobuf"


def _method(found: Found) -> Section:
    """Explain the choice of etcd's client, and the setup of the rows that model a deployment."""
    if "etcd_client" in found:
        yield (
            "**etcd's client** is the fastest of those tried for each load. Processes and threads "
            "call aetcd's generated stubs on a blocking grpcio channel. In short comparisons, "
            "etcd-client-py 0.5.1, a binding of a Rust client, was about as fast with one call in "
            "flight per process, and at most about half as fast with 16 threads. With 100 calls "
            "in flight, the stubs on `grpc.aio` beat etcd-client-py, and the gRPC generator beat "
            "both, so the asyncio row gives etcd the generator. "
            "[Running the benchmarks](#running-the-benchmarks) explains how to get etcd 3.5.\n"
        )
    measured = {row["row"] for row in found["rows"]}
    if "p16-quota" in measured:
        yield (
            "**CPU quota:** every node of both stores runs in its own cgroup, limited to "
            f"{ROWS['p16-quota'].node_cores:.0%} of a core in each {PERIOD_US / 1000:g} ms. As on "
            "separate machines, the leader cannot borrow CPU time from its followers, and the "
            "clients have CPU time to spare. The latencies include the time spent throttled.\n"
        )
    if "p32-indirect" in measured:
        yield (
            "**`direct_connections: false`:** shardkv's clients and nodes send everything over "
            "gRPC, as they do when a firewall blocks the direct ports. etcd runs unchanged.\n"
        )
    if measured & {"p1-leases", "delay-leases"}:
        yield (
            "**`read_leases: true`:** shardkv's leader serves gets under a "
            "[read lease](data-model.md#read-leases), which assumes bounded clock drift. etcd runs "
            "unchanged and confirms each linearizable read with a quorum, which does not.\n"
        )
    if "delay" in measured:
        yield (
            "**Delay between nodes:** the peer connections of both stores, including shardkv's "
            f"direct connections, pass through a TCP proxy that holds data for {PEER_DELAY_MS} ms "
            f"in each direction, so a round trip takes at least {2 * PEER_DELAY_MS} ms. Unlike "
            "`tc netem`, the proxy needs no kernel support, but it shares the machine's cores and "
            "adds its own scheduling delay. Client connections are not delayed. The load is an "
            f"open loop: {PACED_PROCESSES} blocking processes take turns to send "
            f"{ARRIVALS_PER_SECOND} evenly spaced requests per second. Latency counts from a "
            "request's scheduled time, so it includes any wait behind a slow request. "
            f"These rounds are {OPEN_LOOP_STRETCH} times as long as the others.\n"
        )
    if any(ROWS[name].capacity_share for name in measured):
        yield (
            f"**Capacity** is the rate of puts that {LOADED_PROCESSES} processes reach on shardkv "
            "in a closed loop, with the same delay. They then offer a share of that rate to both "
            "stores. A store that completes fewer requests per second is overloaded, and its "
            "latency grows for as long as the round lasts.\n"
        )


def _latency_table(found: Found) -> str:
    """Tabulate the open-loop rows; return "" if there are none."""
    stores = (OURS, ETCD) if ETCD in found else (OURS,)
    lines = []
    for (name, operation), row in _by_name(found).items():
        if ROWS[name].is_open_loop:
            cells = [f"{ROWS[name].title}, {operation}s"]
            for rounds in (row[store] for store in stores):
                cells += [_rate(rounds), *(f"{_median(rounds, q):.1f}" for q in PERCENTILES)]
            lines.append(cells)
    head = ["Load"]
    for store in stores:
        head += [f"{store} ops/s", *(f"{label} ms" for label in PERCENTILES.values())]
    return table(head, lines) if lines else ""


def _median(rounds: Rounds, figure: str) -> float:
    return median(one[figure] for one in rounds)


def _runs(found: Found) -> dict[tuple[str, str], list[Mapping[str, Rounds]]]:
    """Index the results of the separate runs by row and operation, in the order of `ROWS`."""
    runs: dict[tuple[str, str], list[Mapping[str, Rounds]]] = {}
    for row in sorted(found["rows"], key=lambda row: list(ROWS).index(row["row"])):
        runs.setdefault((row["row"], row["operation"]), []).append(row["stores"])
    return runs


def _by_name(found: Found) -> dict[tuple[str, str], Mapping[str, Rounds]]:
    """Like `_runs`, but concatenate the rounds of all runs."""
    return {
        key: {store: [one for run in runs for one in run[store]] for store in runs[0]}
        for key, runs in _runs(found).items()
    }


def _cells(stores: Mapping[str, Rounds]) -> Iterator[str]:
    for rounds in stores.values():
        client = median(one["cpu_us"]["client"] for one in rounds)
        servers = median(sum(one["cpu_us"].values()) - one["cpu_us"]["client"] for one in rounds)
        yield _rate(rounds)
        yield from (f"{median(one[name] for one in rounds):.2f}" for name in ("p50_ms", "p99_ms"))
        yield f"{servers:,.0f} ({client:,.0f})"
    if ETCD in stores:
        yield spread(_ratios(stores[OURS], stores[ETCD]))


def _generator_load(found: Found) -> str:
    """Report the CPU usage of the single-threaded generators, and flag possible bottlenecks."""
    cores = {
        f"{store}, {operation}s, {ROWS[name].title}": median(
            one["cpu_us"]["client"] * one["per_second"] / 1e6 for one in rounds
        )
        for (name, operation), stores in _by_name(found).items()
        for store, rounds in stores.items()
        if name in SINGLE_THREADED and (name, store) != ("pipelined", OURS)
    }
    text = f"wrk and the gRPC generator used at most {max(cores.values()):.0%} of one core."
    if busy := [where for where, used in cores.items() if used > BUSY_CORES]:
        text += f" **The generator may have limited these rates:** {'; '.join(busy)}."
    return text + "\n"


def _protection_table(found: Found) -> str:
    rows = {key: runs[0] for key, runs in _runs(found).items()}  # Only the first run has TLS.
    lines = []
    for (name, operation), stores in rows.items():
        if (plain := ROWS[name].protects) is not None:
            shares = (spread(_ratios(stores[s], rows[plain, operation][s])) for s in (OURS, ETCD))
            lines.append((f"{ROWS[plain].title}, {operation}s", *shares))
    return table(("Load", OURS, ETCD), lines)


def _rate(rounds: Rounds) -> str:
    return f"{median(one['per_second'] for one in rounds):,.0f}"


def _ratios(ours: Rounds, theirs: Rounds) -> list[float]:
    return ratio(ours, theirs, "per_second")
