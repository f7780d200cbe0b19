"""The suites of the gate, of the release check and of the soak.

They run in the environment of this process: `.venv`, or in the release check one with the wheel.
"""

import os
import shlex
import sys
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Final

_VENV: Final = shlex.quote(os.path.relpath(sys.prefix))
_MAKE: Final = f"make --no-print-directory VENV={_VENV}"
# These options keep the checkout from shadowing an installed wheel.
_PYTHON: Final = f"{_VENV}/bin/python -P"
_INSTALLED: Final = "-o pythonpath="
_PYTEST: Final = f"{_PYTHON} -m pytest -q {_INSTALLED} --timeout 600 --slowest-files=15"
_IN_PARALLEL: Final = "-n 3 --dist loadfile"
_SIMULATOR: Final = f"{_PYTHON} -m simulator --jobs 2"
_MUTANTS: Final = f"{_PYTHON} -m tests.scorecard.mistakes"
_PREVIOUS_RELEASE: Final = "39f351b34"
_RARE_FAULTS: Final = {
    "death": 30,
    "quorum-loss": 8,
    "group-loss": 8,
    "hinted-handoff": 15,
    "rollback": 4,
    "read-leases": 8,
    "bulk": 8,
    "ranges": 8,
}
"""The simulator's faults and workloads that run only on request, with the seconds of each run."""


@dataclass(frozen=True)
class Suite:
    """Commands that pass or fail as a whole.

    Attributes:
        name: The name in the summary and in the record.
        commands: Shell commands, which run in the root of the checkout.
        background: Whether the suite runs at a low priority beside the suites that follow it. Such
            a suite must not depend on real time.
    """

    name: str
    commands: Sequence[str]
    background: bool = False


def suites_by_mode(root: Path, seed: int) -> dict[str, list[Suite]]:
    """Return the suites of each mode of `.ci/run`, in the order in which they start."""
    return {
        "gate": [*_every_commit(seed), *_long_tests(root, f"--slice=gate --slice-seed={seed}")],
        "release": _release(root, seed),
        "soak": _soak(root, seed),
    }


def _every_commit(seed: int) -> list[Suite]:
    rare_faults = [
        f"{_SIMULATOR} --seeds {seed}..{seed} --also {fault} --seconds {seconds}"
        for fault, seconds in _RARE_FAULTS.items()
    ]
    corpus = f"{_SIMULATOR} --corpus tests/simulation/corpus.txt"
    return [
        Suite("docs", [f"{_MAKE} docs"], background=True),
        Suite("lint", [f"{_MAKE} lint"]),
        Suite("test", [f"{_MAKE} test PYTEST_ARGS='{_INSTALLED}'"]),
        Suite("simulator", [f"{corpus} --seeds {seed}..{seed + 5}", *rare_faults], background=True),
    ]


def _long_tests(root: Path, selection: str) -> list[Suite]:
    """Return the suites for a slice of `tests/support/slices.py`."""
    files = sorted(root.glob("tests/**/test_*.py"))
    timed = [str(file.relative_to(root)) for file in files if "mark.timing" in file.read_text()]
    return [
        Suite("long", [f"{_PYTEST} {selection} -m 'long and not timing' {_IN_PARALLEL}"]),
        Suite("timing", [f"{_PYTEST} {selection} -m 'long and timing' {' '.join(timed)}"]),
    ]


def _release(root: Path, seed: int) -> list[Suite]:
    """`depth` is last, because it leaves no CPU time to the background suites."""
    other_systems = [
        f"{_PYTHON} -m mypy --strict --platform darwin --cache-dir .mypy_cache/darwin",
        f"{_PYTHON} -m tools.check_windows_types",
    ]
    mutants = f"{_MUTANTS} --changed-since {_PREVIOUS_RELEASE} --some 100"
    return [
        *_every_commit(seed),
        Suite("other-lint", [*other_systems, ".ci/deploy"], background=True),
        Suite("campaigns", _campaigns(repeat=1), background=True),
        Suite("mutants", [f"{mutants} --seed {seed}"], background=True),
        *_long_tests(root, f"--slice=release --slice-seed={seed}"),
        Suite("oldest", [".ci/oldest"]),
        Suite("bindings", [".ci/bindings"]),
        Suite("windows", [".ci/windows"]),
        Suite("web", [f'PYTHON="$PWD"/{_VENV}/bin/python web/ci.sh']),
        Suite("combined", [f"{_PYTEST} -m long tests/combined"]),
        Suite("depth", [f"DEPTH_SECONDS=120 {_PYTEST} -m long tests/depth"]),
    ]


def _campaigns(repeat: int) -> list[str]:
    """The seeds are fixed, and numerous enough for the simulator to require its frequent probes."""
    models = {"allocation": 100, "drills": 500, "robustness": 75, "signals": 500}
    commands = [f"{_SIMULATOR} --seeds 1..{120 * repeat}"]
    for fault, seconds in _RARE_FAULTS.items():
        commands.append(f"{_SIMULATOR} --seeds 1..{25 * repeat} --also {fault} --seconds {seconds}")
    for model, seeds in models.items():
        commands.append(f"{_PYTHON} -m tests.{model} --seeds 1..{seeds * repeat} --jobs 2")
    return commands


def _soak(root: Path, seed: int) -> list[Suite]:
    million = "COMBINED_RECORDS=1000000"
    chart = f"{_PYTEST} -m long -n 2 --dist worksteal tests/deploy"
    return [
        *_long_tests(root, "--slice=soak"),
        Suite("raft-plus", [f"{_PYTHON} -m labs run raft+ --jobs 2"]),
        Suite("campaigns", [*_campaigns(repeat=4), f"{_SIMULATOR} --fresh --budget 600"]),
        Suite("mutants", [f"{_MUTANTS} core --some 200 --seed {seed}"]),
        Suite("install", [".ci/install"]),
        Suite("programs", [".ci/programs"]),
        Suite("chart", [".ci/deploy", chart]),
        Suite("firefox", ["web/ci.sh firefox"]),
        Suite("million", [f"{million} {_PYTEST} -m long tests/combined"]),
        Suite("depth", [f"DEPTH_SEED={seed} {_PYTEST} -m long tests/depth"]),
    ]
