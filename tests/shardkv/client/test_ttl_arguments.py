"""Tests for the forms that a TTL argument can take."""

from collections.abc import Callable, Iterator
from datetime import timedelta
from math import nan

import pytest

import shardkv
from shardkv import KEEP, Add, Append, InvalidArgument, Put, Store, TtlOutOfRange

DAY = timedelta(days=1)  # Its `seconds` attribute is 0.


@pytest.fixture(scope="module")
def kv() -> Iterator[Store]:
    with shardkv.open(":memory:", shards=4) as store:
        yield store


def expires_in_a_day(kv: Store, key: str) -> bool:
    return 86_000 < (kv.remaining(key) or 0) < 86_500


def through_cache(kv: Store, key: str) -> None:
    with kv.cache(key) as cache:
        cache.put(key, "1", ttl=DAY)


def through_lock(kv: Store, key: str) -> None:
    with kv.lock(key, ttl=timedelta(minutes=1)) as held:
        held.put(key, "1", ttl=DAY)


WRITES: dict[str, Callable[[Store, str], object]] = {
    "put": lambda kv, key: kv.put(key, "1", ttl=DAY),
    "put_many": lambda kv, key: kv.put_many({f"{key}/first": "1", key: "1"}, ttl=DAY),
    "append": lambda kv, key: kv.append(key, "1", ttl=DAY),
    "add": lambda kv, key: kv.add(key, ttl=DAY),
    "expire": lambda kv, key: (kv.put(key, "1"), kv.expire(key, DAY)),
    "batch": lambda kv, key: kv.batch([Append(key, "1", ttl=DAY)]),
    "txn put": lambda kv, key: kv.txn([], [Put(key, "1", ttl=DAY)]),
    "txn add": lambda kv, key: kv.txn([], [Add(key, 1, ttl=DAY)]),
    "transact": lambda kv, key: kv.transact(lambda t: t.put(key, "1", ttl=DAY)),
    "cache": through_cache,
    "lock": through_lock,
}


@pytest.mark.parametrize("name", WRITES)
def test_every_write_accepts_a_timedelta(kv: Store, name: str) -> None:
    WRITES[name](kv, name)

    assert expires_in_a_day(kv, name)


def test_a_lease_accepts_a_timedelta(kv: Store) -> None:
    with kv.lease(DAY) as lease:
        lease.put("leased", "1")
        assert expires_in_a_day(kv, "leased")


@pytest.mark.parametrize(
    "ttl", [timedelta(0), -DAY, timedelta(microseconds=999), timedelta.max], ids=str
)
def test_a_timedelta_has_the_same_limits_as_seconds(kv: Store, ttl: timedelta) -> None:
    with pytest.raises(TtlOutOfRange):
        kv.put("limits", "1", ttl=ttl)
    with pytest.raises(TtlOutOfRange):
        kv.put_many({}, ttl=ttl)
    assert "limits" not in kv


def test_put_many_keeps_or_removes_ttls(kv: Store) -> None:
    kv.put_many({"kept": "1", "removed": "1"}, ttl=86_400)

    kv.put_many({"kept": "2"}, ttl=KEEP)
    kv.put_many({"removed": "2"})

    assert expires_in_a_day(kv, "kept")
    assert kv.remaining("removed") is None


@pytest.mark.parametrize("wait", [-1, -0.001, nan])
def test_a_negative_wait_for_a_lock_is_an_invalid_argument(kv: Store, wait: float) -> None:
    with pytest.raises(InvalidArgument, match="None to wait forever"):
        kv.lock("stock", wait=wait)
