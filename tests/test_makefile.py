"""Tests that released make targets keep working, and that the help lists the targets."""

import os
import re
import shutil
import subprocess
from pathlib import Path
from typing import Final

import pytest

from tests.support.makefiles import ROOT, makefile_text

TARGETS_OF_0_5_0: Final = """
    all bench build ci-chart ci-deploy ci-fast ci-fast-again ci-programs ci-programs-again ci-real
    ci-real-again ci-sim ci-web clean config constraints coverage demo dev dev-cluster dist
    docker-build docker-run docs docs-serve fast fix fmt fresh-sim help http-docs install-tools lint
    lint-workflows proto release-check release-real release-rest release-tests release-tests-again
    robustness scorecard scorecard-check simulate slow-tests stop-cluster test test-again traces
    verify web
"""


def make(*arguments: str) -> str:
    return subprocess.check_output(
        ["make", "--silent", *arguments], cwd=ROOT, env={"PATH": os.environ["PATH"]}, text=True
    )


def listed_targets(output: str) -> list[str]:
    return re.findall(r"(?m)^([a-z-]+)  +\S", output)


@pytest.mark.slow
def test_every_released_target_still_runs_commands(tmp_path: Path) -> None:
    """A target that is only declared `.PHONY` succeeds too, but prints no commands."""
    for target in TARGETS_OF_0_5_0.split():
        assert make("--dry-run", f"VENV={tmp_path}", target), target


@pytest.mark.slow
def test_help_lists_the_common_targets_and_ends_with_help_all() -> None:
    (common,) = re.findall(r"(?m)^COMMON_TARGETS := (.+)$", makefile_text())

    output = make("help")

    assert listed_targets(output) == common.split()
    assert "`make help-all`" in output.splitlines()[-1]


@pytest.mark.slow
@pytest.mark.parametrize("available", [[], ["timeout"], ["gtimeout"]], ids=str)
def test_time_limits_use_the_program_that_exists(available: list[str], tmp_path: Path) -> None:
    for name in ("make", "sed", "find"):
        (tmp_path / name).symlink_to(shutil.which(name))
    for name in ("python3", *available):
        (tmp_path / name).touch(mode=0o755)
    targets = re.findall(r"(?m)^([a-z-]+):", makefile_text())

    commands = subprocess.check_output(
        ["make", "--dry-run", *targets], cwd=ROOT, env={"PATH": str(tmp_path)}, text=True
    )

    assert {"timeout", "gtimeout"} & set(commands.split()) == set(available)


def test_windows_is_told_to_use_wsl(capfd: pytest.CaptureFixture[str]) -> None:
    with pytest.raises(subprocess.CalledProcessError):
        make("OS=Windows_NT", "help")

    (line,) = capfd.readouterr().err.splitlines()
    assert "inside WSL" in line


def test_help_all_lists_every_target() -> None:
    defined = set(re.findall(r"(?m)^([a-z-]+):", makefile_text()))

    assert set(listed_targets(make("help-all"))) == defined >= set(TARGETS_OF_0_5_0.split())
