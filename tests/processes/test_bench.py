"""Tests that `shardkv bench` accurately reports the load that it put on real nodes."""

import json
from pathlib import Path

import pytest

from tests.support.processes import run_program, running


@pytest.mark.release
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
        listing = run_program("list", "--endpoints", ",".join(cluster.endpoints), "bench/")
        assert b"bench/99" in listing.out, "the keys must remain, as the help says"
