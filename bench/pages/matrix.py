"""The tables of `bench.matrix`: for the terminal, the performance page and the README."""

from collections import defaultdict
from collections.abc import Sequence
from typing import Final

from bench.matrix import summary
from bench.matrix.dataset import BULK_KEYS_MAX, DATA_BYTES_MAX, USUAL_SIZE, Size
from bench.matrix.job import Job
from bench.matrix.jobs import KEY_JOBS, RECORD_JOBS, REDIS_JOBS
from bench.matrix.rounds import Cell
from bench.matrix.sides import STORES
from bench.pages.tables import Found, Section, table

EXTREMES: Final = 3
"""How many of the best and of the worst jobs are named."""
_CELLS: Final = (
    "A cell shows shardkv's microseconds per call, or per unit, with {}. The ratio to the peer's "
    "time is in parentheses."
)


def matrix(found: Found) -> Section:
    runs = found["runs"]
    yield "## Every feature beside its peer\n"
    yield (
        "Each job does one task through the interface that users call, and verifies its result. "
        "A *ratio* is shardkv's elapsed time divided by the peer's, so **lower is better**. One "
        "blocking client does the work, unless the job's name says otherwise. This table has the "
        "geometric mean of the ratios of all jobs:\n"
    )
    yield from conclusions(runs)
    yield "### All jobs\n"
    main = _main_runs(runs)
    yield (
        f"{_CELLS.format(_size(main[0]))} Jobs that cannot be repeated, such as loads, vary by up "
        "to two times. The jobs on records are in the [comparison](comparison.md#records).\n"
    )
    yield from _jobs(KEY_JOBS, main)
    yield from _jobs(REDIS_JOBS, main)
    yield "### How the peers do the jobs\n"
    yield (
        "- **etcd** has three members, like shardkv's cluster, and is called at its leader through "
        "generated gRPC stubs.\n  Bulk jobs pipeline transactions of 128 operations. The client "
        "maintains indexes, with a copy of the record in each entry.\n  A migration compares each "
        "record's revision, and a queue's keys start with the time at which the job is visible.\n"
        "- **sqlite3** has `WITHOUT ROWID` tables, `journal_mode=WAL` and `synchronous=FULL`. "
        "Records are JSON with expression\n  indexes, and asyncio calls go to a thread, as in "
        "aiosqlite. A migration and a claim are each one `UPDATE`.\n"
        "- **PostgreSQL** is a primary with two standbys, and a commit waits for one of them. It "
        "has default settings and a column\n  for each field, and is called through psycopg on a "
        "Unix socket. Loads use `COPY`, and a claim uses `SKIP LOCKED`.\n"
        "- **Redis** is one server with `appendfsync always` and no replicas, whereas the gateway "
        "has three nodes behind it.\n"
    )
    yield (
        "The stores take turns at each job, for a warm-up and three rounds of 0.2 s, and figures "
        "are medians. Slow calls get fewer rounds, and one that exceeds 1 s is timed only once. "
        f"Values total at most {DATA_BYTES_MAX / 1e6:.0f} MB. Records, queues and "
        f"collections have at most {BULK_KEYS_MAX:,} entries, as do imports and bulk deletes, "
        "however large the store is. Records are padded to the value size, but take at least 100 "
        "bytes. The large file has 1 KiB for each such entry.\n"
    )


def records(found: Found) -> Section:
    """Yield the table of the comparison page."""
    main = _main_runs(found["runs"])
    yield (
        f"{_CELLS.format(_size(main[0]))} Above 1, the peer is faster. "
        "[Performance](performance.md#how-the-peers-do-the-jobs) has the method.\n"
    )
    yield from _jobs(RECORD_JOBS, main)


def _jobs(jobs: Sequence[Job], runs: Sequence[Found]) -> Section:
    shown = [run for run in runs if any(job.name in run["rows"] for job in jobs)]
    lines = [
        (
            _code(job.name.removeprefix("records: ")),
            *(_time_and_ratio(run["rows"].get(job.name)) for run in shown),
        )
        for job in jobs
    ]
    if shown:
        yield table(("Job", *map(_title, shown)), lines)


def conclusions(runs: Sequence[Found]) -> Section:
    """Yield the geometric means, and the best and worst jobs."""
    if not (compared := [run for run in runs if summary.ranked(run)]):
        return
    yield _means(compared)
    main = _main_runs(compared)
    yield f"These are the best and the worst jobs with {_size(main[0])}:\n"
    lines = [(_title(run), _faster(run), *_extremes(run, EXTREMES)) for run in main]
    yield table(("Store", "Faster in", "Best ratios", "Worst ratios"), lines, left=4)


def readme(found: Found) -> Section:
    main = _main_runs(found["runs"])
    yield (
        f"The table compares elapsed times over every feature, with {_size(main[0])} on "
        f"{main[0]['about']['cores']} cores. Every write is synced to disk. A ratio below 1 means "
        "that shardkv is faster.\n"
    )
    lines = [
        (_title(run), _figure(summary.mean_ratio(run)), _faster(run), *_extremes(run, 2))
        for run in main
    ]
    yield table(("Store", "Geometric mean", "Faster in", "Best", "Worst"), lines, left=5)


def progress_head(size: Size, sides: Sequence[str]) -> str:
    title = f"{size.keys:,} keys of {size.value_bytes:,} bytes: elapsed / CPU µs (ratio)"
    return table((title, *sides), []).rstrip()


def progress(job: str, cells: Sequence[Cell | None]) -> str:
    texts = (
        f"{_figure(cell.us)} / {_figure(cell.cpu_us)}{_in_parentheses(cell.ratio)}" if cell else ""
        for cell in cells
    )
    return f"| {job} | {' | '.join(texts)} |"


def _means(runs: Sequence[Found]) -> str:
    sizes = sorted({_size_key(run) for run in runs})
    lines: dict[str, dict[tuple[int, int], str]] = defaultdict(dict)
    for run in _in_order(runs):
        lines[_title(run)][_size_key(run)] = _figure(summary.mean_ratio(run))
    return table(
        ("Keys × bytes", *(f"{keys:,} × {value_bytes:,}" for value_bytes, keys in sizes)),  # noqa: RUF001
        [(title, *(means.get(size, "") for size in sizes)) for title, means in lines.items()],
    )


def growing_costs(runs: Sequence[Found]) -> Section:
    if len({(run["store"], run["value_bytes"]) for run in runs}) == len(runs):
        return  # No store was measured with two numbers of keys.
    lines: dict[tuple[str, str, str], list[str]] = defaultdict(list)
    for one in summary.growth(runs):
        step = f"{one.small_keys:,} to {one.large_keys:,}"
        lines[_code(one.job), one.cost, step].append(f"{one.store} {_figure(one.factor)}")
    if not lines:
        yield "No job's time or memory per unit doubles from one number of keys to the next.\n"
        return
    yield "These jobs need more than twice the time or memory per unit in a larger store:\n"
    rows = [(*key, ", ".join(factors)) for key, factors in sorted(lines.items())]
    yield table(("Job", "Cost", "Keys", "Factor"), rows, left=4)


def _main_runs(runs: Sequence[Found]) -> list[Found]:
    """Return the runs of the usual size or, if there are none, those with the most keys."""
    sizes = [(run["keys"], run["value_bytes"]) for run in runs]
    main = USUAL_SIZE if USUAL_SIZE in sizes else max(sizes)
    return _in_order([run for run, size in zip(runs, sizes, strict=True) if size == main])


def _in_order(runs: Sequence[Found]) -> list[Found]:
    return sorted(runs, key=lambda run: list(STORES).index(run["store"].split()[0]))


def _title(run: Found) -> str:
    """Name a run's store and peer. The store's name has a suffix if it is a baseline."""
    name, space, suffix = run["store"].partition(" ")
    return f"{STORES[name].title}{space}{suffix} against {STORES[name].peer}"


def _size_key(run: Found) -> tuple[int, int]:
    return run["value_bytes"], run["keys"]


def _size(run: Found) -> str:
    return f"{run['keys']:,} keys of {run['value_bytes']:,} bytes"


def _faster(run: Found) -> str:
    ranked = summary.ranked(run)
    return f"{sum(ratio < 1 for _, ratio in ranked)} of {len(ranked)} jobs"


def _extremes(run: Found, count: int) -> tuple[str, str]:
    named = [
        f"{_figure(ratio)} {_code(job.partition(', per ')[0])}"
        for job, ratio in summary.ranked(run)
    ]
    return "<br>".join(named[:count]), "<br>".join(named[::-1][:count])


def _code(job: str) -> str:
    return f"`{job}`"


def _time_and_ratio(row: Found | None) -> str:
    return "" if row is None else _figure(row["us"]) + _in_parentheses(row["ratio"])


def _in_parentheses(ratio: float | None) -> str:
    return "" if ratio is None else f" ({_figure(ratio)})"


def _figure(value: float) -> str:
    return f"{value:,.0f}" if value >= 10 else f"{value:.1f}" if value >= 1 else f"{value:.2f}"
