"""The suites of the gate and of the release check."""

from dataclasses import dataclass
from typing import Final


@dataclass(frozen=True)
class Suite:
    """A command that passes or fails as a whole.

    Attributes:
        name: The name in the summary and in the record.
        command: The command line, which runs in the root of the checkout.
        minutes: The approximate duration of a release suite on two idle cores.
        uses: Path prefixes of the tests and other optional files that a release suite runs.
            `inputs.py` adds the product, and whatever those files import or read.
        excludes: Path prefixes within `uses` that the suite does not run.
        tests_head: Whether the command tests the last commit instead of the working tree.
    """

    name: str
    command: str
    minutes: int = 0
    uses: tuple[str, ...] = ()
    excludes: tuple[str, ...] = ()
    tests_head: bool = False


GATE: Final = (
    Suite("lint", "make lint"),
    Suite("lint-platforms", "make lint-platforms"),
    Suite("docs", "make docs"),
    Suite("test", "make test"),
    Suite("slow-tests", "make slow-tests"),
    Suite("gate-tests", "make gate-tests"),
    Suite(
        "demo", ".venv/bin/python -m pytest -q -m release tests/processes/test_readme.py -k demo"
    ),
)

_PROCESSES: Final = "tests/processes/"
_SIMULATION: Final = "tests/simulation/"
_UNITS: Final = ("tests/raft/", "tests/labrpc/", "tests/shardctrler/", "tests/shardkv/")
_GATE_ONLY: Final = ("tests/test_", "tests/bench/")
"""The tests of the repository and the benchmarks. They have no seeds, so the gate runs them all."""
_PROCEDURES: Final = tuple(
    f"{_PROCESSES}test_{name}.py"
    for name in (
        "documented_procedures",
        "broken_procedures",
        "readme",
        "deploy_then_protect",
        "promotion",
        "pytest_plugin",
    )
)
"""The process tests that follow the manual. An edit of the manual does not repeat the others."""


def _release_tests(
    name: str,
    minutes: int,
    paths: tuple[str, ...],
    excludes: tuple[str, ...] = (),
    *,
    uses: tuple[str, ...] = (),
    dist: str = "loadfile",
) -> Suite:
    """Return a suite of the `release` tests in `paths` that the gate does not run."""
    selection = " ".join([*paths, *(f"--ignore-glob={path}*" for path in excludes)])
    options = f"-m 'release and not (gate or real)' --dist {dist} {selection}"
    command = f'make release-tests PYTEST_ARGS="{options}"'
    return Suite(name, command, minutes, (*paths, *uses), excludes)


RELEASE: Final = (
    Suite("deploy", "make ci-deploy", 2, (".github/",)),
    Suite("oldest-grpcio", ".ci/oldest-grpcio", 2, (*_UNITS, _PROCESSES), _PROCEDURES),
    Suite("allocation", "make allocation ALLOCATION_SEEDS=1..200", 2, ("tests/allocation/",)),
    Suite("drills", "make drills", 4, ("tests/drills/",)),
    Suite("robustness", "make robustness ROBUSTNESS_SEEDS=1..300", 4, ("tests/robustness/",)),
    Suite("web", "make ci-web", 5, ("web/", "tests/labs/")),
    Suite(
        "install",
        "make ci-install",
        5,
        (f"{_PROCESSES}test_readme.py", f"{_SIMULATION}applications/", "tests/labs/"),
        tests_head=True,
    ),
    Suite(
        "bindings",
        ".ci/bindings",
        8,
        ("tests/raft/disk/", "tests/formats/", _PROCESSES),
        _PROCEDURES,
    ),
    Suite("windows", ".ci/windows", 3, ("tests/platforms/", f"{_PROCESSES}test_other_systems.py")),
    Suite("macos", "make ci-macos", 7, ("tests/",), (*_GATE_ONLY, *_PROCEDURES)),
    Suite("programs", "make ci-programs", 6, ("tests/programs/",)),
    Suite("simulate", "make ci-sim", 7),
    Suite("signals", "make signals", 7, ("tests/signals/",)),
    Suite("chart", "make ci-chart", 7, ("tests/deploy/",)),
    # The scorecard computes the names of the tests that it runs, so any of them can be an input.
    Suite("scorecard", "make scorecard-check", 10, ("tests/",), (*_GATE_ONLY, *_PROCEDURES)),
    _release_tests("procedures", 11, _PROCEDURES, uses=("tests/labs/",)),
    _release_tests("release-real", 18, (_PROCESSES,), _PROCEDURES),
    _release_tests("release-sim", 15, (_SIMULATION,), dist="worksteal"),
    _release_tests("release-rest", 6, ("tests/",), (_PROCESSES, _SIMULATION, *_GATE_ONLY)),
    Suite("real", "make ci-real", 30, (_PROCESSES,), _PROCEDURES),
    Suite("fast", "make ci-fast", 13, (*_UNITS, _PROCESSES), _PROCEDURES),
    Suite(
        "pythons",
        "env PYTHONS=all .ci/pythons",
        20,
        (*_UNITS, _PROCESSES, _SIMULATION),
        _PROCEDURES,
    ),
    Suite(
        "dist",
        "make dist DIST=.venv/dist-files",
        9,
        ("README.md", "tests/support/ports.py"),
        tests_head=True,
    ),
)
