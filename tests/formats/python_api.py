"""Inspects the public Python API that `docs/public_api.py` defines."""

import ast
import inspect
import sys
import typing
from collections.abc import Iterator
from functools import cache
from typing import Any, Final

from docs.public_api import MEMBERS

PACKAGES: Final = ("shardkv", "shardctrler", "labrpc", "raft")
SPECIAL_METHODS: Final = (
    *("__enter__", "__exit__", "__aenter__", "__aexit__", "__await__"),
    *("__iter__", "__next__", "__aiter__", "__anext__"),
    *("__getitem__", "__setitem__", "__delitem__", "__contains__"),
)
_StubOnly: Final = tuple
"""Stands in for the names in `_typeshed`, which do not exist at run time and may be generic."""


def is_ours(value: object) -> bool:
    """Return whether this project defines the class or function."""
    return str(getattr(value, "__module__", "")).partition(".")[0] in PACKAGES


def members(name: str, kind: type) -> dict[str, Any]:
    """Return the public members that a class really has. An instance attribute maps to None."""
    found: dict[str, Any] = {}
    bases = [base for base in reversed(kind.__mro__) if is_ours(base)]
    for base in bases:
        found |= dict.fromkeys(_instance_attributes(base)) | dict(vars(base))
    special = {one: found[one] for one in SPECIAL_METHODS if found.get(one) is not None}
    if name not in MEMBERS:
        return special | {one: value for one, value in found.items() if not one.startswith("_")}
    present = [one for one in MEMBERS[name] if one in found or hasattr(kind, one)]
    return special | {one: found.get(one) for one in present}


def functions(name: str, value: Any) -> Iterator[tuple[str, Any]]:
    """Yield the functions behind an exported name: itself, or its methods and property getters."""
    found = {name: value}
    if inspect.isclass(value):
        found = {f"{name}.{one}": member for one, member in members(name, value).items()}
    for full_name, member in found.items():
        function = inspect.unwrap(getattr(member, "fget", getattr(member, "__func__", member)))
        if inspect.isfunction(function):
            yield from ((full_name, one) for one in (function, *typing.get_overloads(function)))


def annotated_types(annotated: Any) -> set[Any]:
    """Return this project's types that appear in the annotations of a function or class."""
    namespace = _namespace(annotated.__module__)
    owner = namespace.get(annotated.__qualname__.partition(".")[0])
    parameters = {one.__name__: one for one in getattr(owner, "__type_params__", ())}
    hints = typing.get_type_hints(annotated, namespace, parameters)
    return {one for hint in hints.values() for one in _parts(hint) if is_ours(one)}


def _parts(hint: Any) -> Iterator[Any]:
    if isinstance(hint, typing.TypeVar):
        return
    if isinstance(hint, typing.TypeAliasType):
        arguments = (hint.__value__,)
    elif isinstance(hint, list):  # The parameters of a Callable.
        arguments = tuple(hint)
    else:
        yield typing.get_origin(hint) or hint
        arguments = typing.get_args(hint)
    for argument in arguments:
        yield from _parts(argument)


@cache
def _tree(module: str) -> ast.Module:
    return ast.parse(inspect.getsource(sys.modules[module]))


@cache
def _namespace(module: str) -> dict[str, Any]:
    """Return a module's globals, with the names that it imports only for type checkers."""
    namespace = dict(vars(sys.modules[module]))
    for block in _tree(module).body:
        if isinstance(block, ast.If) and ast.unparse(block.test) == "TYPE_CHECKING":
            for statement in block.body:
                if isinstance(statement, ast.ImportFrom) and statement.module == "_typeshed":
                    namespace |= {alias.name: _StubOnly for alias in statement.names}
                else:
                    exec(ast.unparse(statement), namespace)
    return namespace


def _instance_attributes(kind: type) -> list[str]:
    """Return the attributes that the methods of a class assign to `self`."""
    return [
        node.attr
        for definition in _tree(kind.__module__).body
        if isinstance(definition, ast.ClassDef) and definition.name == kind.__name__
        for node in ast.walk(definition)
        if isinstance(node, ast.Attribute)
        and isinstance(node.ctx, ast.Store)
        and ast.unparse(node.value) == "self"
    ]
