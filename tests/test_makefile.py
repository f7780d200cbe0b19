"""Tests that released make targets keep working, and that the help lists the targets."""

import os
import re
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


def test_help_lists_the_common_targets_and_ends_with_help_all() -> None:
    (common,) = re.findall(r"(?m)^COMMON_TARGETS := (.+)$", makefile_text())

    output = make("help")

    assert listed_targets(output) == common.split()
    assert "`make help-all`" in output.splitlines()[-1]


def test_help_all_lists_every_target() -> None:
    defined = set(re.findall(r"(?m)^([a-z-]+):", makefile_text()))

    assert set(listed_targets(make("help-all"))) == defined >= set(TARGETS_OF_0_5_0.split())
