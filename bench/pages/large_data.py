"""The section on loading and operating large data sets."""

from collections.abc import Iterator, Sequence
from typing import Final

from bench.large_data import clients, dataset, experiment, figures
from bench.pages.tables import Found, Section, table
from bench.reports import TARGET_SECONDS

EFFECTS: Final = ("Longest call, s", "Failures", "Elections", "Memory, MB")

METHOD: Final = f"""\
A loader writes incompressible values in key order, and then overwrites all of them three times: in
random order, in key order and in random order again. A batch has {dataset.BATCH_KEYS_MAX:,} keys or
{dataset.BATCH_BYTES_MAX // 10**6} MB, whichever is less. shardkv gets one `put_many` call at a
time. etcd gets {experiment.ETCD_BATCHES} batches at a time, as the largest transactions that it
accepts, and starts compacting its history before each overwrite. With plain puts, both get
{clients.PUT_CALLERS} at a time. Each run was made once.
"""
COLUMNS: Final = f"""\
During every step, a light client in another process alternates small puts and gets, with pauses of
{clients.LIGHT_PAUSE_SECONDS * 1000:.0f} ms. *Longest call* is its slowest one, and *failures* are
its failed calls plus the loader's failed batches. *Memory* is the peak anonymous memory of any
node; for an embedded store, it includes both clients, which run in its process. *Written per byte*
is the most that any node wrote to disk during the step, divided by the size of the values.
"""
TARGETS: Final = f"""\
**Bold figures miss a target.** In every step, the targets are no call over
{figures.CALL_SECONDS_MAX:g} s, no failure, no unplanned election and at most
{figures.MEMORY_MB_MAX} MB of memory. A cluster should load {figures.TARGET_VALUE_BYTES:,}-byte
values with `put_many` at {figures.ETCD_RATIO_MIN} times etcd's rate or more, and write at most
{figures.AMPLIFICATION_MAX:g} bytes per byte. A node should catch up with at most one snapshot, and
an idle node's disk should hold at most {figures.DISK_RATIO_MAX:g} times the live data.
"""
OPERATIONS: Final = f"""\
These steps follow in order, on the same data and without clearing the page cache. From *restart* to
*delete*, the loader overwrites random keys at up to {experiment.WRITE_MB_PER_SECOND:g} MB/s. A cell
shows the seconds per gigabyte of values and, in parentheses, the light client's longest call in
seconds. Any other missed target follows in bold. The times include fixed costs, which weigh more in
small runs. A backup's default `--rate` and the default [move budget](operations.md#speed-up-a-move)
are lower than those used here. Compare only columns from one machine.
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
    "delete": "`delete_prefix` of a quarter of the keys",
    "read": "Every key is read, and compared with its last write or delete",
}


def large_data(found: Found) -> Section:
    runs = sorted(found["runs"], key=lambda run: (*_load_of(run), run["system"]))
    yield "## Large data sets\n"
    yield from (METHOD, COLUMNS, TARGETS)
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
        ("Command", "Seconds", "Target, s", "Client's calls/s", "p99, ms", "Longest call, ms"),
        [
            [
                f"`{name}`" if name in TARGET_SECONDS else name,
                f"{step['seconds']:.1f}" if name in TARGET_SECONDS else "",
                str(TARGET_SECONDS.get(name, "")),
                *(f"{step[key]:.0f}" for key in ("calls_per_second", "p99_ms", "max_ms")),
            ]
            for name, step in found["steps"].items()
        ],
    )


def _load_of(run: Found) -> tuple[bool, int, int]:
    return run["method"] == "put", run["value_bytes"], run["megabytes"]


def _title(run: Found) -> str:
    method = ", plain puts" if run["method"] == "put" else ""
    return f"{run['system']}, {run['megabytes'] / 1000:g} GB of {run['value_bytes']:,} B{method}"


def _titled(run: Found, rows: Iterator[list[str]]) -> list[list[str]]:
    return [["" if number else _title(run), *row] for number, row in enumerate(rows)]


def _marked(text: str, is_missed: bool) -> str:
    return f"**{text}**" if is_missed else text


def _largest(runs: Sequence[Found]) -> Section:
    sizes = [
        run["megabytes"]
        for run in runs
        if run["system"] == "shardkv" and "error" not in run["steps"]["load"]
    ]
    if sizes:
        yield f"The largest load that a cluster completed here is {max(sizes) / 1000:g} GB.\n"


def _effects(run: Found, step: Found) -> list[str]:
    if "calls" not in step:
        return [""] * len(EFFECTS)
    longest, memory = step["longest_call_seconds"], step["memory_mb"]
    failures = sum(step["failed_calls"].values()) + sum(step["failed_batches"].values())
    elections = step["elections"]
    planned = min(elections, step["planned_transfers"])
    cells = (
        (f"{longest:.2f}", longest > figures.CALL_SECONDS_MAX),
        (str(failures), failures > 0),
        (f"{elections} ({planned} planned)" if planned else str(elections), elections > planned),
        (f"{memory:,.0f}", memory > figures.MEMORY_MB_MAX),
    )
    return [_marked(text, is_missed and run["system"] != "etcd") for text, is_missed in cells]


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
    targeted = ("shardkv", "put_many", figures.TARGET_VALUE_BYTES, "load")
    for name, step in run["steps"].items():
        if name in STEP_TEXTS:
            continue
        if "error" in step:
            yield [name, "**failed**", "", "", *_effects(run, step)]
            continue
        has_targets = (run["system"], run["method"], run["value_bytes"], name) == targeted
        written, relative = figures.write_amplification(step), ""
        if (ratio := _etcd_ratio(run, name, runs)) is not None:
            relative = _marked(f"{ratio:.2f}", has_targets and ratio < figures.ETCD_RATIO_MIN)
        yield [
            name,
            f"{figures.rate(step):.1f}",
            relative,
            _marked(f"{written:.1f}", has_targets and written > figures.AMPLIFICATION_MAX),
            *_effects(run, step),
        ]


def _growth(runs: Sequence[Found]) -> Section:
    for run in runs:
        gigabytes = run["steps"]["load"].get("gigabytes", [])
        if len(gigabytes) <= 2 or run["system"] == "etcd":
            continue
        ratio = gigabytes[0]["seconds"] / gigabytes[-1]["seconds"]
        shown = _marked(f"{ratio:.2f}", ratio < figures.LAST_GIGABYTE_RATIO_MIN)
        yield (
            f"In the run *{_title(run)}*, the last gigabyte loaded at {shown} times the rate of "
            f"the first. The target is at least {figures.LAST_GIGABYTE_RATIO_MIN}.\n"
        )


def _operation_cell(run: Found, name: str) -> str:
    step = run["steps"].get(name)
    if step is None:
        return ""
    if "error" in step:
        return "**failed**"
    if name == "idle":
        ratio = step["disk_ratio"]
        figure = _marked(f"{ratio:.2f} times the live data", ratio > figures.DISK_RATIO_MAX)
    else:
        figure = f"{step['seconds'] * 1000 / run['megabytes']:,.0f}"
    longest_call, *effects = _effects(run, step)
    missed = [
        f"{title}: {effect}"
        for title, effect in zip(("failures", "elections", "MB of memory"), effects, strict=True)
        if effect.startswith("**")
    ]
    if name in ("restart", "replace") and step["snapshots"] > 1:
        missed.append(f"**{step['snapshots']} snapshots**")
    return ", ".join([f"{figure} ({longest_call})", *missed])
