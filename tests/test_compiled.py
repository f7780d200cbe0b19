"""Tests that compiled modules avoid constructs that behave differently under mypyc.

The checks read the sources. Each construct was found through a failure of a compiled build. `make
ci-fast` shows that the builds otherwise behave identically: given the same seeds, they exchange the
same messages at the same times.
"""

import ast
from collections.abc import Callable, Container, Iterable, Iterator, Mapping
from pathlib import Path
from typing import Final

import pytest

from tests.test_architecture import MAY_IMPORT, sources

ROOT: Final = Path(__file__).parents[1]
FUNCTIONS: Final = (ast.FunctionDef, ast.AsyncFunctionDef, ast.Lambda)
WAITS: Final = (ast.Await, ast.Yield, ast.YieldFrom, ast.AsyncWith, ast.AsyncFor)


def compiled() -> list[Path]:
    """The files that `hatch_build.py` names. It needs hatchling, so it is read, not imported."""
    for node in ast.parse((ROOT / "hatch_build.py").read_text()).body:
        if isinstance(node, ast.Assign) and ast.unparse(node.targets[0]) == "COMPILED":
            return [ROOT / path for path in ast.literal_eval(node.value)]
    raise AssertionError("hatch_build.py names nothing")


def _here(nodes: Iterable[ast.AST]) -> Iterator[ast.AST]:
    """These and all in them, but for what is in functions of their own."""
    for node in nodes:
        if not isinstance(node, FUNCTIONS):
            yield node
            yield from _here(ast.iter_child_nodes(node))


def waits_while_handling(source: str) -> list[int]:
    """Lines that wait in an `except` or a `finally`: meanwhile every other coroutine of the loop
    sees the exception that is handled, and what is raised there is chained to it."""
    tries = [node for node in ast.walk(ast.parse(source)) if isinstance(node, ast.Try)]
    bodies = [handler.body for node in tries for handler in node.handlers]
    bodies += [node.finalbody for node in tries]
    return [node.lineno for body in bodies for node in _here(body) if isinstance(node, WAITS)]


def names_of_two_errors(source: str) -> list[int]:
    """Lines of `except ... as name` where a coroutine had another type under that name before: it
    keeps the first one, and the second ends in a TypeError."""
    found = []
    for function in ast.walk(ast.parse(source)):
        if isinstance(function, (ast.FunctionDef, ast.AsyncFunctionDef)):
            first: dict[str, str] = {}
            for node in _here(function.body):
                if isinstance(node, ast.ExceptHandler) and node.name and node.type is not None:
                    kind = ast.unparse(node.type)
                    if first.setdefault(node.name, kind) != kind:
                        found.append(node.lineno)
    return found


def nothing_in_the_end(source: str) -> list[int]:
    """Lines that ask in a `finally` whether something is None: where the `try` gives it a value and
    an error may leave it None, mypyc takes the value for granted, and ends in a TypeError."""
    bodies = [node.finalbody for node in ast.walk(ast.parse(source)) if isinstance(node, ast.Try)]
    asked = (node for body in bodies for node in _here(body) if isinstance(node, ast.Compare))
    local = (node for node in asked if isinstance(node.left, ast.Name))
    return [node.lineno for node in local if isinstance(node.ops[0], (ast.Is, ast.IsNot))]


def generators_that_are_lists(source: str) -> list[int]:
    """Lines that hand out a generator expression: compiled, it is a list, and whoever wanted the
    first row of a store reads all of them. A function that yields is none."""
    found = []
    for node in ast.walk(ast.parse(source)):
        gives = isinstance(node, ast.Return) and [node.value]
        looks = isinstance(node, ast.Call) and ast.unparse(node.func) == "next" and node.args[:1]
        for given in gives or looks or ():
            if isinstance(given, ast.GeneratorExp):
                found.append(given.lineno)
    return found


RULES: Final = (
    waits_while_handling, names_of_two_errors, nothing_in_the_end, generators_that_are_lists
)  # fmt: skip


@pytest.mark.slow
@pytest.mark.parametrize("rule", RULES)
def test_compiled_modules_follow_each_mypyc_rule(rule: Callable[[str], list[int]]) -> None:
    files = compiled()
    assert len(files) > 70
    breaches = {str(file.relative_to(ROOT)): rule(file.read_text()) for file in files}

    assert {file: lines for file, lines in breaches.items() if lines} == {}


def heirs(sources: Mapping[str, str], compiled: Container[str]) -> list[str]:
    """Interpreted classes that are made of a compiled one without its leave, by modules and their
    sources: whoever makes such an object gets a TypeError."""
    trees = {module: ast.parse(source) for module, source in sources.items()}
    bases: dict[str, list[str]] = {}
    closed: set[str] = set()  # to interpreted heirs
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
        """mypyc makes an ordinary class of an error, an enumeration or a named tuple."""
        return name == "typing.Generic" or (name in bases and all(map(is_native, bases[name])))

    return [
        name
        for name, of in bases.items()
        if name.rpartition(".")[0] not in compiled
        and any(base in closed and is_native(base) for base in of)
    ]


@pytest.mark.slow
def test_interpreted_subclasses_of_compiled_classes_are_opted_in() -> None:
    """Keys with a ttl could not be written where the hot path was compiled."""
    product = sources(*MAY_IMPORT)
    modules = {
        path.removesuffix(".py").replace("/", "."): (ROOT / path).read_text() for path in product
    }
    names = {str(file.relative_to(ROOT).with_suffix("")).replace("/", ".") for file in compiled()}

    assert heirs(modules, names) == []


def errors_with_attributes(source: str) -> list[str]:
    """Name the subclasses of the interpreted `ShardKVError` that set attributes of their own.

    Compiled, such a class overwrites the fields of its base, and the garbage collector crashes.
    """
    if "ShardKVError" not in source:
        return []
    return [
        node.name
        for node in ast.parse(source).body
        if isinstance(node, ast.ClassDef)
        and "ShardKVError" in map(ast.unparse, node.bases)
        and any(
            isinstance(each, ast.Attribute) and isinstance(each.ctx, ast.Store)
            for each in ast.walk(node)
        )
    ]


def test_no_compiled_error_adds_attributes_to_an_interpreted_one() -> None:
    wrong = "class Mine(ShardKVError):\n  def __init__(self): self.version = 1"

    assert errors_with_attributes(wrong) == ["Mine"]
    assert [name for file in compiled() for name in errors_with_attributes(file.read_text())] == []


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

    assert heirs({"fast": fast, "slow": slow}, {"fast"}) == ["slow.MyClosed"]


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
    assert waits_while_handling(waits) == [6, 10]
    assert names_of_two_errors(names) == [7]
    assert nothing_in_the_end(ends) == [7]
    assert generators_that_are_lists("def rows():\n  return (row for row in disk)") == [2]
    assert generators_that_are_lists("first = next(row for row in disk)") == [1]
