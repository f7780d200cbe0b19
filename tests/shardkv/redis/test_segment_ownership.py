"""Tests that garbage collection deletes the gateway's rows, and only those."""

import asyncio
from random import Random

import pytest

from shardkv.client.engine.inner_forms import allow_collection
from shardkv.protocol.redis_segments import MARK, homes_prefix, is_home_of, new_home
from shardkv.redis import segment_gc
from shardkv.redis.data import segment_writes
from shardkv.redis.data.segments import encode_segment
from shardkv.redis.data.tree import Leaf
from tests.support.internal_rows import raw_rows
from tests.support.redis_cluster import World, gateway_test, run_with_gateways
from tests.support.redis_large import (
    ADD,
    KINDS,
    MEMBERS,
    fill,
    leaked,
    members,
    stored,
    tiny,  # noqa: F401
)

pytestmark = pytest.mark.usefixtures("tiny")
NATIVE_VALUES = [b"", b"k", b"other", b"missing", b'{"a": 1}', b"x" * 5000, MARK, MARK + b"\x90"]


async def versions(world: World) -> dict[bytes, int]:
    return {row.key: row.version async for row in world.kv._internals.list_stored(b"{")}


@gateway_test
async def test_native_keys_in_the_form_of_segments_are_never_changed(world: World) -> None:
    client, kv = world.client(), world.kv
    await kv.put("other", "text")
    for number, value in enumerate(NATIVE_VALUES):
        lone, with_child, child_only = [b"{k}/list/%08x%08x" % (number, n) for n in range(3)]
        await kv.put_many(raw_rows(dict.fromkeys([lone, with_child], value)), ttl=1000)
        await kv.put_many(raw_rows(dict.fromkeys([with_child + b"/1", child_only + b"/1"], value)))
    for key in ("{k}/list/ffffffffffffffff", "{k}/list/eeeeeeeeeeeeeeee/1"):
        async with kv.files.open(key, "wb") as file:
            await file.write(b"a file")
    before = await versions(world)

    for command in ("DEL k", "PEXPIRE k 1", "FLUSHALL"):
        await fill(client, "hash", "k")
        await client.ask(command)
        await asyncio.sleep(0.5)
        await segment_gc.sweep(kv, b"{")
        assert await versions(world) == before, command


@gateway_test
async def test_a_segment_that_is_overwritten_between_two_looks_is_kept(world: World) -> None:
    home = b"{k}/list/0123456789abcdef"
    await world.kv.put_many(
        raw_rows(dict.fromkeys([home + b"/1", home + b"/2"], encode_segment(Leaf())))
    )
    orphans = await segment_gc.find_orphans(world.kv, b"{")
    await world.kv.put(home + b"/2", "native")

    await segment_gc._collect(world.kv, home, orphans[home])

    assert await stored(world.kv) == {home + b"/2": b"native"}


@pytest.mark.long
@pytest.mark.parametrize("kind", KINDS)
def test_an_expired_collection_of_0_4_is_collected(kind: str, monkeypatch) -> None:
    async def scenario(world: World) -> None:
        await fill(world.client(), kind, "k")
        await world.kv.expire("k", 0.001)
        assert await leaked(world.kv)

        await segment_gc.sweep(world.kv, b"{")

        assert not await stored(world.kv)

    def without_checksum(name: bytes, rng) -> bytes:
        return homes_prefix(name) + b"%016x" % rng.getrandbits(64)

    monkeypatch.setattr(segment_writes, "new_home", without_checksum)
    run_with_gateways(scenario, gateways=1)


@gateway_test
async def test_a_home_that_outlives_all_its_segments_is_collected(world: World) -> None:
    await fill(world.client(), "list", "k")
    rows = await stored(world.kv)
    await world.kv.delete_many([key for key in rows if key.count(b"/") != 2])
    assert len(await stored(world.kv)) == 1

    await segment_gc.sweep(world.kv, b"{")

    assert not await stored(world.kv)


@pytest.mark.parametrize("name", [b"k", b"}/list/", b"x" * 4096], ids=lambda name: repr(name)[:9])
def test_the_collector_recognizes_a_new_home_only_for_its_own_key(name: bytes) -> None:
    home = new_home(name, Random(1))

    assert is_home_of(home, name) and not is_home_of(home, b"other")


@pytest.mark.long
@pytest.mark.parametrize("value", [None, b"", b"other", b"x" * 5000], ids=lambda v: repr(v)[:9])
def test_a_collection_whose_home_was_damaged_keeps_its_segments(value: bytes | None) -> None:
    async def scenario(world: World) -> None:
        await fill(world.client(), "set", "k")
        (home,) = [key for key in await stored(world.kv) if key.count(b"/") == 2]
        await (
            world.kv.delete(home) if value is None else world.kv.put(home, allow_collection(value))
        )

        await segment_gc.sweep(world.kv, b"{")

        assert await members(world.client(1), "set", "k") == MEMBERS

    run_with_gateways(scenario)


@pytest.mark.long
@pytest.mark.parametrize("kind", KINDS)
def test_deleting_segments_by_name_gives_an_error_that_del_repairs(kind: str) -> None:
    async def scenario(world: World) -> None:
        await fill(world.client(), kind, "k")
        await world.kv.delete_many([row.key async for row in world.kv.list("{k}/list/")])
        client = world.client(1)

        error = await members(client, kind, "k")
        assert "'{k}/list/" in error and "DEL" in error
        assert await client.ask("DEL k") == 1
        await client.ask(ADD[kind].format("k", "new", 1))
        assert await members(world.client(), kind, "k") == ["new"]
        assert not await leaked(world.kv)

    run_with_gateways(scenario)
