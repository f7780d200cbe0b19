"""Tests indexes without definitions below feature level 9, and their replacement at that level."""

import asyncio
import json
from dataclasses import dataclass
from decimal import Decimal
from itertools import count

import pytest

from labrpc.sim.chance import RngStreams
from shardkv import InvalidArgument, NoIndex, NotIndexable, Put, Unavailable, UniqueViolation
from shardkv.client.indexes.catalogs import list_rows
from shardkv.client.internals import ClientInternals, internals_of
from shardkv.protocol.indexes import CATALOG, DEFINITIONS_LEVEL, ENTRY, decode_catalog
from shardkv.records.indexes import builds
from simulator.cluster import SimCluster
from simulator.old_indexes import create_old_index
from tests.support.older_nodes import run_as_older
from tests.support.one_node import in_virtual_time, one_node

CUT_OFF = '{"email": "cut@x"'


@dataclass
class User:
    email: str
    plan: str = "free"


async def with_old_index(kv):
    users = kv.view("user/", User)
    await users.put_many({f"u{n}": User(f"{n}@x") for n in range(12)})
    await create_old_index(kv, b"user/", "email", unique=True)
    return users


async def rows_of(kv, kind):
    return [row async for row in list_rows(internals_of(kv), kind, None, values=True)]


async def defined(kv):
    """Return for each index whether it has definitions."""
    (catalog,) = {row.value for row in await rows_of(kv, CATALOG)}
    return [bool(index.definitions) for index in decode_catalog(b"user/", catalog)]


async def at_level_8(groups):
    cluster = SimCluster(RngStreams("older"), nodes=3, groups=groups, nshards=4)
    await cluster.start()
    upgrade = run_as_older(cluster.nodes["n2"], DEFINITIONS_LEVEL - 1)
    kv, _ = await cluster.join_all()
    return cluster, kv, upgrade


@pytest.mark.long
@pytest.mark.parametrize("groups", [1, 2])
@in_virtual_time
async def test_below_level_9_no_catalog_gets_definitions_and_an_old_index_is_kept(
    groups, monkeypatch
):
    _, kv, upgrade = await at_level_8(groups)
    users = await with_old_index(kv)
    before = await rows_of(kv, CATALOG)

    await users.create_index("email", unique=True)
    assert await rows_of(kv, CATALOG) == before
    await users.create_index("plan")
    with pytest.raises(Unavailable, match="nothing was done"), monkeypatch.context() as patch:
        patch.setattr(builds, "DEFINITIONS_LEVEL", 0)  # The client overlooks the old node.
        await users.create_index("plan", timeout=3.0)

    assert await defined(kv) == [False, False]
    assert await users.where(email="3@x").first() == ("u3", User("3@x"))
    with pytest.raises(UniqueViolation):
        await users.put("eve", User("3@x"))
    upgrade()
    await asyncio.sleep(10.0)
    await users.create_index("email", unique=True)
    assert await defined(kv) == [False, True]


@dataclass
class Product:
    name: str
    price: Decimal
    tags: list[str]


@pytest.mark.long
@in_virtual_time
async def test_below_level_9_an_index_that_needs_its_definitions_is_refused():
    _, kv, upgrade = await at_level_8(1)
    products = kv.view("product/", Product)
    wanted = {"name": True, "price": False, "tags": False}
    await create_old_index(kv, b"product/", "price")
    before = await rows_of(kv, CATALOG)

    for field, ignore_case in wanted.items():
        with pytest.raises(InvalidArgument, match="upgrade every node"):
            await products.create_index(field, ignore_case=ignore_case)
    with pytest.raises(NoIndex):  # It compares the text, although no record shows that yet.
        await products.where(price=1).first()
    assert await rows_of(kv, CATALOG) == before

    upgrade()
    await asyncio.sleep(10.0)
    await products.put("tea", Product("Tea", Decimal("1.0"), ["hot"]))
    for field, ignore_case in wanted.items():
        await products.create_index(field, ignore_case=ignore_case)
    for condition in ({"name": "TEA"}, {"price": 1}, {"tags__contains": "hot"}):
        assert await products.where(**condition).count() == 1


@in_virtual_time
async def test_an_old_index_is_not_used_for_a_default_that_a_later_record_relies_on():
    async with one_node(1, 2) as node:
        kv, users = node.kv, node.kv.view("user/", User)
        await users.put("eve", User("eve@x"))
        await create_old_index(kv, b"user/", "plan")
        assert await users.where(plan="free").first() == ("eve", User("eve@x"))

        await kv.put("user/ada", json.dumps({"email": "ada@x"}))

        assert await users.where(plan="paid").first() is None
        with pytest.raises(NoIndex, match=r'call create_index\("plan"\)'):
            await users.where(plan="free").first()


@pytest.mark.long
@pytest.mark.parametrize("groups", [1, 2])
@in_virtual_time
async def test_shards_reject_misfits_only_from_level_9_on(groups):
    _, kv, upgrade = await at_level_8(groups)
    await with_old_index(kv)
    writes = (
        lambda: kv.put("user/cut", CUT_OFF),
        lambda: kv.append("user/u0", "}"),
        lambda: kv.txn([], [Put(f"user/cut{n}", CUT_OFF) for n in range(8)]),
    )
    for write in writes:
        await write()
    assert await kv.count("user/cut") == 9

    upgrade()
    await asyncio.sleep(10.0)

    for write in writes:
        with pytest.raises(NotIndexable):
            await write()


@pytest.mark.long
@in_virtual_time
async def test_values_stay_unique_and_queries_work_throughout_a_replacement(monkeypatch):
    run_step = ClientInternals.run_index_step

    async def run_step_slowly(*arguments):
        await asyncio.sleep(0.05)
        return await run_step(*arguments)

    monkeypatch.setattr(ClientInternals, "run_index_step", run_step_slowly)
    monkeypatch.setattr(builds, "FIRST_STEP_KEYS", 4)
    async with one_node(1, 2, 2) as node:
        users = await with_old_index(node.kv)
        other = node.cluster.client()[0].view("user/", User)
        replacing, seen = asyncio.ensure_future(users.create_index("email", unique=True)), set()
        for number in count(100):
            is_last = replacing.done()
            seen.add(tuple([index.state for index in await other.indexes()]))
            await other.put(f"u{number}", User(f"{number}@x"))
            for taken in (3, number):
                with pytest.raises(UniqueViolation):
                    await other.put("eve", User(f"{taken}@x"))
                assert (await other.where(email=f"{taken}@x").first())[0] == f"u{taken}"
            if is_last:
                break
        await replacing

        assert {("ready", "building"), ("ready", "enforced")} <= seen
        assert await defined(node.kv) == [True]
        assert len(await rows_of(node.kv, ENTRY)) == await users.count()


@in_virtual_time
async def test_a_replacement_finds_the_duplicates_that_only_a_default_creates():
    async with one_node(1, 2) as node:
        kv, users = node.kv, node.kv.view("user/", User)
        await kv.put("user/ada", json.dumps({"email": "ada@x"}))
        await users.put("eve", User("eve@x"))
        await create_old_index(kv, b"user/", "plan", unique=True)

        with pytest.raises(NoIndex, match="create_index"):
            await users.where(plan="free").first()
        with pytest.raises(UniqueViolation):
            await users.create_index("plan", unique=True)

        assert await defined(kv) == [False]


@pytest.mark.long
@pytest.mark.parametrize("groups", [1, 2])
@in_virtual_time
async def test_a_commit_of_format_9_waits_without_locking_or_delaying_anything(groups):
    cluster, kv, upgrade = await at_level_8(groups)
    await with_old_index(kv)
    record = json.dumps({"email": "eve@x"})
    prepared = cluster.observer.probes["prepare OK"]

    with pytest.raises(Unavailable, match="feature level above 8"):
        await kv.put("user/eve", record, idempotency_key="once", timeout=3.0)
    waiting = asyncio.ensure_future(kv.put("user/eve", record, idempotency_key="once", timeout=60))
    await asyncio.sleep(1.0)

    assert cluster.observer.probes["prepare OK"] == prepared
    await kv.txn([], [Put("user/eve", json.dumps({"email": "other@x"}))], timeout=0.5)
    assert not waiting.done()
    upgrade()
    await waiting
    assert await kv.get("user/eve") == record.encode()
