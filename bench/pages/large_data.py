"""The section on loading and operating large data sets."""

from collections.abc import Iterator, Sequence
from typing import Final

from bench.large_data import clients, dataset, experiment, figures
from bench.pages.tables import Found, Section, table
from bench.reports import TARGET_SECONDS

EFFECTS: Final = ("Longest call, s", "Failures", "Unplanned elections", "Memory, MB")

METHOD: Final = f"""\
A loader writes incompressible values in key order, and then overwrites all of them three times: in
random order, in key order and in random order again. A batch has {dataset.BATCH_KEYS_MAX:,} keys or
{dataset.BATCH_BYTES_MAX // 10**6} MB, whichever is less. shardkv gets one `put_many` call at a
time. etcd gets {experiment.ETCD_BATCHES} batches at a time, as the largest transactions that it
accepts, and starts compacting its history before each overwrite.  Each run was made once.
"""
COLUMNS: Final = f"""\
During every step, a light client in another process alternates small puts and gets, with pauses of
{clients.LIGHT_PAUSE_SECONDS * 1000:.0f} ms. *Longest call* is its slowest one, and *failures* are
its failed calls plus the loader's failed batches. *Memory* is the peak anonymous memory of any
node. *Written per byte*
is the most that any node wrote to disk during the step, divided by the size of the values.
"""
OPERATIONS: Final = f"""\
These steps follow in order, on the same data and without clearing the page cache. From *restart* to
*delete*, the loader overwrites random keys at up to {experiment.WRITE_MB_PER_SECOND:g} MB/s. A cell
shows the seconds per gigabyte of values and, in parentheses, the light client's longest call in
seconds. Any failures and unplanned elections follow. The times include fixed costs, which weigh
more in small runs. A backup's default `--rate` and the default
[move budget](operations.md#speed-up-a-move) are lower than those used here.
"""
STEP_TEXTS: Final = {
    "idle": f"Up to {experiment.IDLE_SECONDS:g} s without the loader. The cell shows disk usage",
    "restart": f"A follower is killed and stays down for {experiment.DOWN_SECONDS:g} s. The time "
    "is from its start until it has verified its data and caught up",
    "replace": "A follower is killed, and `ctl replace` moves its replicas to a new node",
    "add": "A fourth node joins with `ctl move-budget 100`. The time is from its first replica "
    "until the shards are balanced",
    "backup": f"`shardkv backup --rate {experiment.BACKUP_MIB_PER_SECOND}`",
    "export": "`shardkv export` of all of the loader's keys",
    "expire": f"Another tenth of the data is written with a TTL of {clients.TTL_SECONDS} s, and "
    "expires",
    "delete": "`delete_prefix` of a quarter of the keys",
    "read": "Every key is read, and compared with its last write or delete",
    "restore": "`shardkv restore` of a new backup, until its three nodes are ready. Every key is "
    "then checked",
}


def large_data(found: Found) -> Section:
    runs = sorted(found["runs"], key=lambda run: (*_load_of(run), run["system"]))
    yield "## Large data sets\n"
    yield from (METHOD, COLUMNS)
    yield from _largest(runs)
    yield table(
        ("Run", "Step", "MB/s", "Relative to etcd", "Written per byte", *EFFECTS),
        [row for run in runs for row in _titled(run, _write_rows(run, runs))],
        left=2,
    )
    yield from _growth(runs)
    yield "### Time per gigabyte\n"
    yield OPERATIONS
    operated = [run for run in runs if run["steps"].keys() & STEP_TEXTS.keys()]
    yield table(
        ("Step", "What is measured", *map(_title, operated)),
        [
            (name, text, *(_operation_cell(run, name) for run in operated))
            for name, text in STEP_TEXTS.items()
            if any(name in run["steps"] for run in operated)
        ],
        left=2,
    )
    for run in runs:
        for name, step in run["steps"].items():
            if "error" in step:
                yield f"**Failed:** {_title(run)}, {name}: {step['error']}\n"


def reports(found: Found) -> Section:
    options = found["about"]["options"]
    yield "## Counts, sizes and verification\n"
    yield (
        f"Each command runs once on {options['keys']:,} keys of {options['value_bytes']:,} bytes, "
        "in one group whose files are in the page cache. The time includes starting the command. "
        "The latencies are those of the light client above.\n"
    )
    yield table(
        ("Command", "Seconds", "Client's calls/s", "p99, ms", "Longest call, ms"),
        [
            [
                f"`{name}`" if name in TARGET_SECONDS else name,
                f"{step['seconds']:.1f}" if name in TARGET_SECONDS else "",
                *(f"{step[key]:.0f}" for key in ("calls_per_second", "p99_ms", "max_ms")),
            ]
            for name, step in found["steps"].items()
        ],
    )


def _load_of(run: Found) -> tuple[bool, bool, int, int]:
    return run["method"] == "put", run.get("tls", False), run["value_bytes"], run["megabytes"]


def _title(run: Found) -> str:
    method = ", plain puts" if run["method"] == "put" else ""
    tls = " with TLS" if run.get("tls") else ""
    size = f"{run['megabytes'] / 1000:g} GB of {run['value_bytes']:,} B"
    return f"{run['system']}{tls}, {size}{method}"


def _titled(run: Found, rows: Iterator[list[str]]) -> list[list[str]]:
    return [["" if number else _title(run), *row] for number, row in enumerate(rows)]


def _largest(runs: Sequence[Found]) -> Section:
    sizes = [
        run["megabytes"]
        for run in runs
        if run["system"] == "shardkv" and "error" not in run["steps"]["load"]
    ]
    if sizes:
        yield f"The largest load that a cluster completed here is {max(sizes) / 1000:g} GB.\n"


def _effects(step: Found) -> list[str]:
    if "calls" not in step:
        return [""] * len(EFFECTS)
    unplanned = max(0, step["elections"] - step["planned_transfers"])
    return [
        f"{step['longest_call_seconds']:.2f}",
        str(figures.failures(step)),
        str(unplanned),
        f"{step['memory_mb']:,.0f}",
    ]


def _etcd_ratio(run: Found, name: str, runs: Sequence[Found]) -> float | None:
    """Compare a cluster's step with the newest of etcd's that had the same load."""
    if run["system"] != "shardkv":
        return None
    for other in reversed(runs):
        if other["system"] == "etcd" and _load_of(other) == _load_of(run):
            theirs = other["steps"].get(name)
            if theirs is not None and "error" not in theirs:
                return figures.rate(run["steps"][name]) / figures.rate(theirs)
    return None


def _write_rows(run: Found, runs: Sequence[Found]) -> Iterator[list[str]]:
    for name, step in run["steps"].items():
        if name in STEP_TEXTS:
            continue
        if "error" in step:
            yield [name, "**failed**", "", "", *_effects(step)]
            continue
        ratio = _etcd_ratio(run, name, runs)
        yield [
            name,
            f"{figures.rate(step):.1f}",
            "" if ratio is None else f"{ratio:.2f}",
            f"{figures.write_amplification(step):.1f}",
            *_effects(step),
        ]


def _growth(runs: Sequence[Found]) -> Section:
    for run in runs:
        ratio = figures.last_gigabyte_ratio(run["steps"]["load"])
        if ratio is not None and run["system"] != "etcd":
            yield (
                f"In the run *{_title(run)}*, the last gigabyte loaded at {ratio:.2f} times the "
                "rate of the first.\n"
            )


def _operation_cell(run: Found, name: str) -> str:
    step = run["steps"].get(name)
    if step is None:
        return ""
    if "error" in step:
        return "**failed**"
    if name == "idle":
        figure = f"{step['disk_ratio']:.2f} times the live data"
    else:
        figure = f"{step['seconds'] * 1000 / run['megabytes']:,.0f}"
    longest_call, failures, elections, _ = _effects(step)
    counts = {"failures": failures, "elections": elections}
    notable = [f"{title}: {count}" for title, count in counts.items() if count != "0"]
    return ", ".join([f"{figure} ({longest_call})", *notable])
