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
from bench.elections import (
    BUSY_PROCESSES_PER_CORE,
    DELAY_SECONDS,
    PAUSE_INTERVAL_SECONDS,
    PAUSE_SECONDS,
)
from bench.failover import ETCD_TIMEOUT_SECONDS, HANG, KILL, POWER_LOSS
from bench.measuring import median
from bench.pages.tables import Found, Section, ratio, span, spread, table
from bench.stores import ETCD, KEYS, OURS, VALUE_BYTES

TITLES: Final = {"put": "Puts", "get": "Linearizable gets"}
FAULT_TITLES: Final = {KILL: "is killed", HANG: "hangs", POWER_LOSS: "loses power"}
BUSY_CORES: Final = 0.8
"""A single-threaded load generator that uses more of a core than this may limit the rate."""
SINGLE_THREADED: Final = ("http32", "http32-tls", "grpc32", "pipelined")
UNLISTED_ROWS: Final = ("http32-tls", "delay-leases")
"""Rows that the page's tables of rates omit, because another row or table shows the same effect."""
PERCENTILES: Final = {"p50_ms": "p50", "p99_ms": "p99"}
MORE_CORES: Final = (
    "Expect etcd to gain on machines with more cores: an etcd node can use them all, while a "
    "shardkv node uses little more than one.\n"
)

Rounds = Sequence[Mapping[str, Any]]


def clients(found: Found) -> Section:
    options = found["about"]["options"]
    yield "## Puts and gets\n"
    yield (
        f"Each store has one Raft group and {KEYS:,} keys with {VALUE_BYTES}-byte values. Both "
        "call fsync before they acknowledge a write, and both serve linearizable reads. Every "
        "client picks keys at random and sends its next request when the last one returns.\n"
    )
    yield (
        "Each row warms up new clusters and then measures the stores alternately, in "
        f"{options['rounds']} rounds of {options['seconds']} s. The README's rows are measured in "
        f"{options['runs']} such runs, minutes apart. Figures are medians over all rounds, and "
        "ratios compare rates within a round. CPU is the servers' CPU time per operation, with "
        "the clients' in parentheses.\n"
    )
    yield from tables(
        {**found, "rows": [r for r in found["rows"] if r["row"] not in UNLISTED_ROWS]}
    )
    for problem in problems(found):
        yield f"**Warning:** {problem}.\n"
    for name, reason in found.get("skipped", {}).items():
        yield f"**Not measured:** {ROWS[name].title}: {reason}.\n"
    yield "### Where etcd wins\n"
    yield etcd_wins(found)
    yield MORE_CORES
    yield "### Workloads\n"
    yield (
        "**Processes** have one blocking call in flight each, as under gunicorn or Celery, and "
        "**threads** share one client. These rows compare client libraries as well as servers: "
        f"`shardkv.connect` with {_etcd_client(found)}, the fastest etcd client of those tried. "
        "etcd's clients always connect to its leader.\n"
    )
    yield (
        "**HTTP and gRPC** send the same load to each store's leader. HTTP uses wrk, with JSON on "
        "keep-alive connections. wrk corrects for coordinated omission, so a stall raises its p99 "
        "more than that of other rows. The gRPC generator writes HTTP/2 frames directly, with one "
        "unary call in flight per connection.\n"
    )
    yield (
        "**asyncio** is a pipelined load, which independent clients do not generate. `shardkv "
        "bench` batches concurrent operations into one request. etcd gets the gRPC generator on "
        "one connection, which was faster than its Python clients.\n"
    )
    yield from _method(found)
    yield _generator_load(found)
    yield "### Cost of TLS and authentication\n"
    yield (
        "With TLS on all ports, and a token of a user who is limited to one prefix, the loads of "
        f"32 processes or HTTP connections keep {_protected_share(found, OURS)} of their "
        f"throughput on shardkv, and {_protected_share(found, ETCD)} on etcd.\n"
    )


def tables(found: Found) -> Section:
    """Yield a table for each measured operation, and the range of memory use."""
    stores = (OURS, ETCD) if ETCD in found else (OURS,)
    head = ["Load"]
    for store in stores:
        head += [f"{store} ops/s", "p99 ms", "CPU µs"]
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
    if not rows:
        return
    yield "### Memory\n"
    ranges = []
    for store in stores:
        peaks: dict[str, float] = {}
        for (name, _), row in rows.items():
            peaks[name] = max(peaks.get(name, 0.0), *(one["memory_mb"] for one in row[store]))
        ranges.append(f"{span(list(peaks.values()), '.0f')} MB for {store}")
    yield (
        "Depending on the load, the largest node's anonymous resident memory reached "
        f"{' and '.join(ranges)}. This excludes mapped files.\n"
    )


def failover(found: Found) -> Section:
    yield "## Failover\n"
    yield (
        "One blocking client writes continuously while the leader fails. The outage is the longest "
        "gap between two acknowledged writes, with default election timeouts. A hang is `SIGSTOP`, "
        "and a power loss also drops the node's packets. shardkv's client retries by itself. "
        "etcd's does not, so the benchmark connects it to a surviving node and retries each call "
        f"that fails or takes {ETCD_TIMEOUT_SECONDS * 1000:.0f} ms.\n"
    )
    yield outage_table(found)


def outage_table(found: Found) -> str:
    lines = []
    for fault, title in FAULT_TITLES.items():
        for store in found["stores"]:
            if trials := _trials(found, store, fault):
                seconds = [trial["seconds"] for trial in trials]
                times = (f"{value:.2f}" for value in (median(seconds), max(seconds)))
                errors = sum(trial["errors"] for trial in trials)
                lines.append((title, store, len(trials), *times, errors))
    head = ("The leader", "Store", "Trials", "Median outage, s", "Worst, s", "Failed calls")
    return table(head, lines)


def _trials(found: Found, store: str, fault: str) -> list[Found]:
    """Return a store's trials of one fault. Results that name no fault are kills."""
    return [trial for trial in found["stores"][store] if trial.get("fault", KILL) == fault]


def _outage_sentence(found: Found) -> str:
    ours, theirs = (_median(_trials(found, store, KILL), "seconds") for store in (OURS, ETCD))
    return f"After the leader is killed, writes resume in {ours:.1f} s (etcd: {theirs:.1f} s)."


def elections(found: Found) -> Section:
    descriptions = {
        "overloaded": f"Bulk writes, and {BUSY_PROCESSES_PER_CORE} busy processes per core",
        "distant": (
            f"{DELAY_SECONDS * 1000:.0f} ms each way between nodes; the leader pauses for "
            f"{PAUSE_SECONDS:g} s every {PAUSE_INTERVAL_SECONDS:g} s"
        ),
    }
    yield (
        "A leader that is only busy or far away should stay in place. Each of these conditions "
        f"lasted {found['about']['options']['seconds']} s:\n"
    )
    lines = [
        (descriptions[name], f"{result['writes']:,}", result["elections"])
        for name, result in found["scenarios"].items()
    ]
    yield table(("Condition", "Keys written", "Elections"), lines)


def readme(loads: Found, outages: Found) -> Section:
    """Yield the generated part of the README's section on speed."""
    runs = _runs(loads)
    yield (
        "With many concurrent clients, three nodes reach these rates "
        f"(shardkv {loads['about']['version']}; "
        f"etcd {loads[ETCD]}). Here a higher ratio is better, and each range spans "
        f"{loads['about']['options']['runs']} runs:\n"
    )
    lines = []
    for name in HEADLINE_ROWS:
        cells = [ROWS[name].title]
        for operation in OPERATIONS:
            rates = [_median(run[OURS], "per_second") for run in runs[name, operation]]
            ratios = [median(_ratios(run[OURS], run[ETCD])) for run in runs[name, operation]]
            cells += [span([round(rate, -1) for rate in rates], ",.0f"), span(ratios, ".1f")]
        lines.append(cells)
    yield table(("Load", "Puts/s", "Ratio to etcd", "Gets/s", "Ratio to etcd"), lines)
    yield f"{_outage_sentence(outages)}\n"
    if loads["about"]["load_before"] > loads["about"]["cores"]:
        yield "**Warning:** the machine was busy with other work, so the figures are unreliable.\n"
    if problems(loads):
        yield "**Warning:** this run had problems, which the performance page lists.\n"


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
            lost = [f"{operation}s"] if share < 1 else []
        if lost:
            wins.setdefault(ROWS[name].title, []).extend(lost)
    listed = [f"- {title}: {', '.join(lost)}\n" for title, lost in wins.items()]
    return "".join(listed) or "etcd won no row of this run.\n"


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
    """Explain the setup of the rows that model a deployment."""
    measured = {row["row"] for row in found["rows"]}
    if "p16-quota" in measured:
        yield (
            f"**CPU quota:** a cgroup limits every node to {ROWS['p16-quota'].node_cores:.0%} of "
            f"a core in each {PERIOD_US / 1000:g} ms. As on separate machines, the leader cannot "
            "borrow CPU time from its followers.\n"
        )
    if "p32-indirect" in measured:
        yield (
            "**`direct_connections: false`** sends everything over gRPC, as when a firewall "
            "blocks the direct ports.\n"
        )
    if "p1-leases" in measured:
        yield (
            "**`read_leases: true`** serves gets under a [read lease](data-model.md#read-leases), "
            "which assumes bounded clock drift. etcd still confirms each read with a quorum.\n"
        )
    if "delay" in measured:
        yield (
            f"**Fixed arrival rate:** {PACED_PROCESSES} processes take turns to send "
            f"{ARRIVALS_PER_SECOND} evenly spaced requests per second, in rounds "
            f"{OPEN_LOOP_STRETCH} times as long. Latency counts from a request's scheduled time. "
            f"A TCP proxy on the same machine delays traffic between nodes by {PEER_DELAY_MS} ms "
            "in each direction.\n"
        )
    if any(ROWS[name].capacity_share for name in measured):
        yield (
            f"**Capacity** is the rate of puts that {LOADED_PROCESSES} processes reach on shardkv "
            "with that delay. Both stores are offered a share of it. A store that completes fewer "
            "requests is overloaded, and its latency grows throughout the round.\n"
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
        yield f"{_median(rounds, 'p99_ms'):.1f}"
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


def _protected_share(found: Found, store: str) -> str:
    """Return the range of the shares of its throughput that a load keeps with TLS and a token."""
    rows = _by_name(found)
    shares = []
    for (name, operation), stores in rows.items():
        if (plain := ROWS[name].protects) is not None:
            # A row that the README does not show is measured only in the first run.
            same_rounds = rows[plain, operation][store][: len(stores[store])]
            shares.append(median(_ratios(stores[store], same_rounds)))
    return span(shares, ".0%")


def _rate(rounds: Rounds) -> str:
    return f"{median(one['per_second'] for one in rounds):,.0f}"


def _ratios(ours: Rounds, theirs: Rounds) -> list[float]:
    return ratio(ours, theirs, "per_second")
