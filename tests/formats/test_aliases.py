"""Tests that the standard names in the Python API behave exactly like the older ones."""

from collections.abc import Callable, Iterator
from typing import Any

import pytest

import shardkv

WRITES: dict[str, Callable[..., object]] = {
    "put": lambda kv, key, **how: kv.put(key, "new", **how),
    "put with a TTL": lambda kv, key, **how: kv.put(key, "new", ttl=600, **how),
    "hinted put": lambda kv, key, **how: kv.put(key, "new", consistency="one", **how),
    "append": lambda kv, key, **how: kv.append(key, "new", **how),
    "delete": lambda kv, key, **how: kv.delete(key, **how),
    "batch": lambda kv, key, **how: kv.batch([shardkv.Put(key, "new")], **how),
}


@pytest.fixture(scope="module")
def kv() -> Iterator[shardkv.Store]:
    with shardkv.open(":memory:", shards=1) as store:
        yield store


@pytest.mark.parametrize("name", WRITES)
def test_a_retry_is_deduplicated_under_either_argument_name(kv: shardkv.Store, name: str) -> None:
    first = WRITES[name](kv, name, idempotency_key=name)
    version = kv.put(name, "later")

    assert WRITES[name](kv, name, once=name) == first
    assert WRITES[name](kv, name, idempotency_key=name) == first
    assert kv.get_row(name) == (b"later", version)


@pytest.mark.parametrize("name", WRITES)
@pytest.mark.parametrize(
    ("arguments", "message"),
    [
        ({"idempotency_key": "a", "once": "a"}, "pass only idempotency_key"),
        ({"idempotency_key": ""}, "idempotency_key must be 1 to 255 bytes"),
    ],
)
def test_an_invalid_idempotency_key_writes_nothing(
    kv: shardkv.Store, name: str, arguments: dict[str, Any], message: str
) -> None:
    version = kv.put("unchanged", "old")

    with pytest.raises(shardkv.InvalidArgument, match=message):
        WRITES[name](kv, "unchanged", **arguments)

    assert kv.get_row("unchanged") == (b"old", version)


def test_get_with_ttl_returns_the_row_and_its_ttl(kv: shardkv.Store) -> None:
    version = kv.put("expiring", "v", ttl=600)

    for row in (kv.get_with_ttl("expiring"), kv.get_living("expiring")):
        assert isinstance(row, shardkv.RowWithTtl)
        assert (row.value, row.version) == (b"v", version)
        assert row.remaining is not None and 0 < row.remaining <= 600


def test_the_blocking_client_returns_the_exported_classes(kv: shardkv.Store) -> None:
    lock: shardkv.Lock = kv.lock("lock")
    with lock as held, kv.lease() as lease, kv.watch("w") as watch, kv.cache("c") as cache:
        assert (type(lock), type(held)) == (shardkv.Lock, shardkv.HeldLock)
        assert (type(lease), type(watch)) == (shardkv.Lease, shardkv.Watch)
        assert (type(cache), type(kv.files)) == (shardkv.Cache, shardkv.Files)
    with kv.files.open("file", "wb") as writer:
        assert type(writer) is shardkv.FileWriter
    with kv.files.open("file") as reader:
        assert type(reader) is shardkv.FileReader
