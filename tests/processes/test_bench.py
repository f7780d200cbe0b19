"""Tests that `shardkv bench` reports the load that it put on real nodes, and cleans up."""

import json
from pathlib import Path

import pytest

import shardkv
from tests.support.processes import run_program, running, wait_for
from tests.support.terminal import Terminal

pytestmark = pytest.mark.long


def test_bench_reports_its_load_with_one_and_two_processes(tmp_path: Path) -> None:
    with running(tmp_path, groups=1) as cluster:
        for processes, gets in (("1", "0.5"), ("2", "0.00001")):  # `str` would print 1e-05.
            ended = run_program(
                "bench", "--endpoints", ",".join(cluster.endpoints), "--clients", "1",
                "--clients", "8", "--gets", gets, "--keys", "100", "--seconds", "0.5",
                "--processes", processes, "--json", seconds=60,
            )  # fmt: skip

            assert ended.status == 0, ended.err
            figures = json.loads(ended.out)["figures"]
            assert [row["clients"] for row in figures] == [1, 8]
            for row in figures:
                assert row["operations"] > 0 and row["errors"] == 0
                assert row["seconds"] >= 0.5 and row["began"] > 0 and row["cpu_seconds"] > 0
                rate = row["operations"] / row["seconds"]
                assert row["per_second"] == pytest.approx(rate, rel=1e-3)
                assert row["p50_ms"] <= row["p99_ms"] <= row["max_ms"]
        assert cluster.cli("list").out == b""


@pytest.mark.parametrize("options", ["", "--gets 0.5", "--prefix bench/", "--gets 1 --no-fill"])
def test_bench_leaves_the_store_as_it_was(cluster, options):
    with shardkv.connect(cluster.endpoints) as kv:
        kv.put_many({"bench/0": "mine", "bench/warm/0": "mine"})
        before = list(kv.list("bench/", values=True))
        line = f"bench --clients 2 --keys 1 --seconds 0.05 {options}"
        if "--no-fill" in options:
            assert cluster.cli(*line.split()).status == 2
            line += " --prefix bench/"

        ended = cluster.cli(*line.split())

        assert ended.status == 0, ended
        assert list(kv.list("bench/", values=True)) == before


def test_interrupted_bench_deletes_its_keys(cluster):
    line = f"bench --prefix stopped/ --clients 1 --seconds 60 --endpoints {cluster.endpoints[0]}"
    with (
        shardkv.connect(cluster.endpoints) as kv,
        Terminal(line.split(), columns=80, lines=24) as terminal,
    ):
        wait_for(lambda: kv.count("stopped/"), "the benchmark's first write")
        terminal.press(b"\x03")

        assert terminal.ends() == 3
        assert kv.count("stopped/") == 0
