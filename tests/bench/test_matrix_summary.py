"""Tests for the matrix's selection of jobs and sizes, and for the conclusions from its results."""

from typing import Any

import pytest

from bench.matrix import summary
from bench.matrix.__main__ import parse, sizes
from bench.matrix.job import with_prerequisites
from bench.matrix.jobs import STORE_JOBS
from bench.matrix.summary import Growth
from bench.pages import matrix as page


def row(**changes: float | None) -> dict[str, float | None]:
    return {"units": 1, "us": 10.0, "cpu_us": 10.0, "megabytes": 0.0, "ratio": 1.0, **changes}


def run(keys: int, store: str = "embedded", value_bytes: int = 100, **rows: Any) -> dict[str, Any]:
    return {"store": store, "keys": keys, "value_bytes": value_bytes, "rows": rows}


def test_conclusions_give_the_mean_and_extremes_of_the_jobs_that_the_peer_did() -> None:
    ratios = {"a": 4.0, "b": 0.25, "c": 64.0, "d": 0.25, "e": 2.0, "watch": None}
    found = run(1000, **{job: row(ratio=ratio) for job, ratio in ratios.items()})

    means, _, extremes = page.conclusions([found])

    assert means.splitlines()[2:] == ["| Embedded against sqlite3 | 2.0 |"]
    assert extremes.splitlines()[2:] == [
        "| Embedded against sqlite3 | 2 of 5 jobs "
        "| 0.25 `b`<br>0.25 `d`<br>2.0 `e` | 64 `c`<br>4.0 `a`<br>2.0 `e` |"
    ]


@pytest.mark.parametrize(
    ("before", "after", "grown"),
    [
        (row(), row(us=30.0, cpu_us=40.0), [("time", 3.0)]),
        (row(), row(us=20.0, cpu_us=20.0), []),
        (row(), row(us=90.0), []),
        (row(), row(cpu_us=90.0), []),
        (row(megabytes=-3.0), row(megabytes=50.0), [("memory", 50.0)]),
        (row(), row(megabytes=20.0), []),
        (row(units=1000, megabytes=2.0), row(units=100_000, megabytes=200.0), []),
    ],
)
def test_growth_is_per_unit_and_ignores_noise(
    before: Any, after: Any, grown: list[tuple[str, float]]
) -> None:
    found = summary.growth([run(100_000, job=after), run(1000, job=before)])

    assert list(found) == [Growth("embedded", "job", c, 1000, 100_000, f) for c, f in grown]


def test_growth_compares_only_runs_of_one_store_and_value_size() -> None:
    slow = row(us=99.0, cpu_us=99.0)
    runs = [
        run(1000, job=row()),
        run(2000, value_bytes=999, job=slow),
        run(3000, "shared", job=slow),
    ]

    assert list(summary.growth(runs)) == []


def test_a_new_run_replaces_only_its_own_store_and_size() -> None:
    others = [run(1000, value_bytes=10), run(2000), run(1000, "shared")]
    new = run(1000, job=row())

    assert summary.merged([run(1000), *others], [new]) == [others[0], new, *others[1:]]


def test_large_values_get_fewer_keys() -> None:
    options = parse(["--keys", "100000", "1000000", "--value-bytes", "10", "10000"])

    assert [size[:2] for size in sizes(options)] == [(10**5, 10), (10**4, 10**4), (10**6, 10)]


def test_a_selected_job_brings_the_jobs_that_it_needs() -> None:
    jobs = with_prerequisites(STORE_JOBS, ["restore, per key"])

    assert [job.name for job in jobs] == [
        "put_many, per key",
        "backup, per key",
        "restore, per key",
    ]


@pytest.mark.parametrize(
    "arguments", ["--keys 1500", "--value-bytes 0", "--rows (", "--publish --rows put"]
)
def test_unusable_options_are_refused(arguments: str) -> None:
    with pytest.raises(SystemExit, match="2"):
        parse(arguments.split())
