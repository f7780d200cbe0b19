"""Tests that every type that a public call accepts, returns or raises is exported."""

import ast
import inspect
import re
from pathlib import Path

import pytest

import shardkv
from shardkv import aio
from shardkv.cli.failures import report_for
from shardkv.public_api import MEMBERS, exports
from shardkv.util.error_codes import RELEASED_CODES
from tests.formats.python_api import annotated_types, functions, is_ours, members
from tests.support.processes import ROOT

EXPORTS = exports()
OLDER_NAMES = {
    "Living", "Done", "Listed", "NamesFull", "RequestNameReused", "NotAllowed", "NotLoggedIn",
}  # fmt: skip


def test_public_signatures_mention_only_exported_types() -> None:
    blocking = [value for name, value in EXPORTS.items() if not name.startswith("shardkv.aio.")]
    unexported = []
    for name, value in EXPORTS.items():
        available = list(EXPORTS.values()) if name.startswith("shardkv.aio.") else blocking
        annotated = list(functions(name, value))
        if inspect.isclass(value) and issubclass(value, tuple):
            annotated.append((name, value))
        unexported += [
            f"{place} mentions {kind}"
            for place, one in annotated
            for kind in annotated_types(one)
            if kind not in available
        ]

    assert unexported == []


def test_errors_that_public_docstrings_name_are_exported() -> None:
    errors = [shardkv.ShardKVError]
    for error in errors:
        errors += filter(is_ours, error.__subclasses__())
    unexported = {error.__name__ for error in errors if error not in EXPORTS.values()}

    mentioned = [
        f"{place} raises {word}"
        for name, value in EXPORTS.items()
        for place, function in functions(name, value)
        for word in re.findall(r"\w+", function.__doc__ or "")
        if word in unexported
    ]

    assert mentioned == []


@pytest.mark.parametrize("name", MEMBERS)
def test_every_listed_member_exists(name: str) -> None:
    kind = EXPORTS[name]

    assert isinstance(kind, type)
    assert set(MEMBERS[name]) <= set(members(name, kind))


def test_every_method_of_the_blocking_store_is_listed() -> None:
    methods = {name for name in vars(shardkv.Store) if not name.startswith("_")}

    assert methods == set(MEMBERS["shardkv.Store"])


def test_type_checkers_see_the_asyncio_classes_that_programs_get() -> None:
    source = ast.parse(Path(aio.__file__).read_text())
    block = next(node for node in source.body if isinstance(node, ast.If))
    static = dict(vars(aio))
    exec(ast.unparse(ast.Module(block.body, [])), static)

    assert {name: static[name] for name in dir(aio)} == {
        name: getattr(aio, name) for name in dir(aio)
    }
    assert not hasattr(aio, "Held")


def test_classes_print_under_their_documented_names() -> None:
    renamed = {
        name: value.__name__
        for name, value in EXPORTS.items()
        if inspect.isclass(value) and (own := name.rpartition(".")[2]) not in OLDER_NAMES
        if value.__name__ != own
    }

    assert not renamed


@pytest.mark.parametrize(("name", "code"), RELEASED_CODES.items())
def test_a_renamed_error_keeps_its_code(name: str, code: str) -> None:
    """A stale entry would mean that a second rename has changed the code."""
    sources = [path for package in ("shardkv", "labrpc") for path in (ROOT / package).rglob("*.py")]

    assert any(f"\nclass {name}(" in path.read_text() for path in sources)
    assert report_for(type(name, (shardkv.ShardKVError,), {})("message")).code == code
