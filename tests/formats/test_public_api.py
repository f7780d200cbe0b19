"""Tests that every type that a public call accepts, returns or raises is exported."""

import ast
import inspect
import pickle
import re
from pathlib import Path

import pytest

import shardkv
from docs.public_api import MEMBERS, exports
from shardkv import aio
from shardkv.cli.failures import report_for
from tests.formats.python_api import annotated_types, functions, is_ours, members

EXPORTS = exports()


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
        if inspect.isclass(value) and value.__name__ != name.rpartition(".")[2]
    }

    assert not renamed


def test_json_output_names_an_error_by_its_class() -> None:
    assert report_for(shardkv.PermissionDenied("message")).code == "PermissionDenied"


def test_a_shared_store_that_0_9_0_pickled_still_loads(tmp_path: Path) -> None:
    """A task queue may hold such a pickle across an upgrade."""
    saved = b"cshardkv.sync\n_unpickle_shared\n(V%b\nF7.0\ntR." % bytes(tmp_path)

    with pickle.loads(saved) as store:
        assert store.__reduce_ex__(2)[1] == (str(tmp_path), 7.0)


def test_the_blocking_client_returns_the_exported_classes() -> None:
    kv = shardkv.open(":memory:", shards=1)
    lock: shardkv.Lock = kv.lock("lock")
    with lock as held, kv.lease() as lease, kv.watch("w") as watch, kv.cache("c") as cache:
        assert (type(lock), type(held)) == (shardkv.Lock, shardkv.HeldLock)
        assert (type(lease), type(watch)) == (shardkv.Lease, shardkv.Watch)
        assert (type(cache), type(kv.files)) == (shardkv.Cache, shardkv.Files)
    with kv.files.open("file", "wb") as writer:
        assert type(writer) is shardkv.FileWriter
    with kv.files.open("file") as reader:
        assert type(reader) is shardkv.FileReader
    kv.close()
