"""Tests of the large-data benchmark's options, result file and section of the manual."""

import pytest

from bench.large_data.__main__ import merged, parse
from bench.large_data.figures import describe
from bench.pages.large_data import large_data


def step(**changes):
    usual = {
        "seconds": 100.0, "total_seconds": 100.0, "stored_bytes": 2e9, "calls": 1000,
        "longest_call_seconds": 0.2, "failed_calls": {}, "failed_batches": {}, "elections": 0,
        "planned_transfers": 0, "snapshots": 0, "memory_mb": 130.0, "loader_cpu_seconds": 1.0,
        "written_bytes": {"n1": 4e9, "n2": 5e9}, "node_cpu_seconds": {"n1": 9.0, "n2": 8.0},
    }  # fmt: skip
    return usual | changes


def run_of(system="shardkv", megabytes=2000, **steps):
    load = {"system": system, "method": "put_many", "megabytes": megabytes, "value_bytes": 4000}
    return load | {"steps": {"load": step(), **steps}}


def page(*runs):
    return "\n".join(large_data({"runs": runs}))


def test_a_load_is_compared_only_with_the_same_load_of_etcd():
    etcd = run_of("etcd", load=step(seconds=90.0, memory_mb=3700.0))

    assert "| load | 20.0 | 0.90 | 2.5 | 0.20 | 0 | 0 | 130 |" in page(run_of(), etcd)
    assert "0.90" not in page(run_of(megabytes=1000), etcd)


@pytest.mark.parametrize(
    ("changes", "target"),
    [
        ({"gigabytes": [{"seconds": s, "memory_mb": 1} for s in (1, 2, 4)]}, "a steady load"),
        ({"longest_call_seconds": 1.5}, "no call over 1 s"),
        ({"failed_batches": {"Timeout": 1}}, "no failure"),
        ({"elections": 2, "planned_transfers": 1}, "no unplanned election"),
        ({"memory_mb": 251.0}, "at most 250 MB of memory"),
        ({"initial_disk_ratio": 3, "disk_ratio": 2.5}, "at most 2 times the data"),
    ],
)
def test_the_terminal_names_a_missed_target(changes, target):
    assert "MISSED" not in describe("load", step())
    assert describe("load", step(**changes)).partition("MISSED TARGET: ")[2] == target


def test_the_page_shows_the_failures_and_elections_of_an_operation():
    added = step(failed_calls={"Timeout": 3}, elections=2, planned_transfers=1)

    assert "50 (0.20), failures: 3, elections: 1" in page(run_of(add=added))


def test_the_sizing_table_divides_by_the_size_of_each_run():
    small = run_of(megabytes=500, restart=step(seconds=4.0), replace=step(error="timed out"))

    text = page(small, run_of(add=step(seconds=60.0)))

    assert "| shardkv, 0.5 GB of 4,000 B | shardkv, 2 GB of 4,000 B |" in text
    assert "caught up | 8 (0.20) |  |" in text
    assert "a new node | **failed** |  |" in text
    assert "are balanced |  | 30 (0.20) |" in text


@pytest.mark.parametrize(
    "failed", [{"error": "disk full"}, step(error="disk full", stored_bytes=0)]
)
def test_a_failed_load_is_shown_and_is_not_the_largest_tested_size(failed):
    text = page(run_of(), run_of(megabytes=10_000, load=failed))

    assert "disk full" in text
    assert "is 2 GB." in text
    assert describe("load", failed).startswith("load: FAILED (disk full)")


def test_a_run_replaces_only_runs_that_it_repeats():
    short, full = run_of(), run_of(read=step())
    others = [run_of("etcd"), run_of(megabytes=10_000)]

    assert merged([short, *others], full) == [*others, full]
    assert merged([full], short) == [full, short]


@pytest.mark.parametrize(
    "arguments",
    ["--megabytes 0", "--value-bytes 7", "--write-rate nan", "--out x", "--checkout . --publish"],
)
def test_invalid_options_are_rejected(arguments):
    with pytest.raises(SystemExit):
        parse(arguments.split())
