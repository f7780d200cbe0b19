"""Tests for the benchmark of the embedded store."""

import json
from pathlib import Path
from types import SimpleNamespace

import pytest

from bench import embedded
from bench.pages.embedded import embedded as section
from bench.report import published


@pytest.mark.release
def test_a_small_run_yields_a_complete_section(tmp_path: Path) -> None:
    small = ["--keys=1000", "--large-keys=2000", "--rounds=1", "--scale=0.01"]
    embedded.main([*small, f"--out={tmp_path / 'found'}"])

    found = json.loads((tmp_path / "found.json").read_text())
    [table] = [each for each in section(found | {"shared": published()["shared"]}) if "|" in each]

    cells = [line.split("|")[2:-1] for line in table.splitlines()[2:]]
    assert [sum(cell.strip() != "" for cell in line) for line in cells] == [4, 4, 4, 3, *[4] * 9]


def test_wrong_results_end_the_benchmark() -> None:
    with pytest.raises(SystemExit, match="different values"):
        embedded.check("get", {"shardkv": [None], "sqlite3": [b"value"]})
    ours, theirs = SimpleNamespace(value=b"old"), ("key", b"new")
    with pytest.raises(SystemExit, match="different values"):
        embedded.check("list", {"shardkv": [[ours] * 10], "sqlite3": [[theirs] * 10]})
    with pytest.raises(SystemExit, match="did not return 10 keys"):
        embedded.check("list", {"shardkv": [[]], "sqlite3": [[b"row"] * 10]})
