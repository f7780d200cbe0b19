"""Tests for the declared dependencies: their limits, and the platforms that they apply to."""

import tomllib
from pathlib import Path

import pytest
from packaging.requirements import Requirement
from packaging.version import Version

from tools.create_venv import Python

PROJECT = Path(__file__).parents[1] / "pyproject.toml"
_METADATA = tomllib.loads(PROJECT.read_text())["project"]
DECLARED = [
    Requirement(text)
    for group in (_METADATA["dependencies"], *_METADATA["optional-dependencies"].values())
    for text in group
]
PINNED = [
    Requirement(line)
    for line in PROJECT.with_name("constraints.txt").read_text().splitlines()
    if not line.startswith("#")
]

FORK, SOURCE = "plyvel-next's wheel", "plyvel from source"
MINORS = (14, 15)
BINDINGS = {
    ("linux", "x86_64"): (FORK, SOURCE),
    ("linux", "aarch64"): (FORK, SOURCE),
    ("darwin", "x86_64"): (FORK, SOURCE),
    ("darwin", "arm64"): (FORK, SOURCE),
    ("linux", "riscv64"): (SOURCE, SOURCE),
    ("freebsd14", "amd64"): (SOURCE, SOURCE),
}


def selected(requirements: list[Requirement], system: str, machine: str, minor: int) -> set[str]:
    """Return the names of the requirements whose markers match a platform."""
    environment = {
        "sys_platform": system,
        "platform_machine": machine,
        "python_version": f"3.{minor}",
        "python_full_version": f"3.{minor}.1",
    }
    return {one.name for one in requirements if not one.marker or one.marker.evaluate(environment)}


@pytest.mark.parametrize(("system", "machine"), BINDINGS)
def test_pip_and_make_agree_on_one_binding_for_each_platform(system: str, machine: str) -> None:
    platform = f"{machine}-linux-gnu" if system == "linux" else system
    for minor, origin in zip(MINORS, BINDINGS[system, machine], strict=True):
        expected = {"plyvel-next" if origin == FORK else "plyvel"}
        python = Python("python", (3, minor, 1), "CPython", platform, [], True, False, "c++")

        for requirements in (DECLARED, PINNED):
            names = selected(requirements, system, machine, minor)
            assert names & {"plyvel", "plyvel-next"} == expected, minor
        assert python.has_wheels == (origin != SOURCE), minor


def test_windows_gets_no_binding_and_no_uvloop() -> None:
    for minor in MINORS:
        assert not selected(DECLARED, "win32", "AMD64", minor) & {"plyvel", "plyvel-next", "uvloop"}


def test_the_bindings_are_limited_to_the_tested_versions() -> None:
    """A newer version could prevent every node from starting after a reinstall."""
    declared = {one.name: one.specifier for one in DECLARED}
    pinned = {one.name: one.specifier for one in PINNED}
    (tested,) = (Version(pin.version) for pin in pinned["plyvel"])

    assert f"{tested.major}.{tested.minor + 1}" not in declared["plyvel"]
    assert declared["plyvel-next"] == pinned["plyvel-next"]


def test_an_installation_without_extras_can_run_scripts() -> None:
    """redis-py releases a lock with a script, and the README's `pip install` names no extra."""
    project = tomllib.loads(PROJECT.read_text())["project"]

    assert any(one.startswith("lupa") for one in project["dependencies"])
