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
    """

    name: str
    command: str
    minutes: int = 0


GATE: Final = (
    Suite("lint", "make lint"),
    Suite("lint-platforms", "make lint-platforms"),
    Suite("docs", "make docs"),
    Suite("test", "make test"),
    Suite("slow-tests", "make slow-tests"),
    Suite("gate-tests", "make gate-tests"),
    Suite("timing-tests", "make timing-tests"),
    Suite(
        "demo", ".venv/bin/python -m pytest -q -m release tests/processes/test_readme.py -k demo"
    ),
)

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


def _release_tests(
    name: str,
    minutes: int,
    paths: tuple[str, ...],
    excludes: tuple[str, ...] = (),
    *,
    dist: str = "loadfile",
) -> Suite:
    """Return a suite of the `release` tests in `paths` that the gate does not run."""
    selection = " ".join([*paths, *(f"--ignore={path}" for path in excludes)])
    options = f"-m 'release and not (gate or real)' --dist {dist} {selection}"
    command = f'make release-tests PYTEST_ARGS="{options}"'
    return Suite(name, command, minutes)


RELEASE: Final = (
    # The suites run in this order. The first two depend on details of the source, so a change that
    # passes the gate can easily break them.
    Suite("scorecard", "make scorecard-check", 10),
    Suite("fast", "make ci-fast", 13),
    Suite("mutants", "make mutants", 8),
    Suite("deploy", "make ci-deploy", 2),
    Suite("oldest-grpcio", ".ci/oldest-grpcio", 2),
    Suite("allocation", "make allocation ALLOCATION_SEEDS=1..200", 2),
    Suite("drills", "make drills", 4),
    Suite("robustness", "make robustness ROBUSTNESS_SEEDS=1..300", 4),
    Suite("web", "make ci-web", 5),
    Suite("install", "make ci-install", 5),
    Suite("bindings", ".ci/bindings", 8),
    Suite("windows", ".ci/windows", 3),
    Suite("macos", "make ci-macos", 7),
    Suite("programs", "make ci-programs", 6),
    Suite("simulate", "make ci-sim", 7),
    Suite("signals", "make signals", 7),
    Suite("chart", "make ci-chart", 7),
    _release_tests("procedures", 11, _PROCEDURES),
    _release_tests("release-real", 18, (_PROCESSES,), _PROCEDURES),
    _release_tests("release-sim", 15, (_SIMULATION,), dist="worksteal"),
    _release_tests("restarts", 8, (_RESTARTS,), dist="worksteal"),
    _release_tests("release-rest", 6, ("tests/",), (_PROCESSES, _SIMULATION, _RESTARTS)),
    Suite("real", "make ci-real", 30),
    Suite("pythons", "env PYTHONS=all .ci/pythons", 20),
    Suite("dist", "make dist DIST=.venv/dist-files", 9),
)
