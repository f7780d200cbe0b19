"""Tests that calls that expect a collection reject a single string instead of iterating over it."""

import asyncio
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import pytest

import shardkv
from shardkv import aio
from shardkv.errors import InvalidArgument

SINGLES = ["ab", b"ab", bytearray(b"ab"), memoryview(b"ab"), "", b""]
TRANSACTIONS: list[Callable[[Any, Any], Any]] = [
    lambda kv, given: kv.batch(given),
    lambda kv, given: kv.txn(given),
    lambda kv, given: kv.txn([], given),
]
CALLS: list[Callable[[Any, Any], Any]] = [
    *TRANSACTIONS,
    lambda kv, given: kv.get_many(given),
    lambda kv, given: kv.get_many(keys=given),
    lambda kv, given: kv.put_many(given),
    lambda kv, given: kv.put_many([given]),
    lambda kv, given: kv.snapshot(given),
    lambda kv, given: kv.shards_of(given),
    lambda kv, given: kv.renew(given),
    lambda kv, given: kv.merge("a", "merged", given),
]


@pytest.fixture(scope="module")
def store(tmp_path_factory: pytest.TempPathFactory) -> Iterator[shardkv.Store]:
    with shardkv.open(tmp_path_factory.mktemp("store")) as kv:
        yield kv


@pytest.mark.parametrize("call", range(len(CALLS)))
def test_a_blocking_call_refuses_a_single_string(store: shardkv.Store, call: int) -> None:
    for given in SINGLES:
        with pytest.raises(InvalidArgument, match=f"not a single {type(given).__name__}"):
            CALLS[call](store, given)
    assert store.get("a") is None


def test_asyncio_calls_and_locks_refuse_a_single_string(tmp_path: Path) -> None:
    async def main() -> None:
        async with aio.open(tmp_path / "store") as kv, kv.lock("lock") as held:
            for target, calls in ((kv, CALLS), (held, TRANSACTIONS)):
                for call in calls:
                    for given in SINGLES:
                        with pytest.raises(InvalidArgument, match="not a single"):
                            await call(target, given)

    asyncio.run(main())


def test_batch_rejects_a_bare_operation(store: Any) -> None:
    with pytest.raises(InvalidArgument, match=r"\[Put\(\.\.\.\)\]"):
        store.batch(shardkv.Put("a", "1"))


def test_every_kind_of_collection_is_accepted(store: Any) -> None:
    assert store.put_many({"x": "1"}).keys() == {"x"}
    assert store.put_many(pair for pair in [("y", "2")]).keys() == {"y"}
    for keys in (["x"], ("x",), {"x"}, {"x": 0}, {"x": 0}.keys(), iter(["x"])):
        assert store.get_many(keys) == {"x": b"1"}
    assert store.get_many([]) == {}


def test_renew_takes_text_keys_as_other_calls_do(store: shardkv.Store) -> None:
    version = store.put("session", "1", ttl=60)
    assert store.renew({"session": version, "missing": version}) == ["missing"]
