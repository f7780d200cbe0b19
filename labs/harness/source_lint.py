"""A linter for common calls that break under virtual time.

The real clock barely advances during a test, so a timeout that is measured with it never expires.
An unseeded RNG makes every replay a different run. Neither mistake raises an error.
"""

import ast
from collections.abc import Iterator, Mapping
from typing import Final, NamedTuple

CLOCKS: Final = ("time", "monotonic", "perf_counter", "time_ns", "monotonic_ns", "perf_counter_ns")
CLASSES: Final = ("Random", "SystemRandom")


class LintWarning(NamedTuple):
    """A problematic call, its line number, and what to use instead."""

    line: int
    called: str
    instead: str

    def describe(self, file: str) -> str:
        return f"{file}, line {self.line} calls {self.called}: {self.instead}"


def lint_source(source: str) -> list[LintWarning]:
    """Return the first warning of each kind, by line. Invalid Python produces no warnings."""
    try:
        tree = ast.parse(source)
    except SyntaxError:
        return []
    names = _imported(tree)
    found: dict[str, LintWarning] = {}
    for node in ast.walk(tree):
        if isinstance(node, ast.Call):
            called = _full_name(node.func, names)
            instead = _instead_of(called)
            if instead is not None:
                known = found.get(instead)
                if known is None or node.lineno < known.line:
                    found[instead] = LintWarning(node.lineno, f"{called}()", instead)
    return sorted(found.values())


def _instead_of(called: str) -> str | None:
    module, _, name = called.partition(".")
    if module == "time" and name in CLOCKS:
        return "the tests run in virtual time, which this clock does not follow; use loop.time()"
    if called == "time.sleep":
        return (
            "this blocks every server and does not advance virtual time; use await asyncio.sleep()"
        )
    if module == "random" and name and name not in CLASSES:
        return "the seed cannot reproduce its results; use the rng passed to your class"
    if called in ("threading.Thread", "threading.Timer"):
        return "the seed cannot reproduce thread scheduling; use an asyncio task"
    return None


def _imported(tree: ast.AST) -> Mapping[str, str]:
    """Map each imported name to its fully qualified name."""
    return dict(_names(tree))


def _names(tree: ast.AST) -> Iterator[tuple[str, str]]:
    for node in ast.walk(tree):
        if isinstance(node, ast.Import):
            yield from ((alias.asname or alias.name, alias.name) for alias in node.names)
        elif isinstance(node, ast.ImportFrom) and node.module is not None:
            for alias in node.names:
                yield alias.asname or alias.name, f"{node.module}.{alias.name}"


def _full_name(called: ast.expr, names: Mapping[str, str]) -> str:
    if isinstance(called, ast.Name):
        return names.get(called.id, "")
    if isinstance(called, ast.Attribute) and isinstance(called.value, ast.Name):
        return f"{names.get(called.value.id, '')}.{called.attr}"
    return ""
