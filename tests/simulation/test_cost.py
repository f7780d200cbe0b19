"""Compares the cost of every kind of operation with the ledger in `tests/costs/`."""

import subprocess
import sys
from pathlib import Path

import pytest

from tests.costs import ledger

ROOT = Path(__file__).parents[2]


@pytest.mark.long
@pytest.mark.timeout(300)
def test_no_operation_needs_more_messages_or_syncs(tmp_path: Path) -> None:
    """A new process is unaffected by the caches, patches and tracers of this one."""
    measured = tmp_path / "ledger.json"
    command = [sys.executable, "-m", "tests.costs", str(measured)]
    subprocess.run(command, cwd=ROOT, check=True)

    increases = ledger.increases(ledger.read(ledger.LEDGER), ledger.read(measured))
    if increases:
        advice = f"If this is intended, run `{ledger.REWRITE}` and commit the ledger."
        pytest.fail("\n".join([*increases, advice]), pytrace=False)


@pytest.mark.parametrize(
    ("after", "expected"),
    [
        ({"frames": 1_049, "syncs": 0, "ms": 4}, []),
        ({"frames": 500, "syncs": 0, "ms": 4}, []),
        ({"frames": 1_000, "syncs": 0, "ms": 8}, []),
        ({"frames": 1_050, "syncs": 0, "ms": 4}, ["get: frames went from 1,000 to 1,050 (+5%)"]),
        ({"frames": 1_000, "syncs": 1, "ms": 4}, ["get: syncs went from 0 to 1"]),
    ],
)
def test_only_five_percent_more_messages_or_syncs_is_an_increase(
    after: ledger.Figures, expected: list[str]
) -> None:
    before = {"frames": 1_000, "syncs": 0, "ms": 4}

    assert ledger.increases({"get": before}, {"get": after}) == expected
