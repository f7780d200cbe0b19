"""Tests for the types of views. `make lint` checks the types, and pytest checks the values."""

import asyncio
import json
from collections.abc import AsyncIterator, ItemsView, Iterator, MutableMapping, ValuesView
from dataclasses import dataclass
from typing import Any, TypedDict, assert_type

import msgspec
import pydantic
import pytest

import shardkv
from shardkv import EncodeError, InvalidArgument, ListEntry, Row, TransactionView, View, aio


@dataclass
class Point:
    x: int


class PointCodec:
    def dumps(self, value: Point) -> str:
        return str(value.x)

    def loads(self, data: bytes) -> Point:
        return Point(int(data))


class User(TypedDict):
    name: str


def test_the_codec_determines_the_type_of_a_blocking_view() -> None:
    with shardkv.open(":memory:", shards=1) as kv:
        assert_type(kv.view("a/"), View[Any])
        assert_type(kv.view("a/", "msgpack"), View[Any])
        assert_type(kv.view("a/", json), View[Any])
        assert_type(kv.view("a/", "text"), View[str])
        assert_type(kv.view("a/", codec="bytes", ttl=5), View[bytes])
        users: View[User] = kv.view("user/")
        users["ada"] = {"name": "Ada"}
        assert assert_type(users["ada"]["name"], str) == "Ada"

        points = assert_type(kv.view("point/", PointCodec()), View[Point])
        mapping: MutableMapping[str, Point] = points
        mapping["a"] = Point(1)
        assert assert_type(points["a"], Point) == Point(1)
        assert assert_type(points.get("b"), Point | None) is None
        assert assert_type(points.get("b", Point(2)), Point) == Point(2)
        assert assert_type(points.get("b", 7), Point | int) == 7
        assert assert_type(points.pop("b", None), Point | None) is None
        assert assert_type(points.setdefault("a", Point(2)), Point) == Point(1)
        assert assert_type(points.modify("a", lambda old: Point(old.x + 1)), Point) == Point(2)
        assert assert_type(points.get_many(["a"]), dict[str, Point]) == {"a": Point(2)}
        assert_type(points.items(), ItemsView[str, Point])
        assert_type(points.values(), ValuesView[Point])
        assert_type(points.scan(), Iterator[tuple[str, Point]])
        kv.transact(lambda t: assert_type(points.within(t), TransactionView[Point]))
        assert assert_type(kv.transact(lambda t: points.within(t)["a"]), Point) == Point(2)
        assert assert_type(points.pop("a"), Point) == Point(2)

        # In strict mode, mypy reports these comments if it does not find the errors.
        with pytest.raises(EncodeError):
            points["a"] = 1  # type: ignore[assignment]
        with pytest.raises(EncodeError):
            points.setdefault("a")  # type: ignore[call-arg,misc,unused-ignore]
        with pytest.raises(InvalidArgument):
            kv.view("a/", "pickle")  # type: ignore[call-overload]


def test_the_codec_determines_the_type_of_an_asyncio_view() -> None:
    async def main() -> None:
        async with aio.open(":memory:", shards=1) as kv:
            assert_type(kv.view("a/"), aio.View[Any])
            assert_type(kv.view("a/", "text"), aio.View[str])
            assert_type(kv.view("a/", "bytes"), aio.View[bytes])
            points = assert_type(kv.view("point/", PointCodec()), aio.View[Point])
            assert assert_type(await points.setdefault("a", Point(1)), Point) == Point(1)
            assert assert_type(await points.get("a"), Point | None) == Point(1)
            assert assert_type(await points.get("b", 7), Point | int) == 7
            assert_type(await points.modify("a", lambda old: Point(old.x + 1)), Point)
            assert_type(await points.get_many(["a"]), dict[str, Point])
            items = assert_type(points.items(), AsyncIterator[tuple[str, Point]])
            assert [item async for item in items] == [("a", Point(2))]
            assert assert_type(await points.pop("a"), Point) == Point(2)

    asyncio.run(main())


class Validated(pydantic.BaseModel):
    x: int


class Struct(msgspec.Struct):
    x: int


@dataclass
class StaticCodec:
    @staticmethod
    def dumps(value: int) -> str:
        return str(value)

    @staticmethod
    def loads(data: bytes) -> int:
        return int(data)


def test_the_model_determines_the_type_of_a_blocking_view() -> None:
    with shardkv.open(":memory:", shards=1) as kv:
        assert_type(kv.view("a/", Point), View[Point])["a"] = Point(1)
        assert assert_type(kv.view("a/", Validated), View[Validated])["a"] == Validated(x=1)
        assert assert_type(kv.view("a/", Struct, ttl=5), View[Struct])["a"] == Struct(1)
        assert_type(kv.view("b/", StaticCodec), View[int])["a"] = 7
        assert kv.get("b/a") == b"7"
        with pytest.raises(EncodeError):
            kv.view("a/", Point)["a"] = Struct(1)  # type: ignore[assignment]


def test_the_model_determines_the_type_of_an_asyncio_view() -> None:
    async def main() -> None:
        async with aio.open(":memory:", shards=1) as kv:
            await assert_type(kv.view("a/", Struct), aio.View[Struct]).put("a", Struct(1))
            assert await assert_type(kv.view("a/", Point), aio.View[Point]).get("a") == Point(1)
            validated = assert_type(kv.view("a/", Validated), aio.View[Validated])
            assert await validated.get("a") == Validated(x=1)

    asyncio.run(main())


def test_the_types_of_blocking_range_reads() -> None:
    with shardkv.open(":memory:", shards=2) as kv:
        kv.put("a", "x")
        texts = kv.view("", "text")
        assert [*assert_type(kv.snapshot(["a"]), dict[str, Row])] == ["a"]
        assert [*assert_type(kv.snapshot([b"a"]), dict[bytes, Row])] == [b"a"]
        assert [*assert_type(kv.snapshot(start="a", timeout=5), dict[bytes, Row])] == [b"a"]
        assert assert_type(kv.transact(lambda t: t.list()), list[ListEntry])
        scanned = kv.transact(lambda t: texts.within(t).scan())
        assert assert_type(scanned, list[tuple[str, str]]) == [("a", "x")]


def test_the_types_of_asyncio_range_reads() -> None:
    async def main() -> None:
        async with aio.open(":memory:", shards=2) as kv, kv.lock("job") as held:
            await kv.put("a", "x")
            texts = kv.view("", "text")
            assert [*assert_type(await kv.snapshot(["a"]), dict[str, Row])] == ["a"]
            assert [*assert_type(await kv.snapshot(prefix=""), dict[bytes, Row])] == [b"a"]
            assert assert_type(await kv.transact(lambda t: t.list()), list[ListEntry])
            scanned = await held.transact(lambda t: texts.within(t).scan())
            assert assert_type(scanned, list[tuple[str, str]]) == [("a", "x")]

    asyncio.run(main())
