"""Apply small mutations to a file, one at a time, and report those that no test detects.

    python -m tests.scorecard.mistakes shardkv/group/server/change_feed.py
    python -m tests.scorecard.mistakes shardkv/group/server/change_feed.py \\
        tests/shardkv/group/server
    python -m tests.scorecard.mistakes shardkv --some 100

The mutations imitate common mistakes: an off-by-one error, a wrong comparison, an omitted condition
or line, or a branch that is never taken. Review the survivors, because some of them do not change
behavior that matters.

Each mutation is tested only by the tests that run its block. To find those, the tool runs all tests
once, and later reruns those that have changed (`block_coverage.py`).
"""

import argparse
import ast
import copy
import importlib
import sys
from collections.abc import Callable, Generator, Iterator
from contextlib import closing
from functools import partial
from pathlib import Path
from random import Random
from typing import Final, NamedTuple

import pytest

from tests.scorecard.block_coverage import IN_PROCESS, QUICK, load_coverage, record_coverage
from tests.scorecard.block_instrumentation import block_at, blocks
from tests.scorecard.edits import replace_functions
from tests.scorecard.forked import TrialResult, run_tests, with_collected_tests

_COMPARISON_SWAPS: Final[dict[type[ast.cmpop], type[ast.cmpop]]] = {
    ast.Lt: ast.LtE,
    ast.LtE: ast.Lt,
    ast.Gt: ast.GtE,
    ast.GtE: ast.Gt,
    ast.Eq: ast.NotEq,
    ast.NotEq: ast.Eq,
    ast.Is: ast.IsNot,
    ast.IsNot: ast.Is,
    ast.In: ast.NotIn,
    ast.NotIn: ast.In,
}
_OPERATOR_SWAPS: Final[dict[type[ast.operator], type[ast.operator]]] = {
    ast.Add: ast.Sub,
    ast.Sub: ast.Add,
}
_REMOVABLE: Final = (ast.AugAssign, ast.Delete, ast.Continue, ast.Raise)


class Mutant(NamedTuple):
    line: int
    text: str
    module: ast.Module


def mutants(source: str, first: int, last: int) -> Iterator[Mutant]:
    """Yield every possible mutant of the lines from `first` to `last`."""
    tree = ast.parse(source)
    for number, node in enumerate(ast.walk(tree)):
        if not first <= getattr(node, "lineno", 0) <= last:
            continue
        for choice in range(len(_mutators(node))):
            changed = copy.deepcopy(tree)
            target = next(
                candidate for index, candidate in enumerate(ast.walk(changed)) if index == number
            )
            before = _summarize(target)
            line = _mutators(target)[choice]() or target.lineno
            yield Mutant(
                line, f"{before}  ->  {_summarize(target)}", ast.fix_missing_locations(changed)
            )


def _summarize(node: ast.AST) -> str:
    return " / ".join(line.strip() for line in ast.unparse(node).splitlines())[:150]


def _mutators(node: ast.AST) -> list[Callable[[], int | None]]:
    """Return functions that each mutate the node in place and may return the affected line."""
    mutators: list[Callable[[], int | None]] = []
    match node:
        case ast.Compare(ops=[op, *_]) if type(op) in _COMPARISON_SWAPS:
            mutators.append(lambda: node.ops.__setitem__(0, _COMPARISON_SWAPS[type(op)]()))
        case ast.BoolOp(op=op, values=values):
            mutators += [
                lambda index=index: values.__setitem__(index, ast.Constant(isinstance(op, ast.And)))
                for index in range(len(values))
            ]
        case ast.BinOp(op=op) if type(op) in _OPERATOR_SWAPS:
            mutators.append(lambda: setattr(node, "op", _OPERATOR_SWAPS[type(op)]()))
        case ast.IfExp():
            mutators.append(lambda: setattr(node, "test", ast.Constant(True)))
            mutators.append(lambda: setattr(node, "test", ast.Constant(False)))
        case ast.If() | ast.While():
            mutators.append(lambda: setattr(node, "test", ast.Constant(False)))
    for name in ("body", "orelse", "finalbody"):
        body = getattr(node, name, None)
        if isinstance(body, list) and not isinstance(node, (ast.ClassDef, ast.Module)):
            mutators += [
                lambda index=index, body=body: _remove_statement(body, index)
                for index, statement in enumerate(body)
                if isinstance(statement, _REMOVABLE)
                or (
                    isinstance(statement, ast.Expr)
                    and not isinstance(statement.value, ast.Constant)
                )
            ]
    return mutators


def _remove_statement(body: list[ast.stmt], index: int) -> int:
    line = body[index].lineno
    body[index] = ast.copy_location(
        ast.Expr(ast.Constant(f"no {_summarize(body[index])[:60]}")), body[index]
    )
    return line


def sources(path: Path) -> list[Path]:
    """Return the file itself, or all Python files under a directory."""
    return sorted(path.rglob("*.py")) if path.is_dir() else [path]


def run_mutants(session: pytest.Session, args: argparse.Namespace) -> None:
    """Apply each mutation and run the tests that cover its block, cheapest first."""
    first, _, last = args.lines.partition("-")
    selected = [
        (path, mutant)
        for path in sources(args.file)
        for mutant in mutants(path.read_text(), int(first), int(last))
    ]
    if args.some:
        selected = Random(args.seed).sample(selected, min(args.some, len(selected)))
    record_coverage(session.items)
    coverage, all_blocks = load_coverage(), blocks()
    items = {item.nodeid: item for item in session.items}
    detected = 0
    for path, mutant in selected:
        block = block_at(all_blocks, path.resolve(), mutant.line)
        tests = [
            test for test in coverage.tests_covering({block.key} if block else ()) if test in items
        ]
        trials = run_tests(
            [items[test] for test in tests],
            setup=partial(_apply, path, mutant),
            usual_seconds=lambda item: coverage.seconds[item.nodeid],
        )
        if _is_detected(trials, args.seconds):
            detected += 1
        else:
            note = "" if tests else "no test runs it: "
            print(f"{path}:{mutant.line}: {note}{mutant.text}", flush=True)
    print(f"{detected} of {len(selected)} mutations were detected")


def _apply(path: Path, mutant: Mutant) -> None:
    name = importlib.import_module(
        ".".join(path.with_suffix("").parts).removesuffix(".__init__")
    ).__file__
    codes = compile(path.read_text(), name or "", "exec"), compile(mutant.module, name, "exec")
    replace_functions(pytest.MonkeyPatch(), codes)


def _is_detected(trials: Generator[TrialResult, None, None], seconds_max: float) -> bool:
    seconds = 0.0
    with closing(trials):
        for result in trials:
            seconds += result.seconds
            if not result.passed:
                return True
            if seconds > seconds_max:
                return False
    return False


def main() -> int:
    parser = argparse.ArgumentParser(description=(__doc__ or "").splitlines()[0])
    parser.add_argument("file", type=Path, help="file or directory to mutate")
    parser.add_argument("tests", nargs="*", help="tests to run (default: those of `make verify`)")
    parser.add_argument("--lines", default="1-99999", help="line range to mutate, such as 10-50")
    parser.add_argument("--some", type=int, help="test a random sample of this many mutations")
    parser.add_argument("--seed", type=int, default=0, help="seed for the random sample")
    parser.add_argument("--seconds", type=float, default=4, help="CPU time limit per mutation")
    args = parser.parse_args()
    return with_collected_tests(
        args.tests or [*IN_PROCESS], partial(run_mutants, args=args), *QUICK
    )


if __name__ == "__main__":
    sys.exit(main())
