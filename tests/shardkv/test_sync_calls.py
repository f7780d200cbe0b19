"""Tests that the blocking API matches the asyncio API in types, docstrings and behavior."""

import inspect
import re
from collections.abc import Iterator
from operator import attrgetter
from pathlib import Path
from typing import Any, assert_type

import pytest

import shardkv
from shardkv.common.types import KeyVersion
from shardkv.protocol.lists import ListEntry
from shardkv.store.async_store import AsyncStore
from shardkv.store.blocking_store import METHOD_HINTS, METHOD_NAMES, Store

SHARED = [
    name
    for name, call in vars(Store).items()
    if not name.startswith("_")
    and getattr(call, "__wrapped__", None) is getattr(AsyncStore, name, 0)
]


def test_blocking_and_async_calls_share_signature_and_docstring() -> None:
    assert {"get", "put", "txn", "list"} <= set(SHARED)
    for name in SHARED:
        both = getattr(Store, name), getattr(AsyncStore, name)
        here, there = map(inspect.signature, both)
        assert here.parameters == there.parameters, name
        assert name == "list" or here.return_annotation == there.return_annotation, name
        assert inspect.getdoc(both[0]) == inspect.getdoc(both[1]), name
        assert not inspect.iscoroutinefunction(both[0]), name


@pytest.mark.parametrize(
    "path",
    ["open", "connect", "wait_until_closed"]
    + [f"Store.{name}" for name in ("cache", "lease", "lock", "session", "watch")],
)
def test_a_call_with_its_own_body_has_the_parameters_and_docstring_of_its_twin(path: str) -> None:
    here, there = (attrgetter(path)(module) for module in (shardkv, shardkv.aio))

    assert inspect.signature(here).parameters == inspect.signature(there).parameters
    assert here.__doc__ == there.__doc__
    assert "Args:" in here.__doc__


def test_help_and_dir_show_the_blocking_api() -> None:
    shown = inspect.signature(Store.list).return_annotation
    assert shown == Iterator[ListEntry]
    assert {"connect", "open", "Put"} <= set(dir(shardkv)) == set(shardkv.__all__)


def test_dir_shows_only_the_public_asyncio_api() -> None:
    assert {"Opening", "Store", "Lock", "connect", "open"} <= set(dir(shardkv.aio))
    assert not {"AsyncStore", "connected", "time"} & set(dir(shardkv.aio))
    assert all(hasattr(shardkv.aio, name) for name in dir(shardkv.aio))


@pytest.mark.parametrize(
    ("name", "meant"),
    [("set", "put"), ("incr", "add"), ("keys", "list"), ("get_rows", "get_row"), ("xyz", ""),
     ("decr", "add(key, -n)"), ("flushdb", "delete_prefix"), ("unlock", "")],
)  # fmt: skip
def test_method_name_from_another_store_suggests_ours(
    tmp_path: Path, name: str, meant: str
) -> None:
    with shardkv.open(tmp_path / "store") as kv:
        assert not hasattr(kv, name)
        with pytest.raises(AttributeError) as unknown:
            getattr(kv, name)

    assert str(unknown.value).endswith(
        f"did you mean {meant!r}?" if meant else f"no attribute {name!r}"
    )


def test_every_suggested_method_exists() -> None:
    calls = {re.split("[.(]", meant)[0] for meant in METHOD_HINTS.values()} - {"key in kv", ""}

    assert calls <= set(METHOD_NAMES) and not METHOD_HINTS.keys() & set(METHOD_NAMES)


@pytest.mark.parametrize("name", SHARED)
def test_shared_docstrings_do_not_mention_async(name: str) -> None:
    said = inspect.getdoc(getattr(Store, name))

    assert said
    assert not {"async", "await"} & set(said.split())


def test_type_checkers_know_what_is_returned(tmp_path: Path) -> None:
    """`make lint` checks the types, and this test checks the values."""
    with shardkv.open(tmp_path / "store", shards=4) as kv:
        assert assert_type(kv.put("a", "1"), KeyVersion) == 1
        assert assert_type(kv.get("a"), bytes | None) == b"1"
        assert assert_type(kv.get("b", 7), bytes | int) == 7
        assert assert_type(kv.get_many(["a"]), dict[str, bytes | None]) == {"a": b"1"}
        assert assert_type(kv.get_many([b"a"]), dict[bytes, bytes | None]) == {b"a": b"1"}
        assert [row.key for row in assert_type(kv.list(), Iterator[ListEntry])] == [b"a"]


def test_a_ttl_is_renewed_without_asyncio(tmp_path: Path) -> None:
    with shardkv.open(tmp_path / "store", shards=4) as kv:
        there, old = kv.put("a", "1", ttl=3600), kv.put("b", "1", ttl=3600)
        kv.put("b", "2", ttl=3600)

        assert kv.renew({b"a": there, b"b": old}) == [b"b"]


def test_a_call_with_wrong_arguments_fails_where_it_is_made(tmp_path: Path) -> None:
    with shardkv.open(tmp_path / "store", shards=4) as kv:
        put: Any = kv.put
        for arguments, named in ((("a",), {}), (("a", "1", 2), {}), (("a", "1"), {"tll": 3})):
            with pytest.raises(TypeError, match="argument"):
                put(*arguments, **named)
        assert kv.get("a") is None


def test_generator_arguments_may_call_the_store(tmp_path: Path) -> None:
    """This includes keyword arguments and several generators in one call. They must not run on the
    event loop's thread, which would deadlock."""
    with shardkv.open(tmp_path / "store", shards=1) as kv:
        kv.put_many({"a": "1", "b": "2"})

        found = kv.get_many(keys=(row.key for row in kv.list()))
        done = kv.txn(
            (shardkv.Value(row.key, row.value or b"") for row in kv.list(values=True)),
            writes=(shardkv.Add(row.key, 1) for row in kv.list()),
        )

        assert found == {b"a": b"1", b"b": b"2"}
        assert done.numbers == (2, 3)
