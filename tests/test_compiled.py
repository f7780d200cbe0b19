"""Tests that compiled modules avoid constructs that behave differently under mypyc.

The checks read the sources. Each construct was found through a failure of a compiled build. `make
ci-fast` shows that the builds otherwise behave identically: given the same seeds, they exchange the
same messages at the same times.
"""

import ast
import re
from collections.abc import Callable, Container, Iterable, Iterator, Mapping
from functools import partial
from pathlib import Path
from typing import Final

import pytest

from tests.support.source_tree import MAY_IMPORT, sources

ROOT: Final = Path(__file__).parents[1]
FUNCTIONS: Final = (ast.FunctionDef, ast.AsyncFunctionDef, ast.Lambda)
WAITS: Final = (ast.Await, ast.Yield, ast.YieldFrom, ast.AsyncWith, ast.AsyncFor)


def compiled() -> list[Path]:
    """Return the files that `tools/hatch_build.py` lists. Importing it would need hatchling."""
    for node in ast.parse((ROOT / "tools/hatch_build.py").read_text()).body:
        if isinstance(node, ast.Assign) and ast.unparse(node.targets[0]) == "COMPILED":
            return [ROOT / path for path in ast.literal_eval(node.value)]
    raise AssertionError("hatch_build.py names nothing")


def compiled_modules() -> set[str]:
    return {".".join(file.relative_to(ROOT).with_suffix("").parts) for file in compiled()}


def _walk_own_scope(nodes: Iterable[ast.AST]) -> Iterator[ast.AST]:
    """Walk these nodes and their descendants, without entering nested functions."""
    for node in nodes:
        if not isinstance(node, FUNCTIONS):
            yield node
            yield from _walk_own_scope(ast.iter_child_nodes(node))


def awaits_in_handlers(source: str) -> list[int]:
    """Find awaits inside `except` or `finally`.

    During such an await, every other coroutine on the loop sees the exception that is being
    handled, and its own exceptions are chained to it.
    """
    tries = [node for node in ast.walk(ast.parse(source)) if isinstance(node, ast.Try)]
    bodies = [handler.body for node in tries for handler in node.handlers]
    bodies += [node.finalbody for node in tries]
    return [
        node.lineno for body in bodies for node in _walk_own_scope(body) if isinstance(node, WAITS)
    ]


def reused_exception_names(source: str) -> list[int]:
    """Find `except ... as name` where the coroutine has used the name for another type.

    mypyc keeps the first type, so the second assignment raises `TypeError`.
    """
    found = []
    for function in ast.walk(ast.parse(source)):
        if isinstance(function, (ast.FunctionDef, ast.AsyncFunctionDef)):
            first: dict[str, str] = {}
            for node in _walk_own_scope(function.body):
                if isinstance(node, ast.ExceptHandler) and node.name and node.type is not None:
                    kind = ast.unparse(node.type)
                    if first.setdefault(node.name, kind) != kind:
                        found.append(node.lineno)
    return found


def none_checks_in_finally(source: str) -> list[int]:
    """Find comparisons with None inside `finally`.

    If the `try` block assigns the variable, mypyc assumes that it is set, and raises `TypeError`
    when an error has left it None.
    """
    bodies = [node.finalbody for node in ast.walk(ast.parse(source)) if isinstance(node, ast.Try)]
    asked = (
        node for body in bodies for node in _walk_own_scope(body) if isinstance(node, ast.Compare)
    )
    local = (node for node in asked if isinstance(node.left, ast.Name))
    return [node.lineno for node in local if isinstance(node.ops[0], (ast.Is, ast.IsNot))]


def generators_that_are_lists(source: str) -> list[int]:
    """Find generator expressions that leave their function.

    mypyc turns them into lists, so a caller that wants the first row of a store would read all
    rows. Generator functions are not affected.
    """
    found = []
    for node in ast.walk(ast.parse(source)):
        gives = isinstance(node, ast.Return) and [node.value]
        looks = isinstance(node, ast.Call) and ast.unparse(node.func) == "next" and node.args[:1]
        for given in gives or looks or ():
            if isinstance(given, ast.GeneratorExp):
                found.append(given.lineno)
    return found


def _reads_before_assignment(attribute: str, statements: list[ast.stmt]) -> Iterator[int]:
    for node in _walk_own_scope(statements):
        if isinstance(node, ast.Attribute) and ast.unparse(node) == attribute:
            if isinstance(node.ctx, ast.Store):
                return
            yield node.lineno


def reads_of_cleared_attributes(source: str) -> list[int]:
    """Find reads of an attribute that the same function has set to None or to an empty tuple.

    mypyc assumes that it still has that value, and raises `TypeError` if a call has changed it.
    """
    found = []
    for node in ast.walk(ast.parse(source)):
        blocks = [value for _, value in ast.iter_fields(node) if isinstance(value, list)]
        for block in blocks:
            for position, statement in enumerate(block, 1):
                if not isinstance(statement, ast.Assign):
                    continue
                if ast.unparse(statement.value) in ("None", "()"):
                    for target in statement.targets:
                        found += _reads_before_assignment(ast.unparse(target), block[position:])
    return found


RULES: Final = (
    awaits_in_handlers,
    reused_exception_names,
    none_checks_in_finally,
    generators_that_are_lists,
    reads_of_cleared_attributes,
)


@pytest.mark.slow
@pytest.mark.gate
@pytest.mark.parametrize("rule", RULES)
def test_compiled_modules_follow_each_mypyc_rule(rule: Callable[[str], list[int]]) -> None:
    files = compiled()
    assert len(files) > 70
    breaches = {str(file.relative_to(ROOT)): rule(file.read_text()) for file in files}

    assert {file: lines for file, lines in breaches.items() if lines} == {}


def forbidden_subclasses(sources: Mapping[str, str], compiled: Container[str]) -> list[str]:
    """Find interpreted subclasses of compiled classes that do not allow them.

    Creating an instance of such a subclass raises `TypeError`.
    """
    trees = {module: ast.parse(source) for module, source in sources.items()}
    bases: dict[str, list[str]] = {}
    closed: set[str] = set()  # The classes that do not allow interpreted subclasses.
    for module, tree in trees.items():
        names = {
            alias.asname or alias.name: f"{node.module}.{alias.name}"
            for node in ast.walk(tree)
            if isinstance(node, ast.ImportFrom)
            for alias in node.names
        }
        for node in tree.body:
            if isinstance(node, ast.ClassDef):
                written = [ast.unparse(base).partition("[")[0] for base in node.bases]
                name = f"{module}.{node.name}"
                bases[name] = [names.get(base, f"{module}.{base}") for base in written]
                allowed = any(
                    "interpreted_subclasses" in ast.unparse(d) for d in node.decorator_list
                )
                if module in compiled and not allowed:
                    closed.add(name)

    def is_native(name: str) -> bool:
        """mypyc compiles exceptions, enums and named tuples to ordinary Python classes."""
        return name == "typing.Generic" or (name in bases and all(map(is_native, bases[name])))

    return [
        name
        for name, of in bases.items()
        if name.rpartition(".")[0] not in compiled
        and any(base in closed and is_native(base) for base in of)
    ]


@pytest.mark.slow
@pytest.mark.gate
def test_interpreted_subclasses_of_compiled_classes_are_opted_in() -> None:
    """Such a subclass works in the default build, and fails only in the compiled one."""
    product = sources(*MAY_IMPORT)
    modules = {
        path.removesuffix(".py").replace("/", "."): (ROOT / path).read_text() for path in product
    }

    assert forbidden_subclasses(modules, compiled_modules()) == []


@pytest.mark.slow
@pytest.mark.gate
def test_no_compiled_module_tests_for_a_named_tuple_that_has_a_subclass() -> None:
    """mypyc compares the exact type there, so an instance of the subclass would not match."""
    pattern = r"(?m)^class (\w+)\((\w+)"
    tuples = {
        name
        for file in compiled()
        for name, base in re.findall(pattern, file.read_text())
        if base == "NamedTuple"
    }
    bases = {
        base
        for path in sources(*MAY_IMPORT)
        for _, base in re.findall(pattern, (ROOT / path).read_text())
    }
    tested = {
        name
        for file in compiled()
        for node in ast.walk(ast.parse(file.read_text()))
        if isinstance(node, ast.Call) and ast.unparse(node.func) == "isinstance"
        for name in re.findall(r"\w+", ast.unparse(node.args[1]))
    }

    assert "BatchWrite" in tuples & bases and "Addition" in tested
    assert not tuples & bases & tested


def native_classes_with_interpreted_bases(source: str, compiled: Container[str]) -> list[str]:
    """Name the classes that need `@mypyc_attr(native_class=False)` and lack it.

    A native class keeps its attributes where an interpreted base keeps its weak references, so
    setting any attribute makes the garbage collector crash.
    """
    tree = ast.parse(source)
    interpreted = {
        alias.asname or alias.name
        for node in ast.walk(tree)
        if isinstance(node, ast.ImportFrom) and node.module not in compiled
        if str(node.module).partition(".")[0] in MAY_IMPORT
        for alias in node.names
    }
    return [
        node.name
        for node in tree.body
        if isinstance(node, ast.ClassDef)
        and interpreted.intersection(map(ast.unparse, node.bases))
        and "mypyc_attr(native_class=False)" not in map(ast.unparse, node.decorator_list)
    ]


@pytest.mark.slow
@pytest.mark.gate
def test_no_native_class_has_an_interpreted_base() -> None:
    find = partial(native_classes_with_interpreted_bases, compiled=compiled_modules())

    assert find("from shardkv.errors import Closed\nclass Mine(Closed): pass") == ["Mine"]
    assert find("from shardkv.cli.request import Request\nclass Mine(Request): pass") == ["Mine"]
    assert find("from raft.errors import RaftError\nclass Mine(RaftError): pass") == []
    assert [name for file in compiled() for name in find(file.read_text())] == []


def dropped_defaults(source: str, protocols: Container[str]) -> list[str]:
    """Name the class attributes whose default of None mypyc omits, so that reading them fails.

    It keeps the default only for a union of one type and None. A compiled protocol counts as two.
    """
    found = []
    for node in ast.walk(ast.parse(source)):
        if not isinstance(node, ast.ClassDef) or "NamedTuple" in map(ast.unparse, node.bases):
            continue
        if any("dataclass" in ast.unparse(decorator) for decorator in node.decorator_list):
            continue
        for each in node.body:
            if isinstance(each, ast.AnnAssign) and each.value and ast.unparse(each.value) == "None":
                members = ast.unparse(each.annotation).strip("'").split(" | ")
                if len(members) > 2 or members[0].partition("[")[0] in protocols:
                    found.append(f"{node.name}.{ast.unparse(each.target)}")
    return found


@pytest.mark.slow
@pytest.mark.gate
def test_no_compiled_class_loses_a_default_of_none() -> None:
    texts = [file.read_text() for file in compiled()]
    protocols = {
        node.name
        for text in texts
        for node in ast.parse(text).body
        if isinstance(node, ast.ClassDef) and any("Protocol" in ast.unparse(b) for b in node.bases)
    }
    wrong = "class A:\n  a: Transport | None = None\n  b: int | str | None = None"

    assert dropped_defaults(wrong, protocols) == ["A.a", "A.b"]
    assert [name for text in texts for name in dropped_defaults(text, protocols)] == []


def test_subclass_without_opt_in_is_detected() -> None:
    fast = (
        "@mypyc_attr(allow_interpreted_subclasses=True)\nclass Open: pass\n"
        "class Closed(Open): pass\nclass Pair(NamedTuple): pass"
    )
    slow = "from fast import *\nfrom fast import Open, Closed, Pair\n" + "".join(
        f"class My{name}({name}): pass\n" for name in ("Open", "Closed", "Pair")
    )

    assert forbidden_subclasses({"fast": fast, "slow": slow}, {"fast"}) == ["slow.MyClosed"]


def test_rule_violations_are_detected() -> None:
    waits = """
async def read():
    try:
        await one()
    except KeyError:
        await two()
    finally:
        async def later():
            await three()
        async with four():
            pass
"""
    names = """
async def read():
    try:
        await one()
    except KeyError as error:
        pass
    except OSError as error:
        pass
"""
    ends = """
def read():
    stream = None
    try:
        stream = one()
    finally:
        if stream is not None:
            stream.close()
"""
    assert awaits_in_handlers(waits) == [6, 10]
    assert reused_exception_names(names) == [7]
    assert none_checks_in_finally(ends) == [7]
    assert reads_of_cleared_attributes("self.shed = ()\nself.prepare()\nprint(self.shed)") == [3]
    assert reads_of_cleared_attributes("self.shed = ()\nself.shed = [1]\nprint(self.shed)") == []
    assert generators_that_are_lists("def rows():\n  return (row for row in disk)") == [2]
    assert generators_that_are_lists("first = next(row for row in disk)") == [1]


@pytest.mark.slow
@pytest.mark.gate
def test_no_weak_container_is_declared_for_a_compiled_class() -> None:
    """The instances of a compiled class cannot be referenced weakly."""
    classes = {
        name for file in compiled() for name in re.findall(r"(?m)^class (\w+)", file.read_text())
    }
    weak = {
        name
        for path in sources(*MAY_IMPORT)
        for name in re.findall(r"(?:Weak\w+|weakref\.ref)\[\"?(\w+)", (ROOT / path).read_text())
    }

    assert weak
    assert not weak & classes
