"""Compares the cost of every kind of operation with the ledger in `tests/costs/`."""

import os
import subprocess
import sys
from pathlib import Path

import pytest

from tests.costs import ledger
from tests.support.calls import ROOT


@pytest.mark.release
@pytest.mark.gate
@pytest.mark.timeout(300)
def test_costs_match_the_ledger(tmp_path: Path) -> None:
    """A new process is unaffected by the caches, patches and tracers of this one.

    It imports this checkout's sources even if the tests run on the compiled build, whose calls a
    profiler cannot see.
    """
    measured = tmp_path / "ledger.json"
    command = [sys.executable, "-m", "tests.costs", str(measured)]
    subprocess.run(command, env=os.environ | {"PYTHONPATH": str(ROOT)}, cwd=ROOT, check=True)

    if changes := ledger.changes(ledger.read(ledger.LEDGER), ledger.read(measured)):
        advice = f"If this is intended, run `{ledger.REWRITE}` and commit the ledger."
        pytest.fail("\n".join([*changes, advice]), pytrace=False)


@pytest.mark.parametrize(
    ("after", "expected"),
    [
        ({"calls": 1_049, "syncs": 0}, []),
        ({"calls": 951, "syncs": 0}, []),
        ({"calls": 1_050, "syncs": 0}, ["get: calls went from 1,000 to 1,050 (+5%)"]),
        ({"calls": 950, "syncs": 0}, ["get: calls went from 1,000 to 950 (-5%)"]),
        ({"calls": 1_000, "syncs": 1}, ["get: syncs went from 0 to 1"]),
        ({"calls": 1_000, "ms": 4}, ["get: syncs is gone", "get: ms is new"]),
    ],
)
def test_five_percent_in_either_direction_is_a_change(
    after: ledger.Figures, expected: list[str]
) -> None:
    assert ledger.changes({"get": {"calls": 1_000, "syncs": 0}}, {"get": after}) == expected
