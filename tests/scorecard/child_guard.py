"""Scorecard rows for the guard that keeps a simulated test's children from real stores."""

from collections.abc import Iterator

from tests.scorecard.edits import Edit
from tests.scorecard.trials import Row, tests

TESTS = "tests/simulation/applications/test_child_guard.py"

_ROWS = (
    (
        "CG1",
        "a simulated test's child with its own `env=` is not marked",
        TESTS,
        Edit("simulator.applications.patches", '{**env, CHILD_VARIABLE: "1"}', "env"),
    ),
    (
        "CG2",
        "a simulated test's child may connect to a shared store",
        TESTS,
        Edit("shardkv.embedded.shared.client", "check_not_simulated()", "pass"),
    ),
)


def rows() -> Iterator[Row]:
    for id_, what, test, edit in _ROWS:
        yield Row(id_, what, edit, ("test",), tests(test))
