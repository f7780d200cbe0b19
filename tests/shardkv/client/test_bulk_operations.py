"""Tests for the Python API's bulk and convenience operations, on an on-disk store."""

import asyncio
from collections.abc import Iterator
from pathlib import Path

import pytest

import shardkv


@pytest.fixture
def kv(tmp_path: Path) -> Iterator[shardkv.Store]:
    with shardkv.open(tmp_path / "store", shards=4) as store:
        yield store


@pytest.mark.long
def test_put_many_and_get_many_round_trip(kv: shardkv.Store) -> None:
    values = {f"k/{number}": str(number) for number in range(2_500)}

    versions = kv.put_many(values)
    assert list(versions) == list(values) and min(versions.values()) >= 1

    found = kv.get_many([*values, "nobody"])
    assert found.pop("nobody") is None
    assert found == {key: value.encode() for key, value in values.items()}
    assert kv.get_many([b"k/7"]) == {b"k/7": b"7"}, (
        "keys are returned with the type that was passed"
    )


def test_put_many_writes_other_keys_if_one_is_rejected(kv: shardkv.Store) -> None:
    with pytest.raises(shardkv.InvalidArgument) as refused:
        kv.put_many({"a": "1", "": "no key", "b": "2"})

    assert refused.value.__notes__ == ["put_many: 2 of 3 keys were written"]
    assert kv.get_many(["a", "b"]) == {"a": b"1", "b": b"2"}


def test_get_many_accepts_a_generator_that_calls_the_store(kv: shardkv.Store) -> None:
    kv.put("a", "b")
    kv.put("b", "c")

    assert kv.get_many(kv.get(key, b"") for key in ("a", "b")) == {b"b": b"c", b"c": None}


def test_get_returns_default_for_missing_key(kv: shardkv.Store) -> None:
    kv.put("empty", "")

    assert kv.get("nobody", b"0") == b"0"
    assert kv.get("nobody", 0) == 0
    assert kv.get("empty", b"0") == b"", "an empty value is not a missing key"


def test_in_operator_reports_whether_key_exists(kv: shardkv.Store) -> None:
    kv.put("empty", "")

    assert "empty" in kv
    assert "nobody" not in kv


def test_store_repr_shows_version_path_and_state(tmp_path: Path) -> None:
    place = tmp_path / "store"
    with shardkv.open(place) as store:
        assert repr(store) == f"<shardkv {shardkv.__version__} open({str(place)!r}), open>"
    assert repr(store).endswith(", closed>")


def test_async_store_can_be_awaited_and_closed_explicitly(tmp_path: Path) -> None:
    async def work() -> bytes | None:
        kept = await shardkv.aio.open(tmp_path / "store", shards=4)
        await kept.put("a", "1")
        await kept.aclose()
        await kept.aclose()
        with pytest.raises(shardkv.Closed):
            await kept.get("a")
        async with shardkv.aio.open(tmp_path / "store") as again:
            return await again.get("a")

    assert asyncio.run(work()) == b"1"
