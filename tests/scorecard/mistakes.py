"""Apply small mutations to a file, one at a time, and report those that no test detects.

    python -m tests.scorecard.mistakes shardkv/group/server/change_feed.py
    python -m tests.scorecard.mistakes shardkv/group/server/change_feed.py
    tests/shardkv/group/server python -m tests.scorecard.mistakes shardkv --some 100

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

from tests.scorecard.block_coverage import IN_PROCESS, QUICK, reach, reached
from tests.scorecard.block_instrumentation import block_at, blocks
from tests.scorecard.edits import replace_functions
from tests.scorecard.forked import TrialResult, found, run_tests

_COMPARED: Final[dict[type[ast.cmpop], type[ast.cmpop]]] = {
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
_CALCULATED: Final[dict[type[ast.operator], type[ast.operator]]] = {
    ast.Add: ast.Sub,
    ast.Sub: ast.Add,
}
_LEFT_OUT: Final = (ast.AugAssign, ast.Delete, ast.Continue, ast.Raise)


class Mistake(NamedTuple):
    line: int
    text: str
    module: ast.Module


def mistakes(source: str, first: int, last: int) -> Iterator[Mistake]:
    """All that there are to make in these lines."""
    whole = ast.parse(source)
    for number, node in enumerate(ast.walk(whole)):
        if not first <= getattr(node, "lineno", 0) <= last:
            continue
        for which in range(len(_changes(node))):
            changed = copy.deepcopy(whole)
            wrong = next(one for at, one in enumerate(ast.walk(changed)) if at == number)
            before = _shown(wrong)
            line = _changes(wrong)[which]() or wrong.lineno
            yield Mistake(
                line, f"{before}  ->  {_shown(wrong)}", ast.fix_missing_locations(changed)
            )


def _shown(node: ast.AST) -> str:
    return " / ".join(line.strip() for line in ast.unparse(node).splitlines())[:150]


def _changes(node: ast.AST) -> list[Callable[[], int | None]]:
    """Each makes one mistake, in place, and may say in which line."""
    made: list[Callable[[], int | None]] = []
    match node:
        case ast.Compare(ops=[op, *_]) if type(op) in _COMPARED:
            made.append(lambda: node.ops.__setitem__(0, _COMPARED[type(op)]()))
        case ast.BoolOp(op=op, values=values):
            made += [
                lambda at=at: values.__setitem__(at, ast.Constant(isinstance(op, ast.And)))
                for at in range(len(values))
            ]
        case ast.BinOp(op=op) if type(op) in _CALCULATED:
            made.append(lambda: setattr(node, "op", _CALCULATED[type(op)]()))
        case ast.IfExp():
            made.append(lambda: setattr(node, "test", ast.Constant(True)))
            made.append(lambda: setattr(node, "test", ast.Constant(False)))
        case ast.If() | ast.While():
            made.append(lambda: setattr(node, "test", ast.Constant(False)))
    for name in ("body", "orelse", "finalbody"):
        body = getattr(node, name, None)
        if isinstance(body, list) and not isinstance(node, (ast.ClassDef, ast.Module)):
            made += [
                lambda at=at, body=body: _leave_out(body, at)
                for at, one in enumerate(body)
                if isinstance(one, _LEFT_OUT)
                or (isinstance(one, ast.Expr) and not isinstance(one.value, ast.Constant))
            ]
    return made


def _leave_out(body: list[ast.stmt], at: int) -> int:
    line = body[at].lineno
    body[at] = ast.copy_location(ast.Expr(ast.Constant(f"no {_shown(body[at])[:60]}")), body[at])
    return line


def sources(path: Path) -> list[Path]:
    """Those that are meant by a file or a directory."""
    return sorted(path.rglob("*.py")) if path.is_dir() else [path]


def try_out(session: pytest.Session, chosen: argparse.Namespace) -> None:
    """Make each mistake, and run the tests that run its block, the cheapest first."""
    first, _, last = chosen.lines.partition("-")
    made = [
        (path, mistake)
        for path in sources(chosen.file)
        for mistake in mistakes(path.read_text(), int(first), int(last))
    ]
    if chosen.some:
        made = Random(chosen.seed).sample(made, min(chosen.some, len(made)))
    reach(session.items)
    known, every = reached(), blocks()
    items = {item.nodeid: item for item in session.items}
    noticed = 0
    for path, mistake in made:
        block = block_at(every, path.resolve(), mistake.line)
        tests = [test for test in known.who_runs({block.key} if block else ()) if test in items]
        trials = run_tests(
            [items[test] for test in tests],
            before=partial(_make, path, mistake),
            usual=lambda item: known.seconds[item.nodeid],
        )
        if _is_noticed(trials, chosen.seconds):
            noticed += 1
        else:
            runs = "" if tests else "no test runs it: "
            print(f"{path}:{mistake.line}: {runs}{mistake.text}", flush=True)
    print(f"{noticed} of {len(made)} were noticed")


def _make(path: Path, mistake: Mistake) -> None:
    name = importlib.import_module(
        ".".join(path.with_suffix("").parts).removesuffix(".__init__")
    ).__file__
    codes = compile(path.read_text(), name or "", "exec"), compile(mistake.module, name, "exec")
    replace_functions(pytest.MonkeyPatch(), codes)


def _is_noticed(trials: Generator[TrialResult, None, None], seconds_max: float) -> bool:
    seconds = 0.0
    with closing(trials):
        for one in trials:
            seconds += one.seconds
            if not one.passed:
                return True
            if seconds > seconds_max:
                return False
    return False


def main() -> int:
    arguments = argparse.ArgumentParser(description=(__doc__ or "").splitlines()[0])
    arguments.add_argument("file", type=Path, help="or a directory")
    arguments.add_argument("tests", nargs="*", help="as a rule all that `make verify` has")
    arguments.add_argument("--lines", default="1-99999", help="mistakes in these alone: 10-50")
    arguments.add_argument("--some", type=int, help="so many, drawn from all")
    arguments.add_argument("--seed", type=int, default=0, help="draws others")
    arguments.add_argument("--seconds", type=float, default=4, help="of a processor, for each")
    chosen = arguments.parse_args()
    return found(chosen.tests or [*IN_PROCESS], partial(try_out, chosen=chosen), *QUICK)


if __name__ == "__main__":
    sys.exit(main())
