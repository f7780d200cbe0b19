"""Tests that `constraints.txt` pins all that the Makefile installs within the declared ranges."""

import os
import re
import shutil
import subprocess
import sys
import tomllib
from collections.abc import Iterable
from pathlib import Path

import pytest
from packaging.requirements import Requirement
from packaging.utils import canonicalize_name

from tests.support.makefiles import MAKEFILES

ROOT = Path(__file__).parents[1]
CONSTRAINTS = (ROOT / "constraints.txt").read_text()
LINES = [line for line in CONSTRAINTS.splitlines() if not line.startswith("#")]


def run_recipe(recipe: str, directory: Path = ROOT) -> subprocess.CompletedProcess[str]:
    """Run a shell command as a recipe of the Makefile, with its variables and environment."""
    return subprocess.run(
        ["make", "--silent", "--no-print-directory", "-f", "Makefile", "-f", "-", "recipe"],
        input=f"recipe:\n\t{recipe}\n",
        cwd=directory,
        env={"PATH": os.environ["PATH"]},
        capture_output=True,
        text=True,
        check=False,
    )


def declared_requirements() -> list[str]:
    """Return the requirements of both packages, with their extras and dependency groups."""
    found = []
    for path in ("pyproject.toml", "client/pyproject.toml"):
        document = tomllib.loads((ROOT / path).read_text())
        found += document["build-system"]["requires"] + document["project"]["dependencies"]
        for extra in document["project"]["optional-dependencies"].values():
            found += extra
        for group in document.get("dependency-groups", {}).values():
            found += [item for item in group if isinstance(item, str)]
    return [text for text in found if Requirement(text).name != "shardkv"]


def unsatisfied(requirements: Iterable[str], constraints: Iterable[str]) -> list[str]:
    """Return the requirements that have no pin, or a pin outside their range."""
    pins: dict[str, list[str]] = {}
    for pin in map(Requirement, constraints):
        pins.setdefault(canonicalize_name(pin.name), []).extend(s.version for s in pin.specifier)
    found = []
    for text in requirements:
        requirement = Requirement(text)
        versions = pins.get(canonicalize_name(requirement.name))
        if not versions or not all(version in requirement.specifier for version in versions):
            found.append(text)
    return found


def test_every_declared_dependency_is_pinned_within_its_range() -> None:
    assert unsatisfied(declared_requirements(), LINES) == [], "run `make constraints`"


def test_a_missing_pin_and_a_pin_out_of_range_are_found() -> None:
    requirements = ["Ruamel.yaml>=0.18", "lupa>=2.8,<3", "rich"]

    assert unsatisfied(requirements, ["ruamel-yaml==0.19", "lupa==3.0"]) == requirements[1:]


def test_the_file_has_only_exact_pins_and_no_urls() -> None:
    assert [line for line in LINES if not re.fullmatch(r"[\w-]+==[\w.]+( ; .+)?", line)] == []
    assert "://" not in CONSTRAINTS


@pytest.mark.long
def test_pip_in_a_recipe_refuses_a_version_other_than_the_pinned_one(tmp_path: Path) -> None:
    checkout = tmp_path / "a checkout #1 100%"
    (checkout / "tools").mkdir(parents=True)
    for name in (*MAKEFILES, "constraints.txt"):
        shutil.copy(ROOT / name, checkout / name)

    done = run_recipe(f"'{sys.executable}' -m pip install --dry-run --no-index 'rich<1'", checkout)

    assert done.returncode != 0
    assert "(constraint) rich==" in done.stdout
