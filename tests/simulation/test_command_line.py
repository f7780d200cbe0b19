"""Tests that `python -m simulator` and `python -m labs simulate` are equivalent."""

import json
import subprocess
import sys
from pathlib import Path

import pytest

pytestmark = pytest.mark.long

ROOT = Path(__file__).parents[2]
FLAGS = [
    "--seed",
    "3",
    "--topology",
    "T0",
    "--faults",
    "none",
    "--seconds",
    "0.2",
    "--clients",
    "1",
]


def test_both_commands_write_the_same_history_to_standard_output() -> None:
    simulator, labs = (
        subprocess.run(
            [sys.executable, "-m", *command, *FLAGS, "--history", "-"],
            cwd=ROOT,
            capture_output=True,
            text=True,
            check=True,
        )
        for command in (["simulator"], ["labs", "simulate"])
    )

    assert [json.loads(line) for line in simulator.stdout.splitlines()] != []
    assert simulator.stdout == labs.stdout
    assert simulator.stderr.startswith("seed 3:")
