"""Takes names of all bytes through listings, range deletes, exports and every feature."""

import asyncio
from contextlib import AsyncExitStack
from random import Random
from urllib.parse import quote

import pytest

from shardkv import outside
from shardkv.client.export_listing import unlisted_siblings
from shardkv.client.siblings import keys_with_siblings
from shardkv.protocol.hinted_handoff import sibling_prefix
from shardkv.protocol.redis_segments import new_home
from shardkv.recipes.lock_queue import claim_prefix
from shardkv.redis import segment_gc
from tests.support import redis_large
from tests.support.bulk_operations import (
    DuringUpgrade,
    Grpc,
    Http,
    Python,
    export,
    filled,
    no_threads,  # noqa: F401
)
from tests.support.http import SimFront
from tests.support.internal_rows import HOUR, ID, Selected, collection, stored
from tests.support.key_names import FEW_NAMES, NAMES
from tests.support.one_node import in_virtual_time
from tests.support.redis_cluster import World, run_with_gateways
from tests.support.redis_keys import needed

with_names = pytest.mark.parametrize(
    "names",
    [pytest.param(FEW_NAMES, id="few"), pytest.param(NAMES, id="all", marks=pytest.mark.long)],
)


def collections(names):
    """Return the rows of a segmented list for each name."""
    homes = {name: new_home(name, Random(name)) for name in names}
    return {row.key: row.value for each in homes.items() for row in collection(*each)}


def siblings(names):
    return {prefix + ID: b"sibling" for prefix in map(sibling_prefix, names) if prefix}


def lockable(names):
    return [name for name in names if not name.startswith(b"}")]


async def listed(kv, prefix=b"", **options):
    return [row.key async for row in kv.list(prefix, **options)]


@pytest.mark.long
@with_names
@pytest.mark.parametrize("interface", [Python, DuringUpgrade])
@in_virtual_time
async def test_a_range_delete_takes_the_rows_of_exactly_the_names_in_it(interface, names, tmp_path):
    claims = {claim_prefix(name) + ID * 2: b"holder" for name in lockable(names)}
    async with filled(interface.level, is_empty=True) as world:
        api, kv = interface(world, tmp_path), world.kv
        await kv.put_many(collections(names) | siblings(names))
        await kv.put_many(claims, ttl=HOUR)
        visible = sorted([*names, *siblings(names)])
        assert await api.list(Selected(b"")) == visible
        assert await api.count(Selected(b"")) == len(visible)

        await api.delete(Selected(None, b"z"))  # Nearly all internal keys sort into this range.
        left = [name for name in names if name < b"z"]
        assert await stored(kv) == {*collections(left), *siblings(left), *claims}

        assert await api.delete(Selected(b"")) == len(left) + len(siblings(left))
        assert await stored(kv) == {*claims}


@pytest.mark.long
@with_names
@pytest.mark.parametrize("interface", [Python, Http, Grpc])
@in_virtual_time
async def test_a_prefix_selects_exactly_the_keys_that_start_with_it(interface, names, tmp_path):
    keys = {key for name in names for key in (name[:-1], name, name + b"\0", name + b"\xff\xff")}
    async with filled(is_empty=True) as world:
        api = interface(world, tmp_path)
        await world.kv.put_many(dict.fromkeys(keys, b""))
        for name in names:
            expected = sorted(key for key in keys if key.startswith(name))
            assert await api.list(Selected(name)) == expected
            assert await api.count(Selected(name)) == len(expected), name
            assert await api.delete(Selected(name)) == len(expected), name
            keys -= {*expected}
        assert await stored(world.kv) == keys
        await api.close()


@pytest.mark.long
@with_names
@pytest.mark.parametrize("reverse", [False, True])
@in_virtual_time
async def test_a_listing_continues_after_any_key(names, reverse):
    keys = sorted({*names, *[name + b"\0" for name in names]}, reverse=reverse)
    async with filled(is_empty=True) as world:
        await world.kv.put_many(dict.fromkeys(keys, b""))
        token = None
        for key in keys:
            page = await world.kv.list_page(limit=1, reverse=reverse, token=token)
            assert [row.key for row in page.rows] == [key]
            token = page.token


@pytest.mark.long
@in_virtual_time
async def test_a_url_can_name_any_key(tmp_path):
    async with filled(is_empty=True) as world:
        await world.kv.put_many({name: name for name in NAMES})
        front = SimFront(world.node, tmp_path)
        for name in NAMES:
            target, headers = "/kv/" + quote(name, safe="+"), {"accept": "application/octet-stream"}
            assert (await front.http.ask("GET", target, b"", headers)).body == name
        await front.close()


@in_virtual_time
async def test_a_view_can_read_every_key_that_it_lists():
    async with filled(is_empty=True) as world:
        await world.kv.put_many({b"m\xff" + name: name for name in NAMES})
        view = world.kv.view(b"m\xff", "bytes")

        values = await view.get_many([key async for key in view])

        assert list(values.values()) == sorted(NAMES)


@pytest.mark.long
@with_names
@in_virtual_time
async def test_siblings_are_found_by_their_key_and_by_its_prefix(names):
    names = sorted(filter(sibling_prefix, names))
    async with filled(is_empty=True) as world:
        kv = world.kv
        await kv.put_many(siblings(names))
        for name in names:
            keys = [key for key in names if key.startswith(name)]
            elsewhere = {key for key in siblings(keys) if not key.startswith(name)}

            assert [row.value for row in await kv.copies(name)] == [b"sibling"], name
            assert await keys_with_siblings(kv, name, 10) == keys
            assert {row.key async for row in unlisted_siblings(kv, name, False)} == elsewhere


@pytest.mark.long
@pytest.mark.parametrize("kind", [None, "jsonl", "csv", "json"])
@in_virtual_time
async def test_an_export_and_import_preserves_every_key_and_value(kind, tmp_path):
    names = {*NAMES, *[name.decode("latin-1").encode() for name in NAMES]}
    if kind == "json":  # It holds only text.
        names = {name.decode(errors="replace").encode() for name in names}
    rows = {name: name for name in names}
    async with filled(is_empty=True) as source, filled(is_empty=True) as target:
        await source.kv.put_many(rows)

        await target.kv.import_file(await export(source.kv, b"", tmp_path / f"keys.{kind}", kind))

        assert await redis_large.stored(target.kv) == rows


@pytest.mark.long
@with_names
@in_virtual_time
async def test_an_import_under_a_prefix_renames_collections_and_siblings(names, tmp_path):
    renamed = [b"\n\xff" + name for name in names]
    async with filled(is_empty=True) as source, filled(is_empty=True) as target:
        await source.kv.put_many(collections(names) | siblings(names))

        await target.kv.import_file(await export(source.kv, b"", tmp_path / "all", None), b"\n\xff")

        visible, rows = await listed(target.kv), await redis_large.stored(target.kv)
        assert visible == sorted([*renamed, *siblings(renamed)])
        assert rows.keys() - visible == needed(rows)
        assert len(needed(rows)) == 3 * len(names)


@pytest.mark.long
@with_names
@in_virtual_time
async def test_locks_leases_and_watches_accept_any_name(names):
    async with filled(is_empty=True) as world:
        kv = world.kv
        async with AsyncExitStack() as stack:
            watch = await stack.enter_async_context(kv.watch(b""))
            lease = await stack.enter_async_context(kv.lease(HOUR))
            for name in lockable(names):
                await stack.enter_async_context(kv.lock(name, wait=0, ttl=HOUR, value=name))
                assert (await kv.holder(name)).value == name
            await lease.put(names[0], b"")
            with outside():  # Each write would check hundreds of claims.
                await asyncio.gather(*[lease.put(name, b"") for name in names[1:]])

            async with asyncio.timeout(10):
                assert {(await anext(watch)).key for _ in names} == {*names}
            assert await listed(kv) == sorted(names)
        assert await stored(kv) == set()


@pytest.mark.long
@with_names
@in_virtual_time
async def test_a_file_of_any_name_survives_an_export_and_import(names, tmp_path):
    async def write(name):
        async with source.kv.files.open(name, "wb") as file:
            await file.write(name.ljust(17_000))  # This is too large to be stored inline.

    async def check(name):
        async with target.kv.files.open(name) as file:
            assert await file.read() == name.ljust(17_000)

    async with filled(is_empty=True) as source, filled(is_empty=True) as target:
        await asyncio.gather(*map(write, names))

        await target.kv.import_file(await export(source.kv, b"", tmp_path / "all", None))

        assert [info.key async for info in target.kv.files.list(b"")] == sorted(names)
        await asyncio.gather(*map(check, names))


@pytest.mark.long
@with_names
def test_the_gateway_lists_sweeps_and_flushes_collections_of_any_name(names, monkeypatch):
    monkeypatch.setattr(segment_gc, "RECHECK_SECONDS", 1.0)
    texts = sorted(name.decode("latin-1") for name in names)

    async def scenario(world: World) -> None:
        kv, client = world.kv, world.client()
        orphans = {new_home(name, Random(0)): name for name in names}
        await kv.put_many(collections(names) | orphans)

        await segment_gc.sweep(kv, b"{")

        assert await stored(kv) - {segment_gc.SWEEPER_KEY} == {*collections(names)}
        assert await client.ask("KEYS *") == texts
        assert await client.ask("KEYS *7") == [text for text in texts if text.endswith("7")]
        assert await client.ask("KEYS *n") == [text for text in texts if text.endswith("n")]
        client.send(*[["LRANGE", text, "0", "-1"] for text in texts])
        for text in texts:
            assert await client.next() == ["a", "b"], text
        assert await client.ask("FLUSHDB") == "OK"
        assert await stored(kv) <= {segment_gc.SWEEPER_KEY}

    run_with_gateways(scenario, gateways=1)
