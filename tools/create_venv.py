"""Create a virtual environment with the fastest suitable Python on this machine.

Two builds of one Python version can differ in speed by half, and their build flags do not reliably
tell which is faster, so this script measures them. An interpreter for which no LevelDB binding has
a wheel is suitable only if this machine can compile plyvel, which is checked before anything is
installed.

The Makefile runs this script with whatever `python3` it finds, so it must work on Python 3.6.
"""

import argparse
import json
import os
import platform
import re
import shlex
import statistics
import subprocess
import sys
from collections.abc import Mapping, Sequence
from contextlib import ExitStack
from pathlib import Path
from typing import NamedTuple

OLDEST_SUPPORTED = (3, 14)
PLATFORMS_WITH_WHEELS = (
    "x86_64-linux-gnu",
    "linux-x86_64",
    "aarch64-linux-gnu",
    "linux-aarch64",
    "darwin",
)
"""The platforms for which pyproject.toml selects a LevelDB binding that has a wheel."""
NEWEST_WITH_WHEELS = (3, 14)
NEWEST_TESTED = (3, 15)
SYSTEM_DIRECTORIES = ("/usr/bin", "/usr/local/bin", "/opt/homebrew/bin")
MACOS_ADVICE = "install Python 3.14 from python.org, or with: brew install python@3.14"
INSPECT_SECONDS_MAX = 30
ROUNDS = 41
TIE_RATIO = 1.15
"""Interpreters within this factor of the fastest count as equally fast, and the first one found
wins. Measurement noise therefore does not decide between similar builds."""

INSPECT = """
import importlib, json, os, platform, sys, sysconfig

def importable(name):
    try:
        importlib.import_module(name)
    except ImportError:
        return False
    return True

print(json.dumps({
    "path": os.path.realpath(getattr(sys, "_base_executable", sys.executable)),
    "version": sys.version_info[:3],
    "implementation": platform.python_implementation(),
    "platform": "darwin" if sys.platform == "darwin" else (
        sysconfig.get_config_var("MULTIARCH") or sysconfig.get_platform()
    ),
    "missing_modules": [m for m in ("venv", "ensurepip", "ssl", "zlib") if not importable(m)],
    "has_headers": os.path.isfile(os.path.join(sysconfig.get_path("include"), "Python.h")),
    "free_threaded": bool(sysconfig.get_config_var("Py_GIL_DISABLED")),
    "compiler": " ".join([
        os.environ.get("CXX") or sysconfig.get_config_var("CXX") or "c++",
        sysconfig.get_config_var("CFLAGS") or "",
        *(os.environ.get(name, "") for name in ("CFLAGS", "CXXFLAGS", "CPPFLAGS")),
    ]),
}))
"""

BENCHMARK = """
import os, sys, time

class Table:
    def __init__(self):
        self.rows = {}

    def put(self, key, value):
        self.rows[key] = (len(self.rows), value)

if hasattr(os, "sched_setaffinity"):
    os.sched_setaffinity(0, {min(os.sched_getaffinity(0))})
while sys.stdin.readline():
    table, start = Table(), time.process_time()
    for number in range(5000):
        table.put(str(number % 99).encode(), [number])
    print(time.process_time() - start, flush=True)
"""
"""Runs about 2 ms of work for each input line, and prints the CPU time that the work took."""


class Python(NamedTuple):
    """An installed interpreter, as `INSPECT` describes it."""

    path: str
    version: "tuple[int, ...]"
    implementation: str
    platform: str
    missing_modules: "Sequence[str]"
    has_headers: bool
    free_threaded: bool
    compiler: str
    """The command with which pip would compile C++ for this interpreter."""

    def __str__(self) -> str:
        return f"{self.path} (Python {'.'.join(map(str, self.version))})"

    @property
    def has_wheels(self) -> bool:
        """Whether the dependencies install without a compiler."""
        if self.free_threaded or self.platform not in PLATFORMS_WITH_WHEELS:
            return False
        return self.version[:2] <= NEWEST_WITH_WHEELS

    @property
    def is_tested(self) -> bool:
        return self.version[:2] <= NEWEST_TESTED and not self.free_threaded

    def missing_packages(self) -> "list[str]":
        """Return the Debian packages that this machine lacks to compile plyvel."""
        has_compiler = self._preprocesses("")
        if has_compiler:
            has_leveldb = self._preprocesses("#include <leveldb/c.h>\n")
        else:
            has_leveldb = os.access("/usr/include/leveldb/c.h", os.R_OK)
        present = {
            "g++": has_compiler,
            "python3-dev": self.has_headers,
            "libleveldb-dev": has_leveldb,
        }
        return [package for package, found in present.items() if not found]

    def _preprocesses(self, source: str) -> bool:
        try:
            done = subprocess.run(
                [*shlex.split(self.compiler), "-E", "-x", "c++", "-"],
                input=source.encode(),
                stdout=subprocess.DEVNULL,
                stderr=subprocess.DEVNULL,
                check=False,
            )
        except (FileNotFoundError, PermissionError):
            return False
        return done.returncode == 0

    def problem(self) -> "str | None":
        """Return why shardkv cannot be installed with this interpreter, or None if it can."""
        if self.version < OLDEST_SUPPORTED:
            return "is older than Python 3.14" + self._advice([])
        if self.implementation != "CPython":
            return "is not CPython"
        if self.missing_modules:
            venv_only = set(self.missing_modules) <= {"venv", "ensurepip"}
            hint = self._advice(["python3-venv"] if venv_only else [])
            return f"cannot import {', '.join(self.missing_modules)}{hint}"
        missing = [] if self.has_wheels else self.missing_packages()
        if missing:
            return "has no wheel of plyvel and cannot compile it" + self._advice(missing)
        return None

    def _advice(self, debian_packages: "Sequence[str]") -> str:
        """Return the remedy to append to a problem. On macOS, another Python solves them all."""
        if self.platform == "darwin":
            return f"; {MACOS_ADVICE}"
        if debian_packages:
            return f"; on Debian: apt-get install {' '.join(debian_packages)}"
        return ""


class Unusable(Exception):
    """No usable interpreter was found. The message says why."""


def main(arguments: "Sequence[str] | None" = None) -> None:
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("directory", help="where to create the environment")
    parser.add_argument("--python", help="use this interpreter instead of searching")
    options = parser.parse_args(arguments)
    if platform.system().startswith(("Windows", "CYGWIN", "MINGW", "MSYS")):
        sys.exit("On Windows, run make inside WSL, because only the shardkv client works natively.")
    try:
        if options.python:
            python, reason = requested(options.python), "as requested"
        else:
            python, reason = choose(discover(search_path(os.environ)))
    except Unusable as error:
        sys.exit(str(error))
    print(f"Creating {options.directory} with {python}, {reason}.", flush=True)
    if not python.has_wheels:
        print("The first installation with this Python compiles the LevelDB binding.", flush=True)
    sys.exit(subprocess.call([python.path, "-m", "venv", options.directory]))


def requested(command: str) -> Python:
    """Return the interpreter that the user named. Raises Unusable if it is not suitable."""
    python = inspect(command)
    problem = python.problem()
    if problem:
        raise Unusable(f"{python} {problem}\nOr leave PYTHON unset to let make choose another.")
    return python


def choose(pythons: "Sequence[Python]") -> "tuple[Python, str]":
    """Return the fastest suitable interpreter and the reason for the choice."""
    problems = [(python, python.problem()) for python in pythons]
    usable = [python for python, problem in problems if not problem]
    if not usable:
        lines = [
            "No suitable Python was found. Fix one of the problems below, install Python 3.14 or "
            "newer, or name one with `make PYTHON=/path/to/python`.",
            *(f"  {python} {problem}" for python, problem in problems),
        ]
        raise Unusable("\n".join(lines))
    tested = [python for python in usable if python.is_tested]
    candidates = [python for python in tested if python.has_wheels] or tested or usable
    if len(candidates) == 1:
        return candidates[0], "the only suitable Python here"
    winner = candidates[fastest(measure(candidates))]
    return winner, f"the fastest of {len(candidates)} suitable Pythons (override with PYTHON=...)"


def search_path(environment: "Mapping[str, str]") -> "list[Path]":
    """Return the directories to search, in the order that breaks ties.

    The system's Python comes first, because it gets security updates and is rarely removed.
    """
    home = Path(environment.get("HOME", "/"))
    pyenv = Path(environment.get("PYENV_ROOT") or home / ".pyenv") / "versions"
    uv = Path(environment.get("UV_PYTHON_INSTALL_DIR") or home / ".local/share/uv/python")
    on_path = [entry for entry in environment.get("PATH", "").split(os.pathsep) if entry]
    managed = [*sorted(pyenv.glob("*/bin")), *sorted(uv.glob("*/bin"))]
    return [*map(Path, SYSTEM_DIRECTORIES), *map(Path, on_path), *managed]


def discover(directories: "Sequence[Path]") -> "list[Python]":
    """Return each working interpreter in these directories once, in order."""
    commands = [
        os.path.realpath(str(file))
        for directory in directories
        if os.access(str(directory), os.R_OK | os.X_OK)
        for file in sorted(directory.glob("python3*"))
        if re.fullmatch(r"python3(\.[1-9]\d)?", file.name)
    ]
    found: dict[str, Python] = {}
    for command in dict.fromkeys(commands):
        try:
            python = inspect(command)
        except Unusable:
            continue  # For example, a pyenv shim for a version that is not active.
        found.setdefault(python.path, python)
    return list(found.values())


def inspect(command: str) -> Python:
    """Ask an interpreter to describe itself. Raises Unusable if it does not run."""
    try:
        output = subprocess.check_output(
            [command, "-I", "-c", INSPECT],
            stdin=subprocess.DEVNULL,
            stderr=subprocess.DEVNULL,
            timeout=INSPECT_SECONDS_MAX,
        )
        facts = json.loads(output)
    except (OSError, ValueError, subprocess.SubprocessError) as error:
        raise Unusable(
            f"{command} is not a working Python 3 interpreter. Check the value of PYTHON, or "
            "leave it unset to let make choose."
        ) from error
    return Python(**{**facts, "version": tuple(facts["version"])})


def measure(pythons: "Sequence[Python]") -> "list[list[float]]":
    """Return the CPU time of each interpreter in each round.

    CPU time excludes waiting for a core, but a busy neighboring core can still double it. The
    interpreters therefore alternate in short runs on one core, so that they all see the same
    conditions within a round.
    """
    with ExitStack() as stack:
        processes = [
            stack.enter_context(
                subprocess.Popen(
                    [python.path, "-I", "-c", BENCHMARK],
                    stdin=subprocess.PIPE,
                    stdout=subprocess.PIPE,
                    bufsize=0,
                )
            )
            for python in pythons
        ]
        return [[_take_turn(process) for process in processes] for _ in range(ROUNDS)]


def _take_turn(process: "subprocess.Popen[bytes]") -> float:
    assert process.stdin is not None and process.stdout is not None
    process.stdin.write(b"\n")
    # A coarse CPU clock, as in some sandboxes, can report zero.
    return max(float(process.stdout.readline()), 1e-6)


def fastest(rounds: "Sequence[Sequence[float]]") -> int:
    """Return the index of the fastest interpreter. Only times of the same round are compared."""
    relative = [[seconds / min(times) for seconds in times] for times in rounds]
    costs = [statistics.median(row[index] for row in relative) for index in range(len(rounds[0]))]
    return next(index for index, cost in enumerate(costs) if cost <= min(costs) * TIE_RATIO)


if __name__ == "__main__":
    main()
