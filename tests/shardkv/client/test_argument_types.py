"""Passes values of the wrong type to every parameter of the store's request methods.

A call may accept such a value or raise a `ShardKVError`, but must not raise `TypeError`.
"""

import inspect
from collections.abc import Iterator
from contextlib import AbstractContextManager, suppress
from pathlib import Path

import pytest

import shardkv
from shardkv import InvalidArgument, Put, ShardKVError, Store, Version

WRONG_VALUES = (1.5, "text", b"bytes", [1], [None], {1: 2}, object)
VALID_ARGUMENTS = {
    "checks": [Version("key")],
    "end": "b",
    "function": lambda transaction: None,
    "items": {"key": "1"},
    "key": "key",
    "keys": ["key", "other"],
    "operations": [Put("key", "1")],
    "overwrite": True,
    "path": "rows.csv",
    "prefix": "prefix/",
    "start": "a",
    "ttl": 60,
    "value": "1",
}
"""A value for each required parameter, and for those without which a call would do nothing."""


def parameters(method: str) -> list[inspect.Parameter]:
    _, *found = inspect.signature(getattr(Store, method)).parameters.values()
    return [one for one in found if one.kind in (one.POSITIONAL_OR_KEYWORD, one.KEYWORD_ONLY)]


METHODS = [
    name
    for name, _ in inspect.getmembers(Store, inspect.isfunction)
    if not name.startswith("_") and name != "close"
]


@pytest.fixture(scope="module")
def kv() -> Iterator[Store]:
    with shardkv.open(":memory:", shards=4) as store:
        yield store


@pytest.fixture
def directory_with_rows(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    (tmp_path / "rows.csv").write_text("key,value\na,1\n")
    monkeypatch.chdir(tmp_path)


@pytest.mark.filterwarnings("ignore:rows.csv:UserWarning")
@pytest.mark.usefixtures("directory_with_rows")
@pytest.mark.parametrize("method", METHODS)
def test_a_wrong_type_raises_only_the_errors_of_the_store(kv: Store, method: str) -> None:
    valid = {
        one.name: VALID_ARGUMENTS.get(one.name, "name")
        for one in parameters(method)
        if one.default is one.empty or one.name in VALID_ARGUMENTS
    }
    if method == "watch":
        del valid["key"]  # It takes either a key or a prefix.
    for parameter in parameters(method):
        # These raise Python's usual `TypeError`. A callback raises whatever its call raises.
        if parameter.name in ("function", "path", "progress"):
            continue
        for value in WRONG_VALUES:
            with suppress(ShardKVError):
                result = getattr(kv, method)(**valid | {parameter.name: value})
                if isinstance(result, AbstractContextManager):  # a lock, lease, watch or batch
                    with result:
                        pass
                elif isinstance(result, Iterator):
                    list(result)


@pytest.mark.parametrize("wrong", [1, None, b"key", ("key", 1)], ids=repr)
def test_a_transaction_rejects_other_objects_as_checks_and_writes(kv: Store, wrong: object) -> None:
    with pytest.raises(InvalidArgument, match="check 1 must be a Version"):
        kv.txn([Version("key"), wrong])
    with pytest.raises(InvalidArgument, match="must be a Put") as raised:
        kv.txn([], [Put("key", "1"), wrong])
    assert raised.value.operation == 1


def test_an_import_names_the_option_that_is_not_text(kv: Store, tmp_path: Path) -> None:
    (tmp_path / "rows.csv").write_text("a,1\n")
    with pytest.raises(InvalidArgument, match="key_field must be a str, not int"):
        kv.import_file(tmp_path / "rows.csv", key_field=1)
