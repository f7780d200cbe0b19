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


@pytest.mark.slow
def test_many_keys_are_written_and_read_at_once(kv: shardkv.Store) -> None:
    values = {f"k/{number}": str(number) for number in range(2_500)}

    versions = kv.put_many(values)
    assert list(versions) == list(values) and min(versions.values()) >= 1

    found = kv.get_many([*values, "nobody"])
    assert found.pop("nobody") is None
    assert found == {key: value.encode() for key, value in values.items()}
    assert kv.get_many([b"k/7"]) == {b"k/7": b"7"}, "keys come back as they were given"


def test_of_many_writes_the_others_are_done_if_one_is_refused(kv: shardkv.Store) -> None:
    with pytest.raises(shardkv.InvalidArgument) as refused:
        kv.put_many({"a": "1", "": "no key", "b": "2"})

    assert refused.value.__notes__ == ["put_many: 2 of 3 keys were written"]
    assert kv.get_many(["a", "b"]) == {"a": b"1", "b": b"2"}


def test_what_makes_the_keys_may_ask_the_store(kv: shardkv.Store) -> None:
    kv.put("a", "b")
    kv.put("b", "c")

    assert kv.get_many(kv.get(key, b"") for key in ("a", "b")) == {b"b": b"c", b"c": None}


def test_an_absent_key_has_the_default(kv: shardkv.Store) -> None:
    kv.put("empty", "")

    assert kv.get("nobody", b"0") == b"0"
    assert kv.get("nobody", 0) == 0
    assert kv.get("empty", b"0") == b"", "it is there"


def test_a_store_says_whether_it_has_a_key(kv: shardkv.Store) -> None:
    kv.put("empty", "")

    assert "empty" in kv
    assert "nobody" not in kv


def test_a_store_says_what_it_is(tmp_path: Path) -> None:
    place = tmp_path / "store"
    with shardkv.open(place) as store:
        assert repr(store) == f"<shardkv {shardkv.__version__} open({str(place)!r}), open>"
    assert repr(store).endswith(", closed>")


def test_with_asyncio_a_store_may_be_kept_and_closed(tmp_path: Path) -> None:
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
