"""Tests that the make targets work on each system, and that the docs name only real ones."""

import os
import re
import shutil
import subprocess
from pathlib import Path
from typing import Final

import pytest

from tests.support.makefiles import ROOT, makefile_text

TARGETS: Final = re.findall(r"(?m)^([a-z-]+):", makefile_text())


def make(*arguments: str) -> str:
    return subprocess.check_output(
        ["make", "--silent", *arguments], cwd=ROOT, env={"PATH": os.environ["PATH"]}, text=True
    )


def test_help_lists_every_target() -> None:
    assert re.findall(r"(?m)^([a-z-]+)  +\S", make("help")) == TARGETS


def test_every_target_that_a_file_names_exists() -> None:
    pattern = r"(`|^ {4})make [a-z][a-z-]+"
    command = ["git", "grep", "-Eho", pattern, "--", ".", ":!CHANGELOG.md"]
    named = subprocess.check_output(command, cwd=ROOT, text=True).splitlines()

    assert {line.split()[-1] for line in named} - set(TARGETS) == set()


@pytest.mark.long
@pytest.mark.parametrize("available", [[], ["timeout"], ["gtimeout"]], ids=str)
def test_time_limits_use_the_program_that_exists(available: list[str], tmp_path: Path) -> None:
    for name in ("make", "sed", "find"):
        (tmp_path / name).symlink_to(shutil.which(name))
    for name in ("python3", *available):
        (tmp_path / name).touch(mode=0o755)

    commands = subprocess.check_output(
        ["make", "--dry-run", *TARGETS], cwd=ROOT, env={"PATH": str(tmp_path)}, text=True
    )

    assert {"timeout", "gtimeout"} & set(commands.split()) == set(available)


def test_windows_is_told_to_use_wsl(capfd: pytest.CaptureFixture[str]) -> None:
    with pytest.raises(subprocess.CalledProcessError):
        make("OS=Windows_NT", "help")

    (line,) = capfd.readouterr().err.splitlines()
    assert "inside WSL" in line
