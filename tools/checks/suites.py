"""The suites of the gate, of the release check and of the nightly run."""

from dataclasses import dataclass
from typing import Final


@dataclass(frozen=True)
class Suite:
    """A command that passes or fails as a whole.

    Attributes:
        name: The name in the summary and in the record.
        command: The command line, which runs in the root of the checkout.
        minutes: The approximate duration on two idle cores.
        background: Whether the suite runs at a low priority beside the suites that follow it. Such
            a suite must not depend on real time.
    """

    name: str
    command: str
    minutes: int = 0
    background: bool = False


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
"""The process tests that follow the manual."""


def _release_tests(*options: str, without: tuple[str, ...] = ()) -> str:
    """Return a command for the `slow` and `release` tests that the gate does not run."""
    ignored = [f"--ignore={path}" for path in without]
    arguments = " ".join(["-m 'not (quick or gate or real)'", *options, *ignored])
    return f'make release-tests PYTEST_ARGS="{arguments}"'


_SHARE_FILES: Final = "--dist worksteal"
_STARVED: Final = "RELEASE_SECONDS_MAX=7200"
"""A background suite gets only the CPU time that the other suites leave."""
_SOME_SEEDS: Final = (
    "ALLOCATION_SEEDS=1..100 DRILL_SEEDS=1..500 ROBUSTNESS_SEEDS=1..75 SIGNAL_SEEDS=1..500"
)

RELEASE: Final = (
    Suite("scorecard", f"make scorecard-check {_STARVED}", 10, background=True),
    Suite("lint-others", "make lint-platforms ci-deploy", 3, background=True),
    Suite(
        "models",
        f"make allocation drills robustness signals {_SOME_SEEDS}",
        5,
        background=True,
    ),
    Suite("simulate", f"make ci-sim {_STARVED}", 7, background=True),
    Suite(
        "some-sim",
        _release_tests("--sample=4 --timeout=3600", _SHARE_FILES, _SIMULATION) + f" {_STARVED}",
        7,
        background=True,
    ),
    Suite("newest", ".ci/newest", 18),
    Suite("oldest", ".ci/oldest", 4),
    Suite("windows", ".ci/windows", 3),
    Suite("web", "make ci-web", 12),
    Suite("combined", "make combined", 9),
    Suite("procedures", _release_tests(*_PROCEDURES), 17),
    Suite("some-processes", _release_tests("--sample=2", _PROCESSES, without=_PROCEDURES), 12),
    Suite(
        "some-rest", _release_tests("--sample=4", "tests/", without=(_PROCESSES, _SIMULATION)), 8
    ),
    Suite("some-real", "make ci-real PYTEST_ARGS=--sample=3", 10),
    Suite("depth", "make depth depth-other-binding --jobs=2", 14),
)
"""The suites that a release must pass beside those of the gate, in the order in which they start.

`newest` begins with the compiled build, which leaves a core to the background suites. `depth` is
last, because it leaves them none.
"""

NIGHTLY: Final = (
    Suite("fast", "make ci-fast", 13),
    Suite("install", "make ci-install", 5),
    Suite("bindings", ".ci/bindings", 15),
    Suite("macos", "make ci-macos", 7),
    Suite("pythons", ".ci/pythons", 6),
    Suite("mutants", "make mutants", 8),
    Suite("allocation", "make allocation ALLOCATION_SEEDS=1..200", 2),
    Suite("drills", "make drills", 4),
    Suite("robustness", "make robustness ROBUSTNESS_SEEDS=1..300", 4),
    Suite("signals", "make signals", 7),
    Suite("programs", "make ci-programs", 6),
    Suite("chart", "make ci-chart", 7),
    Suite("processes", _release_tests(_PROCESSES, without=_PROCEDURES), 23),
    Suite("simulations", _release_tests(_SHARE_FILES, _SIMULATION), 26),
    Suite("restarts", _release_tests(_SHARE_FILES, _RESTARTS), 8),
    Suite("labs", _release_tests(_LABS), 6),
    Suite("bench-harness", _release_tests("-n 0", _BENCH), 5),
    Suite(
        "rest",
        _release_tests("tests/", without=(_PROCESSES, _SIMULATION, _RESTARTS, _LABS, _BENCH))
        + " RELEASE_SECONDS_MAX=10800",
        25,
    ),
    Suite("real", "make ci-real", 30),
    Suite("million", "make combined COMBINED_RECORDS=1000000 PYTEST_ARGS='-k test_records'", 20),
    Suite("service", "make combined COMBINED_RECORDS=1000000 PYTEST_ARGS='-k test_service'", 20),
)
"""Everything that the release check samples or omits."""
