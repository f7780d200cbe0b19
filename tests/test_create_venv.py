"""Tests for how `make` chooses a Python interpreter."""

import os
import shutil
import subprocess
import sys
from pathlib import Path
from typing import Any

import pytest

from tools import create_venv
from tools.create_venv import Python, Unusable, choose, discover, fastest, inspect, search_path

ROOT = Path(__file__).parents[1]


def python(path: str, minor: int = 14, **changes: Any) -> Python:
    """Describe an interpreter. By default its compiler is `true`, which finds every header."""
    usual = Python(path, (3, minor, 0), "CPython", "x86_64-linux-gnu", [], True, False, "true")
    return usual._replace(**changes)


def script(path: Path, body: str) -> Path:
    path.parent.mkdir(parents=True, exist_ok=True)
    path.write_text(f"#!/bin/sh\n{body}\n")
    path.chmod(0o755)
    return path


ARM = "aarch64-linux-gnu"


@pytest.mark.parametrize(
    ("other", "expected"),
    [
        pytest.param(python("a", 13), python("b"), id="too old"),
        pytest.param(python("a", implementation="PyPy"), python("b"), id="not CPython"),
        pytest.param(python("a", missing_modules=["ensurepip"]), python("b"), id="no pip"),
        pytest.param(
            python("a", 15, platform="darwin", compiler="absent-compiler"),
            python("b", 14, platform="darwin", has_headers=False, compiler="absent-compiler"),
            id="no wheels and no compiler",
        ),
        pytest.param(
            python("a", platform="x86_64-linux-musl", has_headers=False), python("b"), id="musl"
        ),
        pytest.param(python("a", 16), python("b", 15), id="untested version"),
        pytest.param(python("a", 15), python("b", 14), id="needs a compiler"),
        pytest.param(python("a", 14, free_threaded=True), python("b", 14), id="free-threaded"),
        pytest.param(
            python("a", 15, platform=ARM, has_headers=False),
            python("b", platform=ARM),
            id="cannot compile plyvel",
        ),
    ],
)
def test_suitability_comes_before_speed(other: Python, expected: Python) -> None:
    assert choose([other, expected])[0] == expected


def test_the_error_says_what_is_wrong_with_each_interpreter() -> None:
    pythons = [python("/old", 9), python("/bare", missing_modules=["ensurepip"])]

    with pytest.raises(Unusable) as raised:
        choose(pythons)

    assert str(raised.value).splitlines()[1:] == [
        "  /old (Python 3.9.0) is older than Python 3.14",
        "  /bare (Python 3.14.0) cannot import ensurepip; on Debian: apt-get install python3-venv",
    ]


@pytest.mark.parametrize(
    ("rounds", "expected"),
    [
        pytest.param([[3, 2, 4]] * 3, 1, id="clear winner"),
        pytest.param([[2.1, 2.0]] * 3, 0, id="a tie goes to the first"),
        pytest.param([[3, 2], [3, 90], [3, 2]], 1, id="one disturbed turn"),
        pytest.param([[3, 4], [6, 4], [6, 4]], 1, id="load starts after the first turn"),
    ],
)
def test_noise_does_not_change_the_winner(rounds: list[list[float]], expected: int) -> None:
    assert fastest(rounds) == expected


@pytest.mark.long
def test_the_faster_interpreter_wins_although_it_is_found_later(tmp_path: Path) -> None:
    slow = script(tmp_path / "slow", "while read line; do echo 60; done")

    winner, reason = choose([python(str(slow)), python(sys.executable)])

    assert winner.path == sys.executable
    assert "fastest of 2" in reason


@pytest.mark.long
@pytest.mark.skipif(shutil.which("g++") is None, reason="g++ is not installed")
def test_the_compiler_is_asked_for_the_leveldb_headers(tmp_path: Path) -> None:
    newer = python("a", 15, compiler=f"g++ -nostdinc -I '{tmp_path}'")

    assert newer.missing_packages() == ["libleveldb-dev"]
    assert newer._replace(has_headers=False).missing_packages() == ["python3-dev", "libleveldb-dev"]

    (tmp_path / "leveldb").mkdir()
    (tmp_path / "leveldb/c.h").touch()

    assert newer.problem() is None


@pytest.mark.long
def test_missing_build_tools_are_reported_before_anything_is_created(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(create_venv, "NEWEST_WITH_WHEELS", (3, 10))
    monkeypatch.setenv("CXX", "absent-compiler")

    with pytest.raises(SystemExit, match=r"cannot compile it; .*(apt-get install g\+\+|brew)"):
        create_venv.main(["--python", sys.executable, str(tmp_path / "venv")])

    assert not (tmp_path / "venv").exists()


@pytest.mark.parametrize("minor", [9, 13, 15])
def test_the_advice_on_macos_is_a_python_that_has_wheels(minor: int) -> None:
    unsuitable = python("python3", minor, platform="darwin", compiler="false")

    with pytest.raises(Unusable, match=r"brew install python@3\.14$") as raised:
        choose([unsuitable])

    assert "apt-get" not in str(raised.value)


def test_windows_is_told_to_use_wsl(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("platform.system", lambda: "Windows")

    with pytest.raises(SystemExit, match="inside WSL"):
        create_venv.main([str(tmp_path / "venv")])


@pytest.mark.long
def test_discovery_skips_broken_commands_and_duplicates(tmp_path: Path) -> None:
    script(tmp_path / "a/python3", "exit 127")
    script(tmp_path / "a/python3.12", "echo not Python")
    script(tmp_path / "a/python3-config", f"touch {tmp_path}/ran")
    script(tmp_path / "b/python3.11", f'exec {sys.executable} "$@"')
    (tmp_path / "b/python3").symlink_to(sys.executable)

    (found,) = discover([tmp_path / "a", tmp_path / "absent", tmp_path / "b"])

    assert found.version == sys.version_info[:3]
    assert found.problem() is None
    assert not (tmp_path / "ran").exists()


def test_the_search_covers_the_system_then_path_then_version_managers(tmp_path: Path) -> None:
    managed = [tmp_path / ".pyenv/versions/3.12.1/bin", tmp_path / ".local/share/uv/python/x/bin"]
    for directory in managed:
        directory.mkdir(parents=True)

    found = search_path({"HOME": str(tmp_path), "PATH": "/opt/bin:"})

    system = [Path("/usr/bin"), Path("/usr/local/bin"), Path("/opt/homebrew/bin")]
    assert found == [*system, Path("/opt/bin"), *managed]


def test_a_requested_interpreter_that_does_not_run_is_not_replaced(tmp_path: Path) -> None:
    with pytest.raises(SystemExit, match="absent is not a working Python 3 interpreter"):
        create_venv.main(["--python", str(tmp_path / "absent"), str(tmp_path / "venv")])

    assert not (tmp_path / "venv").exists()


def make(*arguments: str) -> str:
    environment = {"PATH": os.environ["PATH"]}
    return subprocess.check_output(["make", *arguments], cwd=ROOT, env=environment, text=True)


@pytest.mark.long
def test_make_creates_the_environment_once_with_the_requested_interpreter(tmp_path: Path) -> None:
    arguments = (f"VENV={tmp_path}", f"PYTHON={sys.executable}", f"{tmp_path}/pyvenv.cfg")

    first, second = make(*arguments), make(*arguments)

    assert f"with {inspect(sys.executable)}, as requested" in first
    assert "Creating" not in second
    assert inspect(f"{tmp_path}/bin/python") == inspect(sys.executable)


def test_make_uses_the_script(tmp_path: Path) -> None:
    commands = make("--dry-run", f"VENV={tmp_path}", "PYTHON=mine", "all")

    assert f"tools/create_venv.py --python 'mine' {tmp_path}" in commands
