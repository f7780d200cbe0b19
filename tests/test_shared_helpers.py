"""Tests that test files share code through support modules instead of importing each other."""

import ast
from pathlib import Path
from typing import Final

import pytest

ROOT: Final = Path(__file__).parents[1]

MUTATION_TESTS: Final = (
    "tests/scorecard/",
    "tests/raft/test_field_bugs_can_fail.py",
    "tests/labs/raft_plus/test_injected_bugs.py",
)
"""These import other tests on purpose: they inject a bug and check that a given test fails."""


def imported_test_modules(source: str) -> set[str]:
    """Return the names starting with `test_` that the source imports or imports from."""
    paths: list[str] = []
    for node in ast.walk(ast.parse(source)):
        if isinstance(node, ast.Import):
            paths += [alias.name for alias in node.names]
        elif isinstance(node, ast.ImportFrom) and (
            node.level or (node.module or "").partition(".")[0] == "tests"
        ):
            paths += [f"{node.module or ''}.{alias.name}" for alias in node.names]
    return {name for path in paths for name in path.split(".") if name.startswith("test_")}


@pytest.mark.long
def test_no_file_imports_from_a_test_file() -> None:
    found = {}
    for file in (ROOT / "tests").rglob("*.py"):
        path = file.relative_to(ROOT).as_posix()
        if not path.startswith(MUTATION_TESTS) and (
            imported := imported_test_modules(file.read_text(encoding="utf-8"))
        ):
            found[path] = imported

    assert found == {}, "move shared code to a module in tests/support/"


@pytest.mark.parametrize(
    ("source", "expected"),
    [
        ("from tests.raft.test_log import entry", {"test_log"}),
        ("from tests.raft import test_log as log", {"test_log"}),
        ("import tests.raft.test_log", {"test_log"}),
        ("from . import test_log", {"test_log"}),
        ("def late():\n    from .test_log import entry", {"test_log"}),
        ("from tests.support.builders import entries", set()),
    ],
)
def test_every_form_of_import_is_detected(source: str, expected: set[str]) -> None:
    assert imported_test_modules(source) == expected
