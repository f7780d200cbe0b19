"""Tests that libraries whose internals we use are capped at the tested version."""

import re
import tomllib
from importlib.metadata import version
from pathlib import Path

import pytest

PROJECT = Path(__file__).parents[1] / "pyproject.toml"


@pytest.mark.parametrize("library", ["plyvel"])
def test_libraries_whose_internals_we_use_are_capped_at_the_tested_version(
    library: str,
) -> None:
    """A newer version could prevent every node from starting after a reinstall."""
    wanted = tomllib.loads(PROJECT.read_text())["project"]["dependencies"]
    (bound,) = (re.search(r"<(\d+)\.(\d+)$", one) for one in wanted if one.startswith(library))
    major, minor, *_ = version(library).split(".")

    assert bound is not None, f"{library} has no upper bound"
    assert (bound[1], int(bound[2])) == (major, int(minor) + 1)


def test_an_installation_without_extras_can_run_scripts() -> None:
    """redis-py releases a lock with a script, and the README's `pip install` names no extra."""
    project = tomllib.loads(PROJECT.read_text())["project"]

    assert any(one.startswith("lupa") for one in project["dependencies"])
    assert "redis" in project["optional-dependencies"], "older instructions name this extra"
