"""Tests for the benchmark of the shared store."""

import json
from pathlib import Path

import pytest

from bench import shared
from bench.generators.shared_worker import Load, Subject, run_load
from bench.pages.shared import shared as section


@pytest.mark.long
def test_a_small_run_yields_a_complete_section(tmp_path: Path) -> None:
    out = tmp_path / "found.json"
    shared.main(["--keys=10", "--rounds=1", "--seconds=0.01", "--processes=2", f"--out={out}"])

    tables = [block for block in section(json.loads(out.read_text())) if block.startswith("|")]

    assert [len(table.splitlines()[2:]) for table in tables] == [3]


def test_a_missing_key_ends_the_benchmark() -> None:
    values: dict[str, bytes] = {}
    empty = Subject(values.get, values.__setitem__, values.update)
    with pytest.raises(SystemExit, match="has lost"):
        run_load(empty, 1, Load("empty", "get", 0, 0))
