"""Generates the small mutations that `mistakes.py` tries.

They imitate common mistakes: an off-by-one error, a wrong comparison or flag, an omitted condition
or line, a branch that is never or always taken, or a loop that ends after its first iteration. Only
the bodies of functions are mutated, without their assertions, log messages and the arguments of
their exceptions.
"""

import ast
from collections import Counter
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from types import CodeType
from typing import Final, NamedTuple

_OPERATOR_SWAPS: Final[dict[type[ast.AST], type[ast.AST]]] = {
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
    ast.Add: ast.Sub,
    ast.Sub: ast.Add,
}
_FUNCTION_SWAPS: Final = {"min": "max", "max": "min", "any": "all", "all": "any"}
_LOG_METHODS: Final = ("debug", "info", "warning", "error", "critical", "exception")
_SUMMARY_CHARACTERS: Final = 70


class Change(NamedTuple):
    """A new value for one field of a syntax tree's node."""

    node: ast.AST
    field: str
    value: object
    line: int
    """A line that a test must run to detect the change."""
    text: str

    @contextmanager
    def applied(self) -> Iterator[None]:
        original = getattr(self.node, self.field)
        setattr(self.node, self.field, self.value)
        try:
            yield
        finally:
            setattr(self.node, self.field, original)


class Mutant(NamedTuple):
    path: Path
    function: str
    name: str
    """Identifies the mutant within its file, also after other lines have been edited."""
    module: ast.Module
    change: Change

    def compile(self) -> CodeType:
        """Return the code of the mutated module."""
        with self.change.applied():
            ast.fix_missing_locations(self.change.node)
            return compile(self.module, self.path.resolve(), "exec")


def mutants(path: Path) -> Iterator[Mutant]:
    """Yield every mutant of a source file."""
    module = ast.parse(path.read_text())
    seen: Counter[str] = Counter()
    for function, definition in _functions(module):
        nodes = [definition, *(node for top in definition.body for node in _walk(top))]
        kinds = (_edits, _omissions, _dropped_guards, _wrong_constants)
        changes = [change for node in nodes for kind in kinds for change in kind(node)]
        for change in sorted(changes, key=lambda change: change.line):
            name = f"{function}: {change.text}"
            seen[name] += 1
            suffix = f" #{seen[name]}" if seen[name] > 1 else ""
            yield Mutant(path, function, name + suffix, module, change)


def _functions(
    scope: ast.Module | ast.ClassDef, prefix: str = ""
) -> Iterator[tuple[str, ast.FunctionDef | ast.AsyncFunctionDef]]:
    for node in scope.body:
        if isinstance(node, ast.ClassDef):
            yield from _functions(node, f"{prefix}{node.name}.")
        elif isinstance(node, ast.FunctionDef | ast.AsyncFunctionDef):
            yield prefix + node.name, node


def _walk(node: ast.AST) -> Iterator[ast.AST]:
    if isinstance(node, ast.Assert | ast.Raise) or _only_logs(node):
        return
    yield node
    for child in ast.iter_child_nodes(node):
        yield from _walk(child)


def _only_logs(node: ast.AST) -> bool:
    match node:
        case ast.Expr(ast.Call(ast.Attribute(ast.Name("log" | "logger"), method))):
            return method in _LOG_METHODS
        case ast.If(body=body, orelse=orelse):
            return all(map(_only_logs, body + orelse))
    return False


def _edits(node: ast.AST) -> Iterator[Change]:
    match node:
        case ast.Compare(ops=operators):
            for index, operator in enumerate(operators):
                swapped = _OPERATOR_SWAPS[type(operator)]()
                yield _rewrite(node, "ops", _replaced(operators, index, swapped))
        case ast.BinOp(op=ast.Add() | ast.Sub() as operator):
            yield _rewrite(node, "op", _OPERATOR_SWAPS[type(operator)]())
        case ast.Call(func=ast.Name(name)) if name in _FUNCTION_SWAPS:
            yield _rewrite(node, "func", ast.Name(_FUNCTION_SWAPS[name], ast.Load()))
        case ast.BoolOp(op=operator, values=values):
            neutral = isinstance(operator, ast.And)
            for index, value in enumerate(values):
                if isinstance(value, ast.Constant) and value.value == neutral:
                    continue  # `n or 0` equals `n or False`.
                shorter = _replaced(values, index, ast.Constant(neutral))
                text = f"{_summarize(value)} -> {neutral}"
                yield Change(node, "values", shorter, value.lineno, text)
        case ast.comprehension(ifs=[condition, *others]):
            text = f"if {_summarize(condition)} -> if True"
            yield Change(node, "ifs", others, condition.lineno, text)
        case ast.IfExp(test=test):
            for constant in (True, False):
                text = f"if {_summarize(test)} -> if {constant}"
                yield Change(node, "test", ast.Constant(constant), node.lineno, text)
        case ast.If(body=[statement], orelse=[]) if _can_omit(statement):
            pass  # Omitting the statement has the same effect.
        case ast.If(test=test, body=body):
            text = f"if {_summarize(test)} -> if False"
            yield Change(node, "test", ast.Constant(False), body[0].lineno, text)
        case ast.While(body=body) | ast.For(body=body) | ast.AsyncFor(body=body):
            text = f"one iteration of {_summarize(node)}"
            yield Change(node, "body", [*body, _at(node, ast.Break())], body[0].lineno, text)


def _dropped_guards(node: ast.AST) -> Iterator[Change]:
    """Always take a branch, unless that only skips later statements, which are omitted anyway."""
    exits = ast.Return | ast.Raise | ast.Continue | ast.Break
    if isinstance(node, ast.If) and not node.orelse and not isinstance(node.body[-1], exits):
        always = ast.BoolOp(ast.Or(), [node.test, ast.Constant(True)])  # The test may assign.
        yield Change(node, "test", always, node.lineno, f"ignore if {_summarize(node.test)}")


def _wrong_constants(node: ast.AST) -> Iterator[Change]:
    """Swap True with False and 0 with 1, except where nearly every call would then fail."""
    if isinstance(node, ast.Subscript | ast.While):
        return
    for child in ast.iter_child_nodes(node):
        match child:
            case ast.Constant(int(value)) if value in (0, 1):
                other = type(value)(not value)
                text = f"{other} for {value} in {_summarize(node)}"
                yield Change(child, "value", other, child.lineno, text)


def _rewrite(node: ast.expr, field: str, value: object) -> Change:
    change = Change(node, field, value, node.lineno, "")
    with change.applied():
        after = _summarize(node)
    return change._replace(text=f"{_summarize(node)} -> {after}")


def _omissions(node: ast.AST) -> Iterator[Change]:
    for field in ("body", "orelse", "finalbody"):
        body = getattr(node, field, None)
        for index, statement in enumerate(body if isinstance(body, list) else ()):
            if _can_omit(statement):
                # Dead code still makes its function a generator, and keeps its free variables.
                dead = _at(statement, ast.If(ast.Constant(False), [statement], []))
                text = f"omit {_summarize(statement)}"
                yield Change(node, field, _replaced(body, index, dead), statement.lineno, text)


def _can_omit(statement: ast.stmt) -> bool:
    match statement:
        case ast.Expr(value):
            return not isinstance(value, ast.Constant) and not _only_logs(statement)
        case ast.Assign(targets):
            stored = (node for target in targets for node in ast.walk(target))
            return any(isinstance(node, ast.Attribute | ast.Subscript) for node in stored)
        case ast.Return(value):
            return value is None
    return isinstance(statement, ast.AugAssign | ast.Delete | ast.Continue | ast.Break | ast.Raise)


def _at(place: ast.stmt, statement: ast.stmt) -> ast.stmt:
    return ast.copy_location(statement, place)


def _replaced(nodes: list[ast.AST], index: int, node: ast.AST) -> list[ast.AST]:
    return [*nodes[:index], node, *nodes[index + 1 :]]


def _summarize(node: ast.AST) -> str:
    """Return the start of a node's source, with the same quotes in every version of Python."""
    first_line = ast.unparse(node).partition("\n")[0].removesuffix(":")
    return first_line.replace('"', "'").replace("\\", "")[:_SUMMARY_CHARACTERS].rstrip()
