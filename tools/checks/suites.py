"""The suites of the gate and of the release check."""

from dataclasses import dataclass
from typing import Final


@dataclass(frozen=True)
class Suite:
    """A command that passes or fails as a whole.

    Attributes:
        name: The name in the summary and in the record.
        command: The command line, which runs in the root of the checkout.
        minutes: The approximate duration on two idle cores.
    """

    name: str
    command: str
    minutes: int = 0


GATE: Final = (
    Suite("static", "make translate lint --jobs=2", 1),
    Suite("docs", "make docs", 1),
    Suite("test", "make test PYTEST_ARGS=--slowest-files=20", 4),
    Suite("gate-tests", "make gate-tests", 7),
    Suite("timing-tests", "make timing-tests", 2),
)

_BENCH: Final = "tests/bench/"
_LABS: Final = "tests/labs/"
_PROCESSES: Final = "tests/processes/"
_RESTARTS: Final = "tests/restarts/"
_SIMULATION: Final = "tests/simulation/"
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
"""The process tests that follow the manual. With the others, they could exceed the time limit."""
_LONG_SIMULATIONS: Final = tuple(
    f"{_SIMULATION}test_{name}.py"
    for name in (
        "accounts",
        "continuous_backup",
        "corpus",
        "fault_injection",
        "growth",
        "node_loss",
        "spikes",
        "transactions",
    )
)
"""The files with the longest simulations, which have their own suite for the same reason."""
_SHARE_FILES: Final = "--dist worksteal"
_ONE_AT_A_TIME: Final = "-n 0"


def _release_tests(
    name: str,
    minutes: int,
    paths: tuple[str, ...],
    excludes: tuple[str, ...] = (),
    *,
    scheduling: str = "--dist loadfile",
) -> Suite:
    """Return a suite of the `slow` and `release` tests in `paths` that the gate does not run."""
    selection = " ".join([*paths, *(f"--ignore={path}" for path in excludes)])
    options = f"-m 'not (quick or gate or real)' {scheduling} {selection}"
    command = f'make release-tests PYTEST_ARGS="{options}"'
    return Suite(name, command, minutes)


RELEASE: Final = (
    # The suites run in this order. The first two depend on details of the source, so a change that
    # passes the gate can easily break them.
    Suite("fast", "make ci-fast", 13),
    Suite("scorecard", "make scorecard-check", 10),
    Suite("lint-platforms", "make lint-platforms", 1),
    Suite("mutants", "make mutants", 8),
    Suite("deploy", "make ci-deploy", 2),
    Suite("oldest-grpcio", ".ci/oldest-grpcio", 2),
    Suite("allocation", "make allocation ALLOCATION_SEEDS=1..200", 2),
    Suite("drills", "make drills", 4),
    Suite("robustness", "make robustness ROBUSTNESS_SEEDS=1..300", 4),
    Suite("web", "make ci-web", 5),
    Suite("install", "make ci-install", 5),
    Suite("bindings", ".ci/bindings", 15),
    Suite("windows", ".ci/windows", 3),
    Suite("macos", "make ci-macos", 7),
    Suite("programs", "make ci-programs", 6),
    Suite("simulate", "make ci-sim", 7),
    Suite("signals", "make signals", 7),
    Suite("combined", "make combined", 6),
    Suite("depth", "make depth", 13),
    Suite("depth-other", "make depth-other-binding", 14),
    Suite("chart", "make ci-chart", 7),
    _release_tests("procedures", 17, _PROCEDURES),
    _release_tests("release-real", 23, (_PROCESSES,), _PROCEDURES),
    _release_tests("long-sim", 12, _LONG_SIMULATIONS, scheduling=_SHARE_FILES),
    _release_tests("release-sim", 14, (_SIMULATION,), _LONG_SIMULATIONS, scheduling=_SHARE_FILES),
    _release_tests("restarts", 8, (_RESTARTS,), scheduling=_SHARE_FILES),
    _release_tests("labs", 6, (_LABS,)),
    _release_tests("bench-harness", 3, (_BENCH,), scheduling=_ONE_AT_A_TIME),
    _release_tests(
        "release-rest", 13, ("tests/",), (_PROCESSES, _SIMULATION, _RESTARTS, _LABS, _BENCH)
    ),
    Suite("real", "make ci-real", 30),
    Suite("pythons", "env PYTHONS=all .ci/pythons", 20),
    Suite("dist", "make dist DIST=.venv/dist-files", 9),
)
