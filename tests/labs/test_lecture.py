"""Tests that run the commands in the pages for teachers and students and check their output."""

import os
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

from tests.support.console_blocks import Command, commands_of, matches

pytestmark = pytest.mark.long

ROOT = Path(__file__).resolve().parents[2]
COMMANDS = [
    command
    for block in (ROOT / "docs/labs.md").read_text().split("```console\n")[1:]
    for command in commands_of(block.partition("```")[0])
]


def run_command(command: Command, folder: Path) -> "subprocess.CompletedProcess[str]":
    """Run a command in its own directory, because reports are written to the current one."""
    line = command.line.replace("python ", f"{sys.executable} ", 1)
    clean = {name: value for name, value in os.environ.items() if not name.startswith("LAB_")}
    return subprocess.run(
        line.split(), cwd=folder, env={**clean, "PYTHONPATH": str(ROOT)},
        capture_output=True, text=True, timeout=300,
    )  # fmt: skip


@pytest.mark.parametrize("command", COMMANDS, ids=[one.line[10:40] for one in COMMANDS])
def test_lecture_command_prints_what_the_page_shows(command: Command, tmp_path: Path) -> None:
    shutil.copytree(ROOT / "docs/examples", tmp_path / "docs/examples")

    run = run_command(command, tmp_path)

    assert matches(command.prints, run.stdout.splitlines()), run.stdout + run.stderr
    (page,) = [line.partition("page: ")[2] for line in run.stdout.splitlines() if "page: " in line]
    assert "<svg" in (tmp_path / page).read_text()


def test_skeleton_runs_and_fails_only_for_lack_of_a_leader(tmp_path: Path) -> None:
    """The skeleton is a starting point: it lacks only the election that the first part is about."""
    run = run_command(
        Command(
            "python -m labs run 3A initial --edition 2025 "
            f"--impl {ROOT}/docs/examples/skeleton_raft.py:MyRaft",
            (),
        ),
        tmp_path,
    )

    assert run.returncode == 1
    assert "s: expected one leader, got none\n" in run.stdout
    assert "Error" not in run.stdout + run.stderr
